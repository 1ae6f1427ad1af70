"""The user's layers, loss, dataset and optimizer factory, seeded so that every process computes the same results."""

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from copy import copy
from hashlib import blake2b
from itertools import groupby
from textwrap import shorten
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

from .._checksum import checksum
from .._module_buffers import buffers_of
from .._tensor_memory import is_wrapper, overwrite
from .buffers import Snapshot, identical
from .codec import describe
from .collation import collate_without_padding, list_advice
from .local_state import LocalState
from .module_state import ModuleState
from .nested import call, copied, differentiable, map_tensors, tensors
from .paging import page_out, paged_out_after_use
from .parameter_slots import parameter_slots
from .pass_snapshot import PassSnapshot
from .placeholders import is_placeholder
from .quantization import is_frozen_wrapper, quantization_checksums
from .segment import Segment
from .tensor_hooks import count_other_hooks, make_gradients_contiguous
from .ties import Ties, trainable

#: The sentinel layer index that selects the random stream for data loading in `Model.reseed`.
DATA_STREAM = -1
#: The sentinel lane index that selects the random stream for the optimizer in `Model.reseed`.
OPTIMIZER_STREAM = -1
#: The size above which the startup checks avoid copies of a parameter and its gradient.
_MAX_SMALL_ELEMENTS = 1 << 16
#: The maximum number of characters for the shapes of the inputs in an error message.
_MAX_SHAPES_LENGTH = 200
INITIALIZATION_ADVICE = "If only the first pass does that, call the model once before train()"


class Span(NamedTuple):
    """Consecutive layers, and the module that runs them."""

    layers: range
    module: nn.Module


