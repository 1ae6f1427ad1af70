"""The order in which the data plane launches and aborts NCCL's transfers, with a stand-in that needs no GPU."""

import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import permutations
from queue import SimpleQueue
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from dunlin._spot import data_plane
from dunlin._spot.vector import Vector

TIMEOUT = 60


class Worker:
    """A data plane and its `Link`. As in a real worker, one thread calls the data plane."""

    def __init__(self, name, cluster):
        self._name, self._cluster = name, cluster
        self.main = ThreadPoolExecutor(1)
        self.received, self.launches, self.aborts, self.failures = (SimpleQueue() for _ in range(4))
        #: The transfers that occupy its GPU, and whether it stops responding when it would launch one.
        self.running, self.is_frozen = [], False
        self.plane = data_plane.DataPlane("nccl", torch.device("cpu"), self)

    def name(self):
        """Implements `Link`."""
        return self._name

    def host(self):
        """Implements `Link`."""
        return "127.0.0.1"

    def signal(self, to, signal):
        """Implements `Link`."""
        self._cluster[to].main.submit(self._cluster[to].plane.handle_signal, self._name, signal)

    def deliver(self, sender, _header, vector):
        """Implements `Link`."""
        self.received.put((sender, vector.flatten().tolist()))

    def report_failure(self, _peer, cause):
        """Implements `Link`."""
        self.failures.put(cause)

    def send(self, to, values):
        """Starts a transfer."""
        self.main.submit(self.plane.send, to, b"", Vector([torch.tensor(values, dtype=torch.float32)]))


@pytest.fixture
def workers(monkeypatch):
    """Yields three workers by name. A transfer completes only when both of its ends have launched it."""
    cluster, waiting, lock = {}, {}, threading.Lock()

    def create_group(_store, rank, _size, _options):
        worker, peer = threading.current_thread()._link, threading.current_thread()._peer
        direction = (worker.name(), peer)[:: 1 - 2 * rank]

        def launch(tensors, _peer, _tag):
            with lock:
                worker.running.append(own := SimpleNamespace(values=tensors[0], is_done=False))
                worker.launches.put(len(worker.running))
                if not worker.is_frozen and (other := waiting.setdefault(direction, own)) is not own:
                    source, target = (other, own) if rank else (own, other)
                    target.values.copy_(source.values)
                    own.is_done = waiting.pop(direction).is_done = True
            return SimpleNamespace(is_completed=lambda: own.is_done, wait=worker.running.pop)

        return SimpleNamespace(send=launch, recv=launch, abort=lambda: worker.aborts.put(peer))

    create_group.Options = object
    monkeypatch.setattr(data_plane.dist, "ProcessGroupNCCL", create_group, raising=False)
    monkeypatch.setattr(torch.cuda, "set_device", lambda _: None)
    with patch.dict(os.environ):
        cluster.update({name: Worker(name, cluster) for name in "abc"})
        yield cluster
    for worker in cluster.values():
        worker.plane.close()


def test_workers_that_all_send_to_each_other_run_one_transfer_at_a_time(workers):
    transfers = random.Random(0).choices(list(permutations(workers, 2)), k=120)
    for number, (sender, receiver) in enumerate(transfers):
        workers[sender].send(receiver, [number])
    for name, worker in workers.items():
        expected = [(sender, [number]) for number, (sender, receiver) in enumerate(transfers) if receiver == name]
        found = [worker.received.get(timeout=TIMEOUT) for _ in expected]
        assert sorted(found, key=lambda transfer: transfer[0]) == sorted(expected)
    for name, worker in workers.items():
        assert {worker.launches.get_nowait() for pair in transfers if name in pair} == {1}


def test_a_busy_receiver_delays_no_other_transfer(workers):
    workers["a"].send("b", [1])
    workers["b"].received.get(timeout=TIMEOUT)
    workers["b"].main.submit((resumed := threading.Event()).wait, TIMEOUT)
    workers["a"].send("b", [2])
    workers["a"].send("c", [3])
    assert workers["c"].received.get(timeout=TIMEOUT / 2) == ("a", [3])
    resumed.set()
    assert workers["b"].received.get(timeout=TIMEOUT) == ("a", [2])


def test_a_new_layout_first_aborts_the_transfer_whose_peer_has_stopped(workers):
    workers["b"].is_frozen = True
    for receiver in "cb":
        workers["a"].send(receiver, [1])
        workers["a"].launches.get(timeout=TIMEOUT)
    workers["a"].plane.close()
    assert [workers["a"].aborts.get(timeout=TIMEOUT) for _ in range(2)] == ["b", "c"]
    assert workers["b"].received.empty()


def test_a_transfer_that_never_ends_is_reported(workers, monkeypatch):
    workers["a"].send("b", [1])
    workers["b"].received.get(timeout=TIMEOUT)
    monkeypatch.setattr(data_plane, "_TRANSFER_TIMEOUT", 0.1)
    workers["b"].is_frozen = True
    workers["a"].send("b", [2])
    assert workers["a"].failures.get(timeout=TIMEOUT) == "nccl: the transfer did not finish"


@pytest.mark.parametrize(
    ("host", "expected"), [("127.0.0.1", "=lo"), ("::1", "=lo"), ("10.0.0.1", None), ("gpu1", None)]
)
def test_nccl_is_restricted_to_loopback_only_in_a_local_run(host, expected):
    with patch.dict(os.environ, clear=True):
        data_plane.DataPlane("nccl", torch.device("cpu"), SimpleNamespace(host=lambda: host))
        assert os.environ.get("NCCL_SOCKET_IFNAME") == expected


def test_workers_that_share_a_gpu_are_rejected():
    with pytest.raises(ValueError, match="needs a GPU for each worker, but 2 workers share one"):
        data_plane.check_backend("nccl", torch.device("cuda"), workers_per_gpu=2)
