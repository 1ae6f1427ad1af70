"""Runs validation and the user's callbacks on the leader after each step."""

from collections.abc import Callable, Iterable
from contextlib import nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING

from .._callbacks import EarlyStopping

if TYPE_CHECKING:
    from .leader_attributes import LeaderAttributes
    from .side_effects import SideEffectGuard
    from .validation import Validation


@dataclass(frozen=True)
class Progress:
    """The state of a run after a step, as a callback receives it."""

    #: The number of completed steps.
    step: int
    #: The training loss of the step.
    loss: float
    #: The validation loss after the step, if it was computed.
    validation_loss: float | None = None
    #: Whether the callback can use the model's weights. Without the leader's copy, that is the case only after the
    #: steps at which validation is due, and after the last step.
    has_weights: bool = True


Callback = Callable[[Progress], object]

#: An interval that exceeds the length of any run.
_ONLY_LAST_STEP = 2**64 - 1


def checked(callbacks: Iterable[Callback]) -> list[Callback]:
    """Returns the callbacks as a list, or raises `TypeError`."""
    if not isinstance(callbacks, Iterable):
        raise TypeError(f"callbacks must be a list of functions, got {type(callbacks).__name__}")
    callbacks = list(callbacks)
    for callback in callbacks:
        if not callable(callback) or isinstance(callback, EarlyStopping):
            raise TypeError(
                "a callback must be a function that takes a dunlin.spot.Progress and returns True to stop training, "
                f"got {type(callback).__name__}"
            )
    return callbacks


@dataclass
class AfterStep:
    """The leader's reaction to a committed step."""

    callbacks: list[Callback]
    validate: "Validation"
    attributes: "LeaderAttributes"
    guard: "SideEffectGuard"
    #: Ends the run, given the reason.
    stop: Callable[[str], None]
    total_steps: int

    @property
    def evaluation_interval(self) -> int | None:
        """The number of steps between uses of the weights, if there are any. The last step counts as well."""
        return self.validate.interval or (_ONLY_LAST_STEP if self.callbacks else None)

    def __call__(self, step: int, loss: float, has_weights: bool = True) -> None:
        is_validating = has_weights and self.validate.is_due(step)
        may_evaluate = is_validating or (has_weights and self.callbacks)
        with self.attributes.clearing_caches() if may_evaluate else nullcontext():
            with self.guard.for_validation() if is_validating and step < self.total_steps else nullcontext():
                progress = Progress(step, loss, self.validate(step, has_weights), has_weights)
            if self.callbacks:
                self._run_callbacks(progress)

    def _run_callbacks(self, progress: Progress) -> None:
        if progress.has_weights:
            self.attributes.recompute_for_callbacks()
        with self.guard.for_callbacks(progress.step, progress.has_weights):
            for index, callback in enumerate(self.callbacks):
                if _is_true(callback(progress)):
                    self.stop(f"callbacks[{index}] returned True after step {progress.step}")


def _is_true(result: object) -> bool:
    """Returns whether a callback asks to stop. A logging call in a lambda may return a count or any other object."""
    return (isinstance(result, bool) or str(getattr(result, "dtype", "")) in ("bool", "torch.bool")) and bool(result)
