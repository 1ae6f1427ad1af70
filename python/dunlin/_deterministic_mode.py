"""A context for PyTorch's global choice of deterministic kernels."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch


@contextmanager
def deterministic_mode(*, is_strict: bool) -> Iterator[None]:
    """Selects deterministic kernels. An operation that has none raises an error if `is_strict`, and otherwise warns."""
    was_enabled = torch.are_deterministic_algorithms_enabled()
    only_warned = torch.is_deterministic_algorithms_warn_only_enabled()
    torch.use_deterministic_algorithms(True, warn_only=not is_strict)
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(was_enabled, warn_only=only_warned)
