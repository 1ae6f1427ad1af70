"""Ends the workers of a ``DataLoader`` as soon as their parent dies.

They inherit its sockets, so the other ranks would not see the failure until the workers notice it themselves, which
takes up to five seconds.
"""

from __future__ import annotations

import inspect
import os
import traceback
from functools import cache
from threading import Thread


@cache
def end_loader_workers_with_parent() -> None:
    """Apply this module to all workers that this process forks from now on."""
    # Only this process keeps the write end, so a read returns when it has died.
    pipe = list(os.pipe())

    def after_fork() -> None:
        if not pipe:  # A child has forked again.
            return
        os.close(pipe.pop())
        read_end = pipe.pop()
        modules = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(inspect.currentframe()))
        if "torch.utils.data.dataloader" in modules:
            Thread(target=_exit_at_end_of_file, args=(read_end,), name="dunlin-parent", daemon=True).start()
        else:
            os.close(read_end)

    os.register_at_fork(after_in_child=after_fork)


def _exit_at_end_of_file(descriptor: int) -> None:
    os.read(descriptor, 1)
    os._exit(1)
