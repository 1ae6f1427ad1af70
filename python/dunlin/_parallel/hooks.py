"""PyTorch hooks that observe backward passes and optimizer steps. They are not copied or pickled with the model."""

from __future__ import annotations

import traceback
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from importlib import import_module
from types import MethodType
from typing import Any, Protocol

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import unserializable_hook

from .._checksum import checksum
from .._tensor_memory import is_wrapper
from .replica import Replica, Slot

Closure = Callable[[], Any]


class BackwardListener(Protocol):
    """The receiver of the events of a backward pass."""

    def begin_backward(self) -> None:
        """Start a pass."""

    def scale_gradient(self, slot: Slot, gradient: torch.Tensor) -> torch.Tensor:
        """Return the value to accumulate in place of `gradient`."""

    def gradient_ready(self, slot: Slot) -> None:
        """Handle a gradient that has just been accumulated."""

    def end_backward(self) -> None:
        """Finish the pass, just before ``backward()`` returns."""


class BackwardHooks:
    """Hooks on the gradient accumulators of parameters, including frozen ones."""

    def __init__(self, listener: BackwardListener) -> None:
        self._listener = listener
        self._installed: dict[Slot, tuple[Any, Any, list[Any]]] = {}
        #: Temporary hooks on parameters that were assigned to a model since the last `update`.
        self._provisional: list[Any] = []
        self._eager_end = eager(self._end)
        # During a backward pass, a weak reference to the callback that ends the pass. Only the autograd engine holds
        # that callback, so the reference also expires if backward() raises.
        self._callback: Callable[[], object] = lambda: None

    @property
    def in_backward(self) -> bool:
        """Whether a backward pass is running."""
        return self._callback() is not None

    def update(self, slots: list[Slot]) -> list[Slot]:
        """Install hooks on `slots` and remove all others. Return the slots that had no hooks before."""
        new = []
        while self._provisional:
            self._provisional.pop().remove()
        for slot in self._installed.keys() - set(slots):
            self._remove(slot)
        for slot in slots:
            parameter = slot.parameter
            # PyTorch replaces the accumulator when the type or device changes.
            signature = (parameter.dtype, parameter.device, parameter.shape)
            if slot in self._installed:
                if self._installed[slot][0] != signature:
                    self._remove(slot)
                    self._install(slot, signature)
            elif parameter.is_leaf and _may_train(parameter):
                self._install(slot, signature)
                new.append(slot)
        return new

    def hook_provisionally(self, parameter: Any) -> None:
        """Report a backward pass that reaches `parameter`, which has no slot yet."""
        if nn.parameter.is_lazy(parameter) or not _may_train(parameter):
            return
        if hasattr(parameter, "register_post_accumulate_grad_hook") and not parameter.is_inference():
            requires_grad = parameter.requires_grad
            begin = eager(lambda _: self._begin())
            self._provisional.append(parameter.requires_grad_().register_post_accumulate_grad_hook(begin))
            parameter.requires_grad_(requires_grad)

    def _install(self, slot: Slot, signature: Any) -> None:
        def on_accumulated(*_: Any) -> None:
            self._begin()
            self._listener.gradient_ready(slot)

        def on_computed(gradient: torch.Tensor | None) -> None:
            slot.autograd_result = None if gradient is None else (gradient.detach(), gradient._version)
            torch.autograd.Variable._execution_engine.queue_callback(after_pass)

        @eager
        def after_pass() -> None:
            slot.autograd_checksum = None
            if slot.autograd_result is not None:  # It is reset when the gradient is accumulated.
                with suppress(RuntimeError):  # The tensors of function transforms have no storage.
                    slot.autograd_checksum = checksum(slot.autograd_result[0])

        parameter: Any = slot.parameter
        requires_grad = parameter.requires_grad
        with torch.inference_mode(False), torch.enable_grad():
            accumulator = parameter.requires_grad_().expand_as(parameter).grad_fn.next_functions[0][0]
        # Prefer a hook on the tensor (since PyTorch 2.1), which still runs if the accumulator is replaced.
        register = getattr(parameter, "register_post_accumulate_grad_hook", accumulator.register_hook)
        handles = [
            accumulator.register_prehook(eager(partial(self._scale_gradient, slot))),
            register(eager(on_accumulated)),
        ]
        # Unlike the other hooks, this one also runs in torch.autograd.grad.
        handles.append(parameter.register_hook(unserializable_hook(eager(on_computed))))
        parameter.requires_grad_(requires_grad)
        self._installed[slot] = (signature, accumulator, handles)

    def _remove(self, slot: Slot) -> None:
        for handle in self._installed.pop(slot)[2]:
            handle.remove()

    def _scale_gradient(self, slot: Slot, gradients: tuple[Any, ...]) -> tuple[Any, ...] | None:
        self._begin()
        return None if gradients[0] is None else (self._listener.scale_gradient(slot, gradients[0]),)

    def _begin(self) -> None:
        if not self.in_backward:
            self._listener.begin_backward()
            self._queue_end()

    def _queue_end(self) -> None:
        callback = partial(self._eager_end)  # A new object for each pass.
        self._callback = weakref.ref(callback)
        torch.autograd.Variable._execution_engine.queue_callback(callback)

    def _end(self) -> None:
        # Reentrant activation checkpointing runs a nested pass inside a node. Wait for the end of the outer pass.
        outer = getattr(torch._C, "_current_autograd_node", lambda: None)()
        following = [node for node, _ in outer.next_functions if node is not None] if outer is not None else []
        if not following:
            self._callback = lambda: None
            self._listener.end_backward()
            return

        def requeue(_: Any) -> None:
            handle.remove()
            self._queue_end()

        handle = following[0].register_prehook(eager(requeue))
        self._callback = weakref.ref(requeue)


