"""Runs functions as the ranks of a job. Also holds the models and data that the tests of `dunlin.join` share."""

import errno
import os
import signal
import tempfile
import time
import traceback
from contextlib import ExitStack, nullcontext
from multiprocessing.connection import wait
from pathlib import Path

import fork_server
import pytest
import torch
from device import DEVICE
from ports import reserve_ports
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

TIMEOUT = 600
#: A rank 0 that listens here appears to be on another host, because the others connect from 127.0.0.1.
REMOTE = "127.0.0.2"


class Failure(str):
    """The traceback of a rank that raised."""


def launch(function, *args, ranks=2, address="127.0.0.1", replace=False, may_fail=False, may_evict=False):
    """Return the result of `function(*args)` on each rank. A killed or evicted rank gives ``None``, unless replaced."""
    with ExitStack() as stack:
        master_port, dunlin_port = _reserve_ports_or_skip(stack, address)
        environment = {
            "MASTER_ADDR": address,
            "MASTER_PORT": str(master_port),
            "DUNLIN_PORT": str(dunlin_port),
            "DUNLIN_TEST_BASE_PORT": str(dunlin_port),
            "WORLD_SIZE": str(ranks),
            "DUNLIN_TOKEN": "a token of 16 characters",
            "GLOO_SOCKET_IFNAME": fork_server.LOOPBACK,
        }
        directory = environment["LAUNCH_DIRECTORY"] = stack.enter_context(tempfile.TemporaryDirectory())
        paths = [Path(directory, str(rank)) for rank in range(ranks)]
        running = {}

        def start(rank):
            process = fork_server.start(_run_rank, function, args, {**environment, "RANK": str(rank)}, paths[rank])
            running[process.sentinel] = (rank, process)

        try:
            for rank in range(ranks):
                start(rank)
            while running:
                ended = wait(list(running), TIMEOUT)
                assert ended, f"timed out; finished ranks: {[_result(path) for path in paths]}"
                rank, process = running.pop(ended[0])
                exit_code, result = fork_server.exit_code(process), _result(paths[rank])
                assert may_fail or not isinstance(result, Failure), f"rank {rank}: {result}"
                assert exit_code in (0, -signal.SIGKILL) or (may_evict and exit_code == 4)
                if replace and exit_code:
                    start(rank)
        finally:
            for _, process in running.values():
                process.kill()
        return [_result(path) for path in paths]


def _reserve_ports_or_skip(stack, address):
    try:
        return stack.enter_context(reserve_ports(2, address))
    except OSError as error:
        if address == REMOTE and error.errno == errno.EADDRNOTAVAIL:
            pytest.skip(f"{address} is not a loopback address (macOS: sudo ifconfig lo0 alias {address})")
        raise


def _result(path):
    return torch.load(path, weights_only=False) if path.exists() else None


def _run_rank(function, args, environment, path):
    os.environ.update(environment)
    try:
        result = function(*args)
    except Exception:
        result = Failure(traceback.format_exc())
    torch.save(result, path)


def launcher_rank():
    return int(os.environ.get("RANK", 0))


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def await_all_ranks(point="fault", *, killed=0):
    """Block until all ranks but the `killed` have reached `point` once, without using the group.

    Call it before a fault whose step matters. A rank can leave a collective before the others, and if it fails before
    they have left too, they repeat that collective without it.
    """
    directory = Path(os.environ["LAUNCH_DIRECTORY"])
    (directory / f"{launcher_rank()}.{point}").touch()
    deadline = time.monotonic() + 120
    while len(arrived := list(directory.glob(f"*.{point}"))) < int(os.environ["WORLD_SIZE"]) - killed:
        assert time.monotonic() < deadline, f"only these ranks have arrived: {[path.stem for path in arrived]}"
        time.sleep(0.01)


def await_joiner(flock, size, *, repeatedly=False):
    """Block the rendezvous host until a replacement is waiting, so that no test depends on its startup time."""
    if flock.size >= size and max(flock._session._strategy.group.members) >= flock.size:
        flock.has_waited = True  # A fast replacement can join in the step that detects the failure.
    was_below_size, flock.is_below_size = getattr(flock, "is_below_size", False), flock.size < size
    if (
        flock.is_below_size
        and flock.rank == flock._session._strategy.group.members[0]
        and not was_below_size
        and (repeatedly or not hasattr(flock, "has_waited"))
    ):
        flock.has_waited = True
        while not flock._session._strategy.group.member.has_pending_join():
            time.sleep(0.01)


class SingleProcess:
    """The reference for `dunlin.join`: plain PyTorch on the global batches."""

    rank, size = 0, 1
    loader = DataLoader
    no_sync = nullcontext

    def __init__(self, *args, **kwargs):
        pass

    def leave(self):
        """Do nothing."""


def classification(count=96):
    generator = torch.Generator().manual_seed(3)
    points = torch.randn(count, 6, generator=generator)
    labels = (points @ torch.randn(6, 3, generator=generator)).argmax(1)
    return TensorDataset(points.to(DEVICE), labels.to(DEVICE), torch.arange(count))


def mlp(*middle, width=16):
    """Return a model whose initial values differ on each rank."""
    torch.manual_seed(launcher_rank())
    return nn.Sequential(nn.Linear(6, width), *middle, nn.Tanh(), nn.Linear(width, 3)).to(DEVICE)


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


def train(model, optimizer, batches):
    for points, labels, _ in batches:
        optimizer.zero_grad()
        cross_entropy(model(points), labels).backward()
        optimizer.step()


def assert_identical(states):
    for state in states[1:]:
        torch.testing.assert_close(state, states[0], rtol=0, atol=0)
