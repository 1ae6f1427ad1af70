"""Projects the speedup of several machines from the input files to the saved model, and plots it.

usage: end_to_end.py DUNLIN DATA [--workers 1,2,4,8] [--repeat 3] [--only clicks,ratings] [--plot FILE.svg]
                     [--cpus 0,1,...]

Each process stands for one machine. The projected time of a run is the sum, over loading, training and saving, of the
CPU time of the busiest process. The default tasks train until they reach the same quality.

With a core for each process, list them in `--cpus`. Each process is then pinned to its own, and the speedup is not
projected but measured: it is the ratio of the elapsed times, which include all waiting. That needs Bash and taskset.

DATA is a directory that `../shared/bench/scale/generate.py` has written, and `measure.py` beside that script starts
and measures the processes. For `classes`, replace the contents of DATA/classes and DATA/classes-test.svm with the
output of `texts.py NAME 640000 1024 2000`. `--plot` needs Matplotlib.
"""

from __future__ import annotations

import argparse
import shlex
import statistics
import sys
import tempfile
import time
from dataclasses import asdict, astuple, dataclass, replace
from importlib import import_module
from itertools import cycle
from pathlib import Path

MEASURE = Path(__file__).resolve().parents[2] / "shared/bench/scale/measure.py"


@dataclass(frozen=True)
class Task:
    """A task of `measure.py`, with the options that end it at a fixed quality."""

    title: str
    flags: tuple[str, ...]
    #: Further options that make a single worker faster than its defaults.
    single_flags: tuple[str, ...] = ()
    #: Another model than that of `measure.py`, and the task whose training data it uses.
    model: str = ""
    data: str = ""


TASKS = {
    "clicks": Task("logistic, 800,000 clicks", ("--set", "c=0.03")),
    "ratings": Task("mf, 10 million ratings", ("--epochs", "100", "--until", "test_rmse<=0.73")),
    "documents": Task("lda, 3 million tokens", ("--epochs", "100", "--until", "train_loglik_per_token>=-10.95")),
    # The target is 0.1% above the best dual objective that was found, which is a lower bound.
    "classes": Task(
        "ds-softmax, 640,000 rows", ("--set", "c=1", "--until", "train_objective<=1121758"), ("--lanes", "8")
    ),
}
#: Tasks that run only with `--only`. Except for lasso, they compare equal epochs instead of equal quality.
OTHER_TASKS = {
    "implicit": Task("implicit, ratings", ("--epochs", "3"), model="implicit", data="ratings"),
    "als": Task("mf with ALS, ratings", ("--epochs", "2", "--set", "solver=als"), model="mf", data="ratings"),
    "lda-vb": Task("lda-vb, documents", ("--epochs", "2"), model="lda-vb", data="documents"),
    "lasso": Task("lasso, clicks", ("--set", "lambda_fraction=0.01"), model="lasso", data="clicks"),
    "lasso-cv": Task("lasso with cross-validation, clicks", ("--epochs", "1"), model="lasso", data="clicks"),
    "kmeans": Task("kmeans, clicks", ("--epochs", "5"), model="kmeans", data="clicks"),
    "nmf": Task("nmf, clicks", ("--epochs", "2"), model="nmf", data="clicks"),
}
#: Tasks for the output of `generate.py --size 10`, with the targets of the simulated clusters.
LARGE_TASKS = {
    "clicks-large": replace(TASKS["clicks"], title="logistic, 8 million clicks", data="clicks"),
    "ratings-large": Task(
        "mf, 100 million ratings", ("--epochs", "100", "--until", "test_rmse<=0.7632"), data="ratings"
    ),
    "documents-large": Task(
        "lda, 30 million tokens", ("--epochs", "100", "--until", "train_loglik_per_token>=-12.566"), data="documents"
    ),
}
ALL_TASKS = TASKS | OTHER_TASKS | LARGE_TASKS


@dataclass(frozen=True)
class Cost:
    """The cost of one run. Each field is the maximum over its processes."""

    read_mb: float
    load_seconds: float
    train_seconds: float
    save_seconds: float
    peak_mb: float
    #: The mean, not the maximum.
    sent_mb: float
    epochs: float
    elapsed_seconds: float

    @property
    def seconds(self) -> float:
        """The projected time from the input files to the saved model."""
        return self.load_seconds + self.train_seconds + self.save_seconds


def pinned(command: list[str], cpus: list[str]) -> list[str]:
    """Returns a command that runs on the CPU for its `--rank`, which `measure.py` appends."""
    script = r'[[ $* =~ --rank\ ([0-9]+) ]]; exec taskset -c "${cpus[BASH_REMATCH[1]]}" "$@"'
    return ["bash", "-c", f"cpus=({shlex.join(cpus)}); {script}", "pinned", *command]