class StepHooks:
    """Hooks around the steps of all optimizers. `before` may replace the step's closure."""

    def __init__(
        self, before: Callable[[Optimizer, Closure | None], Closure | None], after: Callable[[Optimizer], None]
    ) -> None:
        self._before, self._after = before, after
        self._handles = []
        self._is_removed = False
        module = import_module("torch.optim.optimizer")
        if hasattr(module, "register_optimizer_step_pre_hook"):
            self._handles = [
                module.register_optimizer_step_pre_hook(eager(self._pre_hook)),
                module.register_optimizer_step_post_hook(eager(self._post_hook)),
            ]

    def wrap_step(self, optimizer: Any) -> None:
        """Wrap ``step`` where the global hooks do not apply: in PyTorch 1.13, and for duck-typed optimizers."""
        if self._handles and isinstance(optimizer, Optimizer):
            return
        original = optimizer.step

        @wraps(original)
        def step(*args: Any, **kwargs: Any) -> Any:
            if self._is_removed:
                return original(*args[1:], **kwargs)
            args, kwargs = self._pre_hook(optimizer, args, kwargs)
            result = original(*args[1:], **kwargs)
            self._post_hook(optimizer)
            return result

        optimizer.step = MethodType(step, optimizer)  # Schedulers expect a bound method.

    def remove(self) -> None:
        """Remove the hooks."""
        self._is_removed = True
        for handle in self._handles:
            handle.remove()

    def _post_hook(self, optimizer: Optimizer, *_: Any) -> None:
        if not _only_creates_state(optimizer):
            self._after(optimizer)

    def _pre_hook(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any]:
        if _only_creates_state(optimizer):
            return args, kwargs
        if len(args) > 1 and callable(args[1]):  # args[0] is the optimizer.
            return (args[0], self._before(optimizer, args[1]), *args[2:]), kwargs
        closure = self._before(optimizer, kwargs.get("closure"))
        return args, kwargs if closure is None else {**kwargs, "closure": closure}


def _only_creates_state(optimizer: Optimizer) -> bool:
    """Return whether this is the dummy step that ``torch.distributed.checkpoint`` takes before it loads the weights."""
    if any(isinstance(group.get("lr"), float) and group["lr"] for group in getattr(optimizer, "param_groups", [])):
        return False
    return any(frame.f_code.co_name == "_init_optim_state" for frame, _ in traceback.walk_stack(None))


def watch_assignments(replica: Replica, assigned: Callable[[torch.Tensor], None]) -> list[Any]:
    """Call `assigned` for each parameter that is about to enter a joined model, and return the hooks' handles."""

    def on_registered(owner: nn.Module, _: str, value: nn.Module | torch.Tensor | None) -> None:
        if value is not None and any(owner is module for module in replica.modules().values()):
            for parameter in value.parameters() if isinstance(value, nn.Module) else [value]:
                assigned(parameter)

    names = [f"register_module_{kind}_registration_hook" for kind in ("module", "parameter")]
    return [
        getattr(nn.modules.module, name)(eager(on_registered)) for name in names if hasattr(nn.modules.module, name)
    ]


def scaled(gradient: torch.Tensor, factor: float) -> torch.Tensor:
    """Return `gradient` times `factor`. A factor of zero also discards non-finite values."""
    return gradient * factor if factor else torch.zeros_like(gradient)


def eager(hook: Callable[..., Any]) -> Callable[..., Any]:
    """Keep ``torch.compile`` from tracing into `hook`."""
    compiler = getattr(torch, "compiler", None)
    return hook if compiler is None else compiler.disable(hook)


def _may_train(parameter: torch.Tensor) -> bool:
    """Return whether `parameter` needs hooks. A frozen one has them too, unless its class may not support that."""
    if is_wrapper(parameter):
        return bool(parameter.requires_grad)
    return bool(parameter.is_floating_point() or parameter.is_complex())
