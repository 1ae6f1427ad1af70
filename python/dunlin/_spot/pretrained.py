"""Builds a Transformers model for `dunlin.spot.pretrained`: with its weights, or on a worker without them."""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any, Literal

import torch
import transformers
from torch import nn

from .allocator import outside_heap
from .paging import is_paged, paged_copy
from .placeholders import placeholder
from .weight_files import PATHS_ATTRIBUTE

_WEIGHTS, _SHARD_INDEX = "model.safetensors", "model.safetensors.index.json"
#: Without this variable, Transformers reads all weights before it assigns them.
_SEQUENTIAL_LOAD = "HF_DEACTIVATE_ASYNC_LOAD"


@outside_heap()
def load(
    name: str,
    model_class: Any,
    dtype: torch.dtype,
    device: torch.device | str,
    revision: str | None,
    settings: dict[str, Any],
    weights: Literal["in memory", "paged", "placeholders"],
) -> nn.Module:
    """Returns the model in training mode."""
    config, unknown = transformers.AutoConfig.from_pretrained(
        name, revision=revision, return_unused_kwargs=True, **settings
    )
    if unknown := sorted(unknown.keys() & settings.keys()):
        raise TypeError(f"{name}: {type(config).__name__} has no setting {unknown[0]}")
    model_class = model_class or getattr(transformers, (config.architectures or ["?"])[0], None)
    if model_class is None:
        raise ValueError(f"{name}: config.json names no known architecture; pass a class such as AutoModelForCausalLM")
    paths = _weight_files(name, revision)
    if weights == "placeholders":
        model = _without_weights(model_class, config, dtype, device)
    else:
        with _paging_new_parameters() if weights == "paged" and torch.device(device).type == "cpu" else nullcontext():
            model = model_class.from_pretrained(name, config=config, dtype=dtype, revision=revision).to(device)
        # The weights map the files at arbitrary offsets. CPU kernels may round differently for unaligned data than for
        # the workers' copies.
        for parameter in model.parameters():
            if not is_paged(parameter):
                parameter.data = parameter.data.clone()
    vars(model)[PATHS_ATTRIBUTE] = paths
    return model.train()


@contextmanager
def _paging_new_parameters() -> Iterator[None]:
    """Moves each weight to a temporary file as soon as Transformers has loaded it."""

    def page(_module: nn.Module, _name: str, parameter: nn.Parameter) -> None:
        if parameter.is_cpu and not is_paged(parameter):
            parameter.data = paged_copy(parameter)

    was_set = _SEQUENTIAL_LOAD in os.environ
    os.environ.setdefault(_SEQUENTIAL_LOAD, "1")
    try:
        with nn.modules.module.register_module_parameter_registration_hook(page):
            yield
    finally:
        if not was_set:
            del os.environ[_SEQUENTIAL_LOAD]


def _weight_files(name: str, revision: str | None) -> list[Path]:
    """Returns the local paths of a model's weights, which it downloads if necessary."""

    def fetch(file: str) -> Path:
        return Path(transformers.utils.cached_file(name, file, revision=revision)).absolute()

    try:
        return [fetch(_WEIGHTS)]
    except OSError as error:
        try:
            index = fetch(_SHARD_INDEX)
        except OSError:
            raise OSError(
                f"{name}: cannot read {_WEIGHTS} or {_SHARD_INDEX}; convert other formats with save_pretrained"
            ) from error
    return [fetch(file) for file in sorted(set(json.loads(index.read_text())["weight_map"].values()))]


def _without_weights(model_class: Any, config: Any, dtype: torch.dtype, device: torch.device | str) -> nn.Module:
    # Only parameters go to the meta device, because no file has buffers such as rotary frequencies.
    def to_meta(_module: nn.Module, _name: str, parameter: nn.Parameter) -> nn.Parameter:
        return parameter if parameter.is_meta else nn.Parameter(parameter.to("meta"), parameter.requires_grad)

    build = getattr(model_class, "from_config", None) or model_class._from_config
    with nn.modules.module.register_module_parameter_registration_hook(to_meta):
        model = build(config, dtype=dtype)
    replacements = {
        parameter: nn.Parameter(placeholder(parameter, device), parameter.requires_grad)
        for parameter in model.parameters()
    }
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False, remove_duplicate=False)):
            setattr(module, name, replacements[parameter])
    return model.to(device)
