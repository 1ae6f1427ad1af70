"""A part of an ordinary model that acts as one layer of a pipeline.

Every segment runs the model's own `forward`, so the model needs no changes and no tracing. It *replays* the earlier
part: the units there are skipped and return NaN, while the code between them recomputes what depends only on the batch.
The block before the segment returns the received activations, and an exception ends the pass after the segment's own.

A segment passes on the batch, the activations and a *history*. That is a seed, followed by one line for each unit call
with the structure of its output and its changes to its arguments. The generators are reseeded after every
call, so replayed code draws the same numbers.

A replay takes milliseconds, so a stage *joins* its segments and replays only once. That builds the same autograd graph.
"""

import json
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from math import nan
from typing import Any

import torch
from torch import Tensor, nn

from .._module_buffers import Buffer, buffers_of
from .argument_changes import ArgumentSnapshot, apply_changes
from .buffers import is_overwritten
from .caches import is_table
from .codec import construct, describe
from .dataflow import version_of
from .nested import map_tensors, tensors
from .tensor_hooks import make_gradients_contiguous
from .unavailable import Unavailable
from .units import EndOfPass, intercept_calls


@dataclass
class Program:
    """What the segments of a model have in common."""

    objective: nn.Module
    #: The name of each unit.
    names: dict[nn.Module, str]
    blocks: set[nn.Module]
    #: Seeds the global generators with a key.
    seed: Callable[[str], None]
    device: torch.device
    #: The objects that outlive a pass, by `id`.
    long_lived: dict[int, object]
    #: The persistent buffers outside the units.
    free_buffers: list[Buffer]


@dataclass
class Part:
    """What distinguishes one segment."""

    #: The block after which the segment ends, or `None` if it ends with the loss.
    last: nn.Module | None
    #: The units that it may run.
    called: set[nn.Module] = field(default_factory=set)
    #: The units that it holds.
    units: list[nn.Module] = field(default_factory=list)
    #: The other parameters and buffers that it needs, by name.
    tensors: dict[str, Tensor] = field(default_factory=dict)
    #: In a joined segment, the blocks after which the earlier members end.
    inner_cuts: set[nn.Module] = field(default_factory=set)


