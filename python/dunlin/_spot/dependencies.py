"""Finds hidden dependencies: tensors that a layer or the loss uses besides its arguments and its own state.

Such dependencies break when the layers run in different processes.
"""

import weakref
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from .autograd_graph import graph_leaves
from .buffers import Snapshot, identical
from .caches import classify_repetition
from .dataflow import observe_call
from .interception import Interceptor
from .lazy_tensors import find_batch_dependent
from .model import Model, is_cast
from .nested import detached, map_tensors, tensors
from .optimizers import changed_names
from .parameter_slots import parameter_slots
from .shared_memory import by_storage, overlap, storage_address
from .side_effects import numeric_attributes

#: Functions that do not use the values of their first argument.
_OVERWRITES = {"copy", "fill", "zero", "setitem"}


@dataclass
class Dependencies:
    """The hidden dependencies of a model. Each text describes one example of its kind, or is `None`."""

    #: A use of another layer's tensors, which works only within one stage.
    cross_layer: str | None = None
    #: A change to parameters in the forward pass, which works only in one process.
    mutation: str | None = None
    #: The name of a trainable parameter that the forward pass replaces with another object.
    replaced: str | None = None
    #: The name of a trainable parameter to which the forward pass writes, even if that has no effect yet.
    written: str | None = None
    #: State outside the layers, which is neither trained nor saved.
    external_state: str | None = None
    #: A stored view of a parameter, which keeps its old values when the parameter is loaded.
    alias: str | None = None
    #: The name of an ordinary attribute that changes in every forward pass, and may or may not affect the result.
    counter: str | None = None
    #: The name of a tensor that the first pass has computed from its samples, and that later passes use.
    initialized: str | None = None
    #: The first layer that normalizes with the statistics of its batch. The index `len(model)` denotes the loss.
    batch_norm: int | None = None
    #: The caches that are recomputed in every pass.
    recomputed_caches: set[str] = field(default_factory=set)


def find_dependencies(model: Model, samples: int) -> Dependencies:
    """Runs the forward pass on a micro-batch and inspects it. Sets `model.running_attributes`."""
    dependencies = Dependencies()
    with model.dry_run() as saved_parameters:
        loss_buffers = Snapshot(model.loss if isinstance(model.loss, nn.Module) else nn.Module())
        slots = parameter_slots([*model.roots, *model.layers])
        # The first pass fills caches. A leaf tensor that appears in both passes is not a temporary.
        first, attributes = _Tracker(model).run(samples), numeric_attributes(model)
        states = model.save_modules()
        second = _Tracker(model).run(samples)
        running, dependencies.recomputed_caches = classify_repetition(states, second.was_read)
        retained = (entry for state in states for entry in state.retained_tensors())
        used = {(id(namespace), key) for namespace, key, tensor in retained if second.was_read(tensor)}
        dependencies.counter = min(changed_names(attributes, numeric_attributes(model)), default=None)
        dependencies.cross_layer, dependencies.batch_norm = second.cross_layer, second.batch_norm
        dependencies.written = min(second.written, default=None)
        if replaced := [slot for slot in slots if slot.parameter.requires_grad and slot.is_replaced()]:
            dependencies.replaced = f"{replaced[0].attribute} of {type(replaced[0].module).__name__}"
        if kept := [name for view, name in second.views.items() if view in first.views]:
            dependencies.alias = (
                f"a stored tensor shares the memory of {kept[0]}, which workers and checkpoints cannot preserve; "
                "create such views, and distributions that contain them, in the forward pass"
            )
        if changed := loss_buffers.rewind():
            dependencies.external_state = (
                f"the loss updates its buffer {min(changed)}; move that state into the last layer"
            )
        for leaf, index in second.external_leaves.items():
            if leaf in first.external_leaves:
                dependencies.external_state = (
                    f"{model.label(index)} uses a parameter of shape {tuple(leaf.shape)} that belongs to no layer and "
                    "would not be trained; register it in a layer, or freeze it with requires_grad_(False)"
                )
        for index, layer in enumerate(model.layers):
            embeddings = (module for module in layer.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag))
            if any(table.max_norm is not None for table in embeddings):
                dependencies.mutation = (
                    f"{model.label(index)} modifies its weights in the forward pass (Embedding max_norm)"
                )
            elif names := [
                name
                for name, weight in layer.named_parameters()
                if (saved := saved_parameters.get(weight)) is not None
                and not (identical(weight, saved) or is_cast(weight, saved))
            ]:
                dependencies.mutation = f"{model.label(index)} modifies its parameter {names[0]} in the forward pass"
    model.running_attributes.update(running)  # only now, so that these passes are not counted
    dependencies.initialized = find_batch_dependent(model, samples, lambda namespace, key: (id(namespace), key) in used)
    return dependencies


