"""Detects changes to the learning rate schedule that workers would not see."""

import warnings
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from copy import copy
from functools import partial
from inspect import getattr_static
from itertools import product
from types import SimpleNamespace
from typing import Any

from torch.optim import Optimizer

from .external_state import ExternalState, preserved
from .mentions import method_mentions
from .optimizer_summaries import summarize
from .reachable_state import changed_paths

#: The size up to which the containers that a schedule can reach are watched.
_MAX_SCHEDULE_ITEMS = 1 << 10
#: How far ahead of the current step a schedule is compared.
_SCHEDULE_OFFSETS = (0, *(1 << power for power in range(20)))


@contextmanager
def keeping_schedule(culprit: str, parts: dict[str, Any], step: int) -> Iterator[None]:
    """Raises `ValueError` if a change affects the schedule from `step` on, given its `schedule_parts`."""
    # The search would not enter PyTorch's schedulers by itself.
    attributes = [(name, vars(part)) for name, part in parts.items() if hasattr(part, "__dict__")]
    find_state = partial(ExternalState, [*attributes, *parts.items()], boundaries=(Optimizer,))

    def describe() -> dict[str, Any]:
        results = {name: _scheduler_settings(part) for name, part in parts.items() if not callable(part)}
        with preserved(find_state()), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # PyTorch warns about `get_lr` outside of a step
            for (name, part), offset in product(parts.items(), _SCHEDULE_OFFSETS):
                with suppress(Exception):  # the schedule may have ended, or have no `get_lr`
                    results[f"{name} {offset}"] = summarize(
                        part(step + offset) if callable(part) else _lr(part, offset)
                    )
        return results

    watchers = list(find_state().watch(_MAX_SCHEDULE_ITEMS))
    yield
    if not (writes := [write for watcher in watchers for write in watcher.poll()]):
        return
    with ExitStack() as redo:
        for write in writes:
            redo.callback(write.assign, write.read())
            write.assign(write.old)
        before = describe()
    if changed_paths(before, describe()):
        raise ValueError(
            f"{culprit} changed {', '.join(write.name for write in writes[:3])}, which affects the learning rate "
            "schedule, but it runs only on the leader and workers would not see the change. Make the schedule depend "
            "only on the step, or train in one process or with dunlin.join"
        )


def _lr(scheduler: Any, offset: int) -> object:
    """Returns the result of `get_lr` for `offset` steps after the next one, which shows the variables that it reads."""
    future, optimizer = copy(scheduler), scheduler.optimizer
    future.optimizer = SimpleNamespace(**vars(optimizer) | {"param_groups": list(map(dict, optimizer.param_groups))})
    future.last_epoch += 1 + offset
    return future.get_lr()


def _scheduler_settings(scheduler: Any) -> object:
    """Describes the attributes that a step may read, since `_lr` skips most steps and so can miss a milestone.

    These are the ones that `step`, or a function that it calls, mentions. Others may be for logging. The same goes for
    the string keys of a dictionary, such as a configuration.
    """
    mentions = method_mentions(type(scheduler).__mro__, ["step"])
    # `get_last_lr` returns the list `_last_lr` to the script, and a step replaces it.
    names = mentions.names - {"_last_lr"} | {"step"}
    keys = names | mentions.strings

    def describe(value: object) -> object:
        if isinstance(value, Mapping):
            return [
                (summarize(key), describe(it)) for key, it in value.items() if not isinstance(key, str) or key in keys
            ]
        return summarize(value)

    return {name: describe(getattr_static(scheduler, name, None)) for name in names}
