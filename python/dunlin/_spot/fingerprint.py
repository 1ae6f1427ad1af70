"""Detects a worker or a resumed run with a different script or dataset.

Scripts are compared by structure and behavior, so paths, logging and initial weights may differ. To compare behavior,
each process runs a *probe*: it evaluates its layers and loss on the same micro-batch with the same synthetic weights.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import permutations, zip_longest
from math import dist, hypot
from typing import Any
from weakref import WeakValueDictionary
from zlib import crc32

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .._tensor_memory import is_wrapper
from .._tensor_summary import norm_and_projection, synthetic_values
from .codec import Bytes, flat_bytes, unpack
from .comparison_mode import comparison_mode
from .divergence import platform_of
from .external_state import ExternalState, discarding_memoized, preserved
from .gradients import hooks
from .interception import Interceptor
from .loss_terms import trace
from .model import Model
from .nested import detached, leaves, map_tensors, tensors
from .placeholders import is_placeholder, synthetic_state
from .reachable_state import sampled_values
from .unavailable import is_stand_in

#: Attributes of standard modules whose effect the probe may miss.
_ATTRIBUTES = ("training", "p", "dropout", "momentum", "eps", "padding_idx", "sparse")
#: Optimizer options that only select an implementation, often according to the device.
_IGNORED_OPTIONS = ("params", "initial_lr", "foreach", "fused", "capturable")
#: The relative difference allowed between probes: on one platform, across platforms, and with low precision.
_SAME_PLATFORM_TOLERANCE, _CROSS_PLATFORM_TOLERANCE, _LOW_PRECISION_TOLERANCE = 1e-5, 1e-2, 1e-1
_MAX_CONSTANT_ELEMENTS = 1024


@dataclass
class Fingerprint:
    """A description of what a process would train."""

    platform: str
    #: The result of `dataset_digest.scan`, if the dataset was scanned.
    digests: dict[int, str]
    #: Properties that must be equal, by name.
    facts: dict[str, str]
    #: Summaries of computed tensors, which must be equal up to rounding.
    probes: dict[str, list[float]] = field(default_factory=dict)
    #: The result of `_ConstantRecorder` for each layer and the loss.
    constants: dict[str, list[str]] = field(default_factory=dict)
    is_low_precision: bool = False
    #: Whether another process on the same platform computes bitwise identical results.
    is_exact_on_cpu: bool = False
    #: The first part of the probe, such as "the loss", that has read a NaN which it did not compute.
    nan_reader: str | None = None
    #: The optimizer's group of each trainable parameter. Fingerprints of earlier versions have none.
    groups: dict[str, str] = field(default_factory=dict)
    #: On a leader with a run directory, the result of `Constants.describe`.
    initial_values: dict[str, Any] = field(default_factory=dict)

    def compare(self, encoded: Bytes) -> str | None:
        """Describes the first difference between a worker's fingerprint and this one."""
        try:
            other = Fingerprint(**unpack(encoded))
            difference = self._difference(other, "on the leader", "on the worker")
        except Exception as error:  # a malformed message must not end the run
            return f"its fingerprint is unreadable ({error}); install the same Dunlin version on every host"
        if other.nan_reader and not self.nan_reader:
            return (
                f"{other.nan_reader} reads NaN values on the worker but not on the leader. On a worker, the weights "
                "from dunlin.spot.pretrained are NaN placeholders, as is anything copied or computed from them; load a "
                "model whose values the script uses, such as a teacher, with from_pretrained"
            )
        return difference and f"{difference}; use the same script and data on every host"

    def compare_stored(self, encoded: Bytes, check: Callable[["Fingerprint"], None]) -> str | None:
        """Describes the first difference between the fingerprint in a run directory and this one.

        `check` gets the stored fingerprint, and is responsible for its `digests` and `initial_values`.
        """
        try:
            stored = Fingerprint(**unpack(encoded))
            difference = self._difference(replace(stored, digests={}), "now", "in the earlier run")
        except Exception as error:  # a damaged file must not prevent resuming
            return f"the stored fingerprint is unreadable ({error})"
        check(stored)
        return difference

    @property
    def is_complete(self) -> bool:
        """Whether the probe has reached the loss, with a reproducible result."""
        return "the output of the loss" in self.probes

    def differs_from(self, other: "Fingerprint") -> bool:
        """Returns whether two results of `probe_behavior` differ."""
        return other._difference(self, "", "") is not None

    def has_other_samples(self, digests: dict[int, str]) -> bool:
        """Returns whether a result of `dataset_digest.scan` contradicts this one."""
        matches = [self.digests[count] == digests[count] for count in self.digests.keys() & digests.keys()]
        return bool(self.digests and digests) and not (matches and all(matches))

    def _difference(self, other: "Fingerprint", here: str, there: str) -> str | None:
        """Describes the first difference. The words `here` and `there` refer to this fingerprint and to `other`."""
        for name in self.facts | other.facts:
            ours, theirs = self.facts.get(name, "absent"), other.facts.get(name, "absent")
            if ours != theirs:
                start = max(0, [a == b for a, b in zip_longest(ours, theirs)].index(False) - 60)
                return f"{name} is `{theirs[start : start + 120]}` {there} but `{ours[start : start + 120]}` {here}"
        for name, group in self.groups.items():
            if other.groups.get(name, group) != group:
                return f"the optimizer has {name} in {other.groups[name]} {there} but in {group} {here}"
        if self.has_other_samples(other.digests):
            return f"the dataset has different samples {there} than {here} (a random split needs a fixed seed)"
        tolerance = _SAME_PLATFORM_TOLERANCE if self.platform == other.platform else _CROSS_PLATFORM_TOLERANCE
        is_reproducible = self.platform == other.platform and self.is_exact_on_cpu
        if (self.is_low_precision or other.is_low_precision) and not is_reproducible:
            tolerance = _LOW_PRECISION_TOLERANCE
        for name, expected in self.probes.items():
            if not dist(expected, other.probes.get(name, expected)) <= tolerance * hypot(*expected):
                return f"{name} is not the same {there} as {here}, for the same input and weights"
        for name, constants in self.constants.items() if is_reproducible else []:
            ours, theirs = (
                min(set(a) - set(b), default="") for a, b in permutations([constants, other.constants[name]])
            )
            if ours and theirs:  # extra calls on only one side are allowed, since they may be for logging
                return f"{name} calls `{theirs}` {there} but `{ours}` {here}"
        return None


