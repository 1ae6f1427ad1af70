"""Runs every launch mode under every applicable fault, and prints the table of tested faults.

usage: fault_matrix.py DUNLIN FOLDER [--modes ssh,join] [--runs 3] [--jobs 8] [--lab SCRIPT]

Each run is one call of the fault injection script, which is not part of this repository. It needs root, iproute2, etcd
and sshd, and works in new network namespaces, which no packet leaves. The PyTorch modes need `PYTHON`, an interpreter
with PyTorch and dunlin. Logs and results are kept in FOLDER, and finished runs are not repeated.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

LAB = Path(__file__).parents[2] / "shared/inputs/faults/lab.py"
#: The launch modes and their column titles.
MODES = {
    "ssh": "SSH",
    "join": "`--cluster join`",
    "etcd": "with etcd",
    "spot": "`spot run`",
    "spot-etcd": "with etcd",
    "torch": "`spot.train`",
    "torch-etcd": "with etcd",
    "flock": "`dunlin.join`",
    "flock-elected": "with a coordinator",
}
#: The modes that the script lacks, each as one of its modes after environment variables.
VARIANTS = {"flock-elected": "DUNLIN_COORDINATOR=file:///run/election flock"}
JOIN = "flock flock-elected"
ALL = " ".join(MODES)
#: `dunlin.join` runs on one host and writes no run directory.
MULTI_HOST = ALL.removesuffix(f" {JOIN}")
WITH_ETCD = "etcd spot-etcd torch-etcd"
PYTORCH = f"torch torch-etcd {JOIN}"
#: Each row's cases: the modes, and the script's fault after any environment variables.
ROWS = {
    "Two workers are killed within a second": [(ALL, "kill-two")],
    "The leader is killed": [(ALL, "kill-leader")],
    "A worker is killed, then the leader": [(ALL, "kill-worker-then-leader")],
    "The leader's host fails": [(MULTI_HOST, "lose-leader")],
    "The leader is paused": [(ALL, "freeze-leader")],
    "A worker is paused": [(ALL, "freeze-worker")],
    "All hosts are paused": [(ALL, "freeze-all")],
    "The leader is cut off": [(MULTI_HOST, "cut-leader")],
    "A worker is cut off": [(MULTI_HOST, "cut-worker")],
    "All hosts are cut off": [(MULTI_HOST, "cut-all")],
    "etcd is cut off": [(WITH_ETCD, "cut-etcd")],
    "A worker is killed while etcd is cut off": [(WITH_ETCD, "cut-etcd-kill-worker")],
    "A worker crashes on every start": [
        ("ssh spot spot-etcd", "crash-loop"),
        ("torch", "LIMIT=400 THIRD=CRASH=1 none"),
        (JOIN, "CRASH=1 none"),
    ],
    "A worker hangs": [("torch torch-etcd", "LIMIT=400 hang"), (JOIN, "hang")],
    "User code raises an exception once": [(PYTORCH, "raise-once")],
    "The disk is full": [(MULTI_HOST, "full-disk")],
    "The leader's terminal is closed": [(ALL, "hangup")],
    "The launcher is killed": [("ssh spot spot-etcd " + PYTORCH, "kill-launcher")],
    "The launcher is cut off": [("ssh", "AWAY=75 laptop-sleeps")],
    "Mismatched workers join": [("join etcd spot spot-etcd", "strangers"), ("torch", "THIRD=LR=0.1 none")],
}


@dataclass(frozen=True)
class Run:
    """One call of the fault injection script."""

    mode: str
    case: str
    number: int

    def result(self, options: argparse.Namespace) -> str:
        """Returns the line that the script prints, and runs it if that is not stored yet."""
        folder: Path = options.folder / f"{self.mode}_{self.case.replace(' ', '_')}_{self.number}"
        stored = folder / "result"
        if not stored.exists():
            shutil.rmtree(folder, ignore_errors=True)
            *variables, fault = self.case.split()
            *mode_variables, mode = VARIANTS.get(self.mode, self.mode).split()
            # Under nohup, the processes would ignore the signal of a closed terminal.
            environment = ["env", "--default-signal=HUP", "RANKS=3", *variables, *mode_variables]
            command = [*environment, sys.executable, options.lab, options.dunlin, mode, fault]
            process = subprocess.run([*command, folder], stdout=subprocess.PIPE, text=True, check=True, timeout=1800)
            stored.write_text(process.stdout)
            print(process.stdout, end="", file=sys.stderr)
        return stored.read_text()


def digests(result: str) -> set[str]:
    """Returns the digests of the models with which the PyTorch processes finished."""
    return set(re.findall(r"\b[0-9a-f]{12}\b", result))


def outcome(mode: str, result: str, reference: set[str]) -> str:
    """Describes a run's `result`. `reference` holds the digest of a pipeline without faults."""
    _, exits, model, _, notes = result.split("|")
    is_join = mode in JOIN.split()
    if "before the fault" in notes:
        return "NO FAULT"
    if "OTHER BITS" in model or len(digests(model)) > 1 or (not is_join and digests(model) - reference):
        return "WRONG MODEL"
    if "same bits" not in model and not digests(model):
        return "waits" if "WAITS" in exits else "exits"
    if mode.startswith("torch") and "audit 0" not in model:
        return "AUDIT FAILS"
    if "WAITS" in exits:
        return "PROCESSES REMAIN"
    # The script repeats the commands of hosts that have exited. `None` stands for one that was still running.
    first_exits = re.search(r"first exits \[(.*?)\]", notes)
    if not first_exits or "None" in first_exits[1]:
        return "yes"
    return "restarts" if is_join else "resumes"


def summarize(outcomes: list[str]) -> str:
    """Returns the text of a cell, with counts if its runs disagree."""
    counts = Counter(outcomes)
    return ", ".join(name if len(counts) == 1 else f"{name} ({count})" for name, count in counts.most_common())


def main() -> None:
    """Runs the missing cases and prints the table as Markdown."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dunlin", help="the executable")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--modes", type=lambda text: text.split(","), default=list(MODES))
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--jobs", type=int, default=4 * (os.cpu_count() or 1), help="runs at the same time")
    parser.add_argument("--lab", type=Path, default=LAB, help="the fault injection script")
    options = parser.parse_args()
    if not options.lab.exists():
        sys.exit(f"{options.lab} is absent; pass the fault injection script with --lab")
    cells = {
        (row, mode): case
        for row, cases in ROWS.items()
        for modes, case in cases
        for mode in modes.split()
        if mode in options.modes
    }
    has_pipeline = any(mode.startswith("torch") for mode in options.modes)
    reference = digests(Run("torch", "none", 0).result(options)) if has_pipeline else set()
    runs = [Run(mode, case, number) for number in range(options.runs) for (_, mode), case in cells.items()]
    with ThreadPoolExecutor(options.jobs) as pool:
        results = dict(zip(runs, pool.map(lambda run: run.result(options), runs), strict=True))

    def cell(row: str, mode: str) -> str:
        cell_runs = [Run(mode, cells[row, mode], number) for number in range(options.runs) if (row, mode) in cells]
        return summarize([outcome(mode, results[run], reference) for run in cell_runs]) or "–"

    print("| Fault |", " | ".join(MODES[mode] for mode in options.modes), "|")
    print("|---" * (len(options.modes) + 1) + "|")
    for row in ROWS:
        print(f"| {row} |", " | ".join(cell(row, mode) for mode in options.modes), "|")


if __name__ == "__main__":
    main()
