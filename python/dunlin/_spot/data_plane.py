"""Carries tensors between workers through `torch.distributed`. It implements `DataPlane` of `crates/pipeline`.

Each direction between two workers has its own process group and thread, so transfers cannot wait for each other in a
cycle. The groups of an old layout are abandoned, because destroying a group waits for its unresponsive members.

Rendezvous and the announcements of transfers use Dunlin's authenticated transport, so no store server is needed.
"""

import atexit
import json
import time
from collections.abc import Callable
from datetime import timedelta
from queue import SimpleQueue
from threading import Condition, Thread
from threading import enumerate as running_threads
from typing import Any, Protocol

import torch
import torch.distributed as dist

from .vector import Vector

_CONNECT_TIMEOUT = timedelta(seconds=30)
#: How long to wait for a peer, which may be in a long pass. Heartbeats and the watchdog detect failures much sooner.
_PEER_TIMEOUT = timedelta(hours=1)
#: How long an exiting process waits for its threads, in seconds.
_EXIT_TIMEOUT = 1.0
_SENDER, _RECEIVER = 0, 1


class Link(Protocol):
    """See `DataPlaneLink` in `crates/pipeline`."""

    def host(self) -> str:
        """Returns this worker's IP address."""

    def signal(self, to: str, signal: bytes) -> None:
        """Sends a message to another worker's data plane."""

    def deliver(self, sender: str, header: bytes, vector: Vector) -> None:
        """Passes a received vector to the pipeline."""

    def report_failure(self, peer: str, cause: str) -> None:
        """Asks the leader for a new layout."""


def check_backend(backend: str, device: torch.device) -> None:
    """Raises `ValueError` if `backend` cannot carry the tensors of a model on `device`."""
    if backend == "nccl" and device.type != "cuda":
        raise ValueError(f'data_plane="nccl" needs a model on a CUDA device, but it is on {device}; use "gloo"')
    if not {"gloo": dist.is_gloo_available, "nccl": dist.is_nccl_available}[backend]():
        raise ValueError(f'this build of PyTorch lacks {backend}; use data_plane="dunlin"')


class DataPlane:
    """The process groups of one layout."""

    def __init__(self, backend: str, device: torch.device, link: Link) -> None:
        self._backend, self._device, self._link = backend, device, link
        self._channels: dict[tuple[str, int], _Channel] = {}

    def send(self, to: str, header: bytes, vector: Vector) -> None:
        """Announces a transfer, and starts it in the background."""
        channel = self._channel(to, _SENDER)
        channel.signal(header=header.hex(), numel=len(vector))
        dense = vector.dense()  # in the background, this would race with additions to a sparse chunk
        channel.tasks.put(lambda group: channel.send(group, dense))

    def handle_signal(self, sender: str, signal: bytes) -> None:
        """Handles an announcement or a rendezvous message."""
        message = json.loads(signal)
        channel = self._channel(sender, 1 - message["rank"])
        if "key" in message:
            channel.store.record(message["key"], bytes.fromhex(message["value"]))
        else:
            channel.tasks.put(lambda group: channel.receive(group, bytes.fromhex(message["header"]), message["numel"]))

    def close(self) -> None:
        """Abandons all transfers without waiting."""
        for channel in self._channels.values():
            channel.close()

    def _channel(self, peer: str, rank: int) -> "_Channel":
        if (peer, rank) not in self._channels:
            self._channels[peer, rank] = _Channel(self._backend, self._device, self._link, peer, rank)
            self._channels[peer, rank].start()
        return self._channels[peer, rank]


class _Channel(Thread):
    """One end of a group of two ranks, in which `_SENDER` sends to `_RECEIVER`."""

    def __init__(self, backend: str, device: torch.device, link: Link, peer: str, rank: int) -> None:
        super().__init__(name="dunlin-data-plane", daemon=True)
        self._backend, self._link, self._peer, self._rank = backend, link, peer, rank
        self._device = device if backend == "nccl" else torch.device("cpu")
        self.store = _RelayedStore(lambda key, value: self.signal(key=key, value=value.hex()))
        #: Functions of the process group. `None` ends the thread.
        self.tasks: SimpleQueue[Callable[[Any], None] | None] = SimpleQueue()

    def signal(self, **message: object) -> None:
        self._link.signal(self._peer, json.dumps({"rank": self._rank, **message}).encode())

    def close(self) -> None:
        self.store.close()
        self.tasks.put(None)

    def run(self) -> None:
        try:
            group = self._connect()
            while (task := self.tasks.get()) and not self.store.is_closed:
                task(group)
                del task  # it holds the tensor
        except Exception as error:  # the type depends on the backend
            self._link.report_failure(self._peer, f"{self._backend}: {error}")

    def send(self, group: Any, vector: Vector) -> None:
        if len(vector):
            group.send([vector.flatten().to(self._device)], _RECEIVER, 0).wait(_PEER_TIMEOUT)

    def receive(self, group: Any, header: bytes, numel: int) -> None:
        values = torch.empty(numel, dtype=torch.float32, device=self._device)
        if numel:
            group.recv([values], _SENDER, 0).wait(_PEER_TIMEOUT)
        self._link.deliver(self._peer, header, Vector([values]))

    def _connect(self) -> Any:
        if self._backend == "nccl":
            torch.cuda.set_device(self._device)
            return dist.ProcessGroupNCCL(self.store, self._rank, 2, dist.ProcessGroupNCCL.Options())
        options: Any = dist.ProcessGroupGloo._Options()
        # By default, Gloo listens on the address of the host name, even if the run uses only loopback.
        options._devices = [dist.ProcessGroupGloo.create_device(hostname=self._link.host())]
        options._timeout, options._threads = _CONNECT_TIMEOUT, 1
        return dist.ProcessGroupGloo(self.store, self._rank, 2, options)


class _RelayedStore(dist.Store):
    """A key-value store of which both ranks hold a copy."""

    def __init__(self, relay: Callable[[str, bytes], None]) -> None:
        super().__init__()
        self._relay, self._changed = relay, Condition()
        self._values: dict[str, bytes] = {}
        self.is_closed = False

    def record(self, key: str, value: bytes) -> None:
        with self._changed:
            self._values[key] = value
            self._changed.notify_all()

    def close(self) -> None:
        with self._changed:
            self.is_closed = True
            self._changed.notify_all()

    def set(self, key: str, value: Any) -> None:
        self.record(key, value)
        self._relay(key, value)

    def get(self, key: str) -> bytes:
        self.wait([key])
        return self._values[key]

    def check(self, keys: list[str]) -> bool:
        return all(key in self._values for key in keys)

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self.is_closed or self.check(keys), _PEER_TIMEOUT.total_seconds())
        if not self.check(keys):
            raise TimeoutError("the peer did not join the process group")


@atexit.register
def _join_threads() -> None:
    """Lets the threads end first. One that returns from PyTorch during Python's shutdown aborts the process."""
    deadline = time.monotonic() + _EXIT_TIMEOUT
    for thread in running_threads():
        if isinstance(thread, _Channel):
            thread.join(max(0.0, deadline - time.monotonic()))
