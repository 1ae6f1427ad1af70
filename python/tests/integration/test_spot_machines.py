"""Runs with one launcher per simulated host: leader failover, waiting for workers, and prices."""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from spot_support import SCRIPT, fault_free_result


class Hosts:
    """Processes that are killed when the test ends. Training is slowed down until `finish`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.all: dict[str, subprocess.Popen[str]] = {}
        (directory / "slow").touch()

    def start(self, name: str, *command: str | Path) -> None:
        """Starts a program."""
        with (self.directory / f"{name}.log").open("w") as log:
            self.all[name] = subprocess.Popen(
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
            sys.executable,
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

    def until(self, what: str, find: Callable[[], Any]) -> Any:
        """Polls `find` until its result is true, and returns that result."""
        end = time.monotonic() + 120
        while not (found := find()):
            assert time.monotonic() < end, f"no {what}:\n" + "\n".join(map(self.log, self.all))
            time.sleep(0.05)
        return found

    def finish(self, name: str) -> list[str]:
        """Lets the run finish at full speed, and returns the output of its leader."""
        (self.directory / "slow").unlink()
        output = self.all[name].communicate(timeout=120)[0].split()
        assert self.all[name].returncode == 0, self.log(name)
        return output

    def audit(self) -> subprocess.CompletedProcess[str]:
        """Audits the run and replays every decision."""
        command = ["dunlin", "audit", "run", "--replay", "--json"]
        return subprocess.run(command, cwd=self.directory, capture_output=True, text=True, check=False)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    started = Hosts(tmp_path)
    yield started
    for process in started.all.values():
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.fixture(scope="module")
def expected() -> list[str]:
    return fault_free_result()[:3]


def address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


@pytest.mark.skipif(not shutil.which("etcd"), reason="etcd is not installed (Debian: etcd-server)")
def test_the_leader_fails_over_after_a_kill_and_after_a_notice(hosts: Hosts, expected: list[str]) -> None:
    etcd = address()
    urls = [f"--{flag}-client-urls=http://{etcd}" for flag in ("listen", "advertise")]
    hosts.start("etcd", "etcd", *urls, f"--listen-peer-urls=http://{address()}")
    survivors = ["a", "b", "c", "d"]
    for name in survivors:
        hosts.launch(name, "--coordinator", f"etcd://{etcd}/test", "--listen", address())

    def leader() -> str:
        """Returns the leader once all surviving workers have joined it and it has completed a step."""
        (name,) = hosts.until("lead", lambda: [one for one in survivors if "this machine leads" in hosts.log(one)])
        hosts.until("workers", lambda: hosts.log(name).count(" joined (") >= len(survivors))
        steps = len(hosts.events("step"))
        hosts.until("step", lambda: len(hosts.events("step")) > steps)
        survivors.remove(name)
        return str(name)

    os.killpg(hosts.all[leader()].pid, signal.SIGKILL)
    noticed = hosts.all[leader()]
    noticed.terminate()
    assert (noticed.communicate(timeout=120)[0], noticed.returncode) == ("", 0)
    assert hosts.finish(leader())[:3] == expected
    last = hosts.all[survivors[0]]
    assert (last.communicate(timeout=120)[0], last.returncode) == ("", 0), "a finished run needs no new leader"
    assert len(hosts.events("begun")) == 3
    assert len(hosts.events("step")) <= 41
    assert hosts.audit().returncode == 0


def test_an_expensive_worker_is_released_and_billed(hosts: Hosts, expected: list[str]) -> None:
    (hosts.directory / "prices.csv").write_text("seconds;dollars_per_hour\r\n0;0,36\r\n")
    leader_address, prices = address(), ["--deadline", "4m", "--price-file", "prices.csv", "--on-demand-price", "36"]
    hosts.launch("cheap", "--listen", leader_address, *prices, "--on-event", "cat >> events")
    hosts.launch("expensive", "--join", leader_address, "--stays")
    (released,) = hosts.until("release", lambda: hosts.events("released", "events"))
    assert (released["host"], released["whole_host"], released["dollars_per_hour"]) == ("expensive", True, 36)
    hosts.all["expensive"].terminate()
    assert hosts.all["expensive"].wait(120) == 0
    assert hosts.finish("cheap")[:3] == expected
    assert hosts.events("due", "events")
    assert " the deadline" in hosts.events("remark")[-1]["text"]
    assert hosts.events("wired")[0]["wire"]["bytes_per_second"] > 0
    done = hosts.audit()
    assert done.returncode == 0, done.stderr
    audit = json.loads(done.stdout)
    seconds = {machine["stays"]: machine["to"] - machine["from"] for machine in audit["machines"]}
    assert audit["dollars"] == pytest.approx({"spot": seconds[False] * 1e-4, "on_demand": seconds[True] * 1e-2})

    ledger = hosts.directory / "run" / "ledger.jsonl"
    ledger.write_text(ledger.read_text().replace('"to":"1x1"', '"to":"7x1"'))
    forged = hosts.audit()
    assert forged.returncode == 1
    assert "records a decision for 7x1" in forged.stderr


def test_a_leader_without_workers_waits_for_them(hosts: Hosts, expected: list[str]) -> None:
    leader_address, script = address(), ["--", sys.executable, str(SCRIPT), str(hosts.directory)]
    hosts.start("lead", "dunlin", "spot", "run", "--workers", "0", "--listen", leader_address, *script)
    hosts.launch("first", "--join", leader_address)
    hosts.until("step", lambda: hosts.events("step"))
    os.killpg(hosts.all["first"].pid, signal.SIGKILL)
    hosts.until("log message", lambda: "waiting for workers" in hosts.log("lead"))
    hosts.launch("second", "--join", leader_address)
    assert hosts.finish("lead")[:3] == expected
