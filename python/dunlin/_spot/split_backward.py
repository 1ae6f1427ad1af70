"""Splits a backward pass in two, so that the previous stage does not wait for this stage's weight gradients.

The first part computes everything except the weight gradients of matrix products and convolutions, and records the
gradient that reaches each of them. The second part computes the weight gradients from those.
Only weights with a single use are postponed, so no sum changes its order and the result is bitwise that of one pass.

The schedule follows Qi et al., "Zero Bubble Pipeline Parallelism" (2024).
"""

from collections import Counter
from collections.abc import Container
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn

from .autograd_graph import Node, count_consumers, is_observed, is_saved_directly, may_reenter, operands_of
from .codec import is_dense
from .factored_gradient import FactoredGradient

#: The nodes whose weight gradients are worth postponing, each with the name of one tensor that it saves.
_PRODUCTS = {
    "AddmmBackward0": "mat1",
    "MmBackward0": "self",
    "ConvolutionBackward0": "input",
}
#: The nodes that may lie between a product and its weight: a transposition, and the cast of autocast.
_WEIGHT_CONVERSIONS = ("TBackward0", "ToCopyBackward0")
_IS_SUPPORTED = hasattr(torch._C._autograd.SavedTensor, "unpack_hook")
#: The maximum size of a gradient's factors, relative to the gradient. A sum holds the factors of two micro-batches.
_MAX_FACTOR_FRACTION = 0.25
#: The alignment in bytes of the tensors that PyTorch allocates.
_ALIGNMENT = 64


@dataclass
class _Product:
    node: Node
    weights: list[Tensor]
    #: The gradient of its output, once the first part has run. It stays `None` if the gradient is undefined.
    gradient: Tensor | None = None

    def factorable_weight(self, candidates: Container[Tensor]) -> Tensor | None:
        """Returns the right operand's weight, if it is a candidate whose gradient is worth storing as `factors`."""
        weight = self.weights[-1]
        if weight not in candidates or not self._is_plain_product():
            return None
        return weight if len(self._inputs()) * sum(weight.shape) <= _MAX_FACTOR_FRACTION * weight.numel() else None

    def factors(self, gradient: Tensor) -> FactoredGradient:
        """Returns the product that autograd would compute for `factorable_weight`, given the output's gradient."""
        inputs = self._inputs().detach().clone()  # the next forward pass may overwrite them
        return FactoredGradient(*self._operands(gradient, inputs))

    def accumulate(self, gradient: Tensor) -> None:
        """Adds to the `grad` of the weights, given the output's gradient."""
        weight, *others = self.weights
        can_assign = not others and weight.grad is None and not weight._post_accumulate_grad_hooks
        if can_assign and is_dense(gradient) and self._is_plain_product():
            # Autograd would traverse the whole graph again, which can take almost as long as the product.
            weight.grad = torch.mm(*self._operands(gradient, self._inputs().detach()))
            return
        # The recorded gradient has already passed the hooks of the product's output, which now run again on a copy.
        with self.node.register_prehook(lambda _: (gradient,)):
            edge = torch.autograd.graph.GradientEdge(self.node, 0)
            torch.autograd.backward([edge], [gradient.clone()], inputs=self.weights)

    def _is_plain_product(self) -> bool:
        """Returns whether the last weight is the right operand, and its gradient is just a product of `_operands`."""
        if type(self.node).__name__ == "ConvolutionBackward0" or getattr(self.node, "_saved_alpha", 1) != 1:
            return False
        weight, source = self.weights[-1], self.node.next_functions[-1][0]
        source = operands_of(source)[0] if self._is_transposed() else source
        if getattr(source, "variable", None) is not weight or is_observed(source):
            return False
        inputs = self._inputs()
        # Rounding may depend on strides and alignment, so a copy of the inputs must have the same.
        return _is_plain(weight) and _is_plain(inputs) and inputs.data_ptr() % _ALIGNMENT == 0

    def _operands(self, gradient: Tensor, inputs: Tensor) -> tuple[Tensor, Tensor]:
        return (gradient.t(), inputs) if self._is_transposed() else (inputs.t(), gradient)

    def _inputs(self) -> Tensor:
        return getattr(self.node, f"_saved_{_PRODUCTS[type(self.node).__name__]}")

    def _is_transposed(self) -> bool:
        return type(self.node.next_functions[-1][0]).__name__ == "TBackward0"


