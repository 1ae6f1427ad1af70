"""Detects workers that are out of step or whose replicas have diverged."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import zip_longest

from . import dataset_summary
from .group import Group, Header, Interrupted, Mismatch
from .sampler import Sampler

_SAME_SETUP = "All processes must join the same model with the same arguments"
SAME_DATASET = (
    "flock.loader needs the same dataset in all processes, so a random split needs a fixed seed; use a DataLoader for "
    "data that is already sharded"
)


def check(group: Group, headers: list[Header]) -> None:
    """Compare `headers`. A late joiner that disagrees fails alone; any other disagreement fails all workers."""
    reference = min(headers, key=lambda header: header["rank"])
    for header in headers:
        if header.get("source", reference["rank"]) < reference["rank"]:
            raise Mismatch(
                f"flock.rank {header['source']} failed in join(), before the others had received its initial state"
            )
    reasons = {header["rank"]: reason for header in headers if (reason := _difference(reference, header))}
    for rank, reason in reasons.items():
        if rank not in group.late_joiners:
            raise Mismatch(reason)
    if reasons:
        evict(group, reasons)


def check_setup(group: Group, expected: list[str], setup: list[str]) -> None:
    """Fail a late joiner whose `setup` differs from that of the others."""
    if difference := _first_difference(expected, setup):
        group.fail(
            f"this process joined late and has {difference[1]}, but the others have {difference[0]}. {_SAME_SETUP}"
        )


class DatasetComparison:
    """Compares the workers' datasets once per membership.

    A difference gives a warning instead of an error, because a script may generate random data on purpose.
    """

    def __init__(self, group: Group, sampler: Sampler) -> None:
        self._group, self._sampler = group, sampler
        #: For each stream, the participants of the latest transaction in which all of them sent its summary.
        self._compared_by: dict[str, list[int]] = {}

    def pending(self, streams: Iterable[str]) -> dict[str, dataset_summary.Summary]:
        """Return the header field ``datasets``: the summaries of those `streams` that have yet to be compared."""
        streams = (stream for stream in streams if self._compared_by.get(stream) != self._group.participants)
        return {stream: self._sampler.datasets.get(stream, {}) for stream in streams}

    def compare(self, headers: list[Header]) -> None:
        """Warn if the datasets in `headers` differ from this worker's, and stop comparing those that do."""
        group, datasets = self._group, self._sampler.datasets
        for header in headers:
            for stream, summary in header["datasets"].items():
                if path := dataset_summary.difference(datasets.get(stream, {}), summary):
                    datasets[stream] = {}
                    ranks = f"flock.rank {group.rank} and flock.rank {header['rank']}"
                    group.warn_once("dataset", f"{path} differs between {ranks}. {SAME_DATASET}")
        for stream in headers[0]["datasets"]:
            if all(stream in header["datasets"] for header in headers):
                self._compared_by[stream] = group.participants


def evict(group: Group, reasons: dict[int, str]) -> None:
    """Fail the late joiners in `reasons`. The other workers repeat the transaction without them."""
    if group.rank in reasons:
        group.fail(
            f"this process joined late and cannot follow the others: {reasons[group.rank]}. A late joiner does not "
            "receive the script's own variables, such as step counters"
        )
    raise Interrupted


def _first_difference(first: list[str], second: list[str]) -> tuple[str, str] | None:
    return next((pair for pair in zip_longest(first, second, fillvalue="no further layer") if pair[0] != pair[1]), None)


def _difference(first: Header, second: Header) -> str | None:
    def contrast(verb: str, value: object, other_value: object) -> str:
        return f"flock.rank {first['rank']} {verb} {value}, but flock.rank {second['rank']} {verb} {other_value}"

    if any(first.get(key) != second.get(key) for key in ("operation", "steps")):
        calls = [f"{header['operation']} after {header.get('steps', 0)} optimizer steps" for header in (first, second)]
        return (
            f"{contrast('is in', *calls)}. All processes must make the same calls to backward(), step() and mean(); "
            "put a backward pass that only some of them run inside flock.no_sync()"
        )
    if difference := _first_difference(first.get("setup", []), second.get("setup", [])):
        return f"{contrast('has', *difference)}. {_SAME_SETUP}"
    if first.get("layout") != second.get("layout"):
        return (
            f"flock.rank {first['rank']} and flock.rank {second['rank']} have parameters of different names, shapes "
            "or types. Change the model in the same way in all processes"
        )
    batches = [header.get("batches", []) for header in (first, second)]
    has_same_weighting = first.get("is_weighted") == second.get("is_weighted")
    if not has_same_weighting or (all(batches) and set(batches[0]).isdisjoint(batches[1])):
        positions = [" and ".join(described) or "no batch of flock.loader" for described in batches]
        return (
            f"{contrast('is at', *positions)}. flock.loader needs the same dataset, arguments and iterations in all "
            "processes; iterate under torch.no_grad() where only some of them do, and use a DataLoader for "
            "data that is already sharded"
        )
    checksums = second.get("checksums", {})
    for name, checksum in first.get("checksums", {}).items():
        if checksums.get(name, checksum) != checksum:
            return (
                f"the replicas have diverged: parameter {name} differs between flock.rank {first['rank']} and "
                f"flock.rank {second['rank']} after {first['steps']} optimizer steps. Changing parameters, gradients "
                "or learning rates differently in each process is unsupported. Common causes are a scheduler driven "
                "by a local loss, Embedding(max_norm=), and loading or initializing weights after join(). If the "
                "processes only round differently because their hardware differs, pass check_every=0"
            )
    return None
