"""A mode in which a model's results can be compared across batch sizes and devices.

It disables random noise and batch statistics, which would make correct results differ.
"""

from collections.abc import Container, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn

from .dataflow import observe_call
from .devices import is_autocast_enabled, is_half, rounds_matrix_products
from .interception import Interceptor
from .model import Model
from .nested import tensors

_EVAL_MODULES = (nn.modules.batchnorm._BatchNorm, nn.modules.dropout._DropoutNd, nn.MultiheadAttention, nn.RReLU)
#: The TorchScript module type, if there is one. TorchScript is being removed from PyTorch.
_SCRIPT_MODULES = (torch.jit.ScriptModule,) if hasattr(torch.jit, "ScriptModule") else ()
_RANDOM_FUNCTIONS = {"rand", "rand_like", "randn", "randn_like", "normal", "uniform", "bernoulli", "exponential"}
#: The constant that replaces the values of the standard continuous distributions.
_RANDOM_REPLACEMENT = 0.75
#: The replacement for uniform values with which a mask such as `rand() < 0.15` selects everything.
_LOW_REPLACEMENT = 2**-10


class ComparisonMode(Interceptor):
    """A mode that replaces dropout, noise and batch normalization calls with per-sample, deterministic operations.

    With `keeps_support`, noise is replaced with a value that its distribution can produce, so that a mask never selects
    padding. Otherwise the value ignores the distribution's parameters, as it does in stored fingerprints. If it
    also `draws_low`, uniform values are near their lower bound.
    """

    def __init__(
        self,
        *,
        avoids_autocast: bool = False,
        keeps_support: bool = False,
        draws_low: bool = False,
        batch_ids: Container[int] = (),
    ) -> None:
        super().__init__()
        self._uniform = _LOW_REPLACEMENT if draws_low else _RANDOM_REPLACEMENT
        self._avoids_autocast, self._keeps_support, self._batch_ids = avoids_autocast, keeps_support, batch_ids
        #: The tensors that were computed from the batch or from parameters, including frozen ones, by `id`.
        self._activations = WeakValueDictionary[int, Tensor]()
        #: Whether any operation may have used fewer than 24 significant bits.
        self.is_low_precision = rounds_matrix_products()
        #: The sizes of all results, in elements.
        self._result_sizes: set[int] = set()
        #: The arguments of replaced calls and of loss functions. The outputs may not reveal a difference in these.
        self.settings: list[str] = []

    def intercept(self, name: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Returns the result of a call or of its replacement."""
        if name == "backward" and hasattr(torch.overrides, "redispatch_function"):
            with self:  # activation checkpointing must recompute with the same replacements
                return torch.overrides.redispatch_function(function, (), args, kwargs)
        is_attention = name == "scaled_dot_product_attention"
        if "dropout" in name or "reduction" in kwargs or name == "bernoulli" or is_attention:
            parts = [str(value) for value in args if isinstance(value, float)]
            parts += [f"{key}={value}" for key, value in kwargs.items() if isinstance(value, int | float | str)]
            if name in ("cross_entropy", "nll_loss") and kwargs.get("weight") is not None:
                parts.append("weight=" + " ".join(f"{weight:.3g}" for weight in kwargs["weight"].tolist()))
            self.settings.append(f"{name}({', '.join(parts)})")
        if is_attention and len(args) > 4:
            args = (*args[:4], 0.0, *args[5:])
        elif is_attention:
            kwargs = {**kwargs, "dropout_p": 0.0}
        elif name == "batch_norm" and kwargs.get("training"):
            ones = torch.ones(args[0].shape[1]).to(args[0] if kwargs["weight"] is None else kwargs["weight"])
            args, kwargs = (args[0], torch.zeros_like(ones), ones), {**kwargs, "training": False}
        elif ("dropout" in name or name == "multi_head_attention_forward") and "training" in kwargs:
            kwargs = {**kwargs, "training": False}
        # The call may overwrite its parameters.
        noise = self._replacement(name, function, args, kwargs) if name in _RANDOM_FUNCTIONS else None
        result = (
            self._call_precisely(name, function, args, kwargs) if self._avoids_autocast else function(*args, **kwargs)
        )
        if isinstance(noise, Tensor):
            result.data.copy_(noise.detach())
        elif noise is not None:
            result.data.fill_(noise)
        for tensor in tensors(result):  # CUDA convolutions use TF32 by default
            self.is_low_precision |= tensor.is_cuda or is_half(tensor)
            self._result_sizes.add(tensor.numel())
        return result

    def largest_intermediate(self, layers: list[nn.Module]) -> int:
        """Returns the number of elements in the largest result, ignoring views and copies of the layers' weights."""
        return max(self._result_sizes - {weight.numel() for weight in nn.ModuleList(layers).parameters()} | {1})

    def _replacement(self, name: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Returns the number or tensor that replaces the result of a random function."""
        if not self._keeps_support:
            return 1 if name == "bernoulli" else _RANDOM_REPLACEMENT
        is_in_place = function.__name__.endswith("_")

        def parameter(position: int, keywords: list[str], default: Any) -> Any:
            given = [*args[position : position + 1], *(kwargs[key] for key in keywords if key in kwargs)]
            return given[0] if given else default

        if name == "bernoulli":
            return parameter(1, ["p"], 0.5 if is_in_place else parameter(0, ["input"], None)) > 0
        if name == "uniform":  # `nn.init.uniform_` has other keywords than the method
            low, high = parameter(1, ["from", "a"], 0), parameter(2, ["to", "b"], 1)
            return low + self._uniform * (high - low)
        if name == "normal":
            return parameter(is_in_place, ["mean"], 0) + _RANDOM_REPLACEMENT * parameter(is_in_place + 1, ["std"], 1)
        return self._uniform if name in ("rand", "rand_like") else _RANDOM_REPLACEMENT

    def _call_precisely(self, name: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Makes a call without autocast, unless that may be needed to give the arguments a common type.

        Calls on constants keep it too, because the script may cache their results for training.
        """
        arguments = tensors([args, kwargs])
        if not any(map(self._is_activation, arguments)):
            return function(*args, **kwargs)
        disables = is_autocast_enabled() and not any(map(is_half, arguments))
        with torch.autocast("cuda" if arguments[0].is_cuda else "cpu", enabled=False) if disables else nullcontext():
            call = observe_call(name, function, args, kwargs)
        if any(map(self._is_activation, call.operands)):
            self._activations.update({id(tensor): tensor for tensor in call.produced})
        return call.result

    def _is_activation(self, tensor: Tensor) -> bool:
        is_source = isinstance(tensor, nn.Parameter) or id(tensor) in self._batch_ids
        return is_source or tensor.requires_grad or id(tensor) in self._activations


@contextmanager
def comparison_mode(
    model: Model, *, avoids_autocast: bool = False, keeps_support: bool = False, draws_low: bool = False
) -> Iterator[ComparisonMode]:
    """Makes the standard layers of `model` deterministic and independent of the other samples in the batch."""
    modules = [module for layer in model.layers for module in layer.modules()]
    switched_modules: list[Any] = [
        module for module in modules if module.training and isinstance(module, (*_EVAL_MODULES, *_SCRIPT_MODULES))
    ]
    rnn_dropouts = {module: module.dropout for module in modules if isinstance(module, nn.RNNBase)}
    mode = ComparisonMode(
        avoids_autocast=avoids_autocast, keeps_support=keeps_support, draws_low=draws_low, batch_ids=model.batch_tensors
    )
    try:
        for module in switched_modules:
            module.training = False
        for rnn in rnn_dropouts:
            rnn.dropout = 0.0  # cuDNN has no backward pass in evaluation mode
        with mode.active():
            yield mode
    finally:
        for module in switched_modules:
            module.training = True
        for rnn, dropout in rnn_dropouts.items():
            rnn.dropout = dropout
