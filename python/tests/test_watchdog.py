"""The watchdog ends hung processes and leaves working ones alone."""

import signal
import subprocess
import sys
import textwrap

import pytest

PROLOGUE = """
import ctypes, multiprocessing, os, signal, threading, time
from dunlin._watchdog import Watchdog

def user_code():
{body}

with Watchdog(1.5, lambda seconds, stack: print(stack, flush=True)) as watchdog:
    watchdog.arm()
    user_code()
"""

HANGS = {
    "sleep": "time.sleep(1e9)",
    "deadlock": "lock = threading.Lock(); lock.acquire(); lock.acquire()",
    "polling": "while True: time.sleep(0.01)",
    "spinning": "while not (lambda: False)(): pass",
    "polling in the standard library": "multiprocessing.Queue().get(timeout=1e6)",
    "holding the GIL": "ctypes.PyDLL(None).sleep(1000)",
}
WORK = {
    "loop": "for batch in range(30): time.sleep(0.1)",
    "disarmed": "watchdog.disarm(); ctypes.PyDLL(None).sleep(3)",
    "forked": "if not os.fork(): watchdog.arm(); time.sleep(3); os._exit(0)\n"
    "watchdog.disarm(); assert not os.wait()[1]",
    "suspended": "if not os.fork(): time.sleep(3); os.kill(os.getppid(), signal.SIGCONT); os._exit(0)\n"
    "os.kill(os.getpid(), signal.SIGSTOP); time.sleep(0.3)",
}


@pytest.fixture(scope="module")
def processes():
    """Start all scripts at once, since they mostly sleep."""
    started = {
        name: subprocess.Popen(
            [sys.executable, "-c", PROLOGUE.format(body=textwrap.indent(body, "    "))],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for name, body in (HANGS | WORK).items()
    }
    yield started
    for process in started.values():
        process.send_signal(signal.SIGKILL)
        process.communicate()


@pytest.mark.parametrize("name", HANGS)
def test_hang_is_reported_and_ends_the_process(processes, name):
    reported, errors = processes[name].communicate(timeout=120)
    assert processes[name].returncode == 4, errors
    assert "no progress in Python code for 1.5 s" in errors
    assert "in user_code" in errors
    if name == "holding the GIL":  # The callback cannot run, so the timer reports the stall.
        reported = errors.partition("native code has held the GIL")[2].partition("no progress")[0]
    assert "in user_code" in reported


@pytest.mark.parametrize("name", WORK)
def test_work_is_not_a_hang(processes, name):
    _, errors = processes[name].communicate(timeout=120)
    assert processes[name].returncode == 0, errors


FINALIZERS = """
import gc, sys, threading, time
from dunlin._watchdog import Watchdog

def release_gil(phase, info):  # A finalizer may do this, for example that of a tensor.
    if threading.current_thread() is not threading.main_thread():
        time.sleep(0.0005)

def recurse(depth):
    return depth and recurse(depth - 1)

samples = []
gc.callbacks.append(release_gil)
gc.set_threshold(5)
sys.setswitchinterval(1e-4)
with Watchdog(600, lambda *_: None, lambda: samples.append(1), report_after=0.001) as watchdog:
    watchdog.arm()
    while len(samples) < 200:
        recurse(60)
        [number for number in range(3)]
assert gc.isenabled()
"""


def test_sampling_survives_finalizers_that_release_the_gil():
    result = subprocess.run([sys.executable, "-c", FINALIZERS], capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stderr
    assert "Traceback" not in result.stderr


def test_a_slow_shutdown_of_native_libraries_does_not_kill_a_watched_process():
    script = """
import ctypes, math
from dunlin._watchdog import Watchdog

Watchdog(math.inf, print, report_after=1.0).__enter__().arm()
libc = ctypes.CDLL(None)
libc.__cxa_atexit(libc.sleep, ctypes.c_void_p(2), None)
"""
    assert subprocess.run([sys.executable, "-c", script], timeout=60, check=False).returncode == 0


def test_a_request_for_the_stacks_during_the_shutdown_does_not_kill_the_process():
    script = """
import ctypes, math, signal
from dunlin._watchdog import Watchdog

Watchdog(math.inf, print)
libc = ctypes.CDLL(None)
libc.__cxa_atexit(getattr(libc, "raise"), ctypes.c_void_p(signal.SIGVTALRM), None)  # as an eviction does
"""
    assert subprocess.run([sys.executable, "-c", script], timeout=60, check=False).returncode == 0
