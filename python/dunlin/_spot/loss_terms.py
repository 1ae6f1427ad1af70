"""Finds the terms of a loss function and their denominators by observing one call.

A term is a reduction to a scalar: a PyTorch loss function, `mean()` or `sum()`. Its denominator depends on the data if
it uses class weights or `ignore_index`, averages over a selection such as `x[mask]`, or is divided by a count such as
`mask.sum()`. A zero denominator is replaced by 1, because other micro-batches may have samples for that term.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from math import nan, prod
from typing import Any, NamedTuple
from zlib import crc32

import torch
from torch import Tensor

from .._tensor_memory import host_bytes
from .call_sites import Stack, describe_site, iteration_of, user_stack
from .codec import is_dense
from .detached_loss import DetachedLoss
from .interception import Interceptor
from .nested import tensors
from .python_counts import PythonCounts
from .unavailable import is_stand_in

_MEANS = {"mean", "nanmean"}
_SUMS = {"sum", "nansum", "count_nonzero", "dot"}
_DIVISIONS = {"div", "divide", "true_divide", "truediv", "itruediv", "idiv"}
_PRODUCTS = {"mul", "multiply", "rmul", "imul"}
#: The calls with which a loss may test whether a term has samples.
_CONDITIONS = {"bool", "item", "int", "float", "len", "numel"}
_CLASS_LOSSES = {"cross_entropy", "nll_loss", "linear_cross_entropy"}
#: The losses that reduce one dimension of their input before they take the mean, and that dimension.
_VECTOR_LOSSES = {
    "cosine_embedding_loss": -1,
    "cross_entropy": 1,
    "linear_cross_entropy": -1,
    "multi_margin_loss": -1,
    "multilabel_margin_loss": -1,
    "multilabel_soft_margin_loss": -1,
    "triplet_margin_loss": -1,
    "triplet_margin_with_distance_loss": -1,
}
#: The largest constant that is recognized as protection against division by zero.
_MAX_EPSILON = 1e-3


@dataclass
class Term:
    """A reduction within the loss of one micro-batch."""

    #: Where the loss computes it, and in which iteration of a loop. These identify the term across micro-batches.
    site: str
    iteration: int
    #: Whether it is one of PyTorch's loss functions.
    is_function: bool
    #: The denominator of the reduction itself: 1 for a sum, and 1 in place of 0.
    size: float
    #: What `size` would be without weights and ignored targets, if that is known.
    full_size: float | None
    #: Whether `size` can depend on the data.
    is_weighted: bool
    #: Whether the micro-batch adds nothing to the global denominator.
    is_empty: bool
    #: Whether the loss multiplies or divides the reduction by a count.
    is_scaled: bool = False
    #: The derivative of the loss with respect to the reduction.
    coefficient: float = 0.0
    value: float = 0.0
    #: For a sum: the product of its divisors, or NaN if one of them is a vector.
    divisor: float = 1.0
    #: Identifies those divisors within the micro-batch. Their values would not do, because counts can agree by chance.
    divisor_ids: tuple[int, ...] = ()
    #: If it is unclear whether its divisor 1 stands for a count of 0 or of 1: where the loss has read these counts.
    ambiguous_counts: str = ""
    #: Identifies the result of the latest call of `unique`. A loop over it has another task in each iteration.
    distinct_values: int = 0

    @property
    def call(self) -> tuple[str, int]:
        """The site and the iteration."""
        return self.site, self.iteration

    @property
    def has_variable_denominator(self) -> bool:
        """Whether the denominator, including any count by which the term is divided, can depend on the data."""
        return self.is_weighted or self.is_scaled

    @property
    def is_sum(self) -> bool:
        """Whether the reduction itself divides by nothing."""
        return self.full_size is None and not self.is_weighted


class TracedTerm(NamedTuple):
    """A term, with its value and its coefficient as tensors of the autograd graph."""

    term: Term
    output: Tensor
    coefficient: Tensor


@dataclass(frozen=True)
class _Origin:
    """What a tensor was computed from."""

    terms: frozenset[int] = frozenset()
    #: The largest count or selection size among its sources.
    count: float | None = None
    #: The count by which it was divided before any reduction, as in `weights / weights.sum()`.
    divisor: float | None = None


_NO_ORIGIN = _Origin()


def magnitude(terms: list[Term]) -> float:
    """Returns what the terms would add up to if none canceled another."""
    return sum(abs(term.coefficient * term.value) for term in terms)


def trace(
    loss: Callable[[], Tensor], samples: int, *, create_graph: bool = False, is_detached: bool = False
) -> tuple[Tensor, list[TracedTerm]]:
    """Returns the loss of a micro-batch and the terms that contribute to it. One that `is_detached` has no gradient."""
    detached = DetachedLoss() if is_detached else None
    tracer = _Tracer(samples, detached)
    with tracer.active():
        value = loss()
    root = detached.twin_of(value) if detached else value
    if not tracer.terms or not root.requires_grad:
        return value, []
    coefficients = torch.autograd.grad(
        root, tracer.outputs, retain_graph=True, create_graph=create_graph, allow_unused=True
    )
    contributing = []
    for index, (term, output) in enumerate(zip(tracer.terms, tracer.outputs, strict=True)):
        coefficient: Tensor | None = coefficients[index]
        if coefficient is None:
            continue
        term.coefficient, term.value = float(coefficient.detach()), float(output.detach())
        if term.coefficient != 0:
            contributing.append(TracedTerm(term, output, coefficient))
        elif term.is_weighted and term.is_empty and term.is_scaled:
            raise ValueError("the loss multiplies a mean over no samples by their count; use reduction='sum' instead")
    return value, contributing


class _Tracer(Interceptor):
    def __init__(self, samples: int, detached: DetachedLoss | None) -> None:
        super().__init__()
        self._detached = detached
        self.terms: list[Term] = []
        self.outputs: list[Tensor] = []
        self._divisor_ids: dict[object, int] = {}
        self._samples = samples
        self._origins: dict[Tensor, _Origin] = {}
        self._counts = PythonCounts()
        #: The indices of the sums that seem to cover only the samples of a mask, and would be 0 without any.
        self._masked_sums: set[int] = set()
        self._distinct_values = 0
        #: The indices of the sums that have been divided by a count or by a multiple of the batch size.
        self._averaged_sums: set[int] = set()
        self._conditions = Counter[Stack]()

    def intercept(self, name: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if function is torch.autograd.grad:  # the gradient of a term, as in adversarial training, can lead to new terms
            return function(*args, **kwargs)
        origin = self._merge_origins(tensors([args, kwargs])) if self._origins else _NO_ORIGIN
        if len(args) == 2 and name in _DIVISIONS:
            args, origin = self._divide(args[0], args[1], origin)
        elif len(args) == 2 and name in _PRODUCTS:
            self._mark_scaled_terms(args[0], args[1])
            self._mark_scaled_terms(args[1], args[0])
        result = self._detached.call(name, function, args, kwargs) if self._detached else function(*args, **kwargs)
        outputs = tensors(result)
        if not outputs:
            self._record_python_conversion(name, result, origin)
            if name in _CONDITIONS or (origin.count is not None and isinstance(result, int | torch.Size)):
                self._conditions[user_stack(trace.__code__)] += 1
        elif is_stand_in(outputs[0]) and (outputs[0].ndim == 0 or name == "unique"):
            return result  # this replayed statistic of an earlier segment is neither a count nor a term
        elif name == "unique" and not self._is_learned(outputs[0]):
            self._distinct_values = crc32(host_bytes(outputs[0]).data)
        elif _has_data_dependent_size(name, args, kwargs):
            origin = _Origin(origin.terms, outputs[0].numel(), origin.divisor)
        elif isinstance(result, Tensor) and result.ndim == 0 and not origin.terms:
            reduces = name in _MEANS or name in _SUMS
            is_learned = self._is_learned(result)
            if is_learned and (reduces or "reduction" in kwargs):
                return self._add_term(name, function, args or (kwargs["input"],), kwargs, result, origin)
            if not is_learned and (reduces or (name in ("sub", "rsub") and origin.count is not None)):
                origin = _Origin(count=float(result.abs()))
        if origin is not _NO_ORIGIN and origin != _NO_ORIGIN:
            self._origins.update(dict.fromkeys(outputs, origin))
        return result

    def _is_learned(self, tensor: Tensor) -> bool:
        return self._detached.depends_on_weights(tensor) if self._detached else bool(tensor.requires_grad)

    def _merge_origins(self, operands: list[Tensor]) -> _Origin:
        origins = [self._origins[operand] for operand in operands if operand in self._origins]
        if not origins:
            return _NO_ORIGIN
        if terms := frozenset(index for origin in origins for index in origin.terms):
            return _Origin(terms)
        count = max((origin.count for origin in origins if origin.count is not None), default=None)
        return _Origin(terms, count, next((origin.divisor for origin in origins if origin.divisor is not None), None))

    def _record_python_conversion(self, name: str, result: Any, origin: _Origin) -> None:
        if origin.count is not None and isinstance(result, int | float | torch.Size):
            stack = user_stack(trace.__code__)
            # One line may read several counts.
            site = describe_site(f"{name} #{stack[-1].order}" if stack else name, stack)
            self._counts.record(site, origin.count, result)
        elif name in ("tolist", "numpy") and not origin.terms:
            self._counts.values.add(self._samples)  # from now on, any Python number may be derived from a count

    def _mark_scaled_terms(self, scaled: Any, factor: Any, divides: bool = False) -> None:
        """Marks the terms in `scaled` if `factor` is a count."""
        terms = {index: self.terms[index] for index in self._merge_origins(tensors(scaled)).terms}
        # Dividing a mean by 1, as in `loss / accumulation_steps`, is unrelated to any count that the script has read.
        has_mean = any(not term.is_sum or index in self._averaged_sums for index, term in terms.items())
        normalized = []
        for index, term in terms.items():
            if isinstance(factor, Tensor):
                count = self._merge_origins([factor]).count
                is_count = count is not None and not self._is_learned(factor)
                is_zero = is_count and count == 0
                is_denominator = is_count
            else:
                is_guard = (factor == 1 and not has_mean) or abs(factor) <= _MAX_EPSILON  # as in max(count, 1)
                is_zero = divides and bool(self._counts.zero_sites) and is_guard and not term.is_weighted
                if is_zero and factor == 1 and self._counts.one_sites and self.outputs[index] != 0:
                    is_zero = bool(self._counts.current_zero_sites) and index not in self._masked_sums
                    term.ambiguous_counts = f"{self._counts.describe()}, taken for {0 if is_zero else 1}"
                is_count = factor in self._counts.values or (bool(self._counts.values) and factor != self._samples)
                # A constant may match by chance, so a sum of 0 can still turn out to be empty.
                is_size = divides and (factor in self._counts.values or factor % self._samples == 0)
                is_denominator = is_size and bool(self.outputs[index] != 0)
            if term.is_sum and (is_count or (divides and not isinstance(factor, Tensor))):
                normalized.append(term)
            if divides and is_denominator:
                self._averaged_sums.add(index)
            term.is_scaled |= is_count or is_zero
            term.is_empty |= is_zero
        if normalized:
            self._record_divisor(normalized, factor, divides)

    def _record_divisor(self, terms: list[Term], factor: Any, divides: bool) -> None:
        # A Python number is identified with this operation. A vector holds another divisor for each term.
        identity, is_scalar = (factor, factor.ndim == 0) if isinstance(factor, Tensor) else (object(), True)
        divisor_id = self._divisor_ids.setdefault(identity, len(self._divisor_ids))
        divisor = (abs(float(factor)) or 1) ** (1 if divides else -1) if is_scalar else nan
        for term in terms:
            term.divisor_ids += (divisor_id,)
            term.divisor *= divisor

    def _divide(self, dividend: Any, divisor: Any, origin: _Origin) -> tuple[tuple[Any, ...], _Origin]:
        self._mark_scaled_terms(dividend, divisor, divides=True)
        if not isinstance(divisor, Tensor):
            return (dividend, 1 if origin.terms and self._counts.zero_sites and divisor == 0 else divisor), origin
        count = self._merge_origins([divisor]).count
        if count is None or divisor.ndim > 0 or self._is_learned(divisor):
            return (dividend, divisor), origin
        if not origin.terms:
            origin = _Origin(count=origin.count, divisor=float(divisor) if count else 0.0)
        return (dividend, torch.ones_like(divisor) if divisor == 0 else divisor), origin

    def _add_term(
        self, name: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any], result: Tensor, origin: _Origin
    ) -> Tensor:
        is_loss = "reduction" in kwargs
        is_mean = (
            kwargs["reduction"] != "sum" and kwargs.get("size_average") is not False if is_loss else name in _MEANS
        )
        size, full_size = _denominator(name, args, kwargs) if is_mean else (1.0, 1.0)
        if size == 0 and is_loss:
            legacy: dict[str, Any] = {key: None for key in ("size_average", "reduce") if key in kwargs}
            result = function(*args, **{**kwargs, **legacy, "reduction": "sum"})
        elif size == 0:
            result = args[0].nansum()
        is_weighted = is_mean and (is_loss or name == "nanmean" or origin.count is not None)
        stack = user_stack(trace.__code__)
        term = Term(
            site=describe_site(name, stack),
            iteration=iteration_of(stack, self._conditions),
            is_function=is_loss,
            size=(size or 1.0) * (origin.divisor or 1.0),
            full_size=full_size if is_mean and origin.count is None else None,
            is_weighted=is_weighted or origin.divisor is not None,
            is_empty=size == 0 or origin.divisor == 0,
            distinct_values=self._distinct_values,
        )
        if not is_mean and _seems_masked(name, args, kwargs, origin):
            self._masked_sums.add(len(self.terms))
        copy = result.clone()  # the loss may modify it in place
        self._origins[copy] = _Origin(frozenset([len(self.terms)]))
        self.terms.append(term)
        self.outputs.append(self._detached.add_term(result, copy) if self._detached else result)
        return copy


def _has_data_dependent_size(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Returns whether the size of a call's result depends on the data."""
    if name == "getitem":
        return any(index.dtype == torch.bool for index in tensors(args[1]))
    is_nonzero = name == "where" and len(args) + len(kwargs) == 1
    return is_nonzero or name in ("masked_select", "nonzero", "argwhere", "pack_padded_sequence")


