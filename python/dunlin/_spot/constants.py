"""Detects a script that resumes with other *constants*: frozen parameters, and buffers that training leaves alone.

A checkpoint replaces them, which a script without a seed needs, because it draws other random values at each start.
Another pretrained model looks like such a draw, so every difference in the `state_dict` counts as an *edit*. One in a
non-persistent buffer counts only if a new random draw does not explain it. Both rules can be wrong, so edits only give
a warning. The exception is class weights, whose edits take effect as in plain PyTorch.

The test for random draws also finds other starting values of the trainable weights.
"""

import warnings
from collections.abc import Iterator
from functools import cache
from math import log, sqrt
from typing import Any, NamedTuple
from zlib import crc32

import torch
from torch import Tensor, nn

from .._module_buffers import buffers_of
from .._tensor_memory import host_bytes
from .._tensor_summary import synthetic_values
from .codec import is_dense
from .divergence import platform_of
from .model import Model
from .paging import page_out
from .reachable_state import sampled_values

#: The relative differences that count as rounding: of one value, of a parameter, and of a tensor across platforms.
_VALUE_TOLERANCE, _PARAMETER_TOLERANCE, _CROSS_PLATFORM_TOLERANCE = 1e-5, 1e-3, 1e-2
#: The probability with which a statistical test takes a random tensor for an edited one.
_FALSE_ALARM_RATE = 1e-8
#: The size below which those tests are too weak, and the size from which an equal order of values is no coincidence.
_MIN_TESTED_VALUES, _MIN_ORDERED_VALUES = 64, 7
#: The size of the blocks of a `_sketch`, and the number of projections of each. Checkpoints depend on both.
_BLOCK_ELEMENTS, _PROJECTIONS = 1 << 16, 4
#: The factor by which those projections overestimate a difference, with a probability below 1e-12.
_MAX_PROJECTION_ERROR = 4

#: The `_context` of the script that started a run, the checksum and the sketch of each initial constant of a layer, and
#: samples of its initial trainable weights.
Origin = dict[str, Any]


class _Constant(NamedTuple):
    #: The qualified name in the script's model.
    label: str
    shape: torch.Size
    dtype: torch.dtype
    #: The result of `_sample`.
    values: Tensor
    #: The result of `_sketch`, if every difference counts as an edit.
    sketch: Tensor | None
    is_parameter: bool
    is_in_loss: bool
    is_class_weight: bool


class GeneratorState(NamedTuple):
    """The state of PyTorch's global generator when a script calls `train`."""

    #: It is the same at each start of a script with a seed.
    checksum: int
    #: Whether no number has been drawn since the seed was set, so that the model was built earlier.
    is_unused: bool


def generator_state() -> GeneratorState:
    """Describes the current state of the global generator."""
    state, seeded = torch.get_rng_state(), torch.Generator().manual_seed(torch.initial_seed())
    return GeneratorState(crc32(state.numpy().tobytes()), state.equal(seeded.get_state()))


