"""Computes the gradient of an embedding for only the rows that a micro-batch has used.

Autograd would fill a matrix as large as the embedding. Here, the same kernel runs on a table of the used rows. It adds
the same terms in the same order, so the result is bitwise that of autograd, and layouts may differ in which they use.
"""

from collections import Counter
from collections.abc import Container, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor

from .autograd_graph import Node, is_observed, is_saved_directly, operands_of
from .sparse_rows import SparseRows
from .vector import Chunk


@contextmanager
def capturing_rows(consumers: Counter[Node], tables: Container[Tensor]) -> Iterator[dict[Tensor, Chunk]]:
    """Yields a dictionary that receives the gradients of those `tables` whose only use in a graph is one lookup.

    Their `grad` stays `None`, so the backward pass must not run hooks or custom functions that could access it.
    """
    captured: dict[Tensor, Chunk] = {}

    def capture(node: Node, table: Tensor, received: tuple[Any]) -> tuple[None] | None:
        (gradient,) = received
        if type(gradient) is not Tensor or gradient.layout != torch.strided or gradient.dtype != torch.float32:
            return None
        rows, positions = node._saved_indices.long().unique(return_inverse=True)
        values = torch.ops.aten.embedding_dense_backward(
            gradient, positions, len(rows), -1, node._saved_scale_grad_by_freq
        )
        if 0 <= node._saved_padding_idx < len(table):
            values[rows == node._saved_padding_idx] = 0
        captured[table] = SparseRows.from_rows(len(table), rows, values)
        return (None,)  # the node computes nothing for an undefined gradient

    with ExitStack() as handles:
        for node in filter(_is_dense_lookup, consumers):
            (source,) = operands_of(node)
            if consumers[source] == 1 and getattr(source, "variable", None) in tables and not is_observed(source):
                handles.enter_context(node.register_prehook(partial(capture, node, source.variable)))
        yield captured


def _is_dense_lookup(node: Node) -> bool:
    # Activation checkpointing allows only one access to the saved indices, which the node itself makes.
    return type(node).__name__ == "EmbeddingBackward0" and not node._saved_sparse and is_saved_directly(node, "indices")
