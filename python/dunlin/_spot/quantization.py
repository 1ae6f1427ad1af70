"""Compares the parts of quantized layers that are neither sent to workers nor saved in checkpoints.

Libraries keep the scales of quantized weights outside the parameters and buffers, or inside a tensor subclass. There is
no general way to load those, so every process keeps its own, which must be equal.
"""

from typing import Any

from torch import Tensor, nn

from .._checksum import checksum
from .._tensor_memory import is_wrapper
from .nested import tensors


def is_frozen_wrapper(parameter: Tensor) -> bool:
    """Returns whether a parameter is of a tensor subclass that every process keeps unchanged."""
    return is_wrapper(parameter) and not parameter.requires_grad


def find_trainable_wrapper(module: nn.Module) -> str | None:
    """Describes a trainable parameter of a tensor subclass, which cannot be loaded."""
    for name, parameter in module.named_parameters():
        if parameter.requires_grad and is_wrapper(parameter):
            return (
                f"{name} is a trainable parameter of the tensor subclass {type(parameter).__name__}, which workers and "
                "checkpoints cannot load; call requires_grad_(False) on it, and train an adapter"
            )
    return None


def quantization_checksums(layer: nn.Module) -> list[int]:
    """Returns the checksums of those parts of a layer."""
    parts: list[Tensor] = []
    for module in layer.modules():
        frozen = [parameter for parameter in module.parameters(recurse=False) if not parameter.requires_grad]
        if frozen:
            parts += [*filter(is_wrapper, frozen), *tensors(_extra_state(module))]
        elif type(module).__module__.startswith("torch.ao.nn.quantized"):  # these have no parameters
            parts += tensors(_extra_state(module))
    return list(map(checksum, parts))


def _extra_state(module: nn.Module) -> list[Any]:
    """Returns what the class of a module adds to the `state_dict`, apart from that of its children."""
    kind = type(module)
    if kind.state_dict is nn.Module.state_dict and kind._save_to_state_dict is nn.Module._save_to_state_dict:
        return []
    try:
        entries = module.state_dict()
    except NotImplementedError:  # bitsandbytes cannot save its embeddings, whose scales are attributes of the weight
        attributes = [value for weight in module.parameters(recurse=False) for value in vars(weight).values()]
        return [getattr(value, "absmax", value) for value in attributes]
    known = {*module._parameters, *module._buffers, "_extra_state"}
    own = (key for key in entries if key.partition(".")[0] not in module._modules)
    return [entries[key] for key in own if key not in known]
