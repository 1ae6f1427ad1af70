"""Serialization of nested tensors. Decoding never runs code that the sender chose."""

import json
import zipfile
from collections.abc import Callable, Iterable, Mapping
from math import prod
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from .._tensor_memory import host_copy
from .._torch_state import MemoryReader
from .nested import rebuild

Bytes = NDArray[np.uint8]

_ALIGNMENT = 64
_LENGTH_BYTES = 8
_SCALARS = (int, float, str, type(None))
#: The container types that this process has encoded, by name. These include the types that it receives,
#: because every worker runs all layers once at startup.
_CONTAINERS: dict[str, type] = {"builtins.tuple": tuple}


def describe(value: Any, collected: list[Tensor]) -> Any:
    """Returns the structure of `value` as JSON data, and appends its tensors to `collected`."""
    if isinstance(value, _SCALARS):
        return value
    if isinstance(value, Tensor):
        collected.append(value)
        return ["tensor", [str(value.dtype).removeprefix("torch."), list(value.shape), value.requires_grad]]
    if not isinstance(value, list | tuple | Mapping):
        raise TypeError(f"a {type(value).__name__} cannot be sent to another process")
    name = " ".join([f"{type(value).__module__}.{type(value).__qualname__}", *getattr(value, "_fields", ())])
    _CONTAINERS[name] = type(value)
    if isinstance(value, Mapping):
        return [name, {"items": [[describe(key, collected), describe(item, collected)] for key, item in value.items()]}]
    return [name, [describe(item, collected) for item in value]]


def construct(structure: Any, make_tensor: Callable[[torch.dtype, list[int], bool], Tensor]) -> Any:
    """Reverses `describe`. `make_tensor` gets the type, shape and `requires_grad` of each tensor in order."""
    if not isinstance(structure, list):
        return structure
    name, content = structure
    if name == "tensor":
        dtype, shape, requires_grad = content
        return make_tensor(getattr(torch, dtype), shape, requires_grad)
    # A recursive closure would form a reference cycle, which keeps the message of `unpack` until a garbage collection.
    if isinstance(content, dict):
        items = {construct(key, make_tensor): construct(item, make_tensor) for key, item in content["items"]}
        return rebuild(_CONTAINERS.get(name, dict), items)
    return rebuild(_CONTAINERS.get(name, list), [construct(item, make_tensor) for item in content])


def pack(value: Any) -> Bytes:
    """Encodes nested tensors as a header length, a JSON header and aligned tensor data."""
    return np.asarray(pack_on(torch.device("cpu"), value).numpy())


def pack_on(device: torch.device, value: Any) -> Tensor:
    """Returns the result of `pack` as a tensor on `device`."""
    collected: list[Tensor] = []
    header = json.dumps(describe(value, collected)).encode()
    prefix = bytearray(len(header).to_bytes(_LENGTH_BYTES, "little") + header)
    chunks = [torch.frombuffer(prefix.ljust(aligned(len(prefix)), b"\0"), dtype=torch.uint8).to(device)]
    for chunk in map(flat_bytes, collected):
        chunks.append(chunk.to(device))
        if padding := -chunk.numel() % _ALIGNMENT:
            chunks.append(torch.zeros(padding, dtype=torch.uint8, device=device))
    return torch.cat(chunks) if collected else chunks[0]


def unpack(encoded: Bytes | Tensor, device: torch.device | str = "cpu") -> Any:
    """Decodes the result of `pack` or `pack_on`. On the same device, the tensors share memory with `encoded`."""
    packed = encoded.view(torch.uint8) if isinstance(encoded, Tensor) else torch.from_numpy(encoded)

    def header_bytes(start: int, end: int) -> bytes:
        return bytes(packed[start:end].cpu().numpy() if isinstance(encoded, Tensor) else encoded[start:end])

    header_end = _LENGTH_BYTES + int.from_bytes(header_bytes(0, _LENGTH_BYTES), "little")
    start = aligned(header_end)

    def read(dtype: torch.dtype, shape: list[int], requires_grad: bool) -> Tensor:
        nonlocal start
        tensor = torch.empty(0, dtype=dtype)
        if size := prod(shape) * tensor.element_size():
            tensor = packed[start : start + size].view(dtype)
        start += aligned(size)
        # Unlike a view, `data` has its own version counter, so changing one tensor does not invalidate the others.
        return tensor.reshape(shape).data.to(device).requires_grad_(requires_grad)

    return construct(json.loads(header_bytes(_LENGTH_BYTES, header_end)), read)


def aligned(size: int) -> int:
    """Rounds `size` up to the alignment of tensor data."""
    return -(-size // _ALIGNMENT) * _ALIGNMENT


def is_dense(tensor: Tensor) -> bool:
    """Returns whether a tensor is neither sparse nor of a subclass, which may store its values differently."""
    return type(tensor) in (Tensor, torch.nn.Parameter) and tensor.layout == torch.strided


def flat_bytes(tensor: Tensor) -> Tensor:
    """Returns the bytes of a tensor in row-major order, on its device."""
    if tensor.requires_grad or tensor.layout != torch.strided:
        tensor = tensor.detach().to_dense()
    elif tensor.is_quantized:
        tensor = tensor.int_repr()
    if tensor.is_conj() or tensor.is_neg():
        tensor = tensor.resolve_conj().resolve_neg()
    # A "contiguous" tensor with fewer than two elements can have any stride.
    return tensor.contiguous().as_strided([tensor.numel()], [1]).view(torch.uint8)


def raw_bytes(tensor: Tensor) -> Bytes:
    """Returns `flat_bytes` as a NumPy array that may be kept, unlike that of `host_bytes`.

    PyTorch then refuses to resize a CPU tensor, which would free the memory of the array.
    """
    flat = flat_bytes(tensor)
    return np.asarray((flat if flat.is_cpu else host_copy(flat)).numpy())


class ChunkWriter:
    """A file for `torch.save` that keeps views of the `shared` CPU tensors, and copies of all else that is written."""

    def __init__(self, shared: Iterable[Tensor]) -> None:
        self.chunks: list[Bytes] = []
        self._shared = {
            (tensor.data_ptr(), tensor.numel() * tensor.element_size()): tensor
            for tensor in shared
            if type(tensor) is Tensor and tensor.layout == torch.strided and tensor.is_contiguous()
            if not tensor.is_conj() and not tensor.is_neg()
        }

    def write(self, data: bytes) -> int:
        """Appends a chunk. The memory of `data` is valid only during this call."""
        view = np.frombuffer(data, np.uint8)
        tensor = self._shared.get((view.ctypes.data, len(view)))
        self.chunks.append(view.copy() if tensor is None else raw_bytes(tensor))
        return len(view)

    def flush(self) -> None:
        """Does nothing."""


def find_damage(state: Bytes) -> str | None:
    """Verifies the CRCs that `torch.save` writes and `torch.load` ignores."""
    try:
        with zipfile.ZipFile(MemoryReader(state.data)) as archive:
            has_crcs = any(entry.CRC for entry in archive.infolist())
            damaged = archive.testzip() if has_crcs else None
    except Exception as error:  # the type depends on which bytes are damaged
        return f"not a valid PyTorch file ({error})"
    return damaged and f"{damaged} does not match its checksum"
