"""Inspects the graph of a backward pass."""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks

from .nested import differentiable

#: A node of the autograd graph.
Node = Any


def count_consumers(roots: Iterable[Node | None]) -> Counter[Node]:
    """Returns each node that the `roots` lead to, with the number of gradients that it receives."""
    consumers: Counter[Node] = Counter()
    pending = [root for root in roots if root is not None]
    while pending:
        node = pending.pop()
        consumers[node] = count = consumers.get(node, 0) + 1
        if count == 1:
            pending += operands_of(node)
    return consumers


def operands_of(node: Node) -> list[Node]:
    """Returns the nodes to which a node passes gradients."""
    return [operand for operand, _ in node.next_functions if operand is not None]


def graph_nodes(value: Any) -> Counter[Node]:
    """Returns the result of `count_consumers` for a backward pass from the tensors in `value`."""
    return count_consumers(tensor.grad_fn for tensor in differentiable(value))


def graph_leaves(value: Any) -> Iterator[Tensor]:
    """Yields the tensors in which a backward pass from `value` would accumulate gradients."""
    return (node.variable for node in graph_nodes(value) if type(node).__name__ == "AccumulateGrad")


def is_observed(leaf: Node) -> bool:
    """Returns whether a hook expects a parameter's gradient to arrive at `leaf`, the node that accumulates it."""
    # A node exposes its hooks only through the handle of another one.
    with leaf.register_prehook(lambda _: None) as before, leaf.register_hook(lambda *_: None) as after:
        return bool(leaf.variable._backward_hooks) or any(len(each.hooks_dict_ref()) > 1 for each in (before, after))


def is_saved_directly(node: Node, name: str) -> bool:
    """Returns whether a node is known to have saved a tensor without hooks, such as those of checkpointing."""
    return getattr(getattr(node, f"_raw_saved_{name}"), "unpack_hook", True) is None


def may_reenter(nodes: Iterable[Node]) -> bool:
    """Returns whether a node is a custom function, which may run its own backward pass, as in checkpointing."""
    return any(isinstance(node, torch.autograd.function.BackwardCFunction) for node in nodes)


def discarding_activations() -> saved_tensors_hooks:
    """Returns a context for forward passes without a backward pass. Unlike `no_grad`, the model cannot notice it."""
    return saved_tensors_hooks(lambda _: None, _no_activation)


def _no_activation(_: None) -> Tensor:
    raise ValueError("it computes gradients in its forward pass")
