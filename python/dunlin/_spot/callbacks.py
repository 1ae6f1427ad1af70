"""Runs validation and the user's callbacks on the leader after each step."""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from dataclasses import dataclass

from .._callbacks import EarlyStopping


@dataclass(frozen=True)
class Progress:
    """The state of a run after a step, as a callback receives it."""

    #: The number of completed steps.
    step: int
    #: The training loss of the step.
    loss: float
    #: The validation loss after the step, if it was computed.
    validation_loss: float | None = None


Callback = Callable[[Progress], object]


def checked(callbacks: Iterable[Callback]) -> list[Callback]:
    """Returns the callbacks as a list, or raises `TypeError`."""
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
    """The leader's reaction to a step that its copy of the model has applied."""

    callbacks: list[Callback]
    #: Returns the validation loss after a step, or `None` if it is not due.
    validate: Callable[[int], float | None]
    #: Returns the context in which the callbacks can use the model.
    model_context: Callable[[], AbstractContextManager[object]]
    stop: Callable[[], None]

    def __call__(self, step: int, loss: float) -> None:
        progress = Progress(step, loss, self.validate(step))
        if self.callbacks:
            with self.model_context():
                if any([callback(progress) for callback in self.callbacks]):
                    self.stop()
