"""Runs with one launcher per simulated host: leader failover, waiting for workers, and prices."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from fork_server import forking_python
from ports import reserve_ports
from spot_support import SCRIPT, fault_free_result


class Hosts:
    """Processes that are killed when the test ends. Training is slowed down until `finish`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: dict[str, subprocess.Popen[str]] = {}
        self.port_reservations = contextlib.ExitStack()
        (directory / "slow").touch()

    def free_address(self) -> str:
        """Returns a loopback address that is reserved until the test ends."""
        (port,) = self.port_reservations.enter_context(reserve_ports())
        return f"127.0.0.1:{port}"

    def start(self, name: str, *command: str | Path) -> None:
        """Starts a program."""
        with (self.directory / f"{name}.log").open("w") as log:
            self.processes[name] = subprocess.Popen(
                command,
                cwd=self.directory,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,
            )

    def launch(self, name: str, *flags: str) -> None:
        """Starts a launcher with one worker."""
        self.start(
            name,
            "dunlin",
            "spot",
            "run",
            "-n",
            "1",
            "--name",
            name,
            *flags,
            "--",
            forking_python(),
            SCRIPT,
            self.directory,
        )

    def log(self, name: str) -> str:
        """Returns the standard error of a process so far."""
        return (self.directory / f"{name}.log").read_text()

    def events(self, kind: str, file: str = "run/ledger.jsonl") -> list[dict[str, Any]]:
        """Returns the events of one kind in a JSON Lines file."""
        path = self.directory / file
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def wait_for(self, description: str, condition: Callable[[], Any]) -> Any:
        """Polls `condition` until its result is true, and returns that result."""
        deadline = time.monotonic() + 120
        while not (found := condition()):
            assert time.monotonic() < deadline, f"no {description}:\n" + "\n".join(map(self.log, self.processes))
            time.sleep(0.05)
        return found

    def finish(self, name: str) -> list[str]:
        """Lets the run finish at full speed, and returns the output of its leader."""
        (self.directory / "slow").unlink()
        output = self.processes[name].communicate(timeout=120)[0].split()
        assert self.processes[name].returncode == 0, self.log(name)
        return output

    def audit(self) -> subprocess.CompletedProcess[str]:
        """Audits the run and replays every decision."""
        command = ["dunlin", "audit", "run", "--replay", "--json"]
        return subprocess.run(command, cwd=self.directory, capture_output=True, text=True, check=False)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    started = Hosts(tmp_path)
    yield started
    for process in started.processes.values():
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    started.port_reservations.close()


@pytest.fixture(scope="module")
def expected() -> list[str]:
    return fault_free_result()[:3]


@pytest.mark.skipif(not shutil.which("etcd"), reason="etcd is not installed (Debian: etcd-server)")
def test_the_leader_fails_over_after_a_kill_and_after_a_notice(hosts: Hosts, expected: list[str]) -> None:
    etcd = hosts.free_address()
    urls = [f"--{flag}-client-urls=http://{etcd}" for flag in ("listen", "advertise")]
    hosts.start("etcd", "etcd", *urls, f"--listen-peer-urls=http://{hosts.free_address()}")
    survivors = ["a", "b", "c", "d"]
    for name in survivors:
        hosts.launch(name, "--coordinator", f"etcd://{etcd}/test", "--listen", hosts.free_address())

    def leader() -> str:
        """Returns the leader once all surviving workers have joined it and it has completed a step."""
        (name,) = hosts.wait_for(
            "leader", lambda: [host for host in survivors if "this machine leads" in hosts.log(host)]
        )
        hosts.wait_for("workers", lambda: hosts.log(name).count(" joined (") >= len(survivors))
        steps = len(hosts.events("step"))
        hosts.wait_for("step", lambda: len(hosts.events("step")) > steps)
        survivors.remove(name)
        return str(name)

    os.killpg(hosts.processes[leader()].pid, signal.SIGKILL)
    preempted = hosts.processes[leader()]
    preempted.terminate()
    assert (preempted.communicate(timeout=120)[0], preempted.returncode) == ("", 0)
    assert hosts.finish(leader())[:3] == expected
    last = hosts.processes[survivors[0]]
    assert (last.communicate(timeout=120)[0], last.returncode) == ("", 0), "a finished run needs no new leader"
    assert len(hosts.events("begun")) == 3
    assert len(hosts.events("step")) <= 41
    assert hosts.audit().returncode == 0


def test_an_expensive_worker_is_released_and_billed(hosts: Hosts, expected: list[str]) -> None:
    (hosts.directory / "prices.csv").write_text("seconds;dollars_per_hour\r\n0;0,36\r\n")
    leader_address, prices = (
        hosts.free_address(),
        ["--deadline", "4m", "--price-file", "prices.csv", "--on-demand-price", "36"],
    )
    hosts.launch("cheap", "--listen", leader_address, *prices, "--on-event", "cat >> events")
    hosts.launch("expensive", "--join", leader_address, "--stays")
    (released,) = hosts.wait_for("release", lambda: hosts.events("released", "events"))
    assert (released["host"], released["whole_host"], released["dollars_per_hour"]) == ("expensive", True, 36)
    hosts.processes["expensive"].terminate()
    assert hosts.processes["expensive"].wait(120) == 0
    assert hosts.finish("cheap")[:3] == expected
    assert hosts.events("due", "events")
    assert " the deadline" in hosts.events("remark")[-1]["text"]
    assert hosts.events("wired")[0]["wire"]["bytes_per_second"] > 0
    result = hosts.audit()
    assert result.returncode == 0, result.stderr
    audit = json.loads(result.stdout)
    seconds = {machine["stays"]: machine["to"] - machine["from"] for machine in audit["machines"]}
    assert audit["dollars"] == pytest.approx({"spot": seconds[False] * 1e-4, "on_demand": seconds[True] * 1e-2})

    ledger = hosts.directory / "run" / "ledger.jsonl"
    ledger.write_text(ledger.read_text().replace('"to":"1x1"', '"to":"7x1"'))
    tampered = hosts.audit()
    assert tampered.returncode == 1
    assert "records a decision for 7x1" in tampered.stderr


def test_a_leader_without_workers_waits_for_them(hosts: Hosts, expected: list[str]) -> None:
    leader_address, script = hosts.free_address(), ["--", forking_python(), str(SCRIPT), str(hosts.directory)]
    hosts.start("leader", "dunlin", "spot", "run", "--workers", "0", "--listen", leader_address, *script)
    hosts.launch("first", "--join", leader_address)
    hosts.wait_for("step", lambda: hosts.events("step"))
    os.killpg(hosts.processes["first"].pid, signal.SIGKILL)
    hosts.wait_for("log message", lambda: "waiting for workers" in hosts.log("leader"))
    hosts.launch("second", "--join", leader_address)
    assert hosts.finish("leader")[:3] == expected
