"""Flushes the standard streams before a process exits with a specific code."""

import os
import sys


def flush_or_discard() -> None:
    """Flushes the output, or drops it if the terminal or pipe has closed. Python would otherwise exit with code 120."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
        except ValueError:  # The program has closed the stream.
            pass
