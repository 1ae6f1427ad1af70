"""Updates the tables in docs/benchmarks.md that compare strategies on simulated machines and on real processes.

usage: replicas.py PROGRAM MNIST_DIRECTORY [TABLE ...]

Name tables to update only those. All of them take about an hour on two cores.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PAGE = Path(__file__).parent.parent / "docs" / "benchmarks.md"
STRATEGIES = [
    "allreduce",
    "allreduce:every=8",
    "allreduce:every=8,momentum=0,rate=1",
    "gossip",
    "gossip:pairs",
    "easgd:4",
    "downpour",
    "auto",
]
#: The compute time per sample, in nanoseconds, at which a step of 32 samples takes as long as an all-reduce on 32
#: machines.
BALANCED_COST = 156_000

Row = dict[str, object]


def compare(program: str, data: str, strategies: list[str], arguments: Iterable[str]) -> dict[str, Row]:
    """Runs `dunlin compare` and returns its rows by strategy."""
    command = [program, "compare", *arguments, "--train", data, "--test", data, "--metric", "test_accuracy", "--json"]
    command += ["--strategies", ",".join(strategies)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{' '.join(command)}: {done.stderr.strip()}")
    return {row["strategy"]: row for row in json.loads(done.stdout)["strategies"]}


def simulated(ranks: int, epochs: int, *, cost: int = BALANCED_COST, optimizer: str = "sgd", extra: tuple[str, ...] = ()) -> list[str]:
    """Returns the arguments for `ranks` simulated machines with 32 samples per step each."""
    sets = ["hidden=64", f"batch={32 * ranks}", f"optimiser={optimizer}"]
    flags = ["mlp", "--cluster", f"sim:{ranks}", "--net", "1gbit,0.5ms", "--compute-ns", str(cost), "--epochs", str(epochs)]
    return flags + [argument for each in sets for argument in ("--set", each)] + list(extra)


def format_result(row: Row | None, *, time: bool) -> str:
    """Formats the accuracy and, with `time`, the training time."""
    if row is None or "error" in row:
        return "diverges"
    outcome = row["outcome"]
    assert isinstance(outcome, dict)
    accuracy = f"{100 * outcome['metrics']['test_accuracy']:.1f}"
    return f"{accuracy} · {outcome['seconds']:.2f} s" if time else accuracy


def table(headers: list[str], columns: list[dict[str, Row]], *, time: bool) -> str:
    """Formats a Markdown table with one row per strategy."""
    lines = ["| strategy | " + " | ".join(headers) + " |", "|---|" + "--:|" * len(headers)]
    for strategy in STRATEGIES:
        cells = [format_result(column.get(strategy), time=time) for column in columns]
        lines.append(f"| `{strategy}` | " + " | ".join(cells) + " |")
    return "\n".join(lines)


def grid(program: str, data: str, headers: list[str], cells: list[list[str]], *, time: bool) -> str:
    """Runs the simulations and formats their table. Two run at a time, which does not affect virtual time."""
    with ThreadPoolExecutor(2) as pool:
        columns = pool.map(lambda arguments: compare(program, data, STRATEGIES, arguments), cells)
        return table(headers, list(columns), time=time)


def optimisers(program: str, data: str) -> str:
    """Compares optimizers for each strategy and cluster size."""
    plan = [(ranks, epochs, optimizer) for ranks, epochs in ((8, 2), (32, 4), (128, 16)) for optimizer in ("sgd", "rmsprop", "adamw")]
    cells = [simulated(ranks, epochs, optimizer=optimizer) for ranks, epochs, optimizer in plan]
    return grid(program, data, [f"{ranks}, {optimizer}" for ranks, _, optimizer in plan], cells, time=False)


def networks(program: str, data: str) -> str:
    """Compares ratios of compute time to communication time."""
    cells = [simulated(32, 4, cost=cost) for cost in (10 * BALANCED_COST, BALANCED_COST, BALANCED_COST // 10)]
    return grid(program, data, ["10 : 1", "1 : 1", "1 : 10"], cells, time=True)


def stragglers(program: str, data: str) -> str:
    """Compares random stragglers and one permanently slow machine."""
    plans = [(), ("--slow", "random:0.1:100"), ("--slow", "5:4")]
    cells = [simulated(32, 4, extra=extra) for extra in plans]
    return grid(program, data, ["none", "10 % of steps 0 to 100 ms late", "one 4 x slower"], cells, time=True)


def processes(program: str, data: str) -> str:
    """Trains to 99% accuracy with real processes on this machine."""
    headers = " | ".join(f"{workers}: seconds | epochs | sent" for workers in (2, 4))
    lines = [f"| strategy | {headers} |", "|---" + "|--:" * 6 + "|"]
    for strategy in ("allreduce", "allreduce:every=8", "gossip", "gossip:pairs", "easgd:4", "auto"):
        cells = []
        for workers in (2, 4):
            until = ["--epochs", "6", "--until", "test_accuracy>=0.99"]
            arguments = ["lenet", "--cluster", "processes", "--workers", str(workers), *until]
            row = compare(program, data, [strategy], arguments)[strategy]
            outcome = row["outcome"]
            assert isinstance(outcome, dict)
            seconds = f"{outcome['seconds']:.0f}"
            cells.append(seconds if row["seconds_to_target"] else f"{format_result(row, time=False)} % in {seconds}")
            cells += [str(outcome["epochs"]), f"{outcome['bytes_sent'] / 1e9:.2f} GB"]
        lines.append(f"| `{strategy}` | {' | '.join(cells)} |")
        print(lines[-1], flush=True)
    return "\n".join(lines)


TABLES: dict[str, Callable[[str, str], str]] = {
    "optimisers": optimisers,
    "networks": networks,
    "stragglers": stragglers,
    "processes": processes,
}


def main() -> None:
    """Updates the requested tables."""
    if len(sys.argv) < 3:
        raise SystemExit(__doc__)
    program, data, *names = sys.argv[1:]
    for name in names or TABLES:
        markdown = TABLES[name](program, data)
        page = PAGE.read_text(encoding="utf-8")
        marker = re.compile(rf"<!-- {name} -->.*?<!-- end -->", re.DOTALL)
        text = f"<!-- {name} -->\n{markdown}\n<!-- end -->".replace("\\", r"\\")
        page, count = marker.subn(text, page)
        if count != 1:
            raise SystemExit(f"{PAGE}: expected one marker for the table {name}, found {count}")
        PAGE.write_text(page, encoding="utf-8")
        print(f"{name}\n{markdown}", flush=True)


if __name__ == "__main__":
    main()
