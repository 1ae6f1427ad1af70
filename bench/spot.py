"""Benchmarks training on preemptible machines by killing real processes.

usage: spot.py seeds N            check that N random sequences of kills, notices and joins match one process bitwise
       spot.py faults MINUTES N   kill and restart one of N machines every 30 s, and compare with a fault-free run
       spot.py trace HOUR TOOL    replay an hour of a spot trace at 10x speed; TOOL: dunlin, torchrun, torchrun-tuned
       spot.py text               report the held-out loss of a small GPT after 2,000 steps and ten worker failures
       spot.py stages LANES       compare a two-stage pipeline with one process and with PyTorch's 1F1B, three times
       spot.py slow               time two stages, and two pipelines, when one of two workers is three times slower

`DUNLIN` is the CLI, `PYTHON` an interpreter with PyTorch and dunlin, and `KEEP` a directory in which to keep the runs.
"""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import mean, median
from typing import Any

from fleet import Fleet, free_address, kill, ledger_entries, process_tree, send_signal

DUNLIN = os.environ.get("DUNLIN", "dunlin")
PYTHON = os.environ.get("PYTHON", "python3")
HERE = Path(__file__).parent
#: Each lane mostly sleeps, so that two CPU cores can simulate six machines.
PADDED = {"WIDE": 32, "BLOCKS": 2, "PAD": 0.1}
#: The allocator settings of `dunlin spot run`, for the processes that it is compared with.
ALLOCATOR = {
    "MALLOC_TRIM_THRESHOLD_": 4 * 10**9,
    "MALLOC_MMAP_THRESHOLD_": 33 * 10**6,
    "MALLOC_TOP_PAD_": 2**26,
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
}


def environment(settings: dict[str, Any]) -> dict[str, str]:
    """Returns this process's environment with the settings for `shakespeare.py` added."""
    return {"OMP_NUM_THREADS": "1", **os.environ, **{name: str(value) for name, value in settings.items()}}


def script(steps: int, out: Path, program: str = "shakespeare.py") -> list[str]:
    """Returns the command for one training process."""
    return [PYTHON, str(HERE / program), str(steps), str(out)]


def train(steps: int, out: Path, settings: dict[str, Any], *flags: str) -> list[str]:
    """Returns the final loss, model digest and held-out loss. Without launcher `flags`, trains in one process."""
    launcher = [DUNLIN, "spot", "run", *flags, "--"] if flags else []
    with Fleet(out, [*launcher, *script(steps, out)], [], environment(settings)) as fleet:
        return fleet.result()


def dunlin_fleet(steps: int, out: Path, settings: dict[str, Any]) -> Fleet:
    """Returns a Dunlin fleet with one worker per machine."""
    rest = [free_address(), "--workers", "1", "--", *script(steps, out)]
    first, other = ([DUNLIN, "spot", "run", flag, *rest] for flag in ("--listen", "--join"))
    return Fleet(out, first, other, environment(settings))


def torchrun_fleet(out: Path, settings: dict[str, Any], tuned: bool) -> Fleet:
    """Returns a torchrun fleet. `tuned` waits 1 s for late workers (not 30) and 3 s for failed ones (not 15)."""
    launcher = [PYTHON, "-m", "torch.distributed.run", "--nnodes=1:6", "--max-restarts=1000", "--local-addr=127.0.0.1"]
    launcher += ["--rdzv-backend=c10d", f"--rdzv-endpoint={free_address()}"]
    waits = ",last_call_timeout=1,keep_alive_interval=1" if tuned else ""
    rest = [str(HERE / "elastic.py"), str(out)]
    first, other = ([*launcher, f"--rdzv-conf=is_host={is_host}{waits}", *rest] for is_host in (1, 0))
    # A store that outlives a restart would give the new processes the addresses of the old ones.
    overrides = {
        "GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo",
        "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": 1,
    }
    return Fleet(out, first, other, environment({**settings, **overrides}))


def passes_audit(out: Path) -> bool:
    """Returns whether the audit confirms that each sample was used once and that every decision is reproducible."""
    return subprocess.run([DUNLIN, "audit", "--replay", out], capture_output=True, check=False).returncode == 0