class Constants:
    """The constants that the leader's script has built. Class weights can change only if the leader `has_copy`."""

    def __init__(self, model: Model, generator: GeneratorState, has_copy: bool) -> None:
        self._has_copy = has_copy
        labels = _labels(model)
        self._layers = _find_constants(model, labels)
        self._context = _context(model, generator.checksum)
        self._is_seeded_late = generator.is_unused
        self._edited: dict[str, _Constant] = {}
        self._trainable_size = sum(each.numel() for index in range(len(model)) for each in model.optimized(index))
        self._weights = _StartingWeights(model, labels)
        #: The label of a parameter that shows the run to have started from another model.
        self._other_base: str | None = None
        self._reported: set[str] = set()

    def origin(self, index: int) -> Origin:
        """Returns what the checkpoints of a new run record about a layer."""
        checksums = {name: _checksum(constant.values) for name, constant in self._layers[index].items()}
        sketches = {name: constant.sketch for name, constant in self._layers[index].items()}
        weights = self._weights.describe(index)
        return {"context": self._context, "checksums": checksums, "sketches": sketches, "weights": weights}

    def describe(self) -> dict[str, Any]:
        """Returns the argument of `compare_description` for a later leader."""
        return {
            "context": self._context,
            "values": {each.label: each.values for each in self._all()},
            "sketches": {each.label: each.sketch for each in self._all()},
        }

    def compare_description(self, earlier: dict[str, Any]) -> None:
        """Warns about edits on a leader without a copy, which does not load the checkpoint before training."""
        if earlier and not self._has_copy:
            self._compare_base_model(earlier["context"])
            for constant in self._all():
                if constant.label in earlier["values"]:
                    sketch = earlier.get("sketches", {}).get(constant.label)
                    self._compare(constant, earlier["values"][constant.label], sketch, earlier["context"])
            self._report()

    def compare_layer(self, index: int, saved: dict[str, Tensor], origin: Origin | None) -> tuple[set[str], Origin]:
        """Returns the `saved` tensors that must not be loaded, and the new origin. Warns after the last layer."""
        own = self.origin(index)
        origin = origin or {"context": self._context, "checksums": {}}
        self._compare_base_model(origin["context"])
        self._weights.compare(index, saved, origin.get("weights", {}))
        kept, sketches = set(), dict(origin.get("sketches", {}))
        for name, constant in self._layers[index].items():
            if name not in origin["checksums"] or not _is_plain(saved[name]):
                continue
            values = _sample(saved[name], constant.is_class_weight)
            if _checksum(values) != origin["checksums"][name]:
                continue  # training has changed it
            if name not in sketches and constant.sketch is not None:  # an earlier version wrote the checkpoint
                sketches[name] = _sketch(saved[name])
            if self._compare(constant, values, sketches.get(name), origin["context"]) and self._takes_effect(constant):
                kept.add(name)
        if index == len(self._layers) - 1:
            is_seeded = origin["context"]["generator"] == self._context["generator"] and not self._is_seeded_late
            self._other_base = self._other_base or self._weights.find_edit(is_seeded, self._trainable_size)
            self._report()
        checksums = own["checksums"] | {name: each for name, each in origin["checksums"].items() if name not in kept}
        return kept, origin | {"checksums": checksums, "sketches": own["sketches"] | sketches}

    def _compare_base_model(self, context: dict[str, Any]) -> None:
        """Records an edit if the weights come from another pretrained model, not merely from another path.

        Unlike `_StartingWeights`, this is exact, so it also detects a fine-tuned variant, and needs no checkpoint.
        """
        own, earlier = self._context.get("largest"), context.get("largest")
        if own and earlier and own[1] != earlier[1] and context["pretrained"] != self._context["pretrained"]:
            self._other_base = own[0]

    def _takes_effect(self, edited: _Constant) -> bool:
        return edited.is_class_weight and self._has_copy

    def _all(self) -> Iterator[_Constant]:
        return (constant for layer in self._layers for constant in layer.values())

    def _compare(self, constant: _Constant, old: Tensor, old_sketch: Tensor | None, context: dict[str, Any]) -> bool:
        """Records and returns whether a constant is an edit of the `old` values, from a script with this `context`."""
        new = constant.values
        if old.shape == new.shape:
            tolerance = _PARAMETER_TOLERANCE if constant.is_parameter else 0.0
            if context["platform"] != self._context["platform"]:
                tolerance = _CROSS_PLATFORM_TOLERANCE
            differs = ~torch.isclose(old, new, rtol=_VALUE_TOLERANCE, atol=0)
            is_close = not differs.any() or (old - new).double().norm() <= tolerance * old.double().norm()
            if is_close and not _has_other_block(old_sketch, constant.sketch, max(tolerance, _PARAMETER_TOLERANCE)):
                return False
            # The tests need enough values. The generator is weak evidence, since a script may set its seed late.
            is_seeded = context["generator"] == self._context["generator"]
            max_untested = _MIN_TESTED_VALUES if constant.is_in_loss else _MIN_ORDERED_VALUES if is_seeded else 0
            is_presumed_edited = constant.sketch is not None or constant.is_class_weight or len(new) <= max_untested
            if not is_presumed_edited and _may_be_random(old[differs], new[differs], constant.dtype):
                return False
        self._edited[constant.label] = constant
        return True

    def _report(self) -> None:
        edited = [each for label, each in self._edited.items() if label not in self._reported]
        self._reported.update(self._edited)
        if applied := [each.label for each in edited if self._takes_effect(each)]:
            _warn(applied, "Training continues with the script's new values")
        if replaced := [each.label for each in edited if not self._takes_effect(each)]:
            _warn(
                replaced,
                "The checkpoint's frozen weights and buffers replace the script's, so the result belongs to the "
                "earlier model; resume with that model, or choose another `out`. If the script draws these values at "
                "random, that is harmless, and a seed before the model is built avoids this warning in new runs",
            )
        elif self._other_base is not None and self._other_base not in self._reported:
            _warn(
                [self._other_base],
                "The checkpoint's weights replace the script's, so training continues from the earlier model; to "
                "start from the script's weights, choose another `out`",
            )
        self._reported.update(filter(None, [self._other_base]))


