"""What happens to a network on machines that come and go: real processes, really killed.

usage: spot.py seeds N            N random histories of kills, notices and newcomers: are the bits those of one process?
       spot.py faults MINUTES N   one of N machines is killed and started again every 30 s, beside an undisturbed run
       spot.py trace HOUR WHO     an hour of recorded machines, ten times as fast; WHO: dunlin, torchrun, torchrun-tuned
       spot.py text               2,000 steps of a small GPT through ten losses: the loss on text that it has not seen
       spot.py stages LANES       a pipeline of two stages beside one process, three times

`DUNLIN` names the program, `PYTHON` a Python with PyTorch and the package, `KEEP` a folder in which the runs stay.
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

from fleet import Fleet, address, family, kill, lines, tell

DUNLIN = os.environ.get("DUNLIN", "dunlin")
PYTHON = os.environ.get("PYTHON", "python3")
HERE = Path(__file__).parent
#: A lane sleeps for most of its time, so that two processors can stand for six machines.
PADDED = {"WIDE": 32, "BLOCKS": 2, "PAD": 0.1}


def environment(settings: dict[str, Any]) -> dict[str, str]:
    """Ours, with settings for `shakespeare.py`."""
    return {"OMP_NUM_THREADS": "1", **os.environ, **{name: str(value) for name, value in settings.items()}}


def script(steps: int, out: Path) -> list[str]:
    """The command of one process."""
    return [PYTHON, str(HERE / "shakespeare.py"), str(steps), str(out)]


def train(steps: int, out: Path, settings: dict[str, Any], *flags: str) -> list[str]:
    """The last loss, the digest and the loss on other text; without `flags` for the launcher, of one process."""
    launcher = [DUNLIN, "spot", "run", *flags, "--"] if flags else []
    with Fleet(out, [*launcher, *script(steps, out)], [], environment(settings)) as fleet:
        return fleet.result()


def ours(steps: int, out: Path, settings: dict[str, Any]) -> Fleet:
    """Machines of one worker each."""
    rest = [address(), "--workers", "1", "--", *script(steps, out)]
    first, other = ([DUNLIN, "spot", "run", flag, *rest] for flag in ("--listen", "--join"))
    return Fleet(out, first, other, environment(settings))


def theirs(out: Path, settings: dict[str, Any], tuned: bool) -> Fleet:
    """The same of torchrun; `tuned`, it waits 1 s for latecomers instead of 30, and 3 s for the dead instead of 15."""
    launcher = [PYTHON, "-m", "torch.distributed.run", "--nnodes=1:6", "--max-restarts=1000", "--local-addr=127.0.0.1"]
    launcher += ["--rdzv-backend=c10d", f"--rdzv-endpoint={address()}"]
    waits = ",last_call_timeout=1,keep_alive_interval=1" if tuned else ""
    rest = [str(HERE / "elastic.py"), str(out)]
    first, other = ([*launcher, f"--rdzv-conf=is_host={is_host}{waits}", *rest] for is_host in (1, 0))
    # A store that outlives a restart would give the new processes the addresses of the old ones.
    own = {"GLOO_SOCKET_IFNAME": "lo", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": 1}
    return Fleet(out, first, other, environment({**settings, **own}))


def is_proved(out: Path) -> bool:
    """Every sample once, and every decision the same when it is made again."""
    return subprocess.run([DUNLIN, "audit", "--replay", out], capture_output=True, check=False).returncode == 0


def pauses(out: Path) -> list[float]:
    """Seconds of every change from one layout to another under the same lead."""
    told = sorted([*lines(out, "begun"), *lines(out, "layout")], key=lambda line: line["at"])
    pairs = pairwise(told)
    return [after["paused_seconds"] for before, after in pairs if before.get("workers") and after.get("workers")]


def tell_pauses(paused: list[float]) -> None:
    """In a line."""
    long = sum(seconds > 1 for seconds in paused)
    print(f"{len(paused)} changes of layout: median {median(paused):.3f} s, worst {max(paused):.3f} s, {long} over 1 s")


def history(fleet: Fleet, draw: random.Random) -> None:
    """A kill, a notice of 5 s and newcomers at any moment and in any order; in one of five, the lead is killed too."""
    machines = draw.randint(4, 6)
    fleet.fill(machines)
    fleet.until("machines", lambda: len(fleet.lines("came")) >= machines and fleet.lines("step"))
    faults = ["kill", "notice"] + ["lead"] * (draw.random() < 0.2)
    for fault in draw.sample(faults, len(faults)):
        time.sleep(draw.uniform(0, 1.5))
        if fault == "lead":
            os.kill(family(fleet.first.pid)[1], signal.SIGKILL)
            continue
        victim = fleet.others.pop(draw.randrange(machines - 2))  # not the one that is still starting
        if fault == "kill":
            kill(victim)
        else:
            victim.terminate()
            threading.Timer(5, kill, [victim]).start()
        fleet.fill(machines)


def seeds(folder: Path, count: int) -> None:
    """Random histories, with 1, 2 or 3 stages or as the planner likes."""
    steps, settings = 24, {"BATCH": 8}
    expected = train(steps, folder / "alone", settings)
    losses = {line["step"]: line["loss"] for line in lines(folder / "alone", "step")}
    seen, paused = Counter[str](), []
    for seed in range(count):
        with ours(steps, folder / str(seed), {**settings, "STAGES": seed % 4}) as fleet:
            history(fleet, random.Random(seed))
            is_same = fleet.result() == expected
        is_same &= all(line["loss"] == losses[line["step"]] for line in fleet.lines("step"))
        gone = fleet.lines("gone")
        seen["the same"] += is_same and is_proved(fleet.out)
        seen.update("handed over" if line["handed_over"] else "killed" for line in gone)
        seen["notices"] += len(fleet.lines("noticed"))
        seen["leads killed"] += len(fleet.lines("begun")) - 1
        seen["came after a loss"] += sum(line["at"] > first["at"] for line in fleet.lines("came") for first in gone[:1])
        paused += pauses(fleet.out)
        print(f"{seed + 1}: {dict(seen)}", flush=True)
    tell_pauses(paused)


def faults(folder: Path, minutes: float, machines: int) -> None:
    """Both runs at the same time. Four machines take two lanes each, so a fifth is a spare."""
    steps, settings, draw = int(60 * minutes / 0.41), {**PADDED, "BATCH": 8}, random.Random(0)
    with ours(steps, folder / "calm", settings) as calm, ours(steps, folder / "hit", settings) as hit:
        calm.fill(machines)
        hit.fill(machines)
        hit.until("machines", lambda: min(len(fleet.lines("came")) for fleet in (calm, hit)) >= machines)
        start = time.time()
        for fault in range(int(2 * minutes)):
            time.sleep(max(0, start + 15 + 30 * fault - time.time()))
            kill(hit.others.pop(draw.randrange(machines - 1)))
            hit.fill(machines)
        is_same = calm.result() == hit.result() and is_proved(hit.out)
    end = min(start + 60 * minutes, calm.lines("step")[-1]["at"])
    done, wanted = (sum(start < line["at"] <= end for line in fleet.lines("step")) for fleet in (hit, calm))
    print(f"{len(hit.lines('gone'))} kills in {end - start:.0f} s: {done} of {wanted} steps, {done / wanted:.1%}")
    print(f"the same bits, and each sample once: {is_same}")
    tell_pauses(pauses(hit.out))


def trace(folder: Path, hour: int, who: str) -> None:
    """A fifth of the recorded machines, killed without a notice. The hour begins once those of its start train."""
    rows = [row.split(",") for row in (HERE / "../crates/spot/data/p3_minutes.csv").read_text().splitlines()]
    counts = [round(int(row[1]) / 5) for row in rows if row[0].isdigit()][60 * hour :][:60]
    out, settings, draw = folder / who, {**PADDED, "BATCH": 12, "LANES": 12, "INTERVAL": 6}, random.Random(0)
    with ours(10**6, out, settings) if who == "dunlin" else theirs(out, settings, who != "torchrun") as fleet:
        fleet.fill(counts[0])
        fleet.until("step", lambda: fleet.lines("step"))
        fleet.until("machines", lambda: counts[0] in (len(fleet.lines("came")), fleet.lines("step")[-1].get("workers")))
        start, revived = time.time(), 0
        for minute, count in enumerate(counts):
            while 1 + len(fleet.others) > count:
                kill(fleet.others.pop(draw.randrange(len(fleet.others))))
            fleet.fill(count)
            while time.time() < start + 6 * (minute + 1):
                time.sleep(0.05)
                revived += fleet.revive()
    samples = sum(line["samples"] for line in fleet.lines("step") if start < line["at"] <= start + 6 * len(counts))
    print(f"{who}: {samples} samples; {revived} launchers ended by themselves and were started again")
    if who == "dunlin":
        replay = [DUNLIN, "spot", "replay", "-", "--profile", str(out / "profile.json"), "--interval", "6"]
        series = json.dumps({"metadata": {"gap_seconds": 6}, "data": counts})
        subprocess.run([*replay, "--policies", "dunlin,ideal", "--notice", "none"], input=series, text=True, check=True)
        tell_pauses(pauses(out))


def text(folder: Path) -> None:
    """The small GPT of the published figure, through ten losses or more."""
    settings, losses = {"WIDE": 128, "BLOCKS": 4, "BATCH": 12, "SAVE": 20}, folder / "losses.csv"
    losses.write_text("minute,count\n" + "".join(f"{minute},{2 + minute % 2}\n" for minute in range(22)))
    found = train(2000, folder / "text", settings, "--workers", "3", "--chaos", f"{losses}@12")
    print(f"loss on other text {found[2]} after {len(lines(folder / 'text', 'gone'))} losses")


def in_turns(groups: list[list[Fleet]], seconds: float) -> list[float]:
    """Seconds of a step of each group, while the others stand still.

    A rented processor is a fifth faster or slower from one minute to the next, so they take turns of a quarter second.
    """
    processes = [[each for fleet in group for each in family(fleet.first.pid)] for group in groups]
    for own in processes:
        tell(own, signal.SIGSTOP)
    turns: list[list[tuple[float, float]]] = [[] for _ in groups]
    start = time.time()
    while time.time() < start + seconds:
        for own, spans in zip(processes, turns, strict=True):
            since = time.time()
            tell(own, signal.SIGCONT)
            time.sleep(0.25)
            tell(own, signal.SIGSTOP)
            spans.append((since, time.time()))

    def step(fleet: Fleet, spans: list[tuple[float, float]]) -> float:
        ends = [line["at"] for line in fleet.lines("step") if line["at"] > start]
        return float(sum(max(0, min(to, ends[-1]) - max(since, ends[0])) for since, to in spans) / (len(ends) - 1))

    return [mean(step(fleet, spans) for fleet in group) for group, spans in zip(groups, turns, strict=True)]


def stages(folder: Path, lanes: int) -> None:
    """Lanes of 4 samples. Two unrelated processes at once show what the second processor is worth."""
    # One process keeps its memory as workers do.
    memory = {"MALLOC_TRIM_THRESHOLD_": 4 * 10**9, "MALLOC_MMAP_THRESHOLD_": 33 * 10**6, "MALLOC_TOP_PAD_": 2**26}
    settings = environment({"BATCH": 4 * lanes, "LANES": lanes, "STAGES": 2, **memory})
    with ExitStack() as stack:

        def start(name: str, *launcher: str) -> Fleet:
            out = folder / name
            fleet = stack.enter_context(Fleet(out, [*launcher, *script(10**6, out)], [], settings))
            fleet.until("step", lambda: fleet.lines("step"))
            return fleet

        pipeline = start("stages", DUNLIN, "spot", "run", "--workers", "2", "--")
        groups = [[pipeline], [start("one")], [start("left"), start("right")]]
        for _ in range(3):
            two, one, both = in_turns(groups, 10 + lanes)
            print(f"one process {one:.2f} s, beside another {both:.2f} s, two stages {two:.2f} s; ", end="")
            print(f"a processor: {one / two / 2:.3f} of one process, {both / two / 2:.3f} of one beside another")


def main() -> None:
    """Does what the first word says."""
    with tempfile.TemporaryDirectory() as passing:
        folder = Path(os.environ.get("KEEP", passing))
        folder.mkdir(exist_ok=True)
        match sys.argv[1:]:
            case ["seeds", count]:
                seeds(folder, int(count))
            case ["faults", minutes, machines]:
                faults(folder, float(minutes), int(machines))
            case ["trace", hour, "dunlin" | "torchrun" | "torchrun-tuned" as who]:
                trace(folder, int(hour), who)
            case ["text"]:
                text(folder)
            case ["stages", lanes]:
                stages(folder, int(lanes))
            case _:
                raise SystemExit(__doc__)


if __name__ == "__main__":
    main()