class _ConstantRecorder(Interceptor):
    """A record of the calls whose arguments include numbers or small constant tensors.

    Such constants are compared directly, because they may have no effect on the probe's micro-batch.
    """

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[str] = []
        #: The tensors that were used but not computed, by ID and in the order of their first use.
        self.inputs = WeakValueDictionary[int, Tensor]()
        self._temporaries: set[Tensor] = set()

    def intercept(self, name: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        self.inputs.update({id(it): it for it in tensors([args, kwargs]) if it not in self._temporaries})
        result = function(*args, **kwargs)
        self._temporaries.update(tensors(result))
        parts = []
        for leaf in leaves([args, kwargs]) if tensors(result) else []:
            if isinstance(leaf, int | float):
                parts.append(repr(leaf))
            elif isinstance(leaf, Tensor) and self._is_small_constant(leaf):
                parts.append(f"tensor #{crc32(bytes(flat_bytes(leaf).cpu().tolist())):08x}")
        if 0 < len(parts) <= _MAX_CONSTANT_ELEMENTS:
            self.calls.append(f"{name}({', '.join(parts)})")
        return result

    def release_temporaries(self) -> None:
        """Frees the results of the calls."""
        self._temporaries.clear()

    def has_read_nan(self) -> bool:
        """Returns whether the first element of an input is NaN."""
        dense = (it for it in self.inputs.values() if _has_elements(it) and not it.is_meta)
        return any(it.is_floating_point() and it.numel() and it.detach()[(0,) * it.ndim].isnan() for it in dense)

    def _is_small_constant(self, tensor: Tensor) -> bool:
        is_constant = not (tensor in self._temporaries or tensor.requires_grad or is_stand_in(tensor))
        return _has_elements(tensor) and is_constant and bool(tensor.numel() <= _MAX_CONSTANT_ELEMENTS)


def _has_elements(tensor: Tensor) -> bool:
    return tensor.layout == torch.strided and not (tensor.is_nested or is_wrapper(tensor))


def take_fingerprint(model: Model, samples: int, settings: dict[str, Any]) -> Fingerprint:
    """Describes the model, the dataset and `settings`. It reads one micro-batch, and leaves `digests` empty."""
    result = Fingerprint(platform_of(model.device), {}, {})
    result.is_exact_on_cpu = settings["exact"] and model.device.type == "cpu"
    with model.dry_run():
        # One pass with the real state comes first, so that no cache is filled from the synthetic one.
        with synthetic_state(model.layers, is_placeholder):
            first_pass = _record_pass(model, samples)
        with discarding_caches(model), synthetic_state(model.layers):
            _probe(model, samples, result)
            # Only results that this process can reproduce are comparable.
            if not settings["exact"]:
                _drop_irreproducible_probes(model, samples, result)
    # The modules are described after a pass, which may register buffers.
    facts, result.groups = _describe_model(model, settings)
    result.facts = {name: str(value) for name, value in facts.items()} | result.facts
    for (name, constants), first in zip(result.constants.items(), first_pass, strict=False):
        result.constants[name] = sorted(set(constants) & set(first.calls))
    return result


def probe_behavior(model: Model, samples: int) -> Fingerprint:
    """Describes what this process computes. Unlike `take_fingerprint`, the result does not change during training."""
    result = Fingerprint("", {}, {"the dataset length": str(len(model.dataset))}, is_exact_on_cpu=True)
    with model.dry_run():
        with synthetic_state(model.layers, is_placeholder):
            first_pass = _record_pass(model, samples)  # as in `take_fingerprint`, this fills the caches
        with discarding_caches(model), synthetic_state(model.layers, model.state_tensors().__contains__):
            _probe(model, samples, result)
            repeated = _drop_irreproducible_probes(model, samples, result)
    for name, constants in result.constants.items():
        result.constants[name] = sorted(set(constants) & set(repeated.constants.get(name, [])))
    # A teacher's weights may have no effect on the probe, for example if only its confident predictions are used.
    outside = [crc32(sampled_values(parameter)) for parameter in _outside_parameters(model, first_pass)]
    result.facts["the parameters outside the model"] = str(outside)
    return result


@contextmanager
def discarding_caches(model: Model) -> Iterator[None]:
    """Discards what passes cache from synthetic state. Shapes that depend on the weights may need new entries."""
    external = ExternalState(model.code_roots())
    with ExitStack() as undo, preserved(external), discarding_memoized(external):
        for state in model.save_modules():
            undo.callback(state.restore)
        yield


def _outside_parameters(model: Model, recorders: list[_ConstantRecorder]) -> list[Tensor]:
    """Returns the dense parameters that a pass has used, but that belong to no layer."""
    own = {parameter for module in [*model.layers, *model.roots] for parameter in module.parameters()}
    used = [tensor for recorder in recorders for tensor in recorder.inputs.values() if isinstance(tensor, nn.Parameter)]
    return [parameter for parameter in used if parameter not in own and parameter.layout == torch.strided]


def _record_pass(model: Model, samples: int) -> list[_ConstantRecorder]:
    """Runs a forward pass, and returns the record of each layer and the loss."""
    value, target = model.load(0, 0, list(range(samples)))
    recorders = []
    for index in range(len(model) + 1):
        inputs, recorder = detached(value), _ConstantRecorder()
        with recorder.active():
            value = model.run_layer(index, inputs) if index < len(model) else model.run_loss(value, target)
        recorder.release_temporaries()
        recorders.append(recorder)
    return recorders


def _drop_irreproducible_probes(model: Model, samples: int, result: Fingerprint) -> Fingerprint:
    """Repeats the probe, removes the entries of `result` that differ, and returns the repetition."""
    repeated = Fingerprint(result.platform, {}, {})
    _probe(model, samples, repeated)
    for name, expected in list(result.probes.items()):
        if not dist(expected, repeated.probes.get(name, [0, 0])) <= _SAME_PLATFORM_TOLERANCE * hypot(*expected):
            del result.probes[name]
    return repeated


def _describe_model(model: Model, settings: dict[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    """Returns the `facts` and the `groups` of a fingerprint."""
    facts = {"the dataset length": len(model.dataset), "the number of layers": len(model), **settings}
    groups: dict[str, str] = {}
    for index, layer in enumerate(model.layers):
        facts[f"layer {index}"] = " ".join(map(_describe_module, layer.modules()))
        if model.quantization[index]:
            facts[f"the checksum of the quantized weights of layer {index}"] = crc32(
                str(model.quantization[index]).encode()
            )
        if model.parameters[index]:
            with model.ties.originals(model.parameters[index]) as parameters:
                optimizer = model.optimizer_factory(parameters)
            facts[f"the optimizer of layer {index}"] = _describe_optimizer(optimizer)
            groups |= _describe_groups(model, index, optimizer)
    facts["the list of shared parameters"] = model.ties.groups
    return facts, groups


def _describe_module(module: nn.Module) -> str:
    parts = [
        f"{name}: {parameter.dtype}{list(parameter.shape)}{'' if parameter.requires_grad else ' frozen'}"
        + " hooked" * bool(hooks(parameter))
        for name, parameter in module.named_parameters(recurse=False)
    ]
    parts += module._buffers.keys()
    parts += [f"{name}={value}" for name in _ATTRIBUTES if isinstance(value := vars(module).get(name), int | float)]
    return f"{type(module).__name__}({', '.join(parts)})"


def _describe_optimizer(optimizer: Optimizer) -> str:
    parts = []
    for group in optimizer.param_groups:
        for name, value in group.items():
            value = map_tensors(lambda tensor: tensor.item() if tensor.numel() == 1 else tensor, value)
            if name not in _IGNORED_OPTIONS and all(isinstance(leaf, int | float | str) for leaf in leaves(value)):
                parts.append(f"{name}={value}")
        parts.append(f"{len(group['params'])} tensors")
    return f"{type(optimizer).__name__}({', '.join(parts)})"


def _describe_groups(model: Model, index: int, optimizer: Optimizer) -> dict[str, str]:
    """Returns the group of each parameter that a layer owns, given an optimizer of all its trainable parameters."""
    names, owned = model.parameter_names(index), list(map(model.ties.original, model.optimized(index)))
    if owned and len(owned) < len(model.parameters[index]):  # a factory may omit the groups of borrowed parameters
        with model.ties.originals(model.optimized(index)) as parameters:
            optimizer = model.optimizer_factory(parameters)
    found = {each: f"group {at}" for at, group in enumerate(optimizer.param_groups) for each in group["params"]}
    return {f"{names[each].replace('/', '.')} of layer {index}": found.get(each, "no group") for each in owned}


def _probe(model: Model, samples: int, result: Fingerprint) -> None:
    value, target = model.load(0, 0, list(range(samples)))
    for index in range(len(model) + 1):
        name, inputs = f"layer {index}" if index < len(model) else "the loss", detached(value)
        constants = _ConstantRecorder()
        try:
            with comparison_mode(model) as mode:
                with constants.active():
                    if index < len(model):
                        value = model.run_layer(index, inputs)
                    else:
                        value, terms = trace(partial(model.run_loss, map_tensors(torch.clone, inputs), target), samples)
                        mode.settings += [traced.term.site for traced in terms]
                model.trial_backward(value, synthetic_values)
        except Exception as error:  # the synthetic state may be invalid for this layer, but then it is on every host
            result.facts[f"the result of {name}"] = type(error).__name__
            model.zero_grad()
            return
        finally:
            result.nan_reader = result.nan_reader or (name if constants.has_read_nan() else None)
        sources = [*tensors(inputs), *(model.parameters[index] if index < len(model) else [])]
        result.facts[f"the configuration of {name}"] = ", ".join(dict.fromkeys(mode.settings))
        result.probes[f"the output of {name}"] = norm_and_projection(tensors(value))
        result.probes[f"the gradient of {name}"] = norm_and_projection(tensors([source.grad for source in sources]))
        result.constants[name] = constants.calls
        result.is_low_precision |= mode.is_low_precision
        model.zero_grad()
