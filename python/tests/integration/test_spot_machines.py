"""Runs of several launchers, each of which stands for a machine: who leads them, and which are worth their price."""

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


class Machines:
    """Processes that end with the test. They train slowly until `finish`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.all: dict[str, subprocess.Popen[str]] = {}
        (folder / "slow").touch()

    def start(self, name: str, *command: str | Path) -> None:
        """Any program."""
        with (self.folder / f"{name}.said").open("w") as said:
            self.all[name] = subprocess.Popen(
                command,
                cwd=self.folder,
                stdout=subprocess.PIPE,
                stderr=said,
                text=True,
                start_new_session=True,
            )

    def launch(self, name: str, *flags: str) -> None:
        """A machine with one worker."""
        self.start(
            name, "dunlin", "spot", "run", "-n", "1", "--name", name, *flags, "--", sys.executable, SCRIPT, self.folder
        )

    def said(self, name: str) -> str:
        """So far."""
        return (self.folder / f"{name}.said").read_text()

    def events(self, kind: str, file: str = "run/ledger.jsonl") -> list[dict[str, Any]]:
        """Those of a kind in a file of them."""
        path = self.folder / file
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def until(self, what: str, find: Callable[[], Any]) -> Any:
        """What is found, once something is."""
        end = time.monotonic() + 120
        while not (found := find()):
            assert time.monotonic() < end, f"no {what}:\n" + "\n".join(map(self.said, self.all))
            time.sleep(0.05)
        return found

    def finish(self, name: str) -> list[str]:
        """What the machine prints that leads the run to its end."""
        (self.folder / "slow").unlink()
        words = self.all[name].communicate(timeout=120)[0].split()
        assert self.all[name].returncode == 0, self.said(name)
        return words

    def audit(self) -> subprocess.CompletedProcess[str]:
        """With every decision made again."""
        command = ["dunlin", "audit", "run", "--replay", "--json"]
        return subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    made = Machines(tmp_path)
    yield made
    for process in made.all.values():
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.fixture(scope="module")
def bits() -> list[str]:
    return fault_free_result()[:3]


def address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


@pytest.mark.skipif(not shutil.which("etcd"), reason="etcd is not installed (Debian: etcd-server)")
def test_another_machine_leads_after_a_kill_and_after_a_notice(machines: Machines, bits: list[str]) -> None:
    etcd = address()
    urls = [f"--{flag}-client-urls=http://{etcd}" for flag in ("listen", "advertise")]
    machines.start("etcd", "etcd", *urls, f"--listen-peer-urls=http://{address()}")
    left = ["a", "b", "c", "d"]
    for name in left:
        machines.launch(name, "--coordinator", f"etcd://{etcd}/test", "--listen", address())

    def leader() -> str:
        """Who leads, once all that are left have come to it and it has counted a step."""
        (name,) = machines.until("lead", lambda: [one for one in left if "this machine leads" in machines.said(one)])
        machines.until("workers", lambda: machines.said(name).count("is there") >= len(left))
        steps = len(machines.events("step"))
        machines.until("step", lambda: len(machines.events("step")) > steps)
        left.remove(name)
        return str(name)

    os.killpg(machines.all[leader()].pid, signal.SIGKILL)
    noticed = machines.all[leader()]
    noticed.terminate()
    assert (noticed.communicate(timeout=120)[0], noticed.returncode) == ("", 0)
    assert machines.finish(leader())[:3] == bits
    last = machines.all[left[0]]
    assert (last.communicate(timeout=120)[0], last.returncode) == ("", 0), "nobody takes over a run that has ended"
    assert len(machines.events("begun")) == 3
    assert len(machines.events("step")) <= 41
    assert machines.audit().returncode == 0


def test_a_dear_machine_is_let_go_and_the_bill_has_its_price(machines: Machines, bits: list[str]) -> None:
    (machines.folder / "prices.csv").write_text("seconds;dollars_per_hour\r\n0;0,36\r\n")
    place, money = address(), ["--deadline", "4m", "--price-file", "prices.csv", "--on-demand-price", "36"]
    machines.launch("cheap", "--listen", place, *money, "--on-event", "cat >> told")
    machines.launch("dear", "--join", place, "--stays")
    (released,) = machines.until("release", lambda: machines.events("released", "told"))
    assert (released["host"], released["whole_host"], released["dollars_per_hour"]) == ("dear", True, 36)
    machines.all["dear"].terminate()
    assert machines.all["dear"].wait(120) == 0
    assert machines.finish("cheap")[:3] == bits
    assert machines.events("due", "told")
    assert " the deadline" in machines.events("remark")[-1]["text"]
    assert machines.events("wired")[0]["wire"]["bytes_per_second"] > 0
    done = machines.audit()
    assert done.returncode == 0, done.stderr
    audit = json.loads(done.stdout)
    seconds = {machine["stays"]: machine["to"] - machine["from"] for machine in audit["machines"]}
    assert audit["dollars"] == pytest.approx({"spot": seconds[False] * 1e-4, "on_demand": seconds[True] * 1e-2})

    ledger = machines.folder / "run" / "ledger.jsonl"
    ledger.write_text(ledger.read_text().replace('"to":"1x1"', '"to":"7x1"'))
    forged = machines.audit()
    assert forged.returncode == 1
    assert "has a decision for 7x1" in forged.stderr


def test_a_machine_that_only_leads_waits_for_others(machines: Machines, bits: list[str]) -> None:
    place, script = address(), ["--", sys.executable, str(SCRIPT), str(machines.folder)]
    machines.start("lead", "dunlin", "spot", "run", "--workers", "0", "--listen", place, *script)
    machines.launch("first", "--join", place)
    machines.until("step", lambda: machines.events("step"))
    os.killpg(machines.all["first"].pid, signal.SIGKILL)
    machines.until("word of it", lambda: "waiting for machines: there is none" in machines.said("lead"))
    machines.launch("second", "--join", place)
    assert machines.finish("lead")[:3] == bits
