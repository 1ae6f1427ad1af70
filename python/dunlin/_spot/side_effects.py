"""Detects changes to the training state that only one process would see."""

import warnings
import zlib
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from .buffers import buffers_of
from .dataset_digest import scan
from .fingerprint import Fingerprint, probe_behavior
from .model import Model
from .optimizers import changed_names, plain_values
from .reachable_state import ReachableState, changed_paths, sampled_values
from .unavailable import Unavailable


def numeric_attributes(model: Model) -> dict[str, Any]:
    """Returns the numbers that the modules hold as ordinary attributes, by their qualified names."""
    return {
        f"{prefix}.{name}": value
        for root_name, root in model.named_roots()
        for prefix, module in root.named_modules(prefix=root_name)
        for name, value in vars(module).items()
        if type(value) in (int, float)
    }


class SideEffectGuard:
    """A check that code which runs only on the leader does not change what training computes.

    The model's tensors and the optimizer's settings are compared directly. A distributed run also watches all other
    state that the model, the loss and the dataset can reach. A change there is often harmless, as with a statistic for
    logging, so it is an error only if it changes the result of a probe.
    """

    def __init__(self, model: Model, optimizer: object, micro_batch: int, fingerprint: Fingerprint | None) -> None:
        self._model, self._optimizer, self._micro_batch, self._fingerprint = model, optimizer, micro_batch, fingerprint
        self._reachable = ReachableState()
        self._initial_behavior: Fingerprint | None = None
        #: The paths whose changes have had no effect so far.
        self._harmless: set[str] = set()

    @contextmanager
    def for_callbacks(self, has_weights: bool) -> Iterator[None]:
        """Provides the context in which callbacks run. It discards their gradients."""
        with self._read_only("a callback", self._optimizer, keeps_gradients=False):
            absent = {} if has_weights else {tensor: name for name, tensor in _named_state(self._model)}

            def fail(tensor: Tensor | None) -> RuntimeError:
                return RuntimeError(
                    f"a callback used {absent.get(tensor, 'a weight')}, but with leader_copy=False the leader has the "
                    "weights only when validation is due and after the last step; check progress.has_weights first"
                )

            with Unavailable(lambda: False, fail).tracking(absent):
                yield

    def for_step_hooks(self, optimizer: Optimizer) -> AbstractContextManager[None]:
        """Returns the context in which the step hooks of an optimizer run."""
        return self._read_only("an optimizer step hook", optimizer, keeps_gradients=True)

    @contextmanager
    def _read_only(self, culprit: str, optimizer: object, keeps_gradients: bool) -> Iterator[None]:
        """Provides the user's model. Raises `ValueError` if the training state changes within the context."""
        model = self._model
        watching = self._watching(culprit) if model.is_distributed else nullcontext()
        with watching, model.ties.copying_settings(), model.as_given(keeps_gradients=keeps_gradients):
            tensors, settings, attributes = _tensor_summaries(model), _settings(optimizer), numeric_attributes(model)
            yield
            if name := _first_change(tensors, _tensor_summaries(model)):
                raise ValueError(
                    f"{culprit} changed or froze {name}, but it runs only on the leader and must not change the "
                    "model; call model.eval() before a forward pass, or use a copy of the model"
                )
            if name := _first_change(settings, _settings(optimizer)):
                raise ValueError(
                    f"{culprit} changed {name} of the optimizer, which would have no effect; pass schedule= instead"
                )
            attribute = _first_change(attributes, numeric_attributes(model))
        if attribute:  # it may be only a cache or a statistic
            warnings.warn(f"{culprit} changed {attribute}, which workers do not see and checkpoints omit", stacklevel=1)

    @contextmanager
    def _watching(self, culprit: str) -> Iterator[None]:
        """Raises `ValueError` if the state outside the model's tensors changes in a way that affects training."""
        initial = self._initial_behavior = self._initial_behavior or self._probe()
        before = self._snapshot()
        yield
        changed = changed_paths(before, self._snapshot())
        changed = [path for path in changed if path not in self._harmless or path not in self._reachable.unmentioned]
        if not changed:
            return
        # A scan can take seconds, so it is not repeated for a counter, or for a cache that grows.
        is_new_data = any(path in before and path not in self._harmless for path in filter(_is_data, changed))
        if self._probe().differs_from(initial) or (is_new_data and self._has_other_samples()):
            suspects = sorted(changed, key=lambda path: path in self._harmless or path in self._reachable.unmentioned)
            raise ValueError(
                f"{culprit} changed {', '.join(suspects[:3])}{', ...' * (len(suspects) > 3)}, which affects training, "
                "but it runs only on the leader and workers would not see the change. To anneal a value, derive it "
                "from a buffer that the forward pass increments; otherwise, train in one process or with dunlin.join"
            )
        if not initial.is_complete:
            warnings.warn(f"{culprit} changed {changed[0]}, which workers do not see", stacklevel=1)
        self._harmless.update(changed)

    def _probe(self) -> Fingerprint:
        gradients = [(parameter, parameter.grad) for group in self._model.parameters for parameter in group]
        self._model.zero_grad()
        with self._reachable.recording():
            behavior = probe_behavior(self._model, self._micro_batch)
        for parameter, gradient in gradients:
            parameter.grad = gradient
        return behavior

    def _snapshot(self) -> dict[str, Any]:
        model = self._model
        roots = [*model.code_roots(), ("dataset", model.dataset), ("collate", model.collate)]
        return self._reachable.snapshot(roots, ignored=model.state_tensors())

    def _has_other_samples(self) -> bool:
        return self._fingerprint is not None and self._fingerprint.has_other_samples(scan(self._model))


def _is_data(path: str) -> bool:
    return path.startswith(("dataset", "collate"))


def _first_change(old: dict[str, Any], new: dict[str, Any]) -> str | None:
    return next((name for name in changed_names(old, new) if name in old), None)


def _named_state(model: Model) -> Iterator[tuple[str, Tensor]]:
    """Yields the dense parameters and persistent buffers of the user's modules."""
    for prefix, root in model.named_roots():
        buffers = [(buffer.name, buffer.tensor) for buffer in buffers_of(root) if buffer.is_persistent]
        for name, tensor in [*root.named_parameters(), *buffers]:
            if tensor.layout == torch.strided:
                yield f"{prefix}.{name}", tensor


def _tensor_summaries(model: Model) -> dict[str, Any]:
    return {name: (tensor.requires_grad, zlib.crc32(sampled_values(tensor))) for name, tensor in _named_state(model)}


def _settings(optimizer: object) -> dict[str, Any]:
    groups = optimizer.param_groups if isinstance(optimizer, Optimizer) else []
    return {
        f"param_groups[{index}][{name!r}]": value
        for index, group in enumerate(groups)
        for name, value in plain_values(group).items()
    }
