"""Builds a Transformers model for `dunlin.spot.pretrained`: with its weights, or on a worker without them."""

import json
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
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
#: The arguments of `from_pretrained` that say where the files are.
_FILE_OPTIONS = ("cache_dir", "force_download", "local_files_only", "proxies", "subfolder", "token")
#: Its arguments that say how the weights are read.
_LOAD_OPTIONS = ("ignore_mismatched_sizes",)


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
    settings = dict(settings)
    location, options, code = (
        {key: settings.pop(key) for key in keys if key in settings}
        for keys in (_FILE_OPTIONS, _LOAD_OPTIONS, ["trust_remote_code"])
    )
    location["revision"] = revision
    config, unknown = transformers.AutoConfig.from_pretrained(
        name, return_unused_kwargs=True, **location, **code, **settings
    )
    if unknown := sorted(unknown.keys() & settings.keys()):
        raise TypeError(f"{name}: {type(config).__name__} has no setting {unknown[0]}")
    model_class = model_class or getattr(transformers, (config.architectures or ["?"])[0], None)
    if model_class is None:
        raise ValueError(f"{name}: config.json names no known architecture; pass a class such as AutoModelForCausalLM")
    paths = _weight_files(name, location)
    if weights == "placeholders":
        model = _without_weights(model_class, config, dtype, device, code)
    else:
        with _paging_new_parameters() if weights == "paged" and torch.device(device).type == "cpu" else nullcontext():
            model = model_class.from_pretrained(name, config=config, dtype=dtype, **location, **options, **code)
            model = model.to(device)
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


def _weight_files(name: str, location: dict[str, Any]) -> list[Path]:
    """Returns the local paths of a model's weights, which it downloads if necessary."""

    def fetch(file: str) -> Path:
        return Path(transformers.utils.cached_file(name, file, **location)).absolute()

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


def _without_weights(
    model_class: Any, config: Any, dtype: torch.dtype, device: torch.device | str, code: dict[str, Any]
) -> nn.Module:
    # Only parameters go to the meta device, because no file has buffers such as rotary frequencies.
    def to_meta(_module: nn.Module, _name: str, parameter: nn.Parameter) -> nn.Parameter:
        return parameter if parameter.is_meta else nn.Parameter(parameter.to("meta"), parameter.requires_grad)

    is_auto_class = hasattr(model_class, "from_config")
    build = partial(model_class.from_config, **code) if is_auto_class else model_class._from_config
    with nn.modules.module.register_module_parameter_registration_hook(to_meta):
        model = build(config, dtype=dtype)
    # Unlike the constructor, `from_pretrained` keeps some weights in float32, and since version 5 it freezes none.
    float32_patterns, unfreezes = _float32_patterns(model, dtype), not transformers.__version__.startswith("4.")
    replacements = {}
    for name, parameter in model.named_parameters():
        is_float = parameter.is_floating_point()
        is_float32 = is_float and any(re.search(pattern, name) for pattern in float32_patterns)
        value = placeholder(parameter.float() if is_float32 else parameter, device)
        replacements[parameter] = nn.Parameter(value, parameter.requires_grad or (unfreezes and is_float))
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False, remove_duplicate=False)):
            setattr(module, name, replacements[parameter])
    return model.to(device)


def _float32_patterns(model: nn.Module, dtype: torch.dtype) -> list[str]:
    """Returns patterns for the names of the weights that Transformers does not convert to `dtype`."""
    attributes = ["_keep_in_fp32_modules"] if dtype == torch.float16 else []
    attributes += ["_keep_in_fp32_modules_strict"] if dtype in (torch.float16, torch.bfloat16) else []
    return [glob.replace("*", ".*") for attribute in attributes for glob in getattr(model, attribute, None) or []]
