"""Fills the tables of docs/benchmarks.md: one network under every strategy, on simulated machines and on real processes.

usage: replicas.py PROGRAM MNIST_FOLDER [TABLE ...]     (about an hour on two cores; names of tables to fill only these)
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
#: What a sample costs so that a step of 32 takes as long as an all-reduce on 32 machines.
EVEN = 156_000

Row = dict[str, object]


def compare(program: str, data: str, strategies: list[str], arguments: Iterable[str]) -> dict[str, Row]:
    """One `dunlin compare`; its lines by strategy."""
    command = [program, "compare", *arguments, "--train", data, "--test", data, "--metric", "test_accuracy", "--json"]
    command += ["--strategies", ",".join(strategies)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{' '.join(command)}: {done.stderr.strip()}")
    return {row["strategy"]: row for row in json.loads(done.stdout)["strategies"]}


def simulated(ranks: int, epochs: int, *, cost: int = EVEN, optimiser: str = "sgd", more: tuple[str, ...] = ()) -> list[str]:
    """Arguments for 32 samples a step on each of so many machines."""
    sets = ["hidden=64", f"batch={32 * ranks}", f"optimiser={optimiser}"]
    flags = ["mlp", "--cluster", f"sim:{ranks}", "--net", "1gbit,0.5ms", "--compute-ns", str(cost), "--epochs", str(epochs)]
    return flags + [word for each in sets for word in ("--set", each)] + list(more)


def told(row: Row | None, *, time: bool) -> str:
    """Accuracy, and with `time` seconds."""
    if row is None or "error" in row:
        return "diverges"
    outcome = row["outcome"]
    assert isinstance(outcome, dict)
    accuracy = f"{100 * outcome['metrics']['test_accuracy']:.1f}"
    return f"{accuracy} · {outcome['seconds']:.2f} s" if time else accuracy


def table(heads: list[str], columns: list[dict[str, Row]], *, time: bool) -> str:
    """Strategies down, columns across."""
    lines = ["| strategy | " + " | ".join(heads) + " |", "|---|" + "--:|" * len(heads)]
    for strategy in STRATEGIES:
        cells = [told(column.get(strategy), time=time) for column in columns]
        lines.append(f"| `{strategy}` | " + " | ".join(cells) + " |")
    return "\n".join(lines)


def grid(program: str, data: str, heads: list[str], cells: list[list[str]], *, time: bool) -> str:
    """A table of simulated cells, two at a time: virtual seconds do not mind."""
    with ThreadPoolExecutor(2) as pool:
        columns = pool.map(lambda arguments: compare(program, data, STRATEGIES, arguments), cells)
        return table(heads, list(columns), time=time)


def optimisers(program: str, data: str) -> str:
    """Which optimiser goes with which strategy, on how many machines."""
    plan = [(ranks, epochs, rule) for ranks, epochs in ((8, 2), (32, 4), (128, 16)) for rule in ("sgd", "rmsprop", "adamw")]
    cells = [simulated(ranks, epochs, optimiser=rule) for ranks, epochs, rule in plan]
    return grid(program, data, [f"{ranks}, {rule}" for ranks, _, rule in plan], cells, time=False)


def networks(program: str, data: str) -> str:
    """Computing and sending in different proportion."""
    cells = [simulated(32, 4, cost=cost) for cost in (10 * EVEN, EVEN, EVEN // 10)]
    return grid(program, data, ["10 : 1", "1 : 1", "1 : 10"], cells, time=True)


def stragglers(program: str, data: str) -> str:
    """Machines that are slow now and then, and one that always is."""
    plans = [(), ("--slow", "random:0.1:100"), ("--slow", "5:4")]
    cells = [simulated(32, 4, more=more) for more in plans]
    return grid(program, data, ["none", "10 % of steps 0 to 100 ms late", "one 4 x slower"], cells, time=True)


def processes(program: str, data: str) -> str:
    """Real processes on this machine, to 99 % of accuracy."""
    heads = " | ".join(f"{workers}: seconds | epochs | sent" for workers in (2, 4))
    lines = [f"| strategy | {heads} |", "|---" + "|--:" * 6 + "|"]
    for strategy in ("allreduce", "allreduce:every=8", "gossip", "gossip:pairs", "easgd:4", "auto"):
        cells = []
        for workers in (2, 4):
            until = ["--epochs", "6", "--until", "test_accuracy>=0.99"]
            arguments = ["lenet", "--cluster", "processes", "--workers", str(workers), *until]
            row = compare(program, data, [strategy], arguments)[strategy]
            outcome = row["outcome"]
            assert isinstance(outcome, dict)
            seconds = f"{outcome['seconds']:.0f}"
            cells.append(seconds if row["seconds_to_target"] else f"{told(row, time=False)} % in {seconds}")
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
    """Fills the tables that are asked for."""
    if len(sys.argv) < 3:
        raise SystemExit(__doc__)
    program, data, *names = sys.argv[1:]
    for name in names or TABLES:
        made = TABLES[name](program, data)
        page = PAGE.read_text(encoding="utf-8")
        place = re.compile(rf"<!-- {name} -->.*?<!-- end -->", re.DOTALL)
        text = f"<!-- {name} -->\n{made}\n<!-- end -->".replace("\\", r"\\")
        page, count = place.subn(text, page)
        if count != 1:
            raise SystemExit(f"{PAGE}: {count} places for the table {name}")
        PAGE.write_text(page, encoding="utf-8")
        print(f"{name}\n{made}", flush=True)


if __name__ == "__main__":
    main()
