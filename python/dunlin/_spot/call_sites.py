"""Identifies a call in the user's code, so that it can be matched with the same call for another micro-batch."""

import dis
import sys
from collections import Counter
from functools import cache
from traceback import walk_stack
from types import CodeType
from typing import NamedTuple


class Position(NamedTuple):
    """The instruction that a stack frame is executing."""

    code: CodeType
    offset: int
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
            positions.append(Position(frame.f_code, frame.f_lasti, line))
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
    first, second = condition[depth].offset, call[depth].offset
    return first < second and not any(start <= first <= end < second for start, end in _loops(call[depth].code).items())


@cache
def _loops(code: CodeType) -> dict[int, int]:
    """Maps the first offset of each loop to that of its last backward jump."""
    jumps = (each for each in dis.get_instructions(code) if each.opcode in dis.hasjrel + dis.hasjabs)
    return {jump.argval: jump.offset for jump in jumps if jump.argval < jump.offset}
