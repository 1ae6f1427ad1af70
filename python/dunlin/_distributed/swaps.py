"""Keeps weights that the script has swapped in, such as a moving average for an evaluation, out of an average.

The script does not expect its weights to change between two optimizer steps. An average in between therefore covers the
*trained* weights, which are those after the latest step, and replaces a tensor only while it has its trained value. If
the script has swapped in other weights, or restores a copy from before the average, the average is written later.
"""

from __future__ import annotations

from collections import Counter
from itertools import chain
from weakref import WeakKeyDictionary

from torch import Tensor, nn

from .._parallel.averaging import Averaging
from .._parallel.replica import Replica, Slot, has_values
from .._parallel.state import load_tensor


class TrainedWeights:
    """The trained weights of a replica, and their average over the ranks."""

    def __init__(self, replica: Replica, strategy: Averaging) -> None:
        #: The models whose buffers get the values of rank 0, as with DDP, each with the names that DDP ignores.
        #: Running statistics are always averaged.
        self.broadcasting_models = WeakKeyDictionary[nn.Module, set[str]]()
        self._replica, self._strategy = replica, strategy
        #: The buffers after the latest step. The strategy has the parameters.
        self._buffers: dict[str, Tensor] = {}
        #: The parameters that the script changes between steps and then trains, as when it prunes or clips them.
        self._constrained: set[Slot] = set()
        #: How often each parameter has been found changed before a step, while others were not.
        self._partial_changes = Counter[Slot]()
        #: The values after the latest step of the parameters whose change an average has taken for a constraint.
        self._unconstrained: dict[Slot, Tensor] = {}
        #: From an average until the next step: each tensor with its trained value and its mean, by its ID.
        self._means: dict[int, tuple[Tensor, Tensor, Tensor]] = {}
        #: The parameters that had other than their trained values during that average, and have not been restored.
        self._swapped: list[Slot] = []
        #: The trained parameters that the script had removed from the models between the latest step and that average.
        self._removed: list[Slot] = []

    def broadcast_buffers(self) -> dict[str, Tensor]:
        """Return the buffers that get the values of rank 0, by name."""
        models = self.broadcasting_models.items()
        shared = {buffer for model, ignored in models for name, buffer in model.named_buffers() if name not in ignored}
        buffers, statistics = self._replica.buffers(), self._replica.running_statistics()
        return {name: buffer for name, buffer in buffers.items() if buffer in shared and name not in statistics}

    def find_constraints(self) -> None:
        """Record which parameters have changed since the latest step. Call this after the next has begun."""
        changed = set(self._strategy.changed_before_step())
        # A clamp need not change a value in every step. A single change, or one of all parameters, may be a load.
        if len(changed) < len(self._strategy.trained_values()):
            self._partial_changes.update(changed)
        self._constrained = changed | {slot for slot, count in self._partial_changes.items() if count > 1}

    def record_step(self) -> None:
        """Record the weights after an optimizer step."""
        self._buffers, self._means, self._swapped, self._removed = self._copy_buffers(), {}, [], []
        self._unconstrained = {}

    def average(self) -> None:
        """Average the trained weights with the other ranks. `write_average` applies the result."""
        values, changed = self._strategy.trained_values(), self._strategy.changed_slots()
        buffers = self._copy_buffers()
        self._removed = self._absent([slot for slot in self._replica.slots if slot in values])
        # If all parameters have changed, a constraint cannot be distinguished from a swap.
        if self._constrained.issuperset(changed) and len(changed) < len(values):
            for slot in changed:
                self._unconstrained.setdefault(slot, values[slot].clone())
                values[slot].copy_(slot.parameter.detach())
        else:
            self._swapped = changed
            for name, trained in self._buffers.items():
                if name in buffers and buffers[name].shape == trained.shape:
                    buffers[name] = trained
        means = [(slot.parameter, value.clone(), value) for slot, value in values.items()]
        statistics, targets = self._replica.running_statistics(), self._replica.buffers()
        averaged = statistics.keys() | self.broadcast_buffers().keys()
        buffers = {name: buffer for name, buffer in buffers.items() if name in averaged}
        buffer_means = self._strategy.average(buffers)
        means += [(targets[name], buffers[name], mean) for name, mean in buffer_means.items() if name in targets]
        self._means = {id(entry[0]): entry for entry in means}

    def write_average(self, module: nn.Module | None = None) -> None:
        """Write the average to those tensors of `module`, or of the replica, that have their trained values."""
        if not self._means:
            return
        written = set()
        for tensor, trained, mean in self._means_of(module):
            if has_values(tensor, trained):
                load_tensor(tensor, mean)
                written.add(id(tensor))
        self._swapped = [slot for slot in self._swapped if id(slot.parameter) not in written]

    def undo_average(self, module: nn.Module | None) -> None:
        """Restore the trained values that `write_average` has replaced in `module`, or in the replica."""
        for tensor, trained, mean in self._means_of(module):
            if has_values(tensor, mean):
                load_tensor(tensor, trained)

    def unaveraged(self) -> list[str]:
        """Return the names of the parameters that the script has changed and that the average has not replaced."""
        # If the script restores such a value, the change was a swap after all.
        restored = [slot for slot, value in self._unconstrained.items() if has_values(slot.parameter, value)]
        return [slot.name for slot in [*self._swapped, *restored]]

    def overwritten(self) -> list[str]:
        """Return the names of the averaged parameters that do not have their mean."""
        means = ((name, self._means.get(id(tensor))) for name, tensor in self._replica.parameters().items())
        return [name for name, entry in means if entry and not has_values(entry[0], entry[2])]

    def removed(self) -> list[str]:
        """Return the names of the parameters that left the models before the average, and have not returned."""
        return [slot.name for slot in self._absent(self._removed)]

    def _absent(self, slots: list[Slot]) -> list[Slot]:
        present = {parameter for model in self._replica.models.values() for parameter in model.parameters()}
        return [slot for slot in slots if slot.parameter not in present]

    def _means_of(self, module: nn.Module | None) -> list[tuple[Tensor, Tensor, Tensor]]:
        keys = self._means if module is None else map(id, chain(module.parameters(), module.buffers()))
        return [self._means[key] for key in self._means.keys() & keys]

    def _copy_buffers(self) -> dict[str, Tensor]:
        return {name: buffer.detach().clone() for name, buffer in self._replica.buffers().items()}