class _StartingWeights:
    """Samples of the script's trainable weights, which a checkpoint replaces."""

    def __init__(self, model: Model, labels: dict[Tensor, str]) -> None:
        #: The label and the `_sample` of each weight, for the layers that have not been compared yet.
        self._layers = {
            index: {
                name: (labels.get(each, name), _sample(each, False))
                for name, each in model.owned_parameters(index).items()
                if each.requires_grad and _is_plain(each)
            }
            for index in range(len(model))
        }
        #: The labels of the weights that differ from the checkpoint's, and of those that no random draw explains.
        self._differing: list[str] = []
        self._edited: list[str] = []
        #: The size of the weights that differ from the initial ones too.
        self._redrawn_size = 0
        #: Whether the script has a weight that the run has trained, so that it continues with the returned model.
        self._is_continued = False

    def describe(self, index: int) -> dict[str, Tensor]:
        """Returns the `initial` argument of `compare` for a later leader."""
        return {name: values for name, (_, values) in self._layers.get(index, {}).items()}

    def compare(self, index: int, saved: dict[str, Tensor], initial: dict[str, Tensor]) -> None:
        """Compares a layer with a checkpoint, and with the weights from which its run started."""
        for name, (label, new) in self._layers.pop(index, {}).items():
            if name not in initial or not _is_plain(saved[name]):
                continue
            old = initial[name]
            # A schedule-free optimizer's `eval` and `train` restore the weights only up to rounding.
            rounding = _VALUE_TOLERANCE * new.double().norm()
            if (new - _sample(saved[name], False)).norm() <= rounding:
                self._is_continued |= bool((new - old).norm() > rounding)
                continue
            self._differing.append(label)
            differs = ~torch.isclose(old, new, rtol=_CROSS_PLATFORM_TOLERANCE, atol=0)
            if differs.sum() >= _MIN_TESTED_VALUES:
                self._redrawn_size += saved[name].numel()
                if not _may_be_random(old[differs], new[differs], new.dtype):
                    self._edited.append(label)

    def find_edit(self, is_seeded: bool, total_size: int) -> str | None:
        """Returns the label of an edited weight. A script may set its seed after it has created a new head."""
        is_other_model = is_seeded and 2 * self._redrawn_size > total_size
        return next(iter(self._edited or (self._differing if self._is_continued or is_other_model else [])), None)


def _warn(labels: list[str], consequence: str) -> None:
    names = labels[0] + f" and {len(labels) - 1} more" * (len(labels) > 1)
    warnings.warn(f"resuming with other values of {names} than in the earlier run. {consequence}", stacklevel=1)


def _labels(model: Model) -> dict[Tensor, str]:
    """Returns the qualified name of each tensor in the script's model."""
    return {
        tensor: name
        for prefix, root in model.named_roots()
        for name, tensor in [*root.named_parameters(prefix), *root.named_buffers(prefix)]
    }


def _find_constants(model: Model, labels: dict[Tensor, str]) -> list[dict[str, _Constant]]:
    """Returns the constants of each layer, by name."""
    losses = [root for name, root in model.named_roots() if name.endswith("loss")]
    in_loss = {buffer for loss in losses for buffer in loss.buffers()}
    class_weights = {
        buffer.tensor
        for root in model.roots
        for buffer in buffers_of(root)
        if isinstance(buffer.module, nn.modules.loss._Loss) and buffer.attribute in ("weight", "pos_weight")
    }
    layers = []
    for index, layer in enumerate(model.layers):
        frozen = {name: each for name, each in model.owned_parameters(index).items() if not each.requires_grad}
        changing = {*model.mutable_buffers[index], *model.local_buffers(index)}
        buffers = {name: buffer for name, buffer in layer.named_buffers() if name not in changing}
        # PEFT freezes the original of a new, random head, and then uses only its trainable copy.
        loaded = {name for name, each in frozen.items() if ".original_module." not in labels.get(each, name)}
        loaded |= {it.name for it in buffers_of(layer) if it.is_persistent and it.tensor not in class_weights}
        layers.append(
            {
                name: _Constant(
                    labels.get(tensor, name),
                    tensor.shape,
                    tensor.dtype,
                    _sample(tensor, tensor in class_weights),
                    _sketch(tensor) if name in loaded else None,
                    is_parameter=name in frozen,
                    is_in_loss=tensor in in_loss or tensor in class_weights,
                    is_class_weight=tensor in class_weights,
                )
                for name, tensor in (frozen | buffers).items()
                if _is_plain(tensor)
            }
        )
    return layers


