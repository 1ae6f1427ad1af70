"""Collation without the script's `collate`, and advice for samples that need one."""

from collections.abc import Mapping
from typing import Any

from torch.utils.data import default_collate

from .nested import tensors


def collate_without_padding(samples: list[Any]) -> Any:
    """Returns the batch that a `DataLoader` makes by default."""
    try:
        return default_collate(samples)
    except RuntimeError as error:
        raise RuntimeError(f"{error}; if the samples differ in length, pass a `collate` that pads them") from error


def list_advice(batch: Any) -> str:
    """Explains a list of tensors in such a batch, which it makes of lists such as token IDs. May return nothing."""
    fields = batch.items() if isinstance(batch, Mapping) else []
    name = next((name for name, value in fields if isinstance(value, list) and tensors(value)), None)
    if name is None:
        return ""
    return f'; the samples hold {name!r} as a list, so pass `collate`, or use dataset.with_format("torch")'
