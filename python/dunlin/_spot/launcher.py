"""The connection to ``dunlin spot run``. `crates/runtime/src/launcher/spot/socket.rs` describes the messages."""

from __future__ import annotations

import json
import os
import socket
from contextlib import suppress
from typing import Any

#: The time for which a message waits for a launcher that has been suspended, in seconds.
_SEND_TIMEOUT = 1.0


class Launcher:
    """The launcher of this process. Training does not depend on it, so communication errors are ignored."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(_SEND_TIMEOUT)
        self._status: dict[str, Any] = {}
        self._received = b""
        if path := os.environ.get("DUNLIN_SPOT_SOCKET"):
            with suppress(OSError):
                self._socket.connect(path)

    def close(self) -> None:
        """Disconnects."""
        self._socket.close()

    def send(self, message: dict[str, Any]) -> None:
        """Sends an event or a request."""
        with suppress(OSError):
            self._socket.settimeout(_SEND_TIMEOUT)
            self._socket.sendall(json.dumps(message).encode() + b"\n")

    def status(self) -> dict[str, Any]:
        """Returns the latest status that the launcher has sent, without waiting."""
        with suppress(OSError):
            self._socket.setblocking(False)
            while data := self._socket.recv(1 << 16):
                self._received += data
        *lines, self._received = self._received.split(b"\n")
        if lines:
            self._status = json.loads(lines[-1])
        return self._status
