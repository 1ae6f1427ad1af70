"""Carries tensors between workers through `torch.distributed`. It implements `DataPlane` of `crates/pipeline`.

Each direction between two workers has its own process group and thread, so transfers cannot wait for each other in a
cycle. The groups of an old layout are abandoned, because destroying a group waits for its unresponsive members.

Rendezvous and the announcements of transfers use Dunlin's authenticated transport, so no store server is needed.

An NCCL kernel occupies the GPU until the peer has launched its own, and blocks the CUDA calls that synchronize the
device, such as loading a module. Two workers that send to each other could therefore deadlock. A worker thus runs one
NCCL transfer at a time, and launches it only after both peers have confirmed over Gloo that it is their next.
"""

import atexit
import json
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from ipaddress import ip_address
from queue import SimpleQueue
from threading import Condition, Lock, Thread
from threading import enumerate as running_threads
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from .vector import Vector

_CONNECT_TIMEOUT = timedelta(seconds=30)
#: How long to wait for a peer, which may be in a long pass. Heartbeats and the watchdog detect failures much sooner.
_PEER_TIMEOUT = timedelta(hours=1)
#: How long an exiting process waits for its threads, in seconds.
_EXIT_TIMEOUT = 1.0
#: An NCCL transfer fails after this many seconds, plus the time that its size takes at this rate. It may first have to
#: wait for the kernels that either worker has queued.
_TRANSFER_TIMEOUT, _MIN_BYTES_PER_SECOND = 300.0, 1e6
_POLL_SECONDS = 1e-4
#: The rank that sends in a channel. The other receives.
_SENDER = 0


class Link(Protocol):
    """See `DataPlaneLink` in `crates/pipeline`."""

    def name(self) -> str:
        """Returns the name by which other workers know this one."""

    def host(self) -> str:
        """Returns this worker's IP address or host name."""

    def signal(self, to: str, signal: bytes) -> None:
        """Sends a message to another worker's data plane."""

    def deliver(self, sender: str, header: bytes, vector: Vector) -> None:
        """Passes a received vector to the pipeline."""

    def report_failure(self, peer: str, cause: str) -> None:
        """Asks the leader for a new layout."""


def check_backend(backend: str, device: torch.device, workers_per_gpu: int) -> None:
    """Raises `ValueError` if `backend` cannot carry the tensors of a model on `device`."""
    if backend == "nccl" and device.type != "cuda":
        raise ValueError(f'data_plane="nccl" needs a model on a CUDA device, but it is on {device}; use "gloo"')
    if backend == "nccl" and workers_per_gpu > 1 and "NCCL_HOSTID" not in os.environ:  # that sets them apart
        raise ValueError(
            f'data_plane="nccl" needs a GPU for each worker, but {workers_per_gpu} workers share one; lower --workers, '
            "or use another data plane"
        )
    if not {"gloo": dist.is_gloo_available, "nccl": dist.is_nccl_available}[backend]():
        raise ValueError(f'this build of PyTorch lacks {backend}; use data_plane="dunlin"')
    if backend == "nccl" and not hasattr(dist.ProcessGroupNCCL, "abort"):
        raise ValueError(f'PyTorch {torch.__version__} cannot abort NCCL transfers; upgrade it, or use "gloo"')


class DataPlane:
    """The process groups of one layout."""

    def __init__(self, backend: str, device: torch.device, link: Link) -> None:
        self._backend, self._device, self._link = backend, device, link
        self._channels: dict[tuple[str, int], _Channel] = {}
        self._nccl_lock = Lock()
        if backend == "nccl":
            _configure_nccl(link.host())

    def send(self, to: str, header: bytes, vector: Vector) -> None:
        """Announces a transfer, and starts it in the background."""
        channel = self._channel(to, _SENDER)
        channel.signal(header=header.hex(), numel=len(vector))
        dense = vector.dense()  # in the background, this would race with additions to a sparse chunk
        channel.tasks.put(lambda: channel.send(dense))

    def handle_signal(self, sender: str, signal: bytes) -> None:
        """Handles an announcement or a rendezvous message."""
        message = json.loads(signal)
        channel = self._channel(sender, 1 - message["rank"])
        if "key" in message:
            channel.store.record(message["key"], bytes.fromhex(message["value"]))
        else:
            channel.tasks.put(lambda: channel.receive(bytes.fromhex(message["header"]), message["numel"]))

    def close(self) -> None:
        """Abandons all transfers without waiting."""
        for channel in self._channels.values():
            channel.close()

    def _channel(self, peer: str, rank: int) -> "_Channel":
        if (peer, rank) not in self._channels:
            self._channels[peer, rank] = (
                _NcclChannel(self._link, peer, rank, self._device, self._nccl_lock)
                if self._backend == "nccl"
                else _Channel(self._link, peer, rank, torch.device("cpu"))
            )
            self._channels[peer, rank].start()
        return self._channels[peer, rank]