def measure(args: argparse.Namespace, name: str, workers: int) -> Cost:
    """Runs a task once."""
    task, harness = ALL_TASKS[name], import_module(MEASURE.stem)
    inputs = harness.TASKS[task.data or name]
    if task.model:
        inputs = replace(inputs, model=task.model, test=None)
    command = [*inputs.command(args.dunlin, args.data), *task.flags, *(task.single_flags if workers == 1 else ())]
    command = pinned(command, args.cpus.split(",")) if args.cpus else command
    options = argparse.Namespace(simulate=None, keep=None, port=24000, most_mb=8000, timeout=900)
    with tempfile.TemporaryDirectory(dir=args.data) as directory:
        start = time.perf_counter()
        result = asdict(harness.run(command, workers, Path(directory), options))
        elapsed_seconds = time.perf_counter() - start
    ranks, outcome = result["ranks"], result["outcome"]
    if not outcome:
        raise SystemExit(f"{name} failed on {workers} workers:\n{result['messages']}")
    has_fixed_epochs = "--epochs" in task.flags and "--until" not in task.flags
    if not has_fixed_epochs and outcome["reason"] in ("epochs", "epochs_used_up"):
        raise SystemExit(f"{name} on {workers} workers did not reach its target quality: {outcome['metrics']}")
    return Cost(
        read_mb=max(rank["read_mb"] for rank in ranks),
        load_seconds=max(rank["load_seconds"] for rank in ranks),
        train_seconds=max(rank["train_seconds"] for rank in ranks),
        save_seconds=max(rank["total_seconds"] - rank["load_seconds"] - rank["train_seconds"] for rank in ranks),
        peak_mb=max(rank["peak_mb"] for rank in ranks),
        sent_mb=outcome["bytes_sent"] / workers / 1e6,
        epochs=outcome["epochs"],
        elapsed_seconds=elapsed_seconds,
    )


def median(costs: list[Cost]) -> Cost:
    """Returns the median of each field."""
    return Cost(*map(statistics.median, zip(*map(astuple, costs), strict=True)))


def plot(speedups: dict[str, list[float]], workers: list[int], path: Path, label: str) -> None:
    """Draws the speedup of each task against the number of workers."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    mpl.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "dunlin"})
    figure = Figure(figsize=(5.5, 3.4), layout="constrained")
    axes = figure.subplots()
    axes.plot(workers, workers, color="gray", linestyle=":", label="linear")
    for (name, values), marker in zip(speedups.items(), cycle("os^D"), strict=False):
        axes.plot(workers, values, marker=marker, label=ALL_TASKS[name].title)
    axes.set(xlabel="Workers", ylabel=label, xticks=workers, ylim=(0, None))
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(path, metadata={"Date": None})


def main() -> None:
    """Prints a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dunlin", type=Path)
    parser.add_argument("data", type=Path)
    parser.add_argument("--workers", default="1,2,4,8", help="the first one is the baseline")
    parser.add_argument("--repeat", type=int, default=3)
    parser.add_argument("--only", default=",".join(TASKS))
    parser.add_argument("--plot", type=Path)
    parser.add_argument("--cpus", help="a CPU for each process, on different cores")
    args = parser.parse_args()
    if not MEASURE.exists():
        raise SystemExit(f"{MEASURE} is absent; this benchmark needs it")
    sys.path.insert(0, str(MEASURE.parent))
    workers = [int(count) for count in args.workers.split(",")]
    speedups: dict[str, list[float]] = {}
    if args.cpus and len(args.cpus.split(",")) < max(workers):
        parser.error(f"--cpus needs {max(workers)} entries")
    header = "Task | Processes | Epochs | Read, MB | Load | Train | Save | Projected speedup | Peak memory, MB"
    header += " | Sent, MB" + (" | Elapsed | Measured speedup" if args.cpus else "")
    print(f"| {header} |\n|---|" + "--:|" * header.count("|"))
    for name in args.only.split(","):
        rounds = [[measure(args, name, count) for count in workers] for _ in range(args.repeat)]
        costs = [median(list(runs)) for runs in zip(*rounds, strict=True)]
        speedups[name] = []
        for count, cost in zip(workers, costs, strict=True):
            projected, measured = costs[0].seconds / cost.seconds, costs[0].elapsed_seconds / cost.elapsed_seconds
            speedups[name].append(measured if args.cpus else projected)
            title = ALL_TASKS[name].title if cost is costs[0] else ""
            phases = f"{cost.load_seconds:.2f} | {cost.train_seconds:.2f} | {cost.save_seconds:.2f}"
            row = f"{count} | {cost.epochs:g} | {cost.read_mb:.0f} | {phases} | {projected:.1f} | {cost.peak_mb:.0f}"
            elapsed = f" {cost.elapsed_seconds:.2f} | {measured:.1f} |" if args.cpus else ""
            print(f"| {title} | {row} | {cost.sent_mb:.0f} |{elapsed}", flush=True)
    if args.plot:
        plot(speedups, workers, args.plot, "Speedup" if args.cpus else "Projected speedup")


if __name__ == "__main__":
    main()
