"""Identifies a call in the user's code, so that it can be matched with the same call for another micro-batch."""

import dis
import sys
from collections import Counter
from functools import cache
from itertools import pairwise
from traceback import walk_stack
from types import CodeType
from typing import NamedTuple


class Position(NamedTuple):
    """The instruction that a stack frame is executing."""

    code: CodeType
    #: See `_instruction_order`.
    order: int
    line: int


#: The user's frames, from the outermost to the innermost.
Stack = tuple[Position, ...]


def user_stack(root: CodeType) -> Stack:
    """Returns the frames below the function `root`, without those of PyTorch and Dunlin."""
    positions = []
    for frame, line in walk_stack(sys._getframe()):
        if frame.f_code is root:
            break
        if not frame.f_globals.get("__name__", "").startswith(("torch.", "dunlin.")):
            positions.append(Position(frame.f_code, _instruction_order(frame.f_code)[frame.f_lasti], line))
    return tuple(reversed(positions))


def describe_site(name: str, stack: Stack) -> str:
    """Names a call of the function `name`. File names, absolute lines and offsets may differ across hosts."""
    return " in ".join([name, *(f"{code.co_name}+{line - code.co_firstlineno}" for code, _, line in reversed(stack))])


def iteration_of(stack: Stack, conditions: Counter[Stack]) -> int:
    """Returns the iteration of the loops around a call, given how often each of the `conditions` has been evaluated.

    Counting the call itself would not do, because ``if mask.any()`` skips other iterations in each micro-batch.
    """
    return max((count for condition, count in conditions.items() if _may_guard(condition, stack)), default=1)


def _may_guard(condition: Stack, call: Stack) -> bool:
    """Returns whether `condition` precedes `call` in the same function, and is in no loop that has ended."""
    depth = len(condition) - 1
    if not 0 <= depth < len(call) or condition[:depth] != call[:depth] or condition[depth].code != call[depth].code:
        return False
    first, second = condition[depth].order, call[depth].order
    return first < second and not any(start <= first <= end < second for start, end in _loops(call[depth].code).items())


@cache
def _loops(code: CodeType) -> dict[int, int]:
    """Maps the first instruction of each loop to its last backward jump."""
    order = _instruction_order(code)
    jumps = (each for each in dis.get_instructions(code) if each.opcode in dis.hasjrel + dis.hasjabs)
    edges = sorted((order[jump.argval], order[jump.offset]) for jump in jumps)
    loops = {start: end for start, end in edges if start < end}
    # In a `while` loop, `continue` jumps to the test, but the end of the body repeats the test and jumps past it.
    return {start: max(loops[inner] for inner in loops if start <= inner <= end) for start, end in loops.items()}


@cache
def _instruction_order(code: CodeType) -> dict[int, int]:
    """Numbers the instructions in source order, and returns the number for each offset that a frame may report."""
    bytecode = dis.Bytecode(code)
    instructions = list(bytecode)
    # The offset of a call changes when the interpreter specializes it: to its inline cache, or to its `PRECALL`.
    starts = [0, *(each.offset for previous, each in pairwise(instructions) if previous.opname != "PRECALL")]
    # From Python 3.12, exception handlers follow all other code. Each belongs at the end of the code that it protects.
    entries = getattr(bytecode, "exception_entries", []) if sys.version_info >= (3, 12) else []
    first_handler = min((entry.target for entry in entries), default=0)
    protected_ends = {entry.target: entry.end - 1 for entry in entries if entry.start < first_handler}
    spans, protected_end = [], 0
    for start, end in pairwise([*starts, len(code.co_code)]):
        protected_end = protected_ends.get(start, protected_end)
        spans.append((protected_end or start, start, end))
    return {offset: number for number, (_, start, end) in enumerate(sorted(spans)) for offset in range(start, end, 2)}