def pauses(out: Path) -> list[float]:
    """Returns the pause in seconds for each layout change under the same leader."""
    entries = sorted([*ledger_entries(out, "begun"), *ledger_entries(out, "layout")], key=lambda line: line["at"])
    pairs = pairwise(entries)
    return [after["paused_seconds"] for before, after in pairs if before.get("workers") and after.get("workers")]


def print_pauses(paused: list[float]) -> None:
    """Prints a one-line summary of the pauses."""
    slow = sum(seconds > 1 for seconds in paused)
    print(f"{len(paused)} layout changes: median {median(paused):.3f} s, worst {max(paused):.3f} s, {slow} over 1 s")


def inject_faults(fleet: Fleet, rng: random.Random) -> None:
    """Injects a kill, a 5 s preemption notice and joins in random order, and a leader kill in one of five runs."""
    machines = rng.randint(4, 6)
    fleet.scale_to(machines)
    fleet.wait_for("machines", lambda: len(fleet.ledger_entries("came")) >= machines and fleet.ledger_entries("step"))
    faults = ["kill", "notice"] + ["leader"] * (rng.random() < 0.2)
    for fault in rng.sample(faults, len(faults)):
        time.sleep(rng.uniform(0, 1.5))
        if fault == "leader":
            os.kill(process_tree(fleet.first.pid)[1], signal.SIGKILL)
            continue
        victim = fleet.others.pop(rng.randrange(machines - 2))  # Skip the machine that is still starting.
        if fault == "kill":
            kill(victim)
        else:
            victim.terminate()
            threading.Timer(5, kill, [victim]).start()
        fleet.scale_to(machines)


def seeds(directory: Path, count: int) -> None:
    """Runs random fault sequences with 1, 2 or 3 stages, or with the planner's choice."""
    steps, settings = 24, {"BATCH": 8}
    expected = train(steps, directory / "single", settings)
    losses = {line["step"]: line["loss"] for line in ledger_entries(directory / "single", "step")}
    totals, paused = Counter[str](), []
    for seed in range(count):
        with dunlin_fleet(steps, directory / str(seed), {**settings, "STAGES": seed % 4}) as fleet:
            inject_faults(fleet, random.Random(seed))
            is_same = fleet.result() == expected
        is_same &= all(line["loss"] == losses[line["step"]] for line in fleet.ledger_entries("step"))
        departures = fleet.ledger_entries("gone")
        totals["identical"] += is_same and passes_audit(fleet.out)
        totals.update("drained" if line["handed_over"] else "killed" for line in departures)
        totals["notices"] += len(fleet.ledger_entries("noticed"))
        totals["leaders killed"] += len(fleet.ledger_entries("begun")) - 1
        totals["joined after a failure"] += sum(
            line["at"] > first["at"] for line in fleet.ledger_entries("came") for first in departures[:1]
        )
        paused += pauses(fleet.out)
        print(f"{seed + 1}: {dict(totals)}", flush=True)
    print_pauses(paused)


def faults(directory: Path, minutes: float, machines: int) -> None:
    """Runs a faulty and a fault-free job concurrently. Four machines take two lanes each, so a fifth is a spare."""
    steps, settings, rng = int(60 * minutes / 0.41), {**PADDED, "BATCH": 8}, random.Random(0)
    with (
        dunlin_fleet(steps, directory / "baseline", settings) as baseline,
        dunlin_fleet(steps, directory / "faulty", settings) as faulty,
    ):
        baseline.scale_to(machines)
        faulty.scale_to(machines)
        faulty.wait_for(
            "machines", lambda: min(len(fleet.ledger_entries("came")) for fleet in (baseline, faulty)) >= machines
        )
        start = time.time()
        for fault in range(int(2 * minutes)):
            time.sleep(max(0, start + 15 + 30 * fault - time.time()))
            kill(faulty.others.pop(rng.randrange(machines - 1)))
            faulty.scale_to(machines)
        is_same = baseline.result() == faulty.result() and passes_audit(faulty.out)
    end = min(start + 60 * minutes, baseline.ledger_entries("step")[-1]["at"])
    done, expected = (
        sum(start < line["at"] <= end for line in fleet.ledger_entries("step")) for fleet in (faulty, baseline)
    )
    kills = len(faulty.ledger_entries("gone"))
    print(f"{kills} kills in {end - start:.0f} s: {done} of {expected} steps, {done / expected:.1%}")
    print(f"bitwise identical, with each sample used once: {is_same}")
    print_pauses(pauses(faulty.out))