class Segment(nn.Module):
    """The computation between two cuts, and the weights that it needs."""

    def __init__(self, program: Program, part: Part) -> None:
        super().__init__()
        self._program, self._part = program, part
        #: The name for error messages and profiles.
        self.title = "the head" if part.last is None else program.names[part.last]
        #: The time that the latest pass took to reach this segment's own code.
        self.replay_ms = 0.0
        #: Functions that run at that point, and after the segment's last block.
        self.after_replay: Callable[[], None] | None = None
        self.before_cut: Callable[[], object] | None = None
        for unit in part.units:
            self.add_module(program.names[unit].replace(".", "/"), unit)
        caches = {buffer.name for buffer in buffers_of(program.objective) if not buffer.is_persistent}
        for name, tensor in part.tensors.items():
            if isinstance(tensor, nn.Parameter):
                self.register_parameter(name.replace(".", "/"), tensor)
            else:
                self.register_buffer(name.replace(".", "/"), tensor, persistent=name not in caches)
        own_names = {parameter: name for name, parameter in self.named_parameters()}
        own_modules = set(self.modules())
        #: The other places where the model refers to this segment's parameters, which `Ties` may replace with copies.
        self._aliases = [
            (module, attribute, own_names[parameter])
            for module in program.objective.modules()
            if module not in own_modules
            for attribute, parameter in module._parameters.items()
            if parameter in own_names
        ]
        #: The places where it refers to other parameters.
        self._foreign = [
            (module._parameters, attribute)
            for module in program.objective.modules()
            for attribute, parameter in module._parameters.items()
            if parameter is not None and parameter not in own_names
        ]

    @property
    def is_joinable(self) -> bool:
        """Whether `join` accepts this segment. A pass can use only one copy of a parameter that has aliases."""
        return self._part.last is not None and not self._aliases

    @staticmethod
    def join(segments: list["Segment"]) -> "Segment":
        """Returns a segment that computes the same as some consecutive ones."""
        joined = Part(segments[-1]._part.last, inner_cuts={segment._part.last for segment in segments[:-1]})
        for segment in segments:
            joined.called |= segment._part.called
            joined.units += segment._part.units
            joined.tensors |= segment._part.tensors
        return Segment(segments[0]._program, joined)

    def forward(self, batch: Any, history: str = "", received: Any = None) -> Any:
        """Returns the arguments of the next segment, or the loss."""
        program, part, start = self._program, self._part, time.perf_counter()
        seed, *calls = history.splitlines() or [str(random.getrandbits(56))]
        replayed, position, activations = len(calls), 0, []
        blanks: dict[str, Any] = {}
        unavailable = Unavailable(lambda: position < replayed, self._unavailable_error)

        def stand_in(structure: Any) -> Any:
            value = construct(structure, self._blank)
            for blank in tensors(value):
                unavailable.mark(blank)
            return value

        def run_unit(unit: nn.Module, arguments: Any, run: Callable[[], Any]) -> Any:
            nonlocal position
            name = program.names[unit]
            if position < replayed:
                recorded_name, structure, changes, *written = calls[position].split("\t")
                if name != recorded_name:
                    raise _control_flow_error(f"called {name} in place of {recorded_name}")
                for index in written:
                    unavailable.mark_written(tensors(arguments)[int(index)])
                apply_changes(json.loads(changes), arguments, program.long_lived, stand_in)
                if structure not in blanks:
                    blanks[structure] = stand_in(json.loads(structure))
                output = blanks[structure]
                if position + 1 == replayed:
                    output, self.replay_ms = received, 1e3 * (time.perf_counter() - start)
                    if self.after_replay is not None:
                        self.after_replay()
            elif unit in part.called:
                before = [(tensor, version_of(tensor)) for tensor in tensors(arguments)]
                containers = None if part.last is None else ArgumentSnapshot(arguments, program.long_lived)
                # Rounding depends on strides, which are lost at a cut.
                output = map_tensors(Tensor.contiguous, run()) if unit in program.blocks else run()
                if containers is not None:  # a later segment replays this call
                    written = [str(index) for index, (tensor, old) in enumerate(before) if version_of(tensor) != old]
                    described = map(json.dumps, [describe(output, []), _describe_changes(containers, name)])
                    calls.append("\t".join([name, *described, *written]))
                if unit is part.last:
                    activations.append(output)
                    if self.before_cut is not None:
                        self.before_cut()
                    raise EndOfPass
                if unit in part.inner_cuts:
                    make_gradients_contiguous(output)
            else:
                raise _control_flow_error(f"called {name} at an unexpected point")
            position += 1
            program.seed(f"{seed} {position}")
            return output

        versions, free_buffers = self._buffer_versions(), [buffer.current() for buffer in program.free_buffers]
        program.seed(f"{seed} 0")
        foreign = [parameters.get(attribute) for parameters, attribute in self._foreign]
        with (
            self._aliases_updated(),
            unavailable.tracking(foreign),
            intercept_calls(program.names, run_unit),
            suppress(EndOfPass),
        ):
            try:
                loss = program.objective(map_tensors(torch.clone, batch))  # the model may modify its batch
            except (LookupError, TypeError, AttributeError) as error:
                if position < replayed:  # the previous segment has run this code without an error
                    raise _control_flow_error(f"needed a side effect of an earlier block ({error!r})") from error
                raise
        modified = [name for name, version in self._buffer_versions().items() if version != versions[name]]
        for buffer, old in zip(program.free_buffers, free_buffers, strict=True):
            if buffer.current() is not old and is_overwritten(old, buffer.current()):
                modified.append(buffer.name)
        if modified:
            name = modified[0].replace("/", ".").removeprefix("model.")
            raise _control_flow_error(f"modified a buffer outside its blocks ({name})")
        if position < replayed or (part.last is not None and not activations):
            raise _control_flow_error("skipped a block")
        return (batch, "\n".join([seed, *calls]), activations.pop()) if activations else loss

    def _buffer_versions(self) -> dict[str, int]:
        """Returns the versions of the buffers outside the units, except for those that may be caches."""
        named, temporary = self.named_buffers(recurse=False), self._non_persistent_buffers_set
        return {name: buffer._version for name, buffer in named if not (name in temporary and is_table(buffer))}

    def _unavailable_error(self, source: Tensor | None) -> RuntimeError:
        names = [name for name, parameter in self._program.objective.named_parameters() if parameter is source]
        needed = f"the parameter {names[0].removeprefix('model.')}" if names else "an earlier activation"
        return _control_flow_error(f"needed {needed} for {self.title}")

    def _blank(self, dtype: torch.dtype, shape: list[int], _requires_grad: bool) -> Tensor:
        return torch.full(shape, nan if dtype.is_floating_point else 0, dtype=dtype, device=self._program.device)

    @contextmanager
    def _aliases_updated(self) -> Iterator[None]:
        saved = [module._parameters[attribute] for module, attribute, _ in self._aliases]
        try:
            for module, attribute, name in self._aliases:
                setattr(module, attribute, self.get_parameter(name))
            yield
        finally:
            for (module, attribute, _), parameter in zip(self._aliases, saved, strict=True):
                setattr(module, attribute, parameter)


def _describe_changes(arguments: ArgumentSnapshot, unit: str) -> Any:
    try:
        return arguments.describe_changes()
    except TypeError as error:
        raise _control_flow_error(f"stored an object in an argument of {unit} ({error})") from None


def _control_flow_error(event: str) -> RuntimeError:
    return RuntimeError(
        f"the model {event}, unlike in the pass from which it was split into stages; pass split=False to train it "
        "data-parallel"
    )
