"""Training in a `dunlin` CLI subprocess, for the cluster backends."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
from collections import deque
from pathlib import Path
from threading import Thread
from typing import IO, TYPE_CHECKING, Any

from . import _core
from ._cleanup import Cleaner

if TYPE_CHECKING:
    from ._cluster import Cluster, JsonCallback
    from ._core import LabeledInput, TestData

#: The exit code of an interrupted run.
INTERRUPTED = 3
#: The exit code of a run whose input was lost with a rank.
_INPUT_LOST = 8

#: The start of a warning on the standard error of the CLI.
_WARNING = "dunlin: warning: "

#: Matches the corrected command that a CLI error suggests, and captures the added options. They come last and, unlike
#: the other options, contain no `=`.
_CORRECTED_COMMAND = re.compile(r"; run: .*?((?: --\w+ (?:'[^']*'|[^\s'-]\S*))+)$")


class InputLostError(ValueError):
    """A failed rank had the only copy of some input data, as happens mostly during loading."""


def fit(
    cluster: Cluster,
    options: _core.Options,
    train: LabeledInput,
    test: TestData | None,
    callback: JsonCallback | None,
    verbose: bool,
) -> _core.Trained:
    """Trains on `cluster`, like `_core.train`."""
    directory = Path(tempfile.mkdtemp(prefix="dunlin-", dir=cluster.scratch)).absolute()
    with Cleaner(directory, cluster._grace_period) as cleaner:
        arguments = cli_arguments(options)
        test_files = test[0] if isinstance(test, tuple) and isinstance(test[0], str) else None
        # The CLI splits lists at commas, so a column name with a comma cannot be passed to it.
        has_commas = any("," in value for values in options["flags"].values() for value in values)
        files = train[0] if isinstance(train[0], str) and (test is None or test_files) and not has_commas else None
        if files is not None:
            arguments += [f"--train={name}" for name in files.split("\n")]
            arguments += [f"--test={name}" for name in (test_files.split("\n") if test_files else [])]
        else:
            data = directory / "data"
            _core.pack(options, train, test, data, cluster.out if cluster.resume else None)
            arguments.append(f"--train={data}")
        out = cluster.out or str(directory / "run")
        arguments += [f"--out={out}", "--events", "--quiet"]
        history: list[dict[str, Any]] = []

        def run(cluster: Cluster, arguments: list[str], callback: JsonCallback | None) -> CliProcess:
            with cluster.launched(arguments, directory) as (command, variables):
                process = CliProcess(command, variables, cleaner, history, verbose)
                process.wait(callback)
            return process

        first_process = last_process = run(cluster, [*arguments, *(["--resume"] if cluster.resume else [])], callback)
        if first_process.is_stopped and not first_process.record["outcome"] and (epochs := _checkpoint_epochs(out)):
            # The run was stopped between two synchronizations and discarded that work. Finish from its checkpoint.
            arguments = [argument for argument in arguments if not argument.startswith("--epochs=")]
            last_process = run(cluster.again(), [*arguments, "--resume", f"--epochs={epochs}"], None)
            last_process.record["outcome"]["reason"] = "interrupted"
        if last_process.exit_code != 0 and not (last_process.is_stopped and last_process.record["outcome"]):
            raise last_process.error()
        if files is not None:
            for message in first_process.data_warnings(files, test_files):
                options["warn"](message)
        return _core.Trained.load(out, json.dumps(last_process.record))


def _checkpoint_epochs(out: str) -> int:
    """Returns the epoch count at which to end a run just after its last checkpoint, or 0 if it has none."""
    name = _core.Trained.last_checkpoint(out)
    if name is None:
        return 0
    epochs, _, clocks = name.removeprefix("epochs-").partition("+")
    return max(1, int(epochs) + bool(clocks))


def cli_arguments(options: _core.Options) -> list[str]:
    """Returns the CLI arguments that are equivalent to `options`."""
    arguments = ["train", options["model"], *(f"--set={key}={value}" for key, value in options["settings"])]
    values_by_flag = {
        "lanes": options["lanes"],
        "strategy": options["strategy"],
        "epochs": options["epochs"],
        "seed": options["seed"],
        "until": options["until"],
        "seconds": options["seconds"],
        "eval-every": options["eval_every"],
        "validation": options["validation"],
        "patience": options["patience"],
        "keep": options["keep"],
        "from": options["parent"] and options["parent"].location,
    }
    for name, values in options["flags"].items():
        arguments += ["--zero-based"] if name == "zero_based" else [f"--{name}={value}" for value in values]
    return arguments + [f"--{name}={value}" for name, value in values_by_flag.items() if value is not None]


def find_cli() -> str:
    """Returns the path of the `dunlin` executable installed with this package, or else the first on the PATH."""
    schemes = [sysconfig.get_default_scheme(), sysconfig.get_preferred_scheme("user")]
    directories = [*(sysconfig.get_path("scripts", scheme) for scheme in schemes), os.environ.get("PATH", "")]
    found = shutil.which("dunlin", path=os.pathsep.join(directories))
    if found is None:
        raise FileNotFoundError(
            "dunlin executable not found in the Python environment or on the PATH; reinstall dunlin-ml"
        )
    return found


class CliProcess:
    """A running CLI process. It has its own process group, so that Python receives Ctrl-C and forwards it.

    The `cleaner` ends it if Python is killed before `wait` returns.
    """

    def __init__(
        self,
        command: list[str],
        variables: dict[str, str],
        cleaner: Cleaner,
        history: list[dict[str, Any]],
        verbose: bool,
        directory: Path | None = None,
    ) -> None:
        self._process = cleaner.start(
            command,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, **variables},
            cwd=directory,
            start_new_session=True,
        )
        self._cleaner = cleaner
        self._stderr_lines: deque[str] = deque(maxlen=200)
        self._logged_warnings: list[str] = []
        self._exception: BaseException | None = None
        #: Whether a callback asked to stop training.
        self.is_stopped = False
        #: The run record, in the format of `Trained.record`.
        self.record: dict[str, Any] = {"outcome": {}, "history": history, "warnings": []}
        self.exit_code = 0
        self._stderr_thread = Thread(target=self._read_stderr, args=(self._process.stderr, verbose), daemon=True)
        self._stderr_thread.start()

    def _read_stderr(self, stderr: IO[bytes], verbose: bool) -> None:
        for line in stderr:
            text = line.decode(errors="replace").rstrip()
            self._stderr_lines.append(text)
            if text.startswith(_WARNING):
                self._logged_warnings.append(text.removeprefix(_WARNING))
            if verbose:
                print(text, file=sys.stderr)
        stderr.close()

    def wait(self, callback: JsonCallback | None) -> None:
        """Waits for the process to exit, passing each evaluation to `callback`.

        Re-raises an exception from `callback` or a `KeyboardInterrupt` once the process has exited.
        """
        assert self._process.stdout is not None
        while True:
            try:
                for line in self._process.stdout:
                    self._handle_event(line, callback)
                self.exit_code = self._process.wait()
                self._stderr_thread.join()
                break
            except BaseException as error:
                if isinstance(error, KeyboardInterrupt) and isinstance(self._exception, KeyboardInterrupt):
                    os.killpg(self._process.pid, signal.SIGKILL)
                self._exception = self._exception or error
                self._process.terminate()
        self._cleaner.forget()
        self._process.stdout.close()
        # Warnings from before the start of training, as about absent hosts, have no event.
        remarks = self._remarks()
        logged = [text for text in self._logged_warnings if text not in remarks]
        self.record["warnings"] = list(dict.fromkeys([*self.record["warnings"], *logged]))
        if self._exception is not None:
            raise self._exception

    def _handle_event(self, line: bytes, callback: JsonCallback | None) -> None:
        if not line.startswith(b"{") or self._exception is not None:
            return
        event, history = json.loads(line), self.record["history"]
        if event["event"] == "started":
            # Recovery from a worker failure may repeat some epochs.
            history[:] = [entry for entry in history if entry["epochs"] <= event["resumed_epochs"]]
            self.record.update({name: event["run"][name] for name in ("workers", "lanes")})
        elif event["event"] == "evaluated":
            history.append({name: event[name] for name in ("epochs", "seconds", "metrics")})
            if callback is not None and not self.is_stopped and callback(json.dumps(history[-1])):
                self.is_stopped = True
                self._process.terminate()
        elif event["event"] == "warning":
            self.record["warnings"].append(event["text"])
        elif event["event"] == "ended":
            self.record["outcome"] = event["outcome"]

    def _remarks(self) -> list[str]:
        return list(self.record["outcome"].get("data", {}).get("remarks", []))

    def data_warnings(self, train: str, test: str | None) -> list[str]:
        """Returns the warnings of the CLI about the training and test files, whose names are one per line."""
        train, test = (files.replace("\n", ", ") for files in (train, test or ""))
        messages = [f"{train}: {remark}" for remark in self._remarks()]
        messages += [
            line.removeprefix("dunlin: ") for line in self._stderr_lines if line.startswith(f"dunlin: {test}: ")
        ]
        return list(dict.fromkeys(messages))

    def error(self) -> BaseException:
        """Returns the exception that the extension module would raise for the error of this process."""
        if self.exit_code < 0:
            return RuntimeError(f"the dunlin process was killed by signal {-self.exit_code}")
        messages = [line for line in self._stderr_lines if line.startswith("dunlin: ")]
        text = (
            messages[-1].removeprefix("dunlin: ")
            if messages
            else "\n".join(self._stderr_lines) or f"exit code {self.exit_code}"
        )
        if self.exit_code == 2:
            return ValueError(_CORRECTED_COMMAND.sub(r"; add\1", text))
        if self.exit_code == _INPUT_LOST:
            return InputLostError(text)
        if self.exit_code == INTERRUPTED:
            return KeyboardInterrupt(text)
        return OSError(text) if re.search(r"\(os error \d+\)", text) else RuntimeError(text)
