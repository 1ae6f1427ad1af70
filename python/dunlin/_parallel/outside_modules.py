"""Compares the modules that the script has not joined, such as a moving average, which no late joiner receives."""

from __future__ import annotations

import torch
from torch import nn

from .._checksum import checksum
from .replica import Replica

#: For each kind of layer, the checksums of the first parameter of all its instances.
Summary = dict[str, list[int]]


def summarize(replica: Replica, modules: list[nn.Module]) -> Summary:
    """Describe the `modules` whose parameters belong to no joined model."""
    joined = set(replica.parameters().values())
    summary: Summary = {}
    for module in modules:
        # A module whose constructor has failed has no attributes.
        weight = next((each for each in vars(module).get("_parameters", {}).values() if each is not None), None)
        is_plain = weight is not None and type(weight) is nn.Parameter and weight.layout == torch.strided
        if weight is not None and is_plain and not weight.is_meta and weight not in joined:
            summary.setdefault(f"{type(module).__name__}{list(weight.shape)}", []).append(checksum(weight.detach()))
    return summary


def find_outdated(own: Summary, others: Summary) -> str | None:
    """Return a kind of layer that both processes have, but of which this one has an instance with other weights."""
    return next((kind for kind in sorted(own.keys() & others.keys()) if not set(own[kind]) <= set(others[kind])), None)
