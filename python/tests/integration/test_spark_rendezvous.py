"""The exchange between the tasks of a barrier stage, with threads in place of the tasks."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from dunlin._partitions import reserve_port
from dunlin.spark._rendezvous import Rendezvous, _listen

HOSTS = ["127.0.0.1"] * 3


def gather(rendezvous, rank):
    with rendezvous.open(rank, HOSTS) as group:
        return group.all_gather({"rank": rank, "text": "a b\n"})


def test_every_rank_receives_all_messages_even_if_rank_0_starts_last():
    rendezvous = Rendezvous.create(True, 60, "driver")
    with ThreadPoolExecutor(3) as pool:
        results = list(pool.map(gather, [rendezvous] * 3, [2, 1, 0]))
    assert results == [[{"rank": rank, "text": "a b\n"} for rank in range(3)]] * 3


def test_tasks_of_another_attempt_are_rejected():
    rendezvous = Rendezvous.create(True, 60, "driver")
    with ThreadPoolExecutor(3) as pool:
        leader = pool.submit(gather, rendezvous, 0)
        with pytest.raises(ConnectionError, match="rank 1 got no reply"):
            gather(Rendezvous(rendezvous.port, 60, "driver"), 1)
        results = list(pool.map(gather, [rendezvous] * 2, [1, 2]))
        assert results == [leader.result()] * 2


@pytest.mark.parametrize(("rank", "message"), [(0, "rank 1 did not connect"), (2, "rank 2 got no reply from rank 0")])
def test_waiting_for_a_missing_rank_times_out(rank, message):
    with pytest.raises(OSError, match=message):
        gather(Rendezvous.create(True, 0.1, "driver"), rank)


def test_tasks_use_loopback_only_if_they_share_a_host():
    rendezvous = Rendezvous.create(False, 60, "driver")
    # Opening the group of a rank other than 0 creates no socket.
    with rendezvous.open(1, ["a", "a"]) as local, rendezvous.open(1, ["a", "b"]) as remote:
        assert (local.address, remote.address) == (("127.0.0.1", rendezvous.port), ("a", rendezvous.port))


@pytest.mark.parametrize(
    ("hosts", "driver_host", "expected"),
    [
        (["127.0.0.1", "10.77.0.2"], "driver", "driver"),
        (["0:0:0:0:0:0:0:1", "fd00::2"], "[fd00::1]", "fd00::1"),
        (["10.77.0.2", "127.0.0.1"], "driver", "10.77.0.2"),
        (["127.0.0.1", "127.0.0.1"], "driver", "127.0.0.1"),
    ],
)
def test_remote_tasks_reach_a_rank_0_beside_the_driver_at_the_drivers_address(hosts, driver_host, expected):
    with Rendezvous.create(False, 60, driver_host).open(1, hosts) as group:
        assert group.address[0] == expected


def test_rank_0_listens_at_an_ipv6_address():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this host has no IPv6 loopback address")
    address = ("::1", reserve_port("::1"))
    with _listen(address, False) as server:
        assert server.getsockname()[:2] == address


@pytest.mark.parametrize(
    ("resolved", "is_remote", "bound"),
    [("127.0.1.1", True, ""), ("10.77.0.2", True, "10.77.0.2"), ("127.0.0.1", False, "127.0.0.1")],
)
def test_rank_0_listens_on_all_interfaces_only_if_remote_tasks_need_that(monkeypatch, resolved, is_remote, bound):
    entries = [(socket.AF_INET6, 0, 0, "", ("fd00::2", 20000, 0, 0)), (socket.AF_INET, 0, 0, "", (resolved, 20000))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: entries)
    monkeypatch.setattr(socket, "create_server", lambda address, **_: address)
    assert _listen(("node1", 20000), is_remote) == (bound, 20000)