def trace(directory: Path, hour: int, launcher: str) -> None:
    """Replays an hour of the trace at one fifth of its size, without notices, once the initial machines train."""
    rows = [row.split(",") for row in (HERE / "../crates/spot/data/p3_minutes.csv").read_text().splitlines()]
    counts = [round(int(row[1]) / 5) for row in rows if row[0].isdigit()][60 * hour :][:60]
    out, settings, rng = directory / launcher, {**PADDED, "BATCH": 12, "LANES": 12, "INTERVAL": 6}, random.Random(0)
    is_tuned = launcher == "torchrun-tuned"
    fleet = dunlin_fleet(10**6, out, settings) if launcher == "dunlin" else torchrun_fleet(out, settings, is_tuned)
    with fleet:
        fleet.scale_to(counts[0])
        fleet.wait_for("step", lambda: fleet.ledger_entries("step"))
        fleet.wait_for(
            "machines",
            lambda: counts[0] in (len(fleet.ledger_entries("came")), fleet.ledger_entries("step")[-1].get("workers")),
        )
        start, restarted = time.time(), 0
        for minute, count in enumerate(counts):
            while 1 + len(fleet.others) > count:
                kill(fleet.others.pop(rng.randrange(len(fleet.others))))
            fleet.scale_to(count)
            while time.time() < start + 6 * (minute + 1):
                time.sleep(0.05)
                restarted += fleet.restart_exited()
    samples = sum(
        line["samples"] for line in fleet.ledger_entries("step") if start < line["at"] <= start + 6 * len(counts)
    )
    print(f"{launcher}: {samples} samples; {restarted} launchers exited on their own and were restarted")
    if launcher == "dunlin":
        replay = [DUNLIN, "spot", "replay", "-", "--profile", str(out / "profile.json"), "--interval", "6"]
        series = json.dumps({"metadata": {"gap_seconds": 6}, "data": counts})
        subprocess.run([*replay, "--policies", "dunlin,ideal", "--notice", "none"], input=series, text=True, check=True)
        print_pauses(pauses(out))


def text(directory: Path) -> None:
    """Trains the small GPT of the published figure through at least ten worker failures."""
    settings, chaos = {"WIDE": 128, "BLOCKS": 4, "BATCH": 12, "SAVE": 20}, directory / "chaos.csv"
    chaos.write_text("minute,count\n" + "".join(f"{minute},{2 + minute % 2}\n" for minute in range(22)))
    found = train(2000, directory / "text", settings, "--workers", "3", "--chaos", f"{chaos}@12")
    print(f"held-out loss {found[2]} after {len(ledger_entries(directory / 'text', 'gone'))} failures")


def time_interleaved(groups: list[list[Fleet]], seconds: float) -> list[float]:
    """Returns the seconds per step of each group, measured while the other groups are stopped.

    The speed of a cloud CPU varies by 20% from minute to minute, so the groups alternate every quarter second.
    """
    processes = [[pid for fleet in group for pid in process_tree(fleet.first.pid)] for group in groups]
    for pids in processes:
        send_signal(pids, signal.SIGSTOP)
    all_spans: list[list[tuple[float, float]]] = [[] for _ in groups]
    start = time.time()
    while time.time() < start + seconds:
        for pids, spans in zip(processes, all_spans, strict=True):
            resumed = time.time()
            send_signal(pids, signal.SIGCONT)
            time.sleep(0.25)
            send_signal(pids, signal.SIGSTOP)
            spans.append((resumed, time.time()))

    def seconds_per_step(fleet: Fleet, spans: list[tuple[float, float]]) -> float:
        ends = [line["at"] for line in fleet.ledger_entries("step") if line["at"] > start]
        return float(
            sum(max(0, min(stopped, ends[-1]) - max(resumed, ends[0])) for resumed, stopped in spans) / (len(ends) - 1)
        )

    return [
        mean(seconds_per_step(fleet, spans) for fleet in group) for group, spans in zip(groups, all_spans, strict=True)
    ]


