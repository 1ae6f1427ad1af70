"""Progress output for built-in models, through `logging` and `tqdm`."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from . import _core

_LOG = logging.getLogger("dunlin")


@contextmanager
def progress_callbacks(
    model: str, epochs: int | None, verbose: bool
) -> Iterator[list[Callable[[dict[str, Any]], object]]]:
    """Yields the callbacks that report each evaluation of a run of at most `epochs` epochs.

    Evaluations are logged at the level ``INFO``. With `verbose`, they also go to a progress bar, or else are printed.
    """
    callbacks: list[Callable[[dict[str, Any]], object]] = []
    if _LOG.isEnabledFor(logging.INFO):
        callbacks.append(lambda evaluation: _LOG.info("%s: %s", model, _describe(evaluation)))
    bar = _progress_bar(model, epochs) if verbose else None
    if bar is not None:
        callbacks.append(lambda evaluation: _advance(bar, evaluation))
    elif verbose:
        callbacks.append(lambda evaluation: print(_describe(evaluation), file=sys.stderr))
    try:
        yield callbacks
    finally:
        if bar is not None:
            bar.close()


def _progress_bar(model: str, epochs: int | None) -> Any:
    """Returns a progress bar if `tqdm` is installed and the output is a terminal or a notebook, or else `None`."""
    if not ("ipykernel" in sys.modules or (sys.stderr is not None and sys.stderr.isatty())):
        return None
    try:
        tqdm = import_module("tqdm.auto").tqdm
    except ImportError:
        return None
    return tqdm(desc=model, total=epochs or _core.default_epochs(model), unit="epoch")


def _advance(bar: Any, evaluation: dict[str, Any]) -> None:
    metrics = evaluation["metrics"]
    held_out = {name: value for name, value in metrics.items() if name.startswith(("validation", "test", "heldout"))}
    bar.set_postfix(held_out or metrics, refresh=False)
    bar.update(evaluation["epochs"] - bar.n)


def _describe(evaluation: dict[str, Any]) -> str:
    metrics = (f"{name} {'nan' if value is None else f'{value:.6g}'}" for name, value in evaluation["metrics"].items())
    return "  ".join([f"epoch {evaluation['epochs']}", *metrics])
