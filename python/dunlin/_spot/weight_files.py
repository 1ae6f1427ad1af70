"""Reads single weights of a pretrained model from its safetensors files.

A weight that still equals its stored value is transferred and checkpointed as a reference to the file. That applies to
all weights before the first step, and to frozen weights afterward.
"""

from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from .codec import raw_bytes

#: The attribute in which a model from `dunlin.spot.pretrained` lists the paths of its files.
PATHS_ATTRIBUTE = "_dunlin_weight_files"

#: The index of a file, the name of a tensor in it, and the digest of its value.
Reference = tuple[int, str, str]


class WeightFiles:
    """The files of all pretrained models within some modules."""

    def __init__(self, roots: Iterable[nn.Module]) -> None:
        modules = [module for root in roots for module in root.modules()]
        self._paths: list[Path] = [path for module in modules for path in vars(module).get(PATHS_ATTRIBUTE, [])]
        #: The reference of each parameter that has been looked up, or `None` once it has changed.
        self._references: dict[Tensor, Reference | None] = {}
        self._indexes: dict[torch.dtype, dict[str, Reference]] = {}

    def find(self, parameter: Tensor) -> Reference | None:
        """Returns where the current value of a parameter is stored, if anywhere."""
        if self._paths and parameter not in self._references:
            self._references[parameter] = self._index(parameter.dtype).get(_digest(parameter))
        elif (known := self._references.get(parameter)) and known[2] != _digest(parameter):
            self.forget(parameter)
        return self._references.get(parameter)

    def forget(self, parameter: Tensor) -> None:
        """Records that the files do not have the value of a parameter."""
        self._references[parameter] = None

    def read(self, reference: Reference, parameter: Tensor) -> Tensor:
        """Returns the stored value of a parameter, with its type and device."""
        file, key, digest = reference
        if file >= len(self._paths):
            raise ValueError(f"the weight {key} is stored in a pretrained model; load it with dunlin.spot.pretrained")
        with _open(self._paths[file]) as stored:
            keys = stored.keys()
            value = _read(stored, key, parameter.dtype) if key in keys else None
        if value is None or _digest(value) != digest:
            raise ValueError(
                f"{self._paths[file]}: the weight {key} differs from the one that this run started with; use the same "
                "files on every host, for example by passing revision= to dunlin.spot.pretrained"
            )
        self._references[parameter] = reference
        return value.to(parameter.device)

    def _index(self, dtype: torch.dtype) -> dict[str, Reference]:
        """Returns the stored tensors by their digests, because Transformers renames some of them when it loads them."""
        if dtype not in self._indexes:
            index = self._indexes[dtype] = {}
            for file, path in enumerate(self._paths):
                for key in _keys(path):
                    with _open(path) as stored:
                        digest = _digest(_read(stored, key, dtype))
                    index[digest] = file, key, digest
        return self._indexes[dtype]


def _read(stored: Any, key: str, dtype: torch.dtype) -> Tensor:
    return stored.get_tensor(key).to(dtype, copy=True)  # the tensor may map the file


def stored_dtype(path: Path) -> torch.dtype:
    """Returns the type of the first floating-point tensor in a file."""
    with _open(path) as stored:
        dtypes = (stored.get_tensor(key).dtype for key in _keys(path))
        return next((dtype for dtype in dtypes if dtype.is_floating_point), torch.float32)


def _keys(path: Path) -> list[str]:
    with _open(path) as stored:
        return list(stored.keys())


def _open(path: Path) -> Any:
    from safetensors import safe_open  # type: ignore[import-not-found, unused-ignore]

    return safe_open(path, "pt")


def _digest(tensor: Tensor) -> str:
    digest = sha256(f"{tensor.dtype}{list(tensor.shape)}".encode())
    digest.update(raw_bytes(tensor).data)
    return digest.hexdigest()