def stages(directory: Path, lanes: int) -> None:
    """Measures pipeline efficiency with 4 samples per lane. Two independent processes show the second core's value."""
    settings = environment({"BATCH": 4 * lanes, "LANES": lanes, "STAGES": 2, **ALLOCATOR})
    with ExitStack() as stack:

        def start(name: str, *launcher: str, program: str = "shakespeare.py") -> Fleet:
            out = directory / name
            fleet = stack.enter_context(Fleet(out, [*launcher, *script(10**6, out, program)], [], settings))
            fleet.wait_for("step", lambda: fleet.ledger_entries("step"))
            return fleet

        pipeline = start("stages", DUNLIN, "spot", "run", "--workers", "2", "--")
        groups = [[pipeline], [start("one")], [start("left"), start("right")]]
        groups.append([start("peer", program="pipelining.py")])
        for _ in range(3):
            two_stages, single, concurrent, peer = time_interleaved(groups, 16 + lanes)
            print(
                f"one process {single:.2f} s, with a concurrent process {concurrent:.2f} s, "
                f"two stages {two_stages:.2f} s; per-core efficiency: {single / two_stages / 2:.3f} of one process, "
                f"{concurrent / two_stages / 2:.3f} of a concurrent one; "
                f"1F1B {peer:.2f} s, {single / peer / 2:.3f} of one process"
            )


def slow(directory: Path) -> None:
    """Compares the step times before and after the leader adapts to a slow worker, and with two equal workers."""
    steps, seconds = 30, 0.02
    for name, depth in [("two stages", 2), ("two pipelines", 1)]:
        settings = {"WIDE": 32, "BLOCKS": 8, "BATCH": 8, "STAGES": depth}
        results = []
        for slowdown in (1, 3):
            out = directory / f"{depth}-{slowdown}"
            launcher, address = [DUNLIN, "spot", "run", "--workers", "1"], free_address()
            first = [*launcher, "--listen", address, "--", *script(steps, out)]
            other = ["env", f"PAD={slowdown * seconds}", *launcher, "--join", address, "--", *script(steps, out)]
            with Fleet(out, first, other, environment({**settings, "PAD": seconds})) as fleet:
                fleet.scale_to(2)
                results.append(fleet.result())
            start, *moves = (line for line in fleet.ledger_entries("layout") if len(line["workers"]) == 2)
            times = [line["seconds"] for line in fleet.ledger_entries("step")[start["step"] :]]
            print(
                f"{name}, slowdown {slowdown}: first three steps {median(times[:3]):.2f} s, "
                f"last ten {median(times[-10:]):.2f} s"
            )
            for line in moves:
                print(f"  step {line['step']}, after {line['paused_seconds']:.3f} s: {line['why']}")
        print(f"bitwise identical, with each sample used once: {results[0] == results[1] and passes_audit(out)}")


def main() -> None:
    """Runs the benchmark that the first argument names."""
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(os.environ.get("KEEP", temporary))
        directory.mkdir(exist_ok=True)
        match sys.argv[1:]:
            case ["seeds", count]:
                seeds(directory, int(count))
            case ["faults", minutes, machines]:
                faults(directory, float(minutes), int(machines))
            case ["trace", hour, "dunlin" | "torchrun" | "torchrun-tuned" as launcher]:
                trace(directory, int(hour), launcher)
            case ["text"]:
                text(directory)
            case ["stages", lanes]:
                stages(directory, int(lanes))
            case ["slow"]:
                slow(directory)
            case _:
                raise SystemExit(__doc__)


if __name__ == "__main__":
    main()
