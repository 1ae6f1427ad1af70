"""Detects workers that step with other learning rates than the leader, under strategies that average parameters."""

from __future__ import annotations

import math
from collections.abc import Mapping, MutableMapping
from typing import NamedTuple
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

from . import schedulers, state
from .group import Group, Header, Options
from .replica import Replica
from .sampler import Epoch

#: See `Strategy.schedulers`.
_Schedulers = MutableMapping[schedulers.Scheduler, bool]


class _Step(NamedTuple):
    """An optimizer step."""

    rates: list[float | None]
    epochs: list[Epoch]
    positions: Mapping[schedulers.Scheduler, int]


class RateCheck:
    """Records this worker's learning rates, and compares them with the leader's."""

    def __init__(self, group: Group, replica: Replica, options: Options, total: float = 0.0) -> None:
        self._group, self._replica, self._options = group, replica, options
        #: The sum of the rates of all steps, which reveals an earlier difference. A late joiner receives its start.
        self.total = total
        self._latest = WeakKeyDictionary[Optimizer, _Step]()

    def record(self, optimizer: Optimizer, epochs: list[Epoch], known: _Schedulers) -> None:
        """Record a step. Within `epochs`, only schedulers that do not lag may change the rates of a late joiner."""
        rates = [group.get("lr") for group in state.hyperparameters(optimizer)]
        self.total += sum(rate for rate in rates if isinstance(rate, int | float))
        previous = self._latest.get(optimizer)
        is_late = self._group.rank in self._group.late_joiners
        if is_late and previous is not None and previous.epochs == epochs and previous.rates != rates:
            self._check_change(optimizer, rates, previous, known)
        positions = schedulers.positions(filter(known.get, known), optimizer)
        self._latest[optimizer] = _Step(rates, epochs, positions)

    def _check_change(
        self, optimizer: Optimizer, rates: list[float | None], previous: _Step, known: _Schedulers
    ) -> None:
        # An asynchronous worker skips the rest of the epoch in which it joins.
        if not self._options.splits_batches:
            self._group.fail(
                f"a process that joins late does not support per-batch schedulers under {self._options.strategy!r}; "
                "step the scheduler once per epoch, or use 'allreduce', 'local' or 'diloco'"
            )
        if schedulers.has_advanced_to(rates, previous.positions):
            return
        # All workers create a later scheduler at the same step. If not, `compare` notices.
        found = state.find_script_objects().schedulers
        new = [each for each in found if each.optimizer is optimizer and each not in known]
        known.update(dict.fromkeys(new, True))
        if not any(schedulers.may_have_set(each, rates) for each in new):
            self._group.fail(
                "this process joined late, so the learning rates that the script computes for each batch lag. Use a "
                "scheduler of torch.optim.lr_scheduler, such as LambdaLR, and call its step() without an argument"
            )

    def describe(self, steps: int) -> Header:
        """Return the header fields for `compare`, after this number of `steps`."""
        latest = self._latest
        rates = {key: latest[each].rates for key, each in self._replica.optimizers.items() if each in latest}
        return {"steps": steps, "rates": rates, "total_rate": self.total}

    def compare(self, headers: list[Header]) -> None:
        """Warn if this worker has trained with other learning rates than the leader."""
        rank = self._group.rank
        by_rank = {header["rank"]: header for header in headers}
        if (difference := self._find_difference(by_rank[rank], by_rank[min(by_rank)])) is None:
            return
        advice = (
            "It joined late, so compute the rates only from the epoch, or from a scheduler's last_epoch"
            if rank in self._group.late_joiners
            else "Load the schedulers in all processes, and step them with the same metrics"
        )
        self._group.warn_once(
            "rates",
            f"flock.rank {rank} has trained with {difference}, and strategy {self._options.strategy!r} does not "
            f"synchronize them. {advice}",
        )

    def _find_difference(self, own: Header, leader: Header) -> str | None:
        # Asynchronous workers may be at different points of one schedule, and their epochs differ in length.
        if own["steps"] != leader["steps"]:
            return None
        for key, rates in leader["rates"].items():
            if own["rates"].get(key, rates) != rates:
                return f"the learning rates {own['rates'][key]}, but the leader with {rates}"
        if self._options.splits_batches and not math.isclose(own["total_rate"], leader["total_rate"]):
            return "other learning rates than the leader in earlier steps"
        return None
