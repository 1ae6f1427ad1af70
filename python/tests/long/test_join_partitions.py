"""`dunlin.join` on three hosts in network namespaces, of which some are cut off or fail."""

import ctypes
import os
import subprocess
import time
from functools import partial

import join_support
import pytest
from join_support import await_all_ranks, die, launch
from scheduler_support import require, wait_for
from test_join_faults import FAULTY_STEP, assert_matches_a_single_process, run
from torch.nn.modules.module import register_module_forward_pre_hook

CLONE_NEWNET = 0x40000000
#: The host number of etcd. Rank r is on host r + 1.
ETCD = 9
COORDINATOR = {"coordinator": f"etcd://10.77.0.{ETCD}:2379/job"}
OUTAGE_SECONDS = 25


def on_switch(switch, script):
    return ["nsenter", f"--net=/proc/{switch}/ns/net", "sh", "-ec", script]


@pytest.fixture
def switch(tmp_path):
    """The ID of a process in a new network namespace, which has a bridge and an etcd server."""
    require("etcd")
    url = f"http://10.77.0.{ETCD}:2379"
    script = f"""
        ip link set lo up
        ip link add bridge0 up type bridge
        ip link add port{ETCD} up master bridge0 type veth peer eth0
        ip address add 10.77.0.{ETCD}/24 dev eth0
        ip link set eth0 up
        echo
        exec etcd --data-dir etcd --listen-client-urls {url} --advertise-client-urls {url} 2>etcd.log
    """
    with subprocess.Popen(["unshare", "--net", "sh", "-ec", script], cwd=tmp_path, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            listeners = on_switch(process.pid, "ss -ltn")
            wait_for(lambda: b":2379" in subprocess.check_output(listeners), "etcd", seconds=60)
            yield process.pid
        finally:
            process.kill()


def run_on_a_host(switch, *arguments):
    """Moves this process to a network namespace of its own, connects that to the bridge, and trains."""
    host = int(os.environ["RANK"]) + 1
    assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0
    subprocess.run(on_switch(switch, f"ip link delete port{host}"), capture_output=True)  # that of a replaced process
    script = f"""
        ip link set lo up
        ip link add eth0 up type veth peer port{host} netns {switch}
        ip address add 10.77.0.{host}/24 dev eth0
    """
    subprocess.run(["sh", "-ec", script], check=True)
    subprocess.run(on_switch(switch, f"ip link set port{host} up master bridge0"), check=True)
    os.environ["MASTER_ADDR"] = "10.77.0.1"
    return run(*arguments)


def inject(switch, cut, killed, flock):
    """Cuts off and kills some ranks. They are given by position: 0 hosts the rendezvous, and `ETCD` is that server."""
    members = flock._session._strategy.group.members
    if hasattr(flock, "is_injected") or flock.rank > 2:
        return
    flock.is_injected = True
    await_all_ranks()
    ports = [f"port{ETCD if position == ETCD else members[position] + 1}" for position in cut]
    if flock.rank == members[0]:
        disconnect, connect = (
            "".join(f"ip link set {port} {state}\n" for port in ports) for state in ("nomaster", "master bridge0")
        )
        subprocess.run(on_switch(switch, disconnect), check=True)
        if not set(cut) & set(killed):
            subprocess.Popen(on_switch(switch, f"sleep {OUTAGE_SECONDS}\n{connect}"))
    if not killed:  # Slow down while a rank is missing, so that the job is still running when it returns.
        register_module_forward_pre_hook(lambda *_: time.sleep(1 if flock.size < 3 else 0))
    time.sleep(1)
    if members.index(flock.rank) in killed:
        die()


#: The ranks to cut off and to kill, whether there is a coordinator, and the number of ranks that finish.
FAULTS = {
    "worker cut off": ([1], [], False, 3),
    "leader cut off": ([0], [], False, 3),
    "all cut off": ([0, 1, 2], [], False, 3),
    "worker cut off, with etcd": ([1], [], True, 3),
    "leader cut off, with etcd": ([0], [], True, 3),
    "all cut off, with etcd": ([0, 1, 2], [], True, 3),
    "leader's host fails, with etcd": ([0], [0], True, 2),
    "etcd cut off": ([ETCD], [], True, 3),
    "etcd cut off and worker killed": ([ETCD], [1], True, 2),
}


@pytest.mark.parametrize("name", FAULTS)
def test_training_continues(tmp_path, switch, name):
    cut, killed, has_coordinator, survivors = FAULTS[name]
    arguments = (switch, tmp_path, partial(inject, switch, cut, killed), COORDINATOR if has_coordinator else {})
    results = launch(run_on_a_host, *arguments, ranks=3, replace=not killed, may_evict=True)
    results = [result for result in results if result is not None]
    assert len(results) == survivors
    assert_matches_a_single_process(tmp_path, results)


def test_workers_wait_for_a_failed_leader_host_without_a_coordinator(tmp_path, switch, monkeypatch):
    monkeypatch.setattr(join_support, "TIMEOUT", 90)
    with pytest.raises(AssertionError, match=r"timed out; finished ranks: \[None, None, None\]"):
        launch(run_on_a_host, switch, tmp_path, partial(inject, switch, [0], [0]), {}, ranks=3)
    assert max(int(path.stem.split("-")[0]) for path in tmp_path.glob("*.step")) == FAULTY_STEP
