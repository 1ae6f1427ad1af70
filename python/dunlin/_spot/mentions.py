"""Finds the names and strings that Python code mentions, which shows the attributes and keys that it may read."""

from collections.abc import Callable, Iterable
from inspect import getattr_static
from types import CodeType, FunctionType
from typing import NamedTuple


class Mentions(NamedTuple):
    """The identifiers and the strings in some code."""

    names: frozenset[str]
    #: String literals and the keywords of calls.
    strings: frozenset[str]


def mentioned_names(code: CodeType) -> set[str]:
    """Returns the attributes and global variables that `code` and its nested functions mention."""
    return set(code.co_names).union(*(mentioned_names(each) for each in code.co_consts if isinstance(each, CodeType)))


def method_mentions(
    classes: Iterable[type], methods: Iterable[str], includes: Callable[[FunctionType], bool] = lambda _: True
) -> Mentions:
    """Returns what the `methods` of `classes` mention, also in the methods and global functions that they call.

    Functions that `includes` rejects are skipped, but not those that they decorate.
    """
    scopes = list(map(vars, classes))
    pending = [scope[name] for name in methods for scope in scopes if name in scope]
    names, strings, seen = set[str](), set[str](), set[int]()
    for member in pending:
        if id(member) in seen:
            continue
        seen.add(id(member))
        if (wrapped := _wrapped(member)) is not None:
            pending.append(wrapped)
        if isinstance(member, FunctionType) and includes(member):
            names |= (mentioned := mentioned_names(member.__code__))
            strings |= _strings(member.__code__)
            pending += [scope[name] for scope in [member.__globals__, *scopes] for name in mentioned if name in scope]
    return Mentions(frozenset(names), frozenset(strings))


def _wrapped(member: object) -> object:
    if isinstance(member, property):
        return member.fget
    if isinstance(member, staticmethod | classmethod):
        return member.__func__
    return getattr_static(member, "__wrapped__", None) if callable(member) else None


def _strings(constant: object) -> set[str]:
    parts = constant.co_consts if isinstance(constant, CodeType) else constant
    if isinstance(parts, tuple):
        return set[str]().union(*map(_strings, parts))
    return {constant} if isinstance(constant, str) else set()