class Model:
    """A sequence of layers and what is needed to train it. Call `ties.restore()` after training.

    If the layers were derived from an ordinary model, `objective` is that model and its loss. The first layer then gets
    the whole batch, and the last layer returns the loss.
    """

    def __init__(
        self,
        layers: Iterable[nn.Module],
        loss: Callable[..., Tensor],
        dataset: Any,
        optimizer: Callable[[list[Any]], Optimizer],
        seed: int,
        collate: Callable[[list[Any]], Any] | None = None,
        objective: nn.Module | None = None,
        is_distributed: bool = False,
    ) -> None:
        self.is_distributed = is_distributed
        self.layers, self.collate, self.objective = list(layers), collate, objective
        if not self.layers:
            raise ValueError("layers is empty")
        for index, layer in enumerate(self.layers):
            if not isinstance(layer, nn.Module):
                raise TypeError(f"{self.label(index)} is not a torch.nn.Module; wrap it in one")
            if any(map(nn.parameter.is_lazy, layer.parameters())):
                raise ValueError(f"{self.label(index)} has uninitialized parameters; run one forward pass first")
            for name, parameter in layer.named_parameters():
                if parameter.element_size() > 4:
                    raise ValueError(
                        f"{self.label(index)} has the {parameter.dtype} parameter {name}; only up to 32 bits are "
                        "supported. Store it as float32, with torch.view_as_real if it is complex, or use dunlin.join. "
                        "A constant can be a buffer of any type"
                    )
            if wrappers := [name for name, buffer in layer.named_buffers() if is_wrapper(buffer)]:
                raise ValueError(
                    f"{self.label(index)} has the buffer {wrappers[0]} of a tensor subclass; make it a frozen parameter"
                )
        self.loss, self.dataset, self.optimizer_factory, self.seed = loss, dataset, optimizer, seed
        devices = [parameter.device for layer in self.layers for parameter in layer.parameters()]
        self.device = devices[0] if devices else torch.device("cpu")
        self._has_gpu = any(device.type != "cpu" for device in devices) or torch.cuda.device_count() > 0
        #: Why the layers cannot be loaded from another process or a checkpoint, if they cannot.
        self.load_obstacle: str | None = None
        self.ties = Ties(self.layers)
        #: The result of `quantization_checksums` for each layer.
        self.quantization = list(map(quantization_checksums, self.layers))
        #: The trainable parameters of each layer.
        self.parameters = [trainable(layer) for layer in self.layers]
        self._frozen = [
            (index, name, parameter)
            for index, layer in enumerate(self.layers)
            for name, parameter in layer.named_parameters()
            if not parameter.requires_grad
        ]
        #: The names of each layer's buffers that changed during profiling.
        self.mutable_buffers: list[list[str]] = [[] for _ in self.layers]
        #: The counters and statistics that modules change in every pass. Unlike caches, they are not restored.
        self.running_attributes: set[str] = set()
        #: Whether every forward pass updates a parameter, such as a moving average. The startup checks set this.
        self.has_running_parameters = False
        #: The names in `optimizer.state[parameter]` that belong to the optimizer and not to the script. The startup
        #: checks and the leader's updates add to them.
        self.optimizer_entries: set[str] = set()
        #: The names of the `OptimizerVariables` that the startup checks have found.
        self.optimizer_variables: set[str] = set()
        #: If set, all micro-batches of step 0 use the random streams of this step and lane.
        self.shared_streams: tuple[int, int] | None = None
        #: Whether a backward pass draws random numbers, for example in a hook. The startup passes set this.
        self.has_random_backward = False
        #: Whether hooks may use the gradients of parameters during a backward pass. `run_layer` updates it.
        self.has_backward_hooks = any(
            getattr(parameter, "_post_accumulate_grad_hooks", None) for group in self.parameters for parameter in group
        ) or any(module._backward_hooks for layer in self.layers for module in layer.modules())
        #: Whether the last layer has returned a scalar, and so computes part of the loss. The startup passes set this.
        self.last_layer_reduces = objective is not None
        #: Why an ordinary model was not split after every block, if it was not.
        self.split_obstacle: str | None = None
        #: The tensors that `load` has returned and that still exist, by `id`.
        self.batch_tensors = WeakValueDictionary[int, Tensor]()
        held = {module for layer in self.layers for module in layer.modules()}
        #: The modules without weights between the blocks of a split model. Every segment may run them.
        self._unowned = set() if objective is None else set(objective.modules()) - held
        self._module_names = _qualified_names(self.named_roots())
        #: The modules that any segment may change: unowned ones, and those with tables that others may use.
        self._shared = [
            state.module for state in self.save_modules() if state.has_tensors or state.module in self._unowned
        ]
        self.local_state = LocalState()
        #: The keys of each module's attributes and buffers before any pass, each with whether its value was `None`.
        self.initial_slots = [
            (name, namespace, {key: value is None for key, value in namespace.items()})
            for module, name in self._module_names.items()
            if isinstance(module._buffers, dict)
            for namespace in (vars(module), module._buffers)
        ]
        self.zero_grad()

    def __len__(self) -> int:
        return len(self.layers)

    @property
    def roots(self) -> list[nn.Module]:
        """The user's modules, which compute the argument of the loss when they are called in order."""
        return self.layers if self.objective is None else [self.objective]

    def named_roots(self) -> list[tuple[str, nn.Module]]:
        """Returns the user's modules with their names for messages."""
        if self.objective is not None:
            return list(self.objective.named_children())
        return [(f"layers[{index}]", layer) for index, layer in enumerate(self.layers)]

    def code_roots(self) -> list[tuple[str, Any]]:
        """Returns `named_roots` and the script's loss function."""
        functions = {"loss": self.loss} if self.objective is None else vars(self.objective)
        return [*self.named_roots(), *((name, value) for name, value in functions.items() if name.endswith("loss"))]

    def save_modules(self, layers: range | None = None) -> list[ModuleState]:
        """Returns the state of all modules that the loss and some `layers`, by default all, may run."""
        if layers is None or len(layers) == len(self):
            names = _qualified_names(self.named_roots())
        elif self.objective is None:
            names = _qualified_names(self.named_roots()[layers.start : layers.stop])
        else:
            held = [module for index in layers for unit in self.layers[index].children() for module in unit.modules()]
            names = {module: self._module_names.get(module, type(module).__name__) for module in held + self._shared}
        names |= _qualified_names([("loss", self.loss)] if isinstance(self.loss, nn.Module) else [])
        return [
            ModuleState(module, name, module not in self._unowned)
            for module, name in names.items()
            if isinstance(module._buffers, dict)  # TorchScript keeps its attributes outside Python
        ]

    def snapshot(self, layers: range, *, all_buffers: bool = False) -> PassSnapshot:
        """Saves what a pass through some `layers` may change. By default, it omits buffers that seem constant."""
        buffers = {
            index: Snapshot(self.layers[index], None if all_buffers else self.mutable_buffers[index])
            for index in layers
        }
        return PassSnapshot(self.save_modules(layers), buffers, self.running_attributes)

    def name(self, index: int) -> str:
        """Returns a layer's class name, or its name in the ordinary model."""
        layer = self.layers[index]
        if self.objective is None:
            return type(layer).__name__
        return type(layer.model).__name__ if layer is self.objective else str(layer.title)

    def label(self, index: int) -> str:
        """Returns a layer's description for error messages. The index `len(self)` denotes the loss."""
        return f"layer {index}, {self.name(index)}," if index < len(self) else "the loss"

    def buffer_name(self, index: int, name: str) -> str:
        """Returns the qualified name of a layer's buffer."""
        return f"layers[{index}].{name}" if self.objective is None else name.replace("/", ".").removeprefix("model.")

    def state_tensors(self) -> set[Tensor]:
        """Returns the parameters and the buffers of the layers, except for buffers that may be caches or settings."""
        return {parameter for layer in self.layers for parameter in layer.parameters()} | {
            buffer.tensor
            for layer, mutable in zip(self.layers, self.mutable_buffers, strict=True)
            for buffer in buffers_of(layer)
            if buffer.is_persistent or buffer.name in mutable
        }

    def local_buffers(self, index: int) -> set[str]:
        """Returns the buffers of a layer that must match this process's local state, such as a table's length."""
        changes = self.local_state.within(self.layers[index].modules())
        owners = {change.module for change in changes if change.label not in self.running_attributes}
        buffers = (buffer for buffer in buffers_of(self.layers[index]) if buffer.module in owners)
        return {buffer.name for buffer in buffers if not buffer.is_persistent} - set(self.mutable_buffers[index])

    def reseed(self, step: int, lane: int, layer: int) -> None:
        """Seeds the global generators for a layer. `lane` is the micro-batch's index in the step."""
        offset, lane = self.shared_streams or (0, lane)
        self.seed_generators(f"{self.seed} {offset + step} {lane} {layer}")

    def reseed_backward(self, step: int, lane: int, layer: int) -> None:
        """Seeds the global generators for the backward pass of a layer, if the model needs that."""
        if self.has_random_backward:
            self.seed_generators(f"{self.seed} {step} {lane} {layer} backward")

    def trial_backward(self, output: Any, make_gradient: Callable[[Tensor], Tensor] = torch.ones_like) -> None:
        """Runs the backward pass of one layer before training, and updates `has_random_backward`."""
        if roots := differentiable(output):
            gradients, before = list(map(make_gradient, roots)), generator_states()
            # Retain the graph, because a later layer or the loss may use a tensor that this layer has stored.
            torch.autograd.backward(roots, gradients, retain_graph=True)
            self.has_random_backward |= generator_states() != before

    def seed_generators(self, key: str) -> None:
        """Seeds the global generators of PyTorch, NumPy and Python."""
        seed = int.from_bytes(blake2b(key.encode(), digest_size=7).digest(), "little")
        if self._has_gpu:
            torch.manual_seed(seed)
        else:
            # `torch.manual_seed` records a stack trace for each absent device type, which is slow.
            torch.default_generator.manual_seed(seed)
        random.seed(seed)
        np.random.seed(seed % 2**32)

    def sample(self, index: int) -> Any:
        """Returns a sample of the dataset, or raises an error that names it.

        The script's `collate` gets a copy, because it may change a sample that the checks use again.
        """
        try:
            return self.dataset[index] if self.collate is None else copied(self.dataset[index])
        except Exception as error:
            raise RuntimeError(f"loading sample {index} of the dataset failed: {error!r}") from error

    def load(self, step: int, lane: int, indices: list[int]) -> tuple[Any, Any]:
        """Returns the collated inputs and targets of some samples, on the model's device."""
        self.reseed(step, lane, DATA_STREAM)
        if type(self.dataset) is TensorDataset and self.collate is None:  # a subclass may transform single samples
            batch = self.dataset[indices]
        else:
            with self.local_state.watching(is_pass=False):
                batch = (self.collate or collate_without_padding)([self.sample(index) for index in indices])
        if self.objective is not None:
            batch = (batch,), ()
        if not isinstance(batch, list | tuple) or len(batch) != 2:
            raise ValueError("each sample must be a pair (input, target); either may be a tensor, a tuple or a dict")
        inputs, target = map_tensors(lambda tensor: tensor.to(self.device), batch)
        self.batch_tensors.update({id(tensor): tensor for tensor in tensors([inputs, target])})
        return inputs, target

    def is_joinable(self, index: int) -> bool:
        """Returns whether a layer can share a pass with its neighbors. Random backward passes are seeded per layer."""
        layer = self.layers[index]
        return isinstance(layer, Segment) and layer.is_joinable and not self.has_random_backward

    def spans(self, layers: range, recompute: bool) -> list[Span]:
        """Divides some layers into as few passes as possible. Activations are recomputed for one layer at a time."""
        spans = []
        for is_joinable, group in groupby(layers, self.is_joinable):
            indices = list(group)
            if is_joinable and len(indices) > 1 and not recompute:
                joined = Segment.join([self.layers[index] for index in indices])
                spans.append(Span(range(indices[0], indices[-1] + 1), joined))
            else:
                spans += [Span(range(index, index + 1), self.layers[index]) for index in indices]
        return spans

    def run_layer(self, index: int, inputs: Any, step: int = 0, lane: int = 0, recompute: bool = False) -> Any:
        """Returns the output of a layer, which does not depend on where the stage boundaries are."""
        return self.run_span(Span(range(index, index + 1), self.layers[index]), inputs, step, lane, recompute)

    def run_span(self, span: Span, inputs: Any, step: int, lane: int, recompute: bool) -> Any:
        """Like `run_layer`, for layers that run in one pass."""
        index, last = span.layers[0], span.layers[-1]
        copies_all = recompute or self.has_random_backward

        def run(*flat: Tensor) -> Any:
            self.reseed(step, lane, index)
            # Copy the inputs where necessary, because the layer may modify them in place.
            copies = [tensor.clone() if copies_all or tensor.is_leaf else tensor for tensor in flat]
            # The copies are the layer's first operations, so its backward pass ends with them.
            for tensor in differentiable(copies) if self.has_random_backward else []:
                tensor.grad_fn.register_hook(lambda *_: self.reseed_backward(step, lane, index - 1))
            remaining = iter(copies)
            registered_hooks = count_other_hooks()
            output = call(span.module, map_tensors(lambda _: next(remaining), inputs))
            self.has_backward_hooks |= count_other_hooks() != registered_hooks
            return output

        try:  # outside `run`, because PyTorch ends a recomputation early by raising an exception in it
            output = checkpoint(run, *tensors(inputs), use_reentrant=False) if recompute else run(*tensors(inputs))
        except Exception as error:
            shapes = shorten(", ".join("x".join(map(str, it.shape)) for it in tensors(inputs)), _MAX_SHAPES_LENGTH)
            label = self.label(index) + (f" or a later one up to {self.name(last)}," if last > index else "")
            advice = self.collation_advice(inputs) if index == 0 else ""
            raise RuntimeError(f"{label} failed on inputs of shape {shapes}: {error}{advice}") from error
        try:
            describe(output, [])
        except TypeError as error:
            raise TypeError(f"{self.label(last)} must return tensors, or tuples or dicts of them: {error}") from None
        # Make the output contiguous, as it would be if it came from another process, because rounding depends on
        # strides.
        output = map_tensors(lambda tensor: tensor.contiguous(), output)
        make_gradients_contiguous(output)
        if last + 1 == len(self):
            self.last_layer_reduces |= any(tensor.ndim == 0 for tensor in differentiable(output))
        return output

    def collation_advice(self, inputs: Any) -> str:
        """Returns text to append to an error on the `inputs` from `load`, if they lack a `collate` function."""
        return "" if self.collate else list_advice(inputs if self.objective is None else inputs[0])

    def run_loss(self, output: Any, target: Any) -> Tensor:
        """Returns the loss for the output of the last layer."""
        value = call(self.loss, output, target)
        if not isinstance(value, Tensor) or value.numel() != 1:
            found = f"shape {tuple(value.shape)}" if isinstance(value, Tensor) else f"a {type(value).__name__}"
            raise ValueError(f"the loss must return a scalar tensor, the mean over the batch; it returned {found}")
        return value

    def run_reductions(self, value: Any, target: Any, step: int = 0, lane: int = 0) -> Tensor:
        """Returns the loss, given the input of the last layer if `last_layer_reduces`, and otherwise its output."""
        output = self.run_layer(len(self) - 1, value, step, lane) if self.last_layer_reduces else value
        return self.run_loss(output, target)

    def parameter_names(self, index: int) -> dict[Tensor, str]:
        """Returns the name, within a layer, of each parameter that `make_optimizer` passes to the optimizer."""
        return {self.ties.original(parameter): name for name, parameter in self.layers[index].named_parameters()}

    def optimized(self, index: int) -> list[nn.Parameter]:
        """Returns the trainable parameters of a layer, except for the tied ones that it borrows."""
        return [parameter for parameter in self.parameters[index] if parameter not in self.ties.owners]

    def owned_parameters(self, index: int) -> dict[str, nn.Parameter]:
        """Returns the parameters that a layer does not borrow, by name, except for frozen wrappers."""
        named = self.layers[index].named_parameters()
        return {name: each for name, each in named if each not in self.ties.owners and not is_frozen_wrapper(each)}

    def make_optimizer(self, index: int, *, with_borrowed: bool = False) -> Optimizer:
        """Creates the optimizer of a layer. Call its `step` within `ties.originals`, and then `ties.share`."""
        with self.ties.originals(self.parameters[index] if with_borrowed else self.optimized(index)) as parameters:
            allowed, optimizer = set(parameters), self.optimizer_factory(parameters)
        for group in optimizer.param_groups:
            if any(parameter.requires_grad and parameter not in allowed for parameter in group["params"]):
                raise ValueError(
                    f"the optimizer created for {self.label(index)} also updates other parameters. `optimizer` is "
                    "called once per layer and must use its argument: lambda params: torch.optim.SGD(params, lr=0.1)"
                )
            group.setdefault("initial_lr", group["lr"])
        return optimizer

    def check_frozen(self) -> None:
        """Raises `ValueError` if a parameter that has no optimizer now requires a gradient."""
        for index, name, parameter in self._frozen:
            if parameter.requires_grad:
                raise ValueError(
                    f"parameter {name} of {self.label(index)} was frozen at the start and cannot be unfrozen during "
                    "training; train each phase in a separate run"
                )

    def check_ties(self) -> None:
        """Raises `ValueError` if a pass has replaced the values of only one copy of a tied parameter."""
        for index, position in (use for group in self.ties.groups for use in group[:-1]):
            if self.ties.is_replaced(self.parameters[index][position]):
                raise ValueError(
                    f"{self.label(index)} has a tied parameter whose `data` a forward pass has replaced, which the "
                    "other layers do not see; change it in place, or constrain the layer's output instead"
                )

    def zero_grad(self) -> None:
        """Sets all gradients to `None`."""
        for parameters in self.parameters:
            for parameter in parameters:
                parameter.grad = None

    @contextmanager
    def as_given(self, *, keeps_gradients: bool = False) -> Iterator[list[nn.Module]]:
        """Yields the user's modules with their weights tied again, and resets training modes and gradients on exit."""
        with self.ties.restored():
            modes = {module: module.training for root in self.roots for module in root.modules()}
            try:
                yield self.roots
            finally:
                if not keeps_gradients:
                    self.zero_grad()
                for module, is_training in modes.items():  # parents come before their children
                    if module.training != is_training:
                        module.train(is_training)  # an override may clear a cache or unmerge an adapter
                for module, is_training in modes.items():
                    module.training = is_training

    @contextmanager
    def without_large_gradients(self) -> Iterator["Model"]:
        """Yields this model with its large parameters frozen. The others' gradients still depend on every layer."""
        with self.ties.restored():
            by_size = sorted(trainable(nn.ModuleList(self.layers)), key=Tensor.numel)
            frozen = [parameter for parameter in by_size[1:] if parameter.numel() > _MAX_SMALL_ELEMENTS]
            for parameter in frozen:
                parameter.requires_grad_(False)
            reduced = copy(self)
            reduced.layers = list(self.layers)
            reduced.ties = Ties(reduced.layers)
            reduced.parameters = [trainable(layer) for layer in reduced.layers]
            try:
                yield reduced
            finally:
                reduced.ties.restore()
                for parameter in frozen:
                    parameter.requires_grad_(True)

    @contextmanager
    def dry_run(
        self, *, changes_weights: bool = False, restores_all: bool = False
    ) -> Iterator[dict[nn.Parameter, Tensor]]:
        """Allows passes that leave the model unchanged, and yields a copy of each parameter that may change.

        On exit, restores those parameters, the buffers, the caches and flags such as `initialized`. In a
        distributed run, a forward pass must not change parameters, so large ones are only checked, unless they are
        trainable and the caller `changes_weights`. Other attributes keep their changes unless it `restores_all`.
        """
        saved, checksums = {}, {}
        for index, layer in enumerate(self.layers):
            for name, parameter in layer.named_parameters():
                if is_frozen_wrapper(parameter) or is_placeholder(parameter):
                    continue
                is_large = parameter.layout == torch.strided and parameter.numel() > _MAX_SMALL_ELEMENTS
                if self.is_distributed and is_large and not (changes_weights and parameter.requires_grad):
                    checksums[index, name] = parameter, _checksum(parameter)
                else:
                    saved[parameter] = parameter.detach().to("cpu", copy=True)
        # The segments of an ordinary model omit its modules without weights.
        modules = dict.fromkeys([*self.roots, *self.layers, *([self.loss] if isinstance(self.loss, nn.Module) else [])])
        snapshot = PassSnapshot(self.save_modules(), dict(enumerate(map(Snapshot, modules))), self.running_attributes)
        flags = {
            (module, name): value
            for root in self.roots
            for module in root.modules()
            for name, value in (vars(type(module)) | vars(module)).items()
            if isinstance(value, bool) or (type(value) is int and value == 0)
        }
        slots = parameter_slots(modules)
        try:
            with torch.enable_grad(), paged_out_after_use(self.layers), self.local_state.watching(is_pass=True):
                yield saved
        finally:
            self.zero_grad()
            for slot in slots:
                slot.restore()
            for parameter, value in saved.items():
                if not is_cast(parameter, value):
                    overwrite(parameter, value)
            reset_flags = _reset_flags(flags)
            for state in snapshot.modules if restores_all else []:
                state.restore()
            snapshot.discard_pass()
            self.local_state.record(snapshot.changed_modules)
            self.local_state.start(reset_flags, self.code_roots(), snapshot.modules)
        for (index, name), (parameter, expected) in checksums.items():
            if _checksum(parameter) != expected:
                raise ValueError(
                    f"{self.label(index)} modifies its parameter {name} in the forward pass or in evaluation mode, so "
                    "workers would diverge; constrain the layer's output instead, and do not merge or rescale weights "
                    f"for evaluation. {INITIALIZATION_ADVICE}"
                )


