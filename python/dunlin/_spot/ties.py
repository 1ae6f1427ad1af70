"""Supports parameters and submodules that several layers share, such as tied embeddings.

Each layer gets its own copy, so that layers can run in different processes. The copies' gradients are summed. Only the
last copy, the *owner*, is updated and saved. The others *borrow* its memory, or receive its values in every step.

The last copy is usually the head of a language model. Its stage has few blocks and so has room for the optimizer state.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from .buffers import identical
from .module_copy import ModuleCopies, has_tensors
from .placeholders import is_placeholder, placeholder


def trainable(module: nn.Module) -> list[nn.Parameter]:
    """Returns the parameters of `module` that require a gradient."""
    return [parameter for parameter in module.parameters() if parameter.requires_grad]


def _dense_strides(parameter: Tensor) -> tuple[int, ...]:
    """Returns the strides of a copy of `parameter`, or of the weights for which it is a placeholder."""
    layout = torch.contiguous_format if is_placeholder(parameter) else torch.preserve_format
    return tuple(torch.empty_like(parameter, device="meta", memory_format=layout).stride())


def _swap(first: nn.Parameter, second: nn.Parameter) -> None:
    gradients, first.grad, second.grad = (second.grad, first.grad), None, None
    first.data, second.data = second.data, first.data
    first.grad, second.grad = gradients


class Ties:
    """Gives each of the `layers` its own copy of the parameters and submodules that they share, until `restore`."""

    def __init__(self, layers: list[nn.Module]) -> None:
        #: For each replacement: the function that assigns the attribute, the shared object and its copy.
        self._replacements: list[tuple[Callable[[Any], None], Any, Any]] = []
        #: The shared parameter for each copy.
        self._originals: dict[nn.Parameter, nn.Parameter] = {}
        self._module_copies: dict[nn.Module, ModuleCopies] = {}
        seen: set[nn.Module] = set()
        for index, layer in enumerate(layers):
            self._copy_shared_modules(layer, partial(layers.__setitem__, index), seen)
            seen.update(layers[index].modules())
        uses: dict[nn.Parameter, list[tuple[int, int]]] = {}
        for index, layer in enumerate(layers):
            for position, parameter in enumerate(trainable(layer)):
                if parameter in uses:
                    self._copy_parameter(layer, parameter)
                uses.setdefault(parameter, []).append((index, position))
        #: For each shared parameter, the layers that use it and its position among their trainable parameters.
        self.groups = [group for group in uses.values() if len(group) > 1]
        self._copies = [[trainable(layers[index])[position] for index, position in group] for group in self.groups]
        #: The owner of each borrowed copy.
        self.owners = {copy: owner for *borrowed, owner in self._copies for copy in borrowed}
        self._strides = [_dense_strides(copies[0]) for copies in self._copies]
        self.share()

    def share(self) -> None:
        """Points the borrowed copies at their owners' memory, which loading or an update may have replaced."""
        for copy, owner in self.owners.items():
            copy.data = owner.data

    def is_replaced(self, copy: nn.Parameter) -> bool:
        """Returns whether a borrowed copy has been assigned other values than its owner, or the reverse."""
        return copy.data_ptr() != self.owners[copy].data_ptr() and not identical(copy, self.owners[copy])

    def flat_weights(self, group: int) -> Tensor:
        """Returns the values of an owner as float32, if possible without a copy."""
        return self._copies[group][-1].detach().float().contiguous().view(-1)

    def set_borrowed(self, group: int, flat: Tensor | None) -> None:
        """Assigns another process's `flat_weights` to the borrowed copies, or releases their memory."""
        *borrowed, owner = self._copies[group]
        values = placeholder(owner) if flat is None else flat.view(owner.shape).to(owner.device, owner.dtype)
        if flat is not None and values.stride() != self._strides[group]:  # rounding depends on strides
            values = values.new_empty_strided(owner.shape, self._strides[group]).copy_(values)
        for copy in borrowed:
            copy.data = values

    def restore(self) -> None:
        """Makes the layers share the original objects again."""
        for assign, shared, _ in reversed(self._replacements):
            assign(shared)

    @contextmanager
    def restored(self) -> Iterator[None]:
        """Restores the sharing temporarily."""
        self.restore()
        try:
            yield
        finally:
            for assign, _, copy in self._replacements:
                assign(copy)

    @contextmanager
    def copying_settings(self) -> Iterator[None]:
        """Passes a callback's changes to shared modules on to their copies."""
        with ExitStack() as stack:
            for copies in self._module_copies.values():
                stack.enter_context(copies.following_changes())
            yield

    def original(self, parameter: nn.Parameter) -> nn.Parameter:
        """Returns the script's parameter, given that or a copy of it."""
        return self._originals.get(parameter, parameter)

    @contextmanager
    def originals(self, parameters: list[nn.Parameter]) -> Iterator[list[nn.Parameter]]:
        """Yields `parameters` with each copy replaced by the original, which holds the copy's values meanwhile.

        Optimizers get the originals, because scripts choose parameter groups by identity.
        """
        pairs = [(parameter, self._originals[parameter]) for parameter in parameters if parameter in self._originals]
        for pair in pairs:
            _swap(*pair)
        try:
            yield list(map(self.original, parameters))
        finally:
            for pair in pairs:
                _swap(*pair)

    def _copy_shared_modules(self, module: nn.Module, assign: Callable[[Any], None], seen: set[nn.Module]) -> None:
        if module in seen:
            if has_tensors(module):
                copies = self._module_copies.setdefault(module, ModuleCopies(module))
                self._replace(assign, module, copies.add())
            return
        for name, child in module._modules.items():
            if child is not None:
                self._copy_shared_modules(child, partial(setattr, module, name), seen)

    def _copy_parameter(self, layer: nn.Module, shared: nn.Parameter) -> None:
        copy = nn.Parameter(shared.data) if type(shared) is nn.Parameter else deepcopy(shared)
        self._originals[copy] = shared
        for module in layer.modules():
            for name, parameter in list(module._parameters.items()):
                if parameter is shared:
                    self._replace(partial(setattr, module, name), shared, copy)  # also updates an RNN's weight list

    def _replace(self, assign: Callable[[Any], None], shared: Any, copy: Any) -> None:
        assign(copy)
        self._replacements.append((assign, shared, copy))
