"""Detects a model that chooses its blocks at random, as with LayerDrop. A stage needs to know which blocks it runs."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch import nn

from .dataflow import Dataflow
from .model import generator_states
from .nested import map_tensors
from .segment import Program
from .units import EndOfPass, intercept_calls

#: This many passes miss a drop rate of 5% in six blocks with a probability below 1e-4.
_TRIALS = 32


def is_call_order_random(program: Program, flow: Dataflow, batch: Any) -> bool:
    """Returns whether the seed affects which units are called. The trial passes run only the code between the units."""
    # The call after the last block shows whether that block was skipped.
    ends = [position for position, unit in enumerate(flow.calls, 1) if unit in program.blocks]
    limit = max(ends, default=len(flow.calls)) + 1
    orders = set()
    for trial in range(_TRIALS):
        program.seed(f"call order {trial}")
        states = generator_states()
        orders.add(_call_order(program, flow, batch, limit))
        if len(orders) > 1 or generator_states() == states:
            break
    return len(orders) > 1


def _call_order(program: Program, flow: Dataflow, batch: Any, limit: int) -> tuple[nn.Module, ...]:
    calls: list[nn.Module] = []

    def skip_unit(unit: nn.Module, _arguments: Any, _run: Callable[[], Any]) -> Any:
        calls.append(unit)
        if len(calls) == limit or unit not in flow.blank_outputs:
            raise EndOfPass
        return map_tensors(torch.clone, flow.blank_outputs[unit])

    # The model may reject outputs that are all zero.
    with intercept_calls(program.names, skip_unit), suppress(EndOfPass, Exception):
        program.objective(map_tensors(torch.clone, batch))
    return tuple(calls)