def _seems_masked(name: str, args: tuple[Any, ...], kwargs: dict[str, Any], origin: _Origin) -> bool:
    """Returns whether a sum seems to cover a single sample, unlike a detector's sum over all anchors."""
    if name in _CLASS_LOSSES:
        return _denominator(name, args, kwargs | {"weight": None})[0] == 1
    values = args[0].detach()
    if origin.count is not None and values.shape[:1] == (1,):
        return True
    return is_dense(values) and bool(2 * values.count_nonzero() <= values.numel() + 1)


def _denominator(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[float, float]:
    """Returns the denominator of a mean, with and without weights and ignored targets."""
    weight = kwargs.get("weight")
    if name in _CLASS_LOSSES and not (target := args[-1]).is_floating_point():
        ignored = kwargs.get("ignore_index")
        valid = target[target.long() != (-100 if ignored is None else ignored)].long()
        return valid.numel() if weight is None else float(weight[valid].cpu().double().sum()), target.numel()
    elements = _averaged_elements(name, args, kwargs)
    if name in ("mse_loss", "l1_loss") and weight is not None:
        return float(weight.detach().cpu().double().sum()), elements
    return elements - int(args[0].isnan().sum()) if name == "nanmean" else elements, elements


def _averaged_elements(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> int:
    """Returns the number of values in a mean. Other dimensions must not count, since padding changes their size."""
    shape = list(args[0].shape)
    if name == "ctc_loss":  # the shape is (time, batch, classes), or (time, classes)
        return prod(shape[1:-1])
    if kwargs.get("reduction") == "batchmean":
        return prod(shape[:1])
    if name not in ("linear_cross_entropy", "multi_margin_loss"):  # their second arguments have other dimensions
        shape = list(torch.broadcast_tensors(*tensors(args[:2]))[0].shape)
    if name in _VECTOR_LOSSES and shape:
        del shape[min(_VECTOR_LOSSES[name], len(shape) - 1)]
    return prod(shape)
