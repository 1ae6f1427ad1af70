"""Detects changes to the training state that only one process would see."""

import warnings
import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache, partial
from typing import Any, cast

import torch
from torch import Tensor
from torch.optim import Optimizer

from .._module_buffers import buffers_of
from .._optimizer_state import has_evaluation_weights
from .dataset_digest import scan
from .determinism import allowing_any_kernel
from .fingerprint import Fingerprint, probe_behavior
from .mentions import Mentions, method_mentions
from .model import Model
from .optimizer_summaries import changed_entries, state_summaries, summarize
from .optimizers import changed_names, plain_values, schedule_parts
from .reachable_state import ReachableState, changed_paths, sampled_values
from .schedule_guard import keeping_schedule
from .step_hooks import Guard, StepHooks, is_from_script
from .unavailable import Unavailable

_SWAP_ADVICE = "call optimizer.eval() only on the result of copy.deepcopy((model, optimizer))"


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

    The model's tensors and the optimizer are compared directly. A distributed run also watches all other state that the
    model, the loss and the dataset can reach. A change there is often harmless, as with a statistic for logging,
    so it is an error only if it changes the result of a probe.
    """

    def __init__(
        self,
        model: Model,
        optimizer: object,
        micro_batch: int,
        fingerprint: Fingerprint | None,
        report_local_state: Callable[[str], None],
    ) -> None:
        self._report_local_state = report_local_state
        self._model, self._optimizer, self._micro_batch, self._fingerprint = model, optimizer, micro_batch, fingerprint
        self._reachable = ReachableState()
        self._initial_behavior: Fingerprint | None = None
        #: The paths whose changes have had no effect so far.
        self._harmless: set[str] = set()
        self._step_hooks: StepHooks | None = None
        #: The paths in `_settings` that the script has added. It may change them.
        self._own_entries: set[str] = set()

    @contextmanager
    def for_callbacks(self, steps: int, has_weights: bool) -> Iterator[None]:
        """Provides the context in which callbacks run after some steps. It discards their gradients."""
        hooks, is_given = self._step_hooks, isinstance(self._optimizer, Optimizer)
        with (
            hooks.whole_optimizer(steps - 1) if hooks and is_given else nullcontext() as optimizer,
            self._read_only("a callback", optimizer, steps, is_hook=False),
        ):
            absent = {} if has_weights else {tensor: name for name, tensor in _named_state(self._model)}

            def fail(tensor: Tensor | None) -> RuntimeError:
                return RuntimeError(
                    f"a callback used {absent.get(tensor, 'a weight')}, but with leader_copy=False the leader has the "
                    "weights only when validation is due and after the last step; check progress.has_weights first"
                )

            with Unavailable(lambda: False, fail).tracking(absent):
                yield

    def for_validation(self) -> AbstractContextManager[None]:
        """Returns the context for a validation before further steps. It restores weights and buffers itself."""

        def report(changed: str) -> None:
            self._report_local_state(
                f"validation changed {changed}, which affects training, but it runs only on the leader. Give the "
                "validation samples the sizes of the training samples, or evaluate a copy of the model in a callback"
            )

        return self._watching("validation", report) if self._model.is_distributed else nullcontext()

    def for_step_hooks(self, hooks: StepHooks) -> Guard:
        """Returns the guard for the step hooks. From now on, callbacks see the optimizer as those do."""
        self._step_hooks = hooks
        return partial(self._read_only, "an optimizer step hook", is_hook=True)

    @contextmanager
    def _read_only(self, culprit: str, optimizer: Optimizer | None, steps: int, is_hook: bool) -> Iterator[None]:
        """Provides the user's model. Raises `ValueError` if the training state changes within the context."""
        model = self._model
        watching = self._watching(culprit, partial(_reject_change, culprit)) if model.is_distributed else nullcontext()
        schedule = schedule_parts(self._step_hooks.schedule) if self._step_hooks and model.is_distributed else {}
        with watching, model.ties.copying_settings(), model.as_given(keeps_gradients=is_hook):
            tensors, attributes = _tensor_summaries(model), numeric_attributes(model)
            with (
                self._keeping_optimizer(culprit, optimizer, is_hook) if optimizer else nullcontext(),
                keeping_schedule(culprit, schedule, steps) if schedule else nullcontext(),
                allowing_any_kernel(),
            ):
                yield
            if name := _first_change(tensors, _tensor_summaries(model)):
                is_schedule_free = optimizer is not None and has_evaluation_weights(optimizer)
                raise ValueError(
                    f"{culprit} changed or froze {name}, but it runs only on the leader and must not change the "
                    "model; call model.eval() before a forward pass. If evaluation mode itself changes the model, "
                    "use a copy of the model, or pass validation=" + f". Also, {_SWAP_ADVICE}" * is_schedule_free
                )
            attribute = _first_change(attributes, numeric_attributes(model))
        if attribute:  # it may be only a cache or a statistic
            warnings.warn(f"{culprit} changed {attribute}, which workers do not see and checkpoints omit", stacklevel=1)

    @contextmanager
    def _keeping_optimizer(self, culprit: str, optimizer: Optimizer, is_hook: bool) -> Iterator[None]:
        """Raises `ValueError` if the parameters, the settings or the state of an optimizer change.

        If the leader has a copy, the script may keep its own entries in the state of a parameter.
        """
        has_state = cast(StepHooks, self._step_hooks).has_state
        members, settings, state = _members(optimizer), _settings(optimizer), state_summaries(optimizer, has_state)
        kind: type = type(optimizer)
        names, keys = _step_mentions(kind)
        attributes = plain_values(vars(optimizer)) if is_from_script(kind) else {}
        if is_hook:  # it may be a method of the optimizer that has its own attributes
            used = names | keys  # `getattr` takes a string
            attributes = {name: value for name, value in attributes.items() if name in used}
        yield
        if _members(optimizer) != members:
            raise ValueError(
                f"{culprit} changed the parameter groups of the optimizer, which would have no effect; include all "
                "groups from the start, with a scheduler that keeps a rate at 0, or train each phase in a separate run"
            )
        for path in changed_paths(settings, _settings(optimizer)):
            is_option = path in settings or any(path.endswith(f"[{name!r}]") for name in keys)
            if is_option and path not in self._own_entries:
                advice = _SWAP_ADVICE if path.endswith("['train_mode']") else "pass schedule= instead"
                raise ValueError(f"{culprit} changed {path} of the optimizer, which would have no effect; {advice}")
            self._own_entries.add(path)
        for path, name in changed_entries(state, state_summaries(optimizer, has_state)).items():
            if name is None or name in self._model.optimizer_entries:
                raise ValueError(
                    f"{culprit} changed {path} of the optimizer, but each layer has its own optimizer; train each "
                    "phase in a separate run. To keep other values, use new names in optimizer.state[parameter]"
                    + ("" if has_state else ", and pass leader_copy=True")
                )
        if attributes and (attribute := _first_change(attributes, plain_values(vars(optimizer)))):
            # It may be only for logging.
            warnings.warn(f"{culprit} changed optimizer.{attribute}, which has no effect on training", stacklevel=1)

    @contextmanager
    def _watching(self, culprit: str, report: Callable[[str], None]) -> Iterator[None]:
        """Calls `report` with the names of any changed state outside the model's tensors that affects training."""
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
            report(", ".join(suspects[:3]) + ", ..." * (len(suspects) > 3))
            self._initial_behavior = None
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


def _reject_change(culprit: str, changed: str) -> None:
    raise ValueError(
        f"{culprit} changed {changed}, which affects training, but it runs only on the leader and workers would not "
        "see the change. To anneal a value, derive it from a buffer that the forward pass increments; otherwise, train "
        "in one process or with dunlin.join"
    )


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


@cache
def _step_mentions(kind: type) -> Mentions:
    """Returns what the script's part of an optimizer's `step` mentions."""
    return method_mentions(filter(is_from_script, kind.__mro__), ["step"], is_from_script)


def _members(optimizer: Optimizer) -> list[list[int]]:
    return [list(map(id, group["params"])) for group in optimizer.param_groups]


def _settings(optimizer: Optimizer) -> dict[str, Any]:
    return {
        f"param_groups[{index}][{name!r}]": summarize(value)
        for index, group in enumerate(optimizer.param_groups)
        for name, value in group.items()
        if name not in ("params", "param_names")
    }
