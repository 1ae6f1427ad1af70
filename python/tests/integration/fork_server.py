"""Forks test processes from a server that imports PyTorch once, because each import takes several CPU seconds.

`start` runs a function. `forking_python` runs a script, also under a launcher such as `dunlin run`. Forked processes
share their hash seed and skip the interpreter's shutdown, so a few tests still start real interpreters.
"""

import gc
import json
import multiprocessing
import os
import runpy
import shlex
import socket
import sys
import tempfile
from contextlib import suppress
from functools import cache
from multiprocessing.connection import Connection, wait
from pathlib import Path
from threading import Lock, Thread

import numpy as np
import torch

#: The loopback interface, to which the tests restrict Gloo.
LOOPBACK = "lo0" if sys.platform == "darwin" else "lo"

_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(
    [
        "torch",
        "torch._dynamo",  # The first optimizer would import it.
        "numpy.random",
        "peft",
        "transformers.models.llama.modeling_llama",
        "dunlin.spot",
        "dunlin._parallel.loader",
        "dunlin._spot.startup",
        "pytest",
    ]
)
#: Starting a process polls all other children, and two threads must not read the same exit code.
_LOCK = Lock()


def start(function, *args):
    """Call `function(*args)` in a new process, and return the process."""
    process = _CONTEXT.Process(target=_run_function, args=(function, args))
    with _LOCK:
        process.start()
    return process


def exit_code(process):
    """Return the exit code of a process whose sentinel is ready."""
    with _LOCK:
        process.join()
        return process.exitcode


def _run_function(function, args):
    gc.freeze()  # A collection would copy every page that holds an inherited object.
    multiprocessing.set_start_method("fork", force=True)  # DataLoader workers need not import PyTorch either.
    torch.set_num_threads(1)
    # As in a new interpreter, unseeded generators differ between processes.
    torch.seed()
    np.random.seed()
    function(*args)


@cache
def forking_python():
    """Return the path of an executable that acts like `python SCRIPT [ARGUMENT]...`; see `fork_client`."""
    directory = tempfile.TemporaryDirectory()
    address, executable = Path(directory.name, "socket"), Path(directory.name, "python")
    client = [sys.executable, "-I", "-S", Path(__file__).with_name("fork_client.py"), address]
    executable.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, client))} "$@"\n')
    executable.chmod(0o700)
    listener = socket.create_server(str(address), family=socket.AF_UNIX)

    def accept_clients():
        with directory, listener:
            while True:
                Thread(target=_serve, args=(listener.accept()[0], str(executable)), daemon=True).start()

    Thread(target=accept_clients, daemon=True).start()
    return str(executable)


def _serve(client, executable):
    """Run the client's script and forward signals to it. If the client is killed, so is the script."""
    with client, client.makefile("rb", buffering=0) as reader:
        streams = [Connection(descriptor) for descriptor in socket.recv_fds(client, 1, 2)[1]]
        process = start(_run_script, json.loads(reader.readline()), streams, executable)
        for stream in streams:
            stream.close()

        while process.sentinel not in wait([client, process.sentinel]):
            if not (signal_number := reader.read(1)):
                process.kill()
                return
            with suppress(ProcessLookupError):
                os.kill(process.pid, ord(signal_number))
        with suppress(ConnectionError):
            client.sendall(f"{exit_code(process)}\n".encode())


def _run_script(request, streams, executable):
    for descriptor, stream in enumerate(streams, 1):
        os.dup2(stream.fileno(), descriptor)
        stream.close()
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.argv, sys.executable = request["argv"], executable  # Scripts that launch themselves are forked too.
    sys.path.insert(0, os.path.dirname(os.path.abspath(sys.argv[0])))
    sys.dont_write_bytecode = True
    runpy.run_path(sys.argv[0], run_name="__main__")