def is_cast(parameter: Tensor, earlier: Tensor) -> bool:
    """Returns whether a frozen vector has only changed its type, as bitsandbytes' biases do in their first pass."""
    has_other_type = not parameter.requires_grad and parameter.ndim == 1 and parameter.dtype != earlier.dtype
    return has_other_type and identical(parameter, earlier.to(parameter.dtype))


def _qualified_names(roots: list[tuple[str, nn.Module]]) -> dict[nn.Module, str]:
    return {module: name for prefix, root in roots for name, module in root.named_modules(prefix=prefix)}


def _reset_flags(flags: dict[tuple[nn.Module, str], int]) -> list[tuple[nn.Module, str]]:
    """Restores the Booleans that have changed and the zeros that have become 1, and returns their keys."""
    reset = []
    for (module, name), flag in flags.items():
        current = vars(module).get(name, flag)
        if current is not flag and (isinstance(flag, bool) or (type(current) is int and current == 1)):
            vars(module)[name] = flag
            reset.append((module, name))
    return reset


def _checksum(parameter: Tensor) -> int:
    result = checksum(parameter)
    page_out([parameter])
    return result


def generator_states() -> list[object]:
    """Returns the states of the global generators, in a form that can be compared."""
    states = [torch.get_rng_state(), *(torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else [])]
    _, key, *position = np.random.get_state()
    return [*(np.asarray(state).tobytes() for state in [*states, key]), position, random.getstate()]