def _context(model: Model, generator: int) -> dict[str, Any]:
    """Describes where the constants come from. A Transformers model records the source of its weights.

    The checksum of its largest parameter then tells a model that has moved from another one.
    """
    configs = [vars(module).get("config") for root in model.roots for module in root.modules()]
    sources = {f"{it.name_or_path} {getattr(it, '_commit_hash', '')}" for it in configs if hasattr(it, "name_or_path")}
    context: dict[str, Any] = {"platform": platform_of(model.device), "generator": generator}
    context["pretrained"] = sorted(sources)
    weights = [(name, each) for root in model.roots for name, each in root.named_parameters() if _is_plain(each)]
    if sources and weights:
        name, largest = max(weights, key=lambda pair: pair[1].numel())
        context["largest"] = [name, _checksum(_sample(largest, False))]
    return context


def _is_plain(tensor: Tensor) -> bool:
    return is_dense(tensor) and not (tensor.is_meta or tensor.is_quantized or tensor.is_nested) and tensor.numel() > 0


def _sample(tensor: Tensor, is_complete: bool) -> Tensor:
    """Returns evenly spaced values of a tensor, or all of them, as finite `float32` numbers."""
    encoded = host_bytes(tensor).tobytes() if is_complete else sampled_values(tensor)
    values = torch.frombuffer(bytearray(encoded), dtype=tensor.dtype)
    return (torch.view_as_real(values).flatten() if values.is_complex() else values).float().nan_to_num()


def _sketch(tensor: Tensor) -> Tensor:
    """Returns the norm and some projections of each block of values, which show a change to a few rows."""
    rows = []
    for block in tensor.detach().flatten().split(_BLOCK_ELEMENTS // (1 + tensor.is_complex())):
        values = _sample(block.resolve_conj().resolve_neg(), True).double()
        rows.append(torch.cat([values.norm()[None], _directions()[:, : len(values)] @ values]))
    page_out([tensor])
    return torch.stack(rows)


@cache
def _directions() -> Tensor:
    """Returns rows of random signs. On average, the projections onto them have the norm of the projected vector."""
    like = torch.empty(_PROJECTIONS, _BLOCK_ELEMENTS, dtype=torch.float64, device="cpu")
    return synthetic_values(like).sign() / sqrt(_PROJECTIONS)


def _has_other_block(old: Tensor | None, new: Tensor | None, tolerance: float) -> bool:
    """Returns whether two results of `_sketch` show a block whose relative difference exceeds `tolerance`."""
    if old is None or new is None or old.shape != new.shape:
        return False
    return bool(((old - new)[:, 1:].norm(dim=1) > _MAX_PROJECTION_ERROR * tolerance * old[:, 0]).any())


def _checksum(values: Tensor) -> int:
    return crc32(values.numpy().tobytes())


def _may_be_random(old: Tensor, new: Tensor, dtype: torch.dtype) -> bool:
    """Returns whether two vectors, which were converted from `dtype`, may be independent draws of one distribution."""
    count, both = len(old), torch.cat([old, new])
    limit = sqrt(log(2 / _FALSE_ALARM_RATE) / count)
    ranks = [torch.searchsorted(values.sort().values, both, right=True) for values in (old, new)]
    if (ranks[0] - ranks[1]).abs().max() > limit * count:  # the Kolmogorov-Smirnov test
        return False
    old_signs, new_signs = ((values - both.median()).sign() for values in (old, new))
    if (old_signs * new_signs).mean() > sqrt(2) * limit:  # they are correlated, by Hoeffding's inequality
        return False
    is_distinct = len(old.unique()) == len(new.unique()) == count
    if count >= _MIN_ORDERED_VALUES and is_distinct and old.argsort().equal(new.argsort()):
        return False
    # People write numbers with few digits. Random indices, signs and masks have few too, as do 16-bit numbers.
    is_precise = dtype in (torch.float32, torch.float64)
    if count >= _MIN_TESTED_VALUES or not is_precise or set(both.tolist()) <= {-1, 0, 1}:
        return True
    return not torch.tensor([float(f"{value:.4g}") for value in both.tolist()], dtype=both.dtype).equal(both)
