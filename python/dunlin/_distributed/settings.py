"""The flags of ``dunlin run`` that configure the backend."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property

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
    #: ``None`` stands for all ranks.
    min_workers: int | None = 1
    approximate_gather: bool = False
    state_dir: str = "."

    def __post_init__(self) -> None:
        with suppress(ValueError):  # The parser's message would also list the strategies of `dunlin.join`.
            if self.strategy == "allreduce" or self.options.interval:
                return
        raise ValueError(
            f"invalid value '{self.strategy}' for --strategy: expected allreduce, local:STEPS or diloco:STEPS, "
            "such as diloco:100. The other strategies need dunlin.join"
        )

    @property
    def replaces_reduction(self) -> bool:
        """Whether a communication hook replaces the all-reduce of ``DistributedDataParallel``."""
        return bool(self.options.interval) or self.compression != "f32"

    @cached_property
    def options(self) -> Options:
        """The equivalent arguments of `dunlin.join`."""
        min_workers = self.min_workers or int(os.environ.get("WORLD_SIZE", "1"))
        return Options(
            self.strategy, self.compression, min_workers, seed=0, timeout=_TIMEOUT, check_every=0, coordinator=None
        )