class SplitBackward:
    """The backward pass from some outputs. Both parts add their results to the `grad` of the graph's leaves.

    If `only_factors_of` is given, it postpones only the products for which `take_factors` would return one of these.
    """

    def __init__(self, outputs: list[Tensor], only_factors_of: Container[Tensor] | None = None) -> None:
        self._outputs = outputs
        roots = (torch.autograd.graph.get_gradient_edge(output).node for output in outputs)
        consumers = count_consumers(roots) if _IS_SUPPORTED else Counter()
        if may_reenter(consumers):
            consumers.clear()
        self._products = [_Product(node, weights) for node in consumers if (weights := _own_weights(node, consumers))]
        if only_factors_of is not None:
            self._products = [each for each in self._products if each.factorable_weight(only_factors_of) is not None]
        postponed = {weight for product in self._products for weight in product.weights}
        leaves = (node.variable for node in consumers if hasattr(node, "variable"))
        self._other_leaves = [leaf for leaf in leaves if leaf not in postponed]

    @property
    def postpones_work(self) -> bool:
        """Whether the pass can be split. If not, neither part may run."""
        return bool(self._products)

    def run_for_inputs(self, gradients: list[Tensor]) -> None:
        """Runs the first part, given the gradients of the outputs."""

        def record(product: _Product, received: tuple[Tensor | None]) -> None:
            # Later hooks may modify the tensor in place.
            product.gradient = None if received[0] is None else received[0].clone()

        with ExitStack() as hooks:
            for product in self._products:
                hooks.enter_context(product.node.register_prehook(partial(record, product)))
            torch.autograd.backward(self._outputs, gradients, retain_graph=True, inputs=self._other_leaves)

    def take_factors(self, candidates: Container[Tensor]) -> dict[Tensor, FactoredGradient]:
        """Returns the gradients of those `candidates` that have small factors. The second part then skips them."""
        factors = {}
        for product in self._products:
            gradient, weight = product.gradient, product.factorable_weight(candidates)
            if weight is not None and gradient is not None and is_dense(gradient):
                factors[product.weights.pop()] = product.factors(gradient)
        return factors

    def run_for_weights(self) -> None:
        """Runs the second part."""
        while self._products:
            product = self._products.pop()
            if product.gradient is not None and product.weights:
                product.accumulate(product.gradient)


def _is_plain(matrix: Tensor) -> bool:
    """Returns whether a matrix is an ordinary row-major one, with float32 values on the CPU."""
    is_cpu_float32 = matrix.is_cpu and matrix.dtype == torch.float32
    return is_dense(matrix) and is_cpu_float32 and matrix.stride() == (matrix.shape[1], 1)


def _own_weights(node: Node, consumers: Counter[Node]) -> list[Tensor]:
    """Returns the parameters that only this node uses, if their gradients can be postponed."""
    saved = _PRODUCTS.get(type(node).__name__)
    # Under activation checkpointing, the second part would recompute the forward pass for every product.
    if saved is None or not is_saved_directly(node, saved):
        return []
    operands, weights = operands_of(node), []
    for operand in operands:
        source = operand
        while consumers[source] == 1 and type(source).__name__ in _WEIGHT_CONVERSIONS:
            (source,) = operands_of(source)
        if consumers[source] == 1 and isinstance(getattr(source, "variable", None), nn.Parameter):
            weights.append(source.variable)
    # Without another operand, the first part would not reach the node.
    if len(weights) == len(operands):
        return []
    # The gradient of a linear layer's bias is cheap in the first part. A convolution computes it with its weight's.
    return [weight for weight in weights if weight.ndim > 1 or type(node).__name__ == "ConvolutionBackward0"]
