"""Finds the Python state on which some code may depend, such as its closures, globals and attributes.

The result is a heuristic for noticing changes quickly. Large containers and tensors are only sampled.
"""

import sys
from collections import Counter, OrderedDict, deque
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from types import CellType, CodeType, FrameType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .._references import MISSING, Named, captured_objects, cell_contents, is_library, slots_of, wrapped_objects
from .._tensor_memory import host_bytes, is_wrapper, unwrap
from .paging import page_out

#: The approximate number of values that are compared per tensor or list of scalars, because training waits for that.
_SAMPLED_VALUES = 1024
#: The size from which any other container is sampled, and the size of the sample.
_MAX_ITEMS, _SAMPLED_ITEMS = 64, 8
_MAX_ENTRIES = 100_000
_SCALARS = (int, float, str, bytes, type(None), np.generic)
_CONTAINERS = (dict, OrderedDict, set)


class ReachableState:
    """The state that is reachable through the names in some executed code."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        #: The namespace of each global variable that the code mentions, by its qualified name.
        self._globals: dict[str, tuple[dict[str, Any], str]] = {}
        #: The paths of scalar attributes that the code does not mention. It may still read them with `getattr`.
        self.unmentioned: set[str] = set()

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Records the code that this thread runs within the context."""
        executed: dict[int, tuple[CodeType, dict[str, Any]]] = {}

        def observe(frame: FrameType, event: str, _: object) -> None:
            if event == "call":
                executed[id(frame.f_code)] = frame.f_code, frame.f_globals

        previous: Any = sys.getprofile()
        sys.setprofile(observe)
        try:
            yield
        finally:
            sys.setprofile(previous if callable(previous) else None)
            if hasattr(previous, "enable"):  # `cProfile` before Python 3.12
                previous.enable()
        for code, namespace in executed.values():
            module = str(namespace.get("__name__"))
            if not module.startswith("dunlin."):
                self._names.update([code.co_name, *code.co_names], (it for it in code.co_consts if isinstance(it, str)))
            for name in () if is_library(module) else code.co_names:
                self._globals[f"{module}.{name}".removeprefix("__main__.")] = namespace, name

    def snapshot(self, roots: list[Named], ignored: Collection[Tensor]) -> dict[str, Any]:
        """Returns a summary of each value that is reachable from the named `roots` or the globals, by its path."""
        variables = [(path, namespace[name]) for path, (namespace, name) in self._globals.items() if name in namespace]
        summaries: dict[str, Any] = {}
        pending, repeats = deque([*roots, *variables]), Counter[str]()
        # The references keep the IDs of temporary objects unique.
        visited: dict[int, object] = {id(tensor): tensor for tensor in ignored}
        while pending and len(summaries) < _MAX_ENTRIES:
            path, value = pending.popleft()
            is_scalar = isinstance(value, _SCALARS)
            if path in summaries:  # several closures may have a variable of this name
                repeats[path] += 1
                path = f"{path} ({repeats[path] + 1})"
            summaries[path] = value if is_scalar else id(value)
            if not is_scalar and id(value) not in visited:
                visited[id(value)] = value
                with suppress(Exception):  # for example, a tensor subclass without data, or a concurrent change
                    summaries[path] = self._expand(path, value, pending)
        return summaries

    def _expand(self, path: str, value: Any, pending: deque[Named]) -> object:
        """Appends the parts of a value to `pending`, and returns a summary of the rest."""
        if isinstance(value, Tensor):
            return None if value.is_inference() else value._version, sampled_values(value)
        if isinstance(value, np.ndarray):
            return value.shape, value.flat[:: value.size // _SAMPLED_VALUES | 1].tobytes()
        if isinstance(value, dict | list | tuple | set | deque):
            return _expand_container(path, value, pending)
        if isinstance(value, FunctionType):
            captured = captured_objects(value)
            pending += [(name, cell_contents(each) if type(each) is CellType else each) for name, each in captured]
        elif isinstance(value, nn.Module):
            members = [*value._parameters.items(), *value._buffers.items(), *value._modules.items()]
            pending += [(f"{path}.{name}", member) for name, member in members]
        pending += [(f"{path}.{name}", each) for name, each in wrapped_objects(value)]
        pending += self._attributes(path, value)
        return id(value)

    def _attributes(self, path: str, value: Any) -> Iterator[Named]:
        is_class = isinstance(value, type)
        origin = value.__name__ if isinstance(value, ModuleType) else value.__module__ if is_class else ""
        if is_library(origin) or isinstance(value, Optimizer):
            return
        for name, attribute in getattr(value, "__dict__", {}).items():
            if type(attribute) in _CONTAINERS and not attribute:  # every module has a dozen empty tables of hooks
                continue
            if name in self._names and name not in ("_parameters", "_buffers", "_modules"):
                yield f"{path}.{name}", attribute
            elif isinstance(attribute, int | float):
                self.unmentioned.add(f"{path}.{name}")
                yield f"{path}.{name}", attribute
        for kind in value.__bases__ if is_class else [type(value)]:
            if not is_library(kind.__module__):
                yield kind.__qualname__, kind
        for name, attribute in () if is_class else slots_of(value).items():
            yield f"{path}.{name}", attribute


def changed_paths(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    """Returns the paths that differ between two snapshots, starting with those that both have."""
    # Unlike `!=`, the comparison of lists treats a NaN as equal to itself.
    changed = [path for path in old | new if [old.get(path, MISSING)] != [new.get(path, MISSING)]]
    return sorted(changed, key=lambda path: path not in old or path not in new)


def sampled_values(tensor: Tensor) -> bytes:
    """Returns evenly spaced values of a dense tensor or of those in a wrapper, without copying the others."""
    if is_wrapper(tensor):
        return b"".join(map(sampled_values, unwrap({"": tensor}).values()))
    data = tensor.detach()
    stride = data.numel() // _SAMPLED_VALUES | 1  # an odd stride reaches all columns of most matrices
    if data.is_contiguous():
        sample = data.flatten()[::stride].clone()
    else:
        sample = data[tuple(map(torch.from_numpy, np.unravel_index(np.arange(0, data.numel(), stride), data.shape)))]
    page_out([tensor])
    return host_bytes(sample).tobytes()


def _expand_container(path: str, container: Any, pending: deque[Named]) -> object:
    size = len(container)
    count = size if size <= _MAX_ITEMS else _SAMPLED_ITEMS
    if isinstance(container, dict):
        # Other keys may be expensive to format.
        items = enumerate(islice(container.items(), count))
        pending += [(f"{path}[{repr(key) if isinstance(key, _SCALARS) else at}]", item) for at, (key, item) in items]
        return size
    is_indexed = isinstance(container, list | tuple)
    sample = container[:: size // _SAMPLED_VALUES | 1] if is_indexed else list(islice(container, _SAMPLED_VALUES))
    if all(isinstance(item, _SCALARS) for item in sample):
        return size, tuple(sample)
    sequence = container if is_indexed else sample
    pending += [(f"{path}[{index}]", sequence[index]) for index in range(0, len(sequence), len(sequence) // count)]
    return size
