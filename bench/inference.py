"""Projects the speedup of `predict`, `eval` and `recommend` on several machines.

usage: inference.py DUNLIN DATA [--workers 1,2,8] [--repeat 3] [--cpus 0,1,...]

Each process stands for one machine, and the projected time of a command is the CPU time of its busiest process. With
a core for each process in `--cpus`, the elapsed time is measured too. Every output must equal that of one process.

DATA is a directory that `../shared/bench/scale/generate.py` has written. The models are trained for one epoch.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import subprocess
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import NamedTuple

CATEGORIES = ",".join(f"C{number}" for number in range(1, 27))
MODELS = {
    "logistic": f"--train {{data}}/clicks --categorical {CATEGORIES}",
    "mf": "--train {data}/ratings",
    "ds-softmax": "--train {data}/classes --set solver=dual",
}
COMMANDS = [
    "predict logistic {data}/clicks --id-columns C1",
    "predict mf {data}/ratings",
    "predict ds-softmax {data}/classes --labels",
    "eval mf {data}/ratings --json",
    "recommend mf --all",
]
FIRST_PORT = 24000


class Cost(NamedTuple):
    """The cost of one command, and a digest of its output."""

    cpu_seconds: float
    elapsed_seconds: float
    digest: str


def words(args: argparse.Namespace, line: str) -> list[str]:
    """Returns the command for a line of arguments."""
    return [str(args.dunlin.resolve()), *(word.format(data=args.data.resolve()) for word in line.split())]


def measure(args: argparse.Namespace, line: str, workers: int, directory: Path) -> Cost:
    """Runs a command on `workers` processes in the `directory` of the models."""
    (directory / "hosts.txt").write_text("".join(f"127.0.0.1:{FIRST_PORT + rank}\n" for rank in range(workers)))
    start, processes, cpu_seconds = time.perf_counter(), [], []
    with (directory / "output").open("wb") as output, (directory / "log").open("wb") as log:
        for rank in range(workers):
            pinning = ["taskset", "-c", args.cpus[rank]] if workers <= len(args.cpus) else []
            cluster = ["--cluster", "hosts:hosts.txt", "--rank", str(rank)] if workers > 1 else []
            command = [*pinning, *words(args, line), *cluster]
            processes.append(subprocess.Popen(command, cwd=directory, stdout=output, stderr=log))
    for process in processes:
        _, process.returncode, usage = os.wait4(process.pid, 0)
        cpu_seconds.append(usage.ru_utime + usage.ru_stime)
    elapsed_seconds = time.perf_counter() - start
    if any(process.returncode for process in processes):
        raise SystemExit(f"`{line}` failed on {workers} processes:\n{(directory / 'log').read_text()}")
    return Cost(max(cpu_seconds), elapsed_seconds, hashlib.sha256((directory / "output").read_bytes()).hexdigest())


def main() -> None:
    """Prints a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dunlin", type=Path)
    parser.add_argument("data", type=Path)
    parser.add_argument("--workers", default="1,2,8", help="the first one is the baseline")
    parser.add_argument("--repeat", type=int, default=3)
    parser.add_argument("--cpus", default=[], type=lambda text: text.split(","), help="CPUs on different cores")
    args = parser.parse_args()
    workers = [int(count) for count in args.workers.split(",")]
    print("| Command | Processes | CPU seconds | Projected speedup | Measured speedup |\n|---|--:|--:|--:|--:|")
    with tempfile.TemporaryDirectory(dir=args.data) as directory:
        for model, flags in MODELS.items():
            command = words(args, f"train {model} {flags} --epochs 1 --exports off --quiet --out {model}")
            subprocess.run(command, cwd=directory, check=True, stdout=subprocess.DEVNULL)
        for line in COMMANDS:
            rounds = [[measure(args, line, count, Path(directory)) for count in workers] for _ in range(args.repeat)]
            if len({cost.digest for costs in rounds for cost in costs}) > 1:
                raise SystemExit(f"the output of `{line}` depends on the number of processes")
            cpu = [median(cost.cpu_seconds for cost in costs) for costs in zip(*rounds, strict=True)]
            elapsed = [median(cost.elapsed_seconds for cost in costs) for costs in zip(*rounds, strict=True)]
            for index, count in enumerate(workers):
                measured = f"{elapsed[0] / elapsed[index]:.1f}" if count <= len(args.cpus) else ""
                title = "" if index else f"`{line.replace('{data}/', '')}`"
                print(f"| {title} | {count} | {cpu[index]:.2f} | {cpu[0] / cpu[index]:.1f} | {measured} |", flush=True)


if __name__ == "__main__":
    main()
