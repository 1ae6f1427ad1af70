"""Finds the ``for`` loops that the script is in. Their variables show whether a late joiner is in the same epoch."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Container, Iterator
from functools import lru_cache
from itertools import takewhile
from types import CodeType, FrameType
from typing import NamedTuple


class Loop(NamedTuple):
    """A ``for`` statement."""

    code: CodeType
    #: Its position among the loops of `code`, and the offsets of the instructions in its body.
    number: int
    body: range
    variables: tuple[str, ...]


def active_loops() -> set[Loop]:
    """Return the loops whose bodies the current thread is executing."""
    return {loop for _, loop in _walk()}


def describe_position(ignored: Container[Loop]) -> str:
    """Describe the active loops that are not `ignored`, and the integers and names in their variables."""
    parts = []
    for frame, loop in _walk():
        if loop not in ignored:
            scope = frame.f_locals
            values = [f"{name}={scope[name]}" for name in loop.variables if _is_comparable(scope.get(name))]
            parts.append(" ".join([f"loop {loop.number + 1} of {loop.code.co_name}", *values]))
    return ", ".join(parts)


def loop_variables(code: CodeType) -> list[str]:
    """Return the variables of all ``for`` statements in `code`."""
    return [name for loop in _find_loops(code) for name in loop.variables]


def _is_comparable(value: object) -> bool:
    """Return whether `value` is a counter or the name of a phase. Other text, such as a path, may differ by process."""
    return isinstance(value, int) or (isinstance(value, str) and value.isidentifier())


def _walk() -> Iterator[tuple[FrameType, Loop]]:
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals is not globals():
            yield from ((frame, loop) for loop in _find_loops(frame.f_code) if frame.f_lasti in loop.body)
        frame = frame.f_back


@lru_cache(maxsize=256)
def _find_loops(code: CodeType) -> list[Loop]:
    loops: list[Loop] = []
    instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    for index, instruction in enumerate(instructions):
        if instruction.opname == "FOR_ITER":
            targets = takewhile(lambda each: each.opname.startswith(("STORE_", "UNPACK_")), instructions[index + 1 :])
            names = [name for target in targets for name in _stored_names(target) if name != "_"]
            body = range(instructions[index + 1].offset, instruction.argval)
            loops.append(Loop(code, len(loops), body, tuple(names)))
    return loops


def _stored_names(instruction: dis.Instruction) -> tuple[str, ...]:
    """Return the variables that an instruction assigns. Since Python 3.13, one instruction can do the work of two."""
    if isinstance(instruction.argval, tuple):
        return instruction.argval[: instruction.opname.count("STORE_")]
    return (instruction.argval,) if isinstance(instruction.argval, str) else ()
