"""Loopback ports for tests that must know an address before its listener starts.

A port found by binding port 0 is unsafe, because the OS may assign it to any other socket once it is released. This
module instead reserves blocks of ports below the ephemeral range. A listener on the first port of a block serves as its
lock, which also excludes tests in other processes.
"""

import errno
import itertools
import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

#: The first port of each block. Workers use up to 100 ports above the leader's.
_LOCK_PORTS = range(20_000, 32_000, 128)
#: Cycling through the blocks gives the processes of a finished test time to exit.
_BLOCK_NUMBERS = itertools.count(os.getpid())


@contextmanager
def reserve_ports(count: int = 1, address: str = "127.0.0.1") -> Iterator[range]:
    """Reserve a block, and yield `count` of its ports that are free at `address`."""
    for number in itertools.islice(_BLOCK_NUMBERS, len(_LOCK_PORTS)):
        lock_port = _LOCK_PORTS[number % len(_LOCK_PORTS)]
        ports = range(lock_port + 1, lock_port + 1 + count)
        with ExitStack() as stack:
            try:
                stack.enter_context(socket.create_server(("127.0.0.1", lock_port)))
                for port in ports:
                    socket.create_server((address, port)).close()
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                continue
            yield ports
            return
    raise RuntimeError("all blocks of test ports are in use")
