"""Finds the script's counters and schedules, which lag on a late joiner because its loops have skipped batches."""

from __future__ import annotations

import inspect
import math
import traceback
from collections import Counter
from collections.abc import Collection, Iterator
from itertools import islice, pairwise
from types import FrameType
from typing import TypeVar

import numpy as np
import torch
from torch import Tensor
from torch.optim import lr_scheduler

from .._references import NAMESPACES, Named, is_library, package_of
from .loops import loop_variables
from .replica import Replica

#: The search follows this many attributes or keys, as in ``self.callbacks[0].step``, and skips larger objects.
_MAX_DEPTH, _MAX_ITEMS = 3, 256
#: A longer list is taken for data.
_MAX_LIST_ITEMS = 16
#: The value of a counter before its first assignment.
_UNASSIGNED = -1
#: A float is observed until it has had this many values, for at most this many batches.
_OBSERVED_VALUES, _OBSERVED_BATCHES = 5, 64
_COUNTER_TYPES = (torch.int32, torch.int64)
#: Before PyTorch 2.2, ``ReduceLROnPlateau`` has no base class.
SCHEDULER_TYPES = getattr(lr_scheduler, "LRScheduler", lr_scheduler._LRScheduler), lr_scheduler.ReduceLROnPlateau

Numbers = dict[str, int | float]
T = TypeVar("T")


def find_numbers(replica: Replica) -> Numbers:
    """Return the numbers in the variables of the script's active functions and in the joined models, by path."""
    found: list[tuple[str, int | float]] = []
    for frame in _script_frames():
        for name, value in list(frame.f_locals.items()):
            # Each type has its own limit, so that a table of floats does not hide a counter.
            for kind in (int, float):
                found += islice((item for item in _numbers(name, value) if type(item[1]) is kind), _MAX_ITEMS)
        found += [(name, _UNASSIGNED) for name in loop_variables(frame.f_code) if name not in frame.f_locals]
    for name, module in replica.modules().items():
        # A script also sets the attributes of a library's modules, such as the rate of a dropout layer.
        for key, value in list(vars(module).items()):
            found += _numbers(f"model.{name}".removesuffix(".") + f".{key}", value, depth=0)
    return dict(reversed(found))  # The innermost function wins if several use a name.


def disambiguate(keys: dict[T, str]) -> dict[T, str]:
    """Extend the keys that several objects share with the variable of each. Omit the objects that still share one."""
    counts = Counter(keys.values())
    extended = {each: key if counts[key] == 1 else f"{key} in {_find_path(each)}" for each, key in keys.items()}
    counts = Counter(extended.values())
    return {each: key for each, key in extended.items() if counts[key] == 1}


def _find_path(target: object) -> str | None:
    """Return the path by which the script's first variable that holds `target` reaches it, if there is one."""
    variables = (item for frame in reversed(_script_frames()) for item in list(frame.f_locals.items()))
    return next((path for item in variables for path, value in _reachable(*item) if value is target), None)


def find_lagging(own: Numbers, others: Numbers, counts: Collection[int]) -> list[str]:
    """Return the integers that are behind those of the `others`, and follow one of their `counts` of steps."""
    # A count can start at 0, at 1, or at the value that the script has loaded from a checkpoint.
    values = {*counts, *(count - 1 for count in counts)}
    # A variable that only a loop's body assigns cannot count, but an attribute or item may be created on first use.
    paths = [path for path in others if path in own or not path.isidentifier()]
    lags = {path: others[path] - own.get(path, _UNASSIGNED) for path in paths if type(others[path]) is int}
    return sorted(path for path, lag in lags.items() if lag > 0 and (lag in counts or others[path] in values))


class ScheduleDetector:
    """Finds the floats that lag on a late joiner, such as an annealed temperature.

    Running losses and timers differ between workers too, so it reports only those that then change by a fixed rule.
    """

    def __init__(self, own: Numbers, others: Numbers) -> None:
        paths = [path for path, value in others.items() if type(value) is float and own.get(path, value) != value]
        self._histories = {path: [] if own[path] == _UNASSIGNED else [own[path]] for path in paths}
        self._batches = 0

    def observe(self, replica: Replica) -> list[str]:
        """Read the floats before a batch, and return those that have just turned out to follow a schedule."""
        self._batches += 1
        if not self._histories or self._batches > _OBSERVED_BATCHES:
            return []
        numbers = find_numbers(replica)
        for path, history in self._histories.items():
            value = numbers.get(path)
            if type(value) is float and [value] != history[-1:]:
                history.append(value)
        complete = sorted(path for path, history in self._histories.items() if len(history) == _OBSERVED_VALUES)
        return [path for path in complete if _is_schedule(self._histories.pop(path))]


def _is_schedule(values: list[float]) -> bool:
    """Return whether the changes have a constant positive ratio, as in linear and exponential schedules."""
    changes = [after - before for before, after in pairwise(values)]
    first, *ratios = (after / before for before, after in pairwise(changes))
    return first > 0 and all(math.isclose(ratio, first, rel_tol=1e-6) for ratio in ratios)


def _script_frames() -> list[FrameType]:
    """Return the script's active functions, from the innermost one."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return [frame for frame in frames if _belongs_to_script(frame.f_globals.get("__name__"))]


def _numbers(root: str, owner: object, depth: int = _MAX_DEPTH) -> Iterator[tuple[str, int | float]]:
    for path, value in _reachable(root, owner, depth):
        if type(value) is int:
            yield path, value
        elif type(value) is float or type(value) is np.float64:
            yield path, float(value)
        elif type(value) is Tensor and value.ndim == 0 and value.dtype in _COUNTER_TYPES and not value.is_meta:
            yield path, int(value)


def _reachable(path: str, value: object, depth: int = _MAX_DEPTH) -> Iterator[Named]:
    yield path, value
    for member in _members(path, value) if depth else []:
        yield from _reachable(*member, depth - 1)


def _members(path: str, value: object) -> list[Named]:
    """Return the items of a container, or the attributes of a script's object. This calls none of the script's code."""
    if type(value) is list or type(value) is tuple:
        return [(f"{path}[{index}]", item) for index, item in enumerate(value if len(value) <= _MAX_LIST_ITEMS else [])]
    if type(value) is dict:
        members, form = value, "{}[{!r}]"
    elif type(value) in NAMESPACES or (_belongs_to_script(type(value).__module__) and type(value).__dictoffset__):
        members, form = object.__getattribute__(value, "__dict__"), "{}.{}"
    elif issubclass(type(value), SCHEDULER_TYPES):
        members, form = {"last_epoch": vars(value).get("last_epoch")}, "{}.{}"
    else:
        return []
    items = list(members.items()) if len(members) <= _MAX_ITEMS else []
    return [(form.format(path, key), member) for key, member in items if _is_searched(key)]


def _is_searched(key: object) -> bool:
    """Return whether to follow an attribute or key. `find_numbers` lists the submodules of models by name."""
    return type(key) is str and not key.startswith("__") and key != "_modules"


def _belongs_to_script(module: object) -> bool:
    return not is_library(module) and package_of(module) != "tqdm"
