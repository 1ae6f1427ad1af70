"""Lists the objects that a Python object refers to, for searches through a script's state."""

import sys
from argparse import Namespace
from contextlib import suppress
from functools import lru_cache, partial
from types import CellType, FunctionType, MemberDescriptorType, MethodType, SimpleNamespace
from typing import Any

#: The value of a variable or item that does not exist.
MISSING = object()
#: The classes of the standard library that only hold attributes.
NAMESPACES = (SimpleNamespace, Namespace)
#: The packages whose globals and classes do not hold a script's state.
_LIBRARIES = {"dunlin", "numpy", "peft", "torch", "transformers", *sys.stdlib_module_names}
#: The attributes through which each kind of callable refers to other objects.
_WRAPPERS: dict[type, list[str]] = {
    MethodType: ["__self__", "__func__"],
    partial: ["func", "args", "keywords"],
    staticmethod: ["__func__"],
    classmethod: ["__func__"],
    property: ["fget"],
}

Named = tuple[str, Any]


def is_library(module: object) -> bool:
    """Returns whether the globals and classes of the module with this name are known not to hold a script's state."""
    return package_of(module) in _LIBRARIES


def package_of(module: object) -> str:
    """Returns the top-level package of the module with this name."""
    return str(module).partition(".")[0]


def wrapped_objects(value: object) -> list[Named]:
    """Returns the function and the bound arguments of a method, a `partial` or a property."""
    return [(name, getattr(value, name)) for kind in type(value).__mro__ for name in _WRAPPERS.get(kind, ())]


def captured_objects(function: FunctionType) -> list[Named]:
    """Returns the cells of a function's closure, and its default arguments."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    defaults = [(f"{function.__name__}.{name}", getattr(function, name)) for name in ("__defaults__", "__kwdefaults__")]
    return [*cells, *defaults]


def cell_contents(cell: CellType) -> Any:
    """Returns the value of a closure's variable, or `MISSING` if it is not assigned yet."""
    with suppress(ValueError):
        return cell.cell_contents
    return MISSING


def slots_of(value: object) -> dict[str, Any]:
    """Returns the `__slots__` of an object that the script's own classes define."""
    return {name: getattr(value, name, MISSING) for name in _slot_names(type(value).__mro__)}


@lru_cache(maxsize=1024)
def _slot_names(classes: tuple[type, ...]) -> list[str]:
    members = (item for kind in classes if not is_library(kind.__module__) for item in vars(kind).items())
    return [name for name, member in members if isinstance(member, MemberDescriptorType)]
