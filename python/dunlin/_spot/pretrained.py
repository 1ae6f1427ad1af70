"""Builds a Transformers model for `dunlin.spot.pretrained`: with its weights, or on a worker without them."""

import json
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch
import transformers
from torch import nn

from .allocator import outside_heap
from .ignored_writes import ignore_writes
from .paging import is_paged, paged_copy
from .placeholders import placeholder
from .weight_files import PATHS_ATTRIBUTE, stored_dtype

_WEIGHTS, _SHARD_INDEX = "model.safetensors", "model.safetensors.index.json"
#: Without this variable, Transformers reads all weights before it assigns them.
_SEQUENTIAL_LOAD = "HF_DEACTIVATE_ASYNC_LOAD"
#: The arguments of `from_pretrained` that say where the files are.
_FILE_OPTIONS = ("cache_dir", "force_download", "local_files_only", "proxies", "subfolder", "token")
#: Its arguments that say how the weights are read.
_LOAD_OPTIONS = ("ignore_mismatched_sizes", "low_cpu_mem_usage", "use_safetensors")
#: Those that it passes to the model's constructor.
_CONSTRUCTOR_OPTIONS = ("add_pooling_layer",)


@outside_heap()
def load(
    name: str,
    model_class: Any,
    dtype: torch.dtype | str,
    device: torch.device | str,
    revision: str | None,
    settings: dict[str, Any],
    weights: Literal["in memory", "paged", "placeholders"],
) -> nn.Module:
    """Returns the model in training mode."""
    settings = dict(settings)
    location, options, constructor_options, code = (
        {key: settings.pop(key) for key in keys if key in settings}
        for keys in (_FILE_OPTIONS, _LOAD_OPTIONS, _CONSTRUCTOR_OPTIONS, ["trust_remote_code"])
    )
    location["revision"] = revision
    config = _configuration(name, model_class, settings, location | code)
    model_class = model_class or getattr(transformers, (config.architectures or ["?"])[0], None)
    if model_class is None:
        raise ValueError(f"{name}: config.json names no known architecture; pass a class such as AutoModelForCausalLM")
    paths = _weight_files(name, location)
    resolved = _resolve_dtype(dtype, config, paths)
    if weights == "placeholders":
        build = partial(model_class.from_config, **code) if _is_auto_class(model_class) else model_class._from_config
        model = _without_weights(partial(build, config, **constructor_options), resolved, device)
        ignore_writes(model.parameters())
    else:
        # Unlike `config`, the settings also reach the generation configuration.
        options |= location | constructor_options | code | settings
        with _paging_new_parameters() if weights == "paged" and torch.device(device).type == "cpu" else nullcontext():
            model = model_class.from_pretrained(name, dtype=resolved, **options).to(device)
        # The weights map the files at arbitrary offsets. CPU kernels may round differently for unaligned data than for
        # the workers' copies.
        for parameter in model.parameters():
            if not is_paged(parameter):
                parameter.data = parameter.data.clone()
    vars(model)[PATHS_ATTRIBUTE] = paths
    return model.train()


def _is_auto_class(model_class: Any) -> bool:
    return hasattr(model_class, "from_config")


def _configuration(name: str, model_class: Any, settings: dict[str, Any], location: dict[str, Any]) -> Any:
    """Returns the configuration that `from_pretrained` would use, which may be one tower of a multimodal model."""
    if "device_map" in settings:
        raise TypeError("device_map is unsupported, because each worker holds its own stage; pass device= instead")
    if (given := settings.get("config")) is not None:
        if len(settings) > 1 or not isinstance(given, transformers.PretrainedConfig):
            raise TypeError("config must be a configuration object, and all other settings must be made on it")
        return deepcopy(given)
    config_class: Any = getattr(model_class, "config_class", None) or transformers.AutoConfig
    config, unknown = config_class.from_pretrained(name, return_unused_kwargs=True, **location, **settings)
    if unknown := sorted(unknown.keys() & settings.keys() - {"config"}):
        raise TypeError(f"{name}: {type(config).__name__} has no setting {unknown[0]}")
    return config


def _resolve_dtype(dtype: torch.dtype | str, config: Any, paths: list[Path]) -> torch.dtype:
    if dtype == "auto":
        dtype = getattr(config, "dtype", None) or stored_dtype(paths[0])
    resolved = getattr(torch, dtype, None) if isinstance(dtype, str) else dtype
    if not isinstance(resolved, torch.dtype):
        raise ValueError(f"dtype must be a torch.dtype, its name or 'auto', not {dtype!r}")
    return resolved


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


def _without_weights(build: Callable[..., nn.Module], dtype: torch.dtype, device: torch.device | str) -> nn.Module:
    # Only parameters go to the meta device, because no file has buffers such as rotary frequencies.
    def to_meta(_module: nn.Module, _name: str, parameter: nn.Parameter) -> nn.Parameter:
        return parameter if parameter.is_meta else nn.Parameter(parameter.to("meta"), parameter.requires_grad)

    with nn.modules.module.register_module_parameter_registration_hook(to_meta):
        model = build(dtype=dtype)
    # Unlike the constructor, `from_pretrained` keeps some weights in float32, and since version 5 it unfreezes most.
    float32_patterns, unfreezes = _float32_patterns(model, dtype), not transformers.__version__.startswith("4.")
    has_frozen = not all(parameter.requires_grad for parameter in model.parameters())
    frozen = _frozen_by_initialization(partial(build, dtype=dtype)) if unfreezes and has_frozen else set()
    replacements = {}
    for name, parameter in model.named_parameters():
        is_float = parameter.is_floating_point()
        is_float32 = is_float and any(re.search(pattern, name) for pattern in float32_patterns)
        value = placeholder(parameter.float() if is_float32 else parameter, device)
        replacements[parameter] = nn.Parameter(
            value, parameter.requires_grad or (unfreezes and is_float and name not in frozen)
        )
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False, remove_duplicate=False)):
            setattr(module, name, replacements[parameter])
        for name, buffer in list(module.named_buffers(recurse=False)):
            # This buffer was created from a parameter. Like all persistent ones, it gets its values from the leader.
            if buffer.is_meta and name not in module._non_persistent_buffers_set:
                setattr(module, name, torch.zeros_like(buffer, device=device))
    return model.to(device)


def _frozen_by_initialization(build: Callable[[], Any]) -> set[str]:
    """Returns the names of the parameters that `_init_weights` freezes, which `from_pretrained` calls after loading."""
    # If this fails without values, the comparison with the leader's model reports any such parameter.
    with suppress(Exception), torch.device("meta"):
        model = build()
        for parameter in model.parameters():
            parameter.requires_grad_(parameter.is_floating_point())
        model.initialize_weights()
        return {name for name, parameter in model.named_parameters() if not parameter.requires_grad}
    return set()


def _float32_patterns(model: nn.Module, dtype: torch.dtype) -> list[str]:
    """Returns patterns for the names of the weights that Transformers does not convert to `dtype`."""
    attributes = ["_keep_in_fp32_modules"] if dtype == torch.float16 else []
    attributes += ["_keep_in_fp32_modules_strict"] if dtype in (torch.float16, torch.bfloat16) else []
    return [glob.replace("*", ".*") for attribute in attributes for glob in getattr(model, attribute, None) or []]