def _configure_nccl(host: str) -> None:
    # Otherwise, PyTorch's watchdog would end this process when a peer fails.
    os.environ.update(TORCH_NCCL_BLOCKING_WAIT="1", TORCH_NCCL_ASYNC_ERROR_HANDLING="0")
    with suppress(ValueError):  # a worker uses a host name only if other hosts connect to it
        if ip_address(host).is_loopback:  # by default, NCCL prefers any other interface
            os.environ.setdefault("NCCL_SOCKET_IFNAME", "=lo")


class _Channel(Thread):
    """One end of a Gloo group of two ranks, of which one sends to the other."""

    _BACKEND = "gloo"

    def __init__(self, link: Link, peer: str, rank: int, device: torch.device) -> None:
        super().__init__(name="dunlin-data-plane", daemon=True)
        self._link, self._peer, self._rank, self._device = link, peer, rank, device
        self._gloo: Any = None
        self.store = _RelayedStore(lambda key, value: self.signal(key=key, value=value.hex()))
        #: The transfers to run. `None` ends the thread.
        self.tasks: SimpleQueue[Callable[[], None] | None] = SimpleQueue()

    def signal(self, **message: object) -> None:
        self._link.signal(self._peer, json.dumps({"rank": self._rank, **message}).encode())

    def close(self) -> None:
        self.store.close()
        self.tasks.put(None)

    def run(self) -> None:
        try:
            self._connect()
            while (task := self.tasks.get()) and not self.store.is_closed:
                task()
                del task  # it holds the tensor
        except Exception as error:  # the type depends on the backend
            self._link.report_failure(self._peer, f"{self._BACKEND}: {error}")
        finally:
            self._disconnect()

    def send(self, vector: Vector) -> None:
        if len(vector):
            self._transfer(vector.flatten().to(self._device))

    def receive(self, header: bytes, numel: int) -> None:
        values = torch.empty(numel, dtype=torch.float32, device=self._device)
        if numel:
            self._transfer(values)
        self._link.deliver(self._peer, header, Vector([values]))

    def _connect(self) -> None:
        options: Any = dist.ProcessGroupGloo._Options()
        # By default, Gloo listens on the address of the host name, even if the run uses only loopback.
        options._devices = [dist.ProcessGroupGloo.create_device(hostname=self._link.host())]
        options._timeout, options._threads = _CONNECT_TIMEOUT, 1
        self._gloo = dist.ProcessGroupGloo(self.store, self._rank, 2, options)

    def _disconnect(self) -> None:
        self._gloo = None

    def _transfer(self, values: Tensor) -> None:
        self._start(self._gloo, values, _SENDER).wait(_PEER_TIMEOUT)

    def _start(self, group: Any, values: Tensor, source: int) -> Any:
        """Starts to copy `values` from the rank `source` to the other, and returns the `Work`."""
        return (group.send if self._rank == source else group.recv)([values], 1 - self._rank, 0)


class _NcclChannel(_Channel):
    """A channel that transfers with NCCL while it holds `lock`, and uses its Gloo group to agree on the time."""

    _BACKEND = "nccl"

    def __init__(self, link: Link, peer: str, rank: int, device: torch.device, lock: Lock) -> None:
        super().__init__(link, peer, rank, device)
        self._lock = lock
        self._nccl: Any = None
        #: The rank that takes its lock first. Taking the locks in the order of the workers' names avoids a deadlock.
        self._first = rank if link.name() < peer else 1 - rank

    def _connect(self) -> None:
        super()._connect()
        torch.cuda.set_device(self._device)
        self._nccl = dist.ProcessGroupNCCL(self.store, self._rank, 2, dist.ProcessGroupNCCL.Options())

    def _disconnect(self) -> None:
        super()._disconnect()
        with self._lock:  # aborting synchronizes the device, so another channel's kernel must end first
            self._abort()

    def _abort(self) -> None:
        """Frees the NCCL group, and ends a kernel that waits for a failed peer."""
        group, self._nccl = self._nccl, None
        if group is not None:
            group.abort()

    def _transfer(self, values: Tensor) -> None:
        with self._both_locks():
            work = self._start(self._nccl, values, _SENDER)
            deadline = time.monotonic() + _TRANSFER_TIMEOUT + values.nbytes / _MIN_BYTES_PER_SECOND
            # An earlier `wait` could not be interrupted, and would make the model's kernels wait for the transfer.
            while not work.is_completed():
                if self.store.is_closed or time.monotonic() > deadline:
                    self._abort()
                    raise TimeoutError("the transfer did not finish")
                time.sleep(_POLL_SECONDS)
            work.wait()

    @contextmanager
    def _both_locks(self) -> Iterator[None]:
        """Holds this worker's lock, and returns once the peer holds its own for the same transfer."""

        def confirm(source: int) -> None:
            self._start(self._gloo, torch.zeros(1, device="cpu"), source).wait(_PEER_TIMEOUT)

        # The peer may still be computing, so take no lock before it has reached this transfer.
        confirm(1 - self._first)
        if self._rank != self._first:
            confirm(self._first)
        with self._lock:
            if self._rank == self._first:
                confirm(self._first)
            confirm(1 - self._first)
            yield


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

    def clone(self) -> "_RelayedStore":
        return self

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
