"""Splits an ordinary model into segments after its repeated blocks, and drops the cuts that would change its result.

Every process does this on its own, and the fingerprints confirm that they agree.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Hashable, Mapping
from contextlib import nullcontext, suppress
from math import isclose, isnan
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from .._module_buffers import buffers_of
from .autograd_graph import discarding_activations
from .buffers import Snapshot
from .call_order import is_call_order_random
from .codec import describe
from .dataflow import Dataflow
from .external_state import ExternalState
from .model import Model
from .nested import detached, map_tensors
from .placeholders import is_placeholder, synthetic_state
from .segment import Part, Program, Segment
from .units import find_units

#: The split model performs the same operations, so its loss can differ only through nondeterministic kernels.
_TOLERANCE = 1e-6
#: The number of further micro-batches that are searched for other kinds of inputs, and the most kinds that are used.
_PROBES, _MAX_KINDS = 8, 4


class Split(NamedTuple):
    """The layers of a pipeline."""

    layers: list[nn.Module]
    #: Why some or all blocks are not followed by a cut.
    obstacle: str | None = None


def split(whole: Model, samples: int) -> Split:
    """Splits the only layer of `whole`, which is an `Objective`, by running it on each kind of micro-batch."""
    units = find_units(whole.layers[0])
    if not any(units.values()):
        return Split(whole.layers, "it has no repeated blocks in an uncompiled nn.ModuleList or nn.Sequential")
    batches = _kinds_of_batches(whole, samples)
    try:
        describe(batches[0], [])  # the batch is sent with the activations
        with whole.dry_run(), synthetic_state(whole.layers, is_placeholder), discarding_activations():
            first = _Splitter(whole, units, batches[0])
            expected = first.unsplit_losses(batches)
            results = [(first, *first.choose_cuts(expected))]
            for traced, _ in expected[1:]:
                if results[-1][2] is None:  # no cut was dropped
                    break
                with suppress(Exception):
                    splitter = _Splitter(whole, units, traced)
                    results.append((splitter, *splitter.choose_cuts(expected)))
    except Exception as error:  # if the unsplit model fails too, the startup checks report that
        return Split(whole.layers, str(error))
    splitter, cuts, obstacle = max(results, key=lambda result: len(result[1]))
    return Split(splitter.segments(cuts) if cuts else whole.layers, obstacle)


def _kinds_of_batches(whole: Model, samples: int) -> list[Any]:
    """Returns the first micro-batch, and some with other inputs, such as the images that only some samples have."""
    kinds: dict[Hashable, Any] = {}
    for probe in range(_PROBES + 1):
        start = (len(whole.dataset) - samples) * probe // _PROBES
        with suppress(Exception) if kinds else nullcontext():  # the step that needs a bad sample reports it
            (batch,), _ = whole.load(0, probe, list(range(start, start + samples)))
            kinds.setdefault(_kind(batch), batch)
    return list(kinds.values())[:_MAX_KINDS]


def _kind(value: Any) -> Hashable:
    """Returns the structure of a batch, without the sizes of its tensors and the lengths of its lists."""
    if isinstance(value, Mapping):
        return frozenset((key, _kind(item)) for key, item in value.items())
    if isinstance(value, list | tuple):
        return (frozenset if isinstance(value, list) else tuple)(map(_kind, value))
    return value.ndim if isinstance(value, Tensor) else type(value).__name__


class _Splitter:
    def __init__(self, whole: Model, units: dict[nn.Module, bool], batch: Any) -> None:
        self._whole, objective = whole, whole.layers[0]
        initial = Snapshot(objective, mutable=())
        whole.run_layer(0, (batch,))  # fill the caches, which would look like tensors that bypass the blocks
        # A second pass over the same batch may change nothing, as with a running maximum.
        changed_at_first = initial.overwritten()
        self._state: dict[str, Tensor] = dict([*objective.named_parameters(), *objective.named_buffers()])
        snapshot = Snapshot(objective)
        # These refer to the tensors in `_state`, which the next pass may replace.
        held = {buffer for unit in units for buffer in unit.buffers()}
        free = [buffer for buffer in buffers_of(objective) if buffer.is_persistent and buffer.tensor not in held]
        self._flow = flow = Dataflow(objective, units, map_tensors(torch.clone, batch))
        for name in dict.fromkeys([*snapshot.rewind(), *changed_at_first]):
            buffer, reason = self._state[name], f"its buffer {name.removeprefix('model.')} changes"
            if buffer not in held:
                raise ValueError(f"{reason} outside the blocks")
            if buffer in flow.free_buffers:  # a later segment would replay that use with an outdated value
                flow.forbid(min(flow.uses[buffer]), len(flow.calls), f"{reason} and is used outside the blocks")
            flow.forbid(min(flow.uses[buffer], default=0), max(flow.uses[buffer], default=0), f"{reason} repeatedly")
        names, blocks = {unit: flow.name(unit) for unit in units}, {unit for unit in units if units[unit]}
        found = ExternalState(whole.code_roots()).objects
        long_lived = {key: value for key, (_, value) in found.items() if not isinstance(value, Tensor)}
        self._program = Program(objective, names, blocks, whole.seed_generators, whole.device, long_lived, free)
        #: For each block, the blocks of its list.
        self._siblings: dict[nn.Module, set[nn.Module]] = {}
        for module in objective.modules():
            members = blocks.intersection(module.children())
            self._siblings |= dict.fromkeys(members, members)
        if is_call_order_random(self._program, flow, batch):
            raise ValueError("it calls its blocks at random; disable LayerDrop to split it")
        snapshot.rewind()

    def unsplit_losses(self, batches: list[Any]) -> list[tuple[Any, float]]:
        """Returns each batch with its loss. It omits malformed ones after the first, which fail without cuts too."""
        losses = [(batches[0], self._loss([], batches[0]))]
        for batch in batches[1:]:
            with suppress(Exception):
                losses.append((batch, self._loss([], batch)))
        return losses

    def choose_cuts(self, expected: list[tuple[Any, float]]) -> tuple[list[int], str | None]:
        """Returns the cuts that give the `expected` losses, and why the first missing one was dropped."""
        calls, obstacles = self._flow.calls, self._flow.obstacles
        counts = Counter(calls)
        candidates = [position for position, unit in enumerate(calls, 1) if self._may_end_stage(unit)]
        if not candidates:
            return [], "it does not call its repeated blocks in sequence"
        for position in candidates:
            if counts[calls[position - 1]] > 1:
                obstacles.setdefault(position, f"it calls {self._flow.name(calls[position - 1])} several times")
        cuts = [position for position in candidates if position not in obstacles]
        if not self._matches(cuts, expected):
            cuts = [position for position in cuts if self._matches([position], expected)]
            cuts = cuts if self._matches(cuts, expected) else []
        dropped = [position for position in candidates if position not in cuts]
        return cuts, obstacles.get(dropped[0], "its loss changes when it is cut") if dropped else None

    def _may_end_stage(self, unit: nn.Module) -> bool:
        """Returns whether a called unit is a block, and not the one that this batch has chosen, like a task's head."""
        siblings = self._siblings.get(unit, set())
        return len(siblings) == 1 or len(siblings.intersection(self._flow.calls)) > 1

    def segments(self, cuts: list[int]) -> list[nn.Module]:
        """Returns the segments between some cuts."""
        flow = self._flow
        parts = [Part(flow.calls[position - 1]) for position in cuts] + [Part(None)]
        for position, unit in enumerate(flow.calls):
            parts[bisect_right(cuts, position)].called.add(unit)
        held: list[set[Tensor]] = [set() for _ in parts]
        end = 0
        for unit in self._program.names:
            # Another batch may call a unit that this one has not. It belongs where its weights were used, or in place
            # of the last call in its list, or else after the unit before it.
            state, siblings = [*unit.parameters(), *unit.buffers()], self._siblings.get(unit, ())
            calls = [position for position, called in enumerate(flow.calls) if called is unit]
            positions = calls or [position for tensor in state for position in flow.uses[tensor]]
            positions = positions or [position for position, called in enumerate(flow.calls) if called in siblings][-1:]
            start = min(positions, default=end)
            index, end = bisect_right(cuts, start), start + bool(calls)
            parts[index].units.append(unit)
            parts[index].called.add(unit)
            held[index].update(state)
        for name, tensor in self._state.items():
            users = {bisect_right(cuts, position) for position in flow.uses[tensor]}
            if tensor in flow.free_buffers:  # later segments read it during their replay
                users.update(range(min(users), len(parts)))
            if not users and not any(tensor in state for state in held):
                users = {0}
            for index in users:
                if tensor not in held[index]:
                    parts[index].tensors[name] = tensor
        return [Segment(self._program, part) for part in parts]

    def _matches(self, cuts: list[int], expected: list[tuple[Any, float]]) -> bool:
        with suppress(Exception):
            pairs = ((self._loss(cuts, batch), loss) for batch, loss in expected)
            return all(isclose(*pair, rel_tol=_TOLERANCE) or all(map(isnan, pair)) for pair in pairs)
        return False

    def _loss(self, cuts: list[int], batch: Any) -> float:
        snapshot = self._whole.snapshot(range(1), all_buffers=True)
        self._whole.reseed(0, 0, 0)
        value: Any = (batch,)
        try:
            for segment in self.segments(cuts):
                value = segment(*map_tensors(torch.clone, detached(value)))
        finally:
            snapshot.discard_pass()
        return float(value.detach())