class _Tracker(Interceptor):
    """A record of the layers to which each tensor belongs. The loss counts as part of the last layer."""

    def __init__(self, model: Model) -> None:
        super().__init__()
        self.cross_layer: str | None = None
        self.batch_norm: int | None = None
        self.external_leaves: dict[Tensor, int] = {}
        #: The views of trainable parameters whose values the pass has used, with the parameters' names.
        self.views: dict[Tensor, str] = {}
        #: The names of the trainable parameters to which the pass has written.
        self.written: set[str] = set()
        self._model, self._index = model, 0
        self._parameters = by_storage(
            named for prefix, root in model.named_roots() for named in root.named_parameters(prefix)
        )
        #: Whether the first use of each tensor has read its values, by `id`.
        self._is_first_read: dict[int, bool] = {}
        self._owners: dict[int, tuple[weakref.ref[Tensor], set[int]]] = {}
        for index, layer in enumerate(model.layers):
            self._assign_owner([*layer.parameters(), *layer.buffers()], index)

    def run(self, samples: int) -> "_Tracker":
        model = self._model
        value, target = model.load(0, 0, list(range(samples)))
        for index in range(len(model) + 1):
            self._index, value = index, detached(value)
            self._assign_owner(tensors(value), index)
            with self.active():
                if index < len(model):
                    value = model.run_layer(index, value)
                else:
                    value = model.run_loss(map_tensors(torch.clone, value), detached(target))
            for leaf in graph_leaves(value):
                self._record_use(leaf)
                if not self._owners_of(leaf):
                    self.external_leaves[leaf] = index
        return self

    def intercept(self, name: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if name == "batch_norm" and kwargs.get("training") and self.batch_norm is None:
            self.batch_norm = self._index
        if function == Tensor.data.__set__:
            self.written.update(self._parameters_sharing(args[0]))
        call = observe_call(name, function, args, kwargs)
        for operand in call.operands:
            is_overwritten = operand is (args[0] if name in _OVERWRITES else kwargs.get("out"))
            self._is_first_read.setdefault(id(operand), not is_overwritten)
            self._record_view(operand)
        # Arguments count even if only their shape is used, because another process may not have them at all.
        arguments = set(tensors([args, kwargs]))
        for argument in arguments if call.operands or call.produced else ():
            self._record_use(argument)
        for changed in arguments.intersection(call.produced):
            self.written.update(self._parameters_sharing(changed))
        self._assign_owner(list(set(call.produced) - arguments), self._index)
        return call.result

    def was_read(self, tensor: Tensor) -> bool:
        """Returns whether the pass has used the initial values of a tensor that is older than the pass."""
        return self._is_first_read.get(id(tensor), False)

    def _owners_of(self, tensor: Tensor) -> set[int]:
        entry = self._owners.get(id(tensor))
        return entry[1] if entry and entry[0]() is tensor else set()

    def _assign_owner(self, owned: list[Tensor], index: int) -> None:
        for tensor in owned:
            owners = self._owners_of(tensor) | {min(index, len(self._model) - 1)}
            self._owners[id(tensor)] = weakref.ref(tensor), owners

    def _record_view(self, tensor: Tensor) -> None:
        if type(tensor) is Tensor:
            for name in self._parameters_sharing(tensor):
                self.views[tensor] = name

    def _parameters_sharing(self, tensor: Tensor) -> list[str]:
        """Returns the names of the trainable parameters that share memory with a tensor."""
        candidates = self._parameters.get(storage_address(tensor), [])
        return [name for name, parameter in candidates if parameter.requires_grad and overlap(tensor, parameter)]

    def _record_use(self, tensor: Tensor) -> None:
        owners = self._owners_of(tensor)
        if owners and min(self._index, len(self._model) - 1) not in owners and self.cross_layer is None:
            self.cross_layer = f"{self._model.label(self._index)} uses a tensor of layer {min(owners)} directly"
