"""Runs a script on the backend. ``dunlin run`` starts this module in place of the script.

usage: python -m dunlin._distributed SETTINGS (SCRIPT | -m MODULE) [ARGUMENT]...
"""

from __future__ import annotations

import builtins
import json
import os
import runpy
import signal
import sys
import traceback
from dataclasses import replace
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, NoReturn

from .._parallel.group import FAILURE_EXIT_CODE
from .connection import connect
from .settings import INTERRUPTED_EXIT_CODE, USAGE_EXIT_CODE, Settings

if TYPE_CHECKING:
    from .backend import Backend
    from .job import Job


def run(flags: str, command: list[str]) -> None:
    """Run `command`, which is what follows the options of ``python``. `flags` holds the `Settings` as JSON."""
    try:
        settings = Settings(**json.loads(flags))
        settings = replace(settings, state_dir=os.path.abspath(settings.state_dir))
        group = connect(settings)
    except (ValueError, RuntimeError) as error:
        _exit(str(error), USAGE_EXIT_CODE if isinstance(error, ValueError) else FAILURE_EXIT_CODE)
    from .backend import Backend

    backend = Backend(settings, group)
    signal.signal(signal.SIGUSR2, lambda *_: backend.job.request_stop())
    try:
        exit_code = _run_to_end(command, backend)
    except BaseException:
        # The script of every survivor may raise because a rank has failed, as when it reads that rank's file.
        if backend.job.has_finished or (backend.job.failed_ranks and backend.job.failure is None):
            _save_on_rank_0(backend.job)
        if backend.job.failure is None:
            raise
        traceback.print_exc()
        sys.exit(FAILURE_EXIT_CODE)
    finally:
        backend.job.abort()
    if exit_code:
        sys.exit(exit_code)
    if not backend.is_used and backend.job.world_size > 1:
        _exit(
            "the script did not call init_process_group(), so the ranks did not train together. Without a GPU, "
            "Accelerate needs cpu=True and Trainer needs use_cpu=True",
            USAGE_EXIT_CODE,
        )


def _run_to_end(command: list[str], backend: Backend) -> int:
    """Run `command`. If all ranks can be expected to end in the same way, finish the job and return the exit code."""
    from .job import is_sigterm_exit

    try:
        _run_script(command)
        raise SystemExit
    except SystemExit as request:
        if request.code and request.code != INTERRUPTED_EXIT_CODE:
            raise
        if backend.is_used:
            backend.finish()  # This inspects the origin of `request`.
        if is_sigterm_exit(request):
            _save_on_rank_0(backend.job)
            return INTERRUPTED_EXIT_CODE
        return INTERRUPTED_EXIT_CODE if request.code else 0


def _save_on_rank_0(job: Job) -> None:
    """Save the state of a script that has ended without its result, although no other rank may notice that."""
    if job.group.rank == 0 and not job.is_stepping:
        job.save_state()


def _run_script(command: list[str]) -> None:
    """Run `command` as the module ``__main__``, which it remains, so that exit handlers can pickle its classes."""
    main = sys.modules["__main__"] = ModuleType("__main__")
    vars(main).update(__builtins__=builtins)
    if command[0] == "-m":
        sys.argv = command[1:]
        runpy._run_module_as_main(command[1])  # type: ignore[attr-defined]
        return
    sys.argv, path = command, os.path.abspath(command[0])
    # For `-m`, Python has put the working directory where a script expects its own directory.
    if not getattr(sys.flags, "safe_path", sys.flags.isolated):
        sys.path[0] = os.path.dirname(os.path.realpath(path))
    if os.path.isdir(path) or path.endswith((".pyc", ".pyz", ".zip")):
        runpy.run_path(path, run_name="__main__")
        return
    main.__file__, main.__loader__ = path, SourceFileLoader("__main__", path)
    exec(compile(Path(path).read_bytes(), path, "exec", dont_inherit=True), vars(main))


def _exit(message: str, code: int) -> NoReturn:
    sys.stderr.write(f"dunlin: {message}\n")
    sys.exit(code)


if __name__ == "__main__":
    run(sys.argv[1], sys.argv[2:])
