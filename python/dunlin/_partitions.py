"""Training on Arrow data that is already spread over the ranks.

Each rank writes its partitions as Arrow IPC files to a private directory, and runs the CLI there. All ranks pass the
same relative path, and the CLI reads the union of their files in name order. `Spool` is the per-rank entry point on
which `from_env`, Ray and Spark build.
"""

from __future__ import annotations

import itertools
import json
import operator
import os
import re
import socket
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any

from . import _core
from ._messages import warn
from ._paths import absolute

#: The subdirectories of a `Spool` that hold the training and the test data.
TRAIN, TEST = "train", "test"

#: Matches a file of a `Spool` in a message, with the row if there is one.
_FILE = re.compile(rf"\b({TRAIN}|{TEST})/part-(\d+)-\d+-(\d+)\.arrow(: row \d+)?")
#: Matches the error of the CLI if no rank has written a file.
_NO_FILES = re.compile(rf"\b({TRAIN}|{TEST}) is a directory without data files")
#: The name of each subdirectory in messages.
_DATA_NAMES = {TRAIN: "the training data", TEST: "the test data"}

#: The start of the error that the other ranks raise, after the number of the failed rank.
_FAILURE = "failed to supply its partitions"
#: The maximum number of characters of an error that is sent to the other ranks.
_MAX_REASON_LENGTH = 500


class Partitions:
    """This process's share of a dataset, for `train` with `cluster=dunlin.from_env()`.

    Parameters
    ----------
    batches
        An Arrow table or a DataFrame, or an iterable of these or of record batches, which may be empty. It is the
        partition whose index is the rank. Alternatively, a dict from partition indices to such values. The dataset
        consists of the partitions of all ranks, ordered by index, and no two ranks may use the same index. An iterator
        can be used only once, so an empty one gives a warning. If an iterable raises an exception, `train` raises it in
        that process, and a `RuntimeError` with the rank and the reason in the others.
    """

    def __init__(self, batches: Iterable[Any] | Mapping[int, Iterable[Any]]) -> None:
        self._batches = batches
        self._was_read = False

    def _read(self, rank: int) -> Iterator[tuple[int, Iterable[Any]]]:
        """Yields each partition with its index."""
        partitions = self._batches if isinstance(self._batches, Mapping) else {rank: self._batches}
        if self._was_read and any(isinstance(batches, Iterator) for batches in partitions.values()):
            raise ValueError("these Partitions hold an iterator that has already been read; create them with a new one")
        self._was_read = True
        for index, batches in partitions.items():
            yield index, _warn_if_empty(index, batches) if isinstance(batches, Iterator) else batches


def _warn_if_empty(index: int, batches: Iterator[Any]) -> Iterator[Any]:
    """Yields the `batches` of a partition. If there are none, they have probably been read already."""
    is_empty = True
    for batch in _record_batches(batches):
        is_empty = False
        yield batch
    if is_empty:
        warn(f"the iterator of partition {index} is empty or has already been read; pass [] for an empty partition")


def is_ray_dataset(data: object) -> bool:
    """Returns whether `data` is a Ray dataset, without importing Ray."""
    return isinstance(data, getattr(sys.modules.get("ray.data"), "Dataset", ()))


def is_distributed(data: object) -> bool:
    """Returns whether `data` is spread over the ranks, rather than held by the calling process."""
    return isinstance(data, Partitions) or is_ray_dataset(data)


def resolve(host: str, port: int) -> tuple[socket.AddressFamily, Any]:
    """Returns the family and the address at which to listen, which is IPv4 unless `host` has only IPv6 addresses."""
    entries = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    family, *_, address = min(entries, key=lambda entry: entry[0] != socket.AF_INET)
    return family, address


def reserve_port(host: str) -> int:
    """Returns a port on which rank 0 can listen at `host`, which is an address of this machine.

    The port is left in ``TIME_WAIT``, so the OS assigns it to no other socket for about a minute.
    """
    family, address = resolve(host, 0)
    with socket.create_server(address, family=family) as server:
        bound_host, port, *_ = server.getsockname()
        with socket.create_connection((bound_host, port), timeout=10):
            server.accept()[0].close()  # The side that closes first enters TIME_WAIT.
    return int(port)


def describe(error: BaseException) -> str:
    """Returns the type and the message of `error`."""
    return f"{type(error).__name__}: {error}"


def rank_failure(rank: int, reason: str) -> RuntimeError:
    """Returns the error that reports the `Spool.failure` of `rank` to another process."""
    return RuntimeError(f"rank {rank}: {_FAILURE}: {reason}")


@dataclass(frozen=True)
class Result:
    """The result of a run, which only rank 0 has."""

    trained: _core.Trained
    #: The warnings of the reader.
    data_warnings: list[str]


