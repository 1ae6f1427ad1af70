"""The exchange of one message per task at the start of a barrier stage.

`BarrierTaskContext.allGather` polls for its result once a second, which would add that second to every fit. The tasks
instead connect to rank 0, whose host Spark provides, at a port that the driver has chosen.
"""

from __future__ import annotations

import hmac
import ipaddress
import json
import secrets
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from .._partitions import reserve_port, resolve

_LOOPBACK = "127.0.0.1"
#: The ports for a remote rank 0, which are below the range that operating systems assign to connections.
_PORTS = range(20_000, 30_000)
#: The timeout in seconds for opening a connection, and for a message once the sender has connected.
_SOCKET_TIMEOUT = 60.0
#: The bounds in seconds of the growing interval between attempts to connect to a rank 0 that does not listen yet.
_MIN_RETRY_INTERVAL, _MAX_RETRY_INTERVAL = 0.005, 1.0
#: The maximum size of one task's message, which bounds the memory that an unauthenticated peer can use.
_MAX_MESSAGE_BYTES = 1 << 16


@dataclass(frozen=True)
class Rendezvous:
    """The settings that the driver sends to all tasks of one attempt."""

    #: The port of rank 0. If it is in use, the attempt fails, and the next one chooses another port.
    port: int
    #: The time in seconds that a task waits for the others to read their rows.
    timeout: float
    #: The name or address at which the executors reach the driver.
    driver_host: str
    #: The key that signs the messages. It is not the token, which a user may have chosen badly.
    key: bytes = field(default_factory=lambda: secrets.token_bytes(32), repr=False)

    @classmethod
    def create(cls, is_local: bool, timeout: float, driver_host: str) -> Rendezvous:
        """Chooses the port. It can be reserved only if the executors run on this machine."""
        return cls(reserve_port(_LOOPBACK) if is_local else secrets.choice(_PORTS), timeout, driver_host.strip("[]"))

    @contextmanager
    def open(self, rank: int, hosts: list[str]) -> Iterator[Group]:
        """Yields the group of the tasks, which run on `hosts`. Rank 0 starts to listen."""
        is_remote = len(set(hosts)) > 1
        # Spark reports the addresses that the driver sees, so an executor on its host can have a loopback address.
        host = self.driver_host if _is_loopback(hosts[0]) else hosts[0]
        address = (host if is_remote else _LOOPBACK, self.port)
        with ExitStack() as stack:
            server = stack.enter_context(_listen(address, is_remote)) if rank == 0 else None
            yield Group(rank, len(hosts), address, server, self.key, self.timeout)


def _is_loopback(host: str) -> bool:
    """Returns whether `host` is a loopback IP address. A name is not resolved."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _listen(address: tuple[str, int], is_remote: bool) -> socket.socket:
    """Listens at `address`.

    A host may resolve its own name to a loopback address, as Debian does. For remote peers, this then listens on all
    interfaces, like the CLI.
    """
    family, local = resolve(*address)
    if is_remote and _is_loopback(local[0]):
        local = ("", address[1])
    return socket.create_server(local, family=family, backlog=socket.SOMAXCONN)


@dataclass(frozen=True)
class Group:
    """The tasks of one attempt of a stage, as one of them sees them."""

    rank: int
    size: int
    #: The host and the port of rank 0.
    address: tuple[str, int]
    server: socket.socket | None
    key: bytes = field(repr=False)
    timeout: float

    def all_gather(self, message: Any) -> list[Any]:
        """Returns the `message` of every rank, which must be serializable as JSON.

        Rank 0 stops listening before any rank returns, so `address` is then free for the CLI.
        """
        deadline = time.monotonic() + self.timeout
        if self.server is not None:
            return self._serve(self.server, message, deadline)
        try:
            with self._connect(deadline) as connection:
                self._send(connection, [self.rank, message])
                connection.settimeout(self.timeout)
                _, messages = self._receive(connection, self.size * _MAX_MESSAGE_BYTES)
                return list(messages)
        except OSError as error:
            host, port = self.address
            raise ConnectionError(f"rank {self.rank} got no reply from rank 0 at {host}:{port}: {error}") from None

    def _connect(self, deadline: float) -> socket.socket:
        interval = _MIN_RETRY_INTERVAL
        while time.monotonic() < deadline:
            with suppress(ConnectionRefusedError):
                return socket.create_connection(self.address, _SOCKET_TIMEOUT)
            time.sleep(interval)
            interval = min(1.2 * interval, _MAX_RETRY_INTERVAL)
        raise TimeoutError("timed out")

    def _serve(self, server: socket.socket, message: Any, deadline: float) -> list[Any]:
        messages, connections = {0: message}, []
        with ExitStack() as stack:
            while len(messages) < self.size:
                if (remaining := deadline - time.monotonic()) <= 0:
                    raise TimeoutError(
                        f"rank {min(set(range(self.size)) - messages.keys())} did not connect to rank 0 within "
                        f"{self.timeout:g} seconds; if its rows take longer, raise spark.barrier.sync.timeout"
                    )
                server.settimeout(remaining)
                # A peer without the key, such as a task of another job, is ignored.
                with suppress(TimeoutError, ConnectionError), ExitStack() as pending:
                    connection = pending.enter_context(server.accept()[0])
                    connection.settimeout(min(remaining, _SOCKET_TIMEOUT))
                    rank, received = self._receive(connection, _MAX_MESSAGE_BYTES)
                    messages[rank] = received
                    connections.append(connection)
                    stack.push(pending.pop_all())
            gathered = [messages[rank] for rank in range(self.size)]
            server.close()
            for connection in connections:
                self._send(connection, [0, gathered])
        return gathered

    def _sign(self, body: bytes) -> bytes:
        return hmac.new(self.key, body, "sha256").hexdigest().encode()

    def _send(self, connection: socket.socket, value: Any) -> None:
        body = json.dumps(value).encode() + b"\n"
        connection.settimeout(_SOCKET_TIMEOUT)
        connection.sendall(self._sign(body) + b" " + body)

    def _receive(self, connection: socket.socket, max_bytes: int) -> Any:
        with connection.makefile("rb") as stream:
            signature, _, body = stream.readline(max_bytes).partition(b" ")
        if not hmac.compare_digest(signature, self._sign(body)):
            raise ConnectionError("the connection was closed, or its peer belongs to another job")
        return json.loads(body)
