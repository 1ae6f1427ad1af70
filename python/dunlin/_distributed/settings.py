"""The flags of ``dunlin run`` that configure the backend."""

from __future__ import annotations

from dataclasses import dataclass

from .._core import Member
from .._parallel.group import Options

#: Exit codes of ``dunlin``.
USAGE_EXIT_CODE, INTERRUPTED_EXIT_CODE = 2, 3
#: The timeout in seconds until the script sets its own. It is PyTorch's default for Gloo.
_TIMEOUT = 1800.0


@dataclass(frozen=True)
class Settings:
    """The values of the flags with the same names."""

    strategy: str = "allreduce"
    compression: str = "f32"
    min_workers: int = 1
    approximate_gather: bool = False
    state_dir: str = "."

    def __post_init__(self) -> None:
        if self.strategy != "allreduce" and not self.interval:
            raise ValueError(
                f"invalid value '{self.strategy}' for --strategy: expected allreduce, local:STEPS or diloco:STEPS, "
                "such as diloco:100. The other strategies need dunlin.join"
            )

    @property
    def options(self) -> Options:
        """The equivalent arguments of `dunlin.join`."""
        return Options(
            self.strategy, self.compression, self.min_workers, seed=0, timeout=_TIMEOUT, check_every=0, coordinator=None
        )

    @property
    def interval(self) -> int | None:
        """The optimizer steps between two averages of local SGD or DiLoCo, or ``None`` for other strategies."""
        try:
            return Member.describe_strategy(self.strategy)[1]
        except ValueError:
            return None
