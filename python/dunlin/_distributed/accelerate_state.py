"""Lets Accelerate resume from a checkpoint that lacks the file of a failed rank.

Each rank's file holds its random states and its count of accumulated batches. Accelerate ignores a missing file, so
that rank would step its optimizer after other batches than the rest.
"""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any


def load(original: Callable[..., Any], directory: str, *args: Any, **kwargs: Any) -> Any:
    """Call ``load_accelerator_state``, and take the count from another rank's file if it finds none."""
    attributes = original(directory, *args, **kwargs)
    if attributes is None or "step" in attributes:  # Older versions do not restore the count.
        return attributes
    consequence = "its random generators are not restored, and its gradient accumulation may be out of step"
    for path in sorted(Path(directory).glob("random_states_*.pkl")):
        with suppress(Exception):  # A rank may have failed while writing its file.
            attributes["step"] = sys.modules["accelerate.utils"].load(path)["step"]
            consequence = f"its random generators are not restored; it takes the accumulation counter from {path.name}"
            break
    message = f"dunlin: {directory} lacks the state of rank {os.environ['RANK']}, so {consequence}"
    warnings.warn(message, RuntimeWarning, stacklevel=1)
    return attributes
