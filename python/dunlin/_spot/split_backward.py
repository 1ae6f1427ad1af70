"""Splits a backward pass in two, so that the previous stage does not wait for this stage's weight gradients.

The first part computes everything except the weight gradients of matrix products and convolutions, and records the
gradient that reaches each of them. The second part runs those autograd nodes again, for their weights alone.
Only weights with a single use are postponed, so no sum changes its order and the result is bitwise that of one pass.

The schedule follows Qi et al., "Zero Bubble Pipeline Parallelism" (2024).
"""

from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn

from .autograd_graph import Node, count_consumers, may_reenter, operands_of

#: The nodes whose weight gradients are worth postponing, each with the attribute of one tensor that it saves.
_PRODUCTS = {
    "AddmmBackward0": "_raw_saved_mat1",
    "MmBackward0": "_raw_saved_self",
    "ConvolutionBackward0": "_raw_saved_input",
}
#: The nodes that may lie between a product and its weight: a transposition, and the cast of autocast.
_WEIGHT_CONVERSIONS = ("TBackward0", "ToCopyBackward0")
_IS_SUPPORTED = hasattr(torch._C._autograd.SavedTensor, "unpack_hook")


@dataclass
class _Product:
    node: Node
    weights: list[Tensor]
    #: The gradient of its output, once the first part has run. It stays `None` if the gradient is undefined.
    gradient: Tensor | None = None


class SplitBackward:
    """The backward pass from some outputs. Both parts add their results to the `grad` of the graph's leaves."""

    def __init__(self, outputs: list[Tensor]) -> None:
        self._outputs = outputs
        roots = (torch.autograd.graph.get_gradient_edge(output).node for output in outputs)
        consumers = count_consumers(roots) if _IS_SUPPORTED else Counter()
        if may_reenter(consumers):
            consumers.clear()
        self._products = [_Product(node, weights) for node in consumers if (weights := _own_weights(node, consumers))]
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

    def run_for_weights(self) -> None:
        """Runs the second part."""
        while self._products:
            product = self._products.pop()
            if product.gradient is not None:
                # The recorded gradient has already passed the hooks of the product's output, which now run again
                # on a copy.
                with product.node.register_prehook(lambda _, recorded=product.gradient: (recorded,)):
                    edge = torch.autograd.graph.GradientEdge(product.node, 0)
                    torch.autograd.backward([edge], [product.gradient.clone()], inputs=product.weights)


def _own_weights(node: Node, consumers: Counter[Node]) -> list[Tensor]:
    """Returns the parameters that only this node uses, if their gradients can be postponed."""
    saved = _PRODUCTS.get(type(node).__name__)
    # Under activation checkpointing, the second part would recompute the forward pass for every product.
    if saved is None or getattr(node, saved).unpack_hook is not None:
        return []
    operands, weights = operands_of(node), []
    for operand in operands:
        source = operand
        while consumers[source] == 1 and type(source).__name__ in _WEIGHT_CONVERSIONS:
            (source,) = operands_of(source)
        if consumers[source] == 1 and isinstance(getattr(source, "variable", None), nn.Parameter):
            weights.append(source.variable)
    # Without another operand, the first part would not reach the node.
    return weights if len(weights) < len(operands) else []
