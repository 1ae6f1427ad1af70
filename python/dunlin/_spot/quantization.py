"""Compares the parts of quantized layers that are neither sent to workers nor saved in checkpoints.

Libraries keep the scales of quantized weights outside the parameters and buffers, or inside a tensor subclass. There is
no general way to load those, so every process keeps its own, which must be equal.
"""

from typing import Any

from torch import Tensor, nn

from .._checksum import checksum
from .._tensor_memory import is_wrapper
from .nested import tensors


def quantization_checksums(layer: nn.Module) -> list[int]:
    """Returns the checksums of those parts of a layer."""
    parts: list[Tensor] = []
    for module in layer.modules():
        parameters = list(module.parameters(recurse=False))
        parts += [parameter for parameter in parameters if is_wrapper(parameter)]
        has_special_weight = any(type(each) is not nn.Parameter and not each.requires_grad for each in parameters)
        extra = tensors(_extra_entries(module))
        if has_special_weight or any(tensor.is_quantized for tensor in extra):
            parts += extra
    return list(map(checksum, parts))


def _extra_entries(module: nn.Module) -> list[Any]:
    """Returns what the class of a module adds to its `state_dict`."""
    entries: dict[str, Any] = {}
    if type(module)._save_to_state_dict is not nn.Module._save_to_state_dict:
        module._save_to_state_dict(entries, "", True)
    known = {*module._parameters, *module._buffers, "_extra_state"}
    return [value for key, value in entries.items() if key not in known]
