"""Runs a script on the backend. ``dunlin run`` starts this module in place of the script.

usage: python -m dunlin._distributed SETTINGS (SCRIPT | -m MODULE) [ARGUMENT]...
"""

from __future__ import annotations

import json
import os
import runpy
import signal
import sys
import traceback
from dataclasses import replace
from typing import NoReturn

from .._parallel.group import FAILURE_EXIT_CODE
from .connection import connect
from .settings import INTERRUPTED_EXIT_CODE, USAGE_EXIT_CODE, Settings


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
        exit_code = _run_script(command)
        if backend.is_used:
            backend.finish()
    except BaseException:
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


def _run_script(command: list[str]) -> int:
    """Run `command`, and return its exit code if all ranks can be expected to end in the same way."""
    try:
        if command[0] == "-m":
            sys.argv = command[1:]
            runpy.run_module(command[1], run_name="__main__", alter_sys=True)
        else:
            sys.argv = command
            # For `-m`, Python has put the working directory where a script expects its own directory.
            if not getattr(sys.flags, "safe_path", sys.flags.isolated):
                sys.path[0] = os.path.dirname(os.path.realpath(command[0]))
            runpy.run_path(os.path.abspath(command[0]), run_name="__main__")
    except SystemExit as request:
        if request.code == INTERRUPTED_EXIT_CODE:
            return INTERRUPTED_EXIT_CODE
        if request.code:
            raise
    return 0


def _exit(message: str, code: int) -> NoReturn:
    sys.stderr.write(f"dunlin: {message}\n")
    sys.exit(code)


if __name__ == "__main__":
    run(sys.argv[1], sys.argv[2:])
