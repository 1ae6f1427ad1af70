"""Lets ``torch.distributed.checkpoint`` save and load without the ranks that have failed.

It gathers a plan from each rank, divides the tensors among the ranks that list them, and then gathers what they have
written. A failed rank must therefore get an empty plan, and not a copy of another. A tensor that several ranks list
goes to the lowest, because optimizer states differ under local SGD, and a mixture of them diverges.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterator
from dataclasses import is_dataclass, replace
from typing import Any

from .job import Job

#: The module through which all of its collectives pass.
CHECKPOINT_MODULE = "torch.distributed.checkpoint.utils"


class CheckpointGather:
    """Replaces ``gather_object`` and ``all_gather_object`` for that module."""

    def __init__(self) -> None:
        #: The ranks that took part in the latest plan.
        self._planned: set[int] = set()

    def gather(self, job: Job, obj: Any, object_gather_list: list[Any] | None, **_: Any) -> None:
        """Gather a plan, a list of written items, or the outcome of another step."""
        objects = _exchange(job, obj)
        substitute: Any = None
        if is_dataclass(obj) and not isinstance(obj, type):
            self._planned, substitute = set(objects), replace(obj, items=[])
            if hasattr(obj, "usable"):  # Otherwise, a cached plan would take its place.
                substitute = replace(substitute, usable=True, planner_data=substitute.planner_data or {})
        elif isinstance(obj, list):
            if failed := self._planned.difference(objects):
                job.fail(f"rank {min(failed)} has failed while writing a distributed checkpoint, which is incomplete")
            substitute = []
        if object_gather_list is not None:
            object_gather_list[:] = _without_duplicates(_unpickle(job, objects, substitute))

    def all_gather(self, job: Job, object_list: list[Any], obj: Any, **_: Any) -> None:
        """Gather the keys of a state dict, or the outcome of a step."""
        object_list[:] = _unpickle(job, _exchange(job, obj), obj)


def _without_duplicates(objects: list[Any]) -> Iterator[Any]:
    """Remove from each plan to save the items that an earlier one has."""
    from torch.distributed.checkpoint import SavePlan  # The script has imported it.

    seen: set[object] = set()
    for plan in objects:
        if isinstance(plan, SavePlan):
            yield replace(plan, items=[item for item in plan.items if item.index not in seen])
            seen.update(item.index for item in plan.items)
        else:
            yield plan


def _exchange(job: Job, obj: Any) -> dict[int, bytes]:
    headers = job.run_for_script("a step of torch.distributed.checkpoint", list, lambda: pickle.dumps(obj))
    return {header["rank"]: header["payload"] for header in headers}


def _unpickle(job: Job, objects: dict[int, bytes], substitute: Any) -> list[Any]:
    return [pickle.loads(objects[rank]) if rank in objects else substitute for rank in range(job.world_size)]