class Spool:
    """A temporary directory with the partitions of one rank. Use it as a context manager.

    If this process is killed, so is the CLI, which the other ranks then treat as a failed worker.
    Messages name the partitions instead of their files, with the scheduler's `term` for a partition.
    """

    def __init__(self, rank: int, parent: str | None = None, term: str = "partition") -> None:
        import tempfile

        from ._cleanup import Cleaner
        from ._subprocess import find_cli

        self._rank, self._term = rank, term
        #: The exception that ended `write`, if any.
        self.failure: Exception | None = None
        self._cli = os.path.abspath(find_cli())
        self._directory = Path(tempfile.mkdtemp(prefix="dunlin-", dir=parent)).absolute()
        self._cleaner = Cleaner(self._directory, grace_period=0)

    def __enter__(self) -> Spool:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Removes the directory."""
        self._cleaner.close()

    def write(self, name: str, partitions: Iterable[tuple[int, Any]]) -> None:
        """Stores `partitions`, which are indices with their batches, as this rank's share of `TRAIN` or `TEST`.

        An exception is stored in `failure`, because the other ranks would wait for this one if it exited. `train`
        reports it to them and raises it.
        """
        if self.failure is None:
            try:
                self._write(name, partitions)
            except Exception as error:
                self.failure = error

    def _write(self, name: str, partitions: Iterable[tuple[int, Any]]) -> None:
        import pyarrow

        directory = self._directory / name
        directory.mkdir()
        for index, data in partitions:
            if not hasattr(index, "__index__") or index < 0:
                raise ValueError(f"invalid partition index {index!r}: expected a non-negative integer")
            batches = (batch for batch in _record_batches(data) if batch.num_rows)
            # The rank is part of the name, because the CLI treats files with the same name as copies. It
            # reports an index that two ranks use.
            prefix = f"part-{operator.index(index)}-{self._rank}"
            # A file has one schema and one dictionary per column. The reader reconciles the files.
            for number, (_, group) in enumerate(itertools.groupby(batches, _schema_and_dictionaries)):
                first = next(group)
                with pyarrow.ipc.new_file(str(directory / f"{prefix}-{number}.arrow"), first.schema) as writer:
                    for batch in itertools.chain([first], group):
                        writer.write_batch(batch)

    def train(
        self, arguments: list[str], variables: dict[str, str], out: str | None, resume: bool, verbose: bool
    ) -> Result | None:
        """Runs this rank of the CLI with `arguments`, and returns the result on rank 0.

        `variables` holds the world size, the address of rank 0 and the token, unless the environment has them.
        """
        import shutil

        if self.failure is None:
            return self._run(arguments, variables, out, resume, verbose)
        # The CLI joins the run and ends all ranks with this error, which they read from one line of its output.
        reason = "".join(char if char.isprintable() else " " for char in describe(self.failure)[:_MAX_REASON_LENGTH])
        with suppress(Exception):
            shutil.rmtree(self._directory / TRAIN, ignore_errors=True)  # The disk may be full.
            (self._directory / TRAIN).mkdir()
            self._run(arguments, {**variables, "DUNLIN_INPUT_ERROR": f"{_FAILURE}: {reason}"}, out, resume, False)
        raise self.failure

    def _run(
        self, arguments: list[str], variables: dict[str, str], out: str | None, resume: bool, verbose: bool
    ) -> Result | None:
        from ._subprocess import CliProcess

        sources = [name for name in (TRAIN, TEST) if (self._directory / name).exists()]
        command = [self._cli, *arguments, *(f"--{name}={name}" for name in sources), "--cluster=env", "--quiet"]
        run_directory = absolute(out or str(self._directory / "run"))
        if out is None:
            command.append("--exports=off")
        if self._rank == 0:
            command += [f"--out={run_directory}", "--events", *(["--resume"] if resume else [])]
        variables = {**variables, "DUNLIN_PARTITIONS": "1"}
        process = CliProcess(command, variables, self._cleaner, [], verbose, self._directory)
        process.wait(None)
        if process.exit_code != 0:
            error = process.error()
            error.args = (self._name_partitions(str(error)),)
            raise error
        if self._rank != 0:
            return None
        trained = _core.Trained.load(run_directory, json.dumps(process.record))
        return Result(trained, list(map(self._name_partitions, process.data_warnings(TRAIN, TEST))))

    def _name_partitions(self, message: str) -> str:
        def name(match: re.Match[str]) -> str:
            source, index, number, row = match.groups("")
            partition = f"{self._term} {index} of {_DATA_NAMES[source]}"
            # Rows are counted from the start of the file, so only those of the first file match the partition's.
            return partition + row if number == "0" else f"a later batch of {partition}"

        message = _NO_FILES.sub(lambda match: f"{_DATA_NAMES[match[1]]} has no rows", message)
        return _FILE.sub(name, message)


def _record_batches(data: Any) -> Iterator[Any]:
    import pyarrow

    def is_table(value: Any) -> bool:
        return hasattr(value, "__arrow_c_stream__")

    for item in [data] if is_table(data) else data:
        if isinstance(item, pyarrow.RecordBatch):
            yield item
        elif is_table(item):
            yield from pyarrow.RecordBatchReader.from_stream(item)
        else:
            raise TypeError(
                f"expected Arrow record batches or tables, got {type(item).__name__}; convert with pyarrow.table()"
            )


def _schema_and_dictionaries(batch: Any) -> tuple[Any, list[Any]]:
    return batch.schema, [dictionary for column in batch.columns for dictionary in _dictionaries(column)]


def _dictionaries(array: Any) -> Iterator[Any]:
    """Yields the dictionaries of an Arrow array, including those in its lists, maps and structs."""
    import pyarrow

    if isinstance(array, pyarrow.DictionaryArray):
        yield array.dictionary
    elif isinstance(array, pyarrow.StructArray):
        for index in range(array.type.num_fields):
            yield from _dictionaries(array.field(index))
    elif hasattr(array, "values"):
        yield from _dictionaries(array.values)
