"""The host memory in which a gradient is averaged.

The local gradient must survive until the round is committed, because the round is repeated if a worker fails. A large
CPU gradient needs no copy for that: the all-reduce reads it and writes to the buffer, and the two then swap memory.

Copies from and to a GPU are only queued. The caller must wait for them with `record_gpu_work`.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from .._tensor_memory import as_floats, host_buffer, owns_memory
from .group import Segment

#: The size below which copying a gradient is faster than checking whether that can be avoided.
_MIN_UNCOPIED_ELEMENTS = 1 << 14


class GradientBuffer:
    """The buffer of one parameter. It has at least single precision, and is allocated on first use."""

    def __init__(self) -> None:
        self._tensor = torch.empty(0, dtype=torch.float32, device="cpu")
        #: A flat view of the buffer.
        self.values: NDArray[Any] = np.empty(0, np.float32)

    def load(self, parameter: Tensor, *, contributes: bool = True, copies: bool = True) -> Segment:
        """Prepare the reduction of a parameter's gradient. Unless this `copies` it, it must not change meanwhile."""
        dtype = torch.promote_types(parameter.dtype, torch.float32)
        if (self._tensor.shape, self._tensor.dtype) != (parameter.shape, dtype):
            with torch.inference_mode(False):  # Later rounds write to the buffer too.
                self._replace(host_buffer(parameter.shape, dtype, for_gpu=parameter.is_cuda))
        gradient = parameter.grad
        if gradient is None or not contributes:
            self._tensor.zero_()
        elif not copies and self._is_interchangeable(gradient):
            return as_floats(gradient), self.values
        else:
            dense = gradient.detach().to_dense() if gradient.is_sparse or gradient.requires_grad else gradient
            self._tensor.copy_(dense, non_blocking=parameter.is_cuda)
        return None, self.values

    def store(self, parameter: Tensor) -> None:
        """Move the contents to the gradient of `parameter`. Any views of the gradient see them too."""
        gradient = parameter.grad
        if gradient is None or gradient.is_sparse:
            parameter.grad = torch.empty_like(parameter).copy_(self._tensor, non_blocking=parameter.is_cuda)
        elif self._is_interchangeable(gradient) and owns_memory(gradient, is_gradient=True):
            local, gradient.data = gradient.data, self._tensor
            self._replace(local)
        else:
            gradient.data.copy_(self._tensor, non_blocking=parameter.is_cuda)

    def _replace(self, tensor: Tensor) -> None:
        self._tensor, self.values = tensor, as_floats(tensor)

    def _is_interchangeable(self, gradient: Tensor) -> bool:
        """Return whether `gradient` is large, and stores its values exactly as the buffer does."""
        if (
            len(self.values) < _MIN_UNCOPIED_ELEMENTS
            or type(gradient) is not Tensor
            or gradient.layout != torch.strided
        ):
            return False
        if gradient.requires_grad or gradient.is_inference() or gradient.is_conj() or gradient.is_neg():
            return False
        own = self._tensor
        has_same_layout = gradient.shape == own.shape and gradient.stride() == own.stride()
        return bool(gradient.is_cpu and gradient.dtype == own.dtype and has_same_layout)
