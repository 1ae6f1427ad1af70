"""The program `dunlin`, which the package brings, at work for `train` in processes of its own."""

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

if TYPE_CHECKING:
    from ._cluster import Cluster, Watch
    from ._core import Labelled, TestData

#: Exit code of a run that was asked to stop.
INTERRUPTED = 3

#: The command that the CLI suggests. The options of the fix come last and, unlike those from `_flags`, have no `=`.
_CORRECTED_COMMAND = re.compile(r"; run: .*?((?: --\w+ (?:'[^']*'|[^\s'-]\S*))+)$")


def fit(
    cluster: Cluster,
    options: _core.Options,
    train: Labelled,
    test: TestData | None,
    watch: Watch | None,
    verbose: bool,
) -> _core.Trained:
    """`_core.train` on `cluster`."""
    with tempfile.TemporaryDirectory(prefix="dunlin-", dir=cluster.scratch) as folder:
        words = _flags(options)
        test_files = test[0] if isinstance(test, tuple) and isinstance(test[0], str) else None
        # The CLI splits lists at commas, so a column name with a comma cannot be passed to it.
        has_commas = any("," in value for values in options["flags"].values() for value in values)
        files = train[0] if isinstance(train[0], str) and (test is None or test_files) and not has_commas else None
        if files is not None:
            words += [f"--train={name}" for name in files.split("\n")]
            words += [f"--test={name}" for name in (test_files.split("\n") if test_files else [])]
        else:
            data = Path(folder, "data")
            _core.pack(options, train, test, data)
            words.append(f"--train={data}")
        out = Path(cluster.out or Path(folder, "run"))
        words += [f"--out={out}", "--events", "--quiet"]
        history: list[dict[str, Any]] = []

        def run(cluster: Cluster, words: list[str], watch: Watch | None) -> Run:
            with cluster.launched(words, Path(folder)) as (command, variables):
                run = Run(command, variables, history, verbose)
                run.follow(watch)
            return run

        first = last = run(cluster, [*words, *(["--resume"] if cluster.resume else [])], watch)
        if first.is_stopped and not first.record["outcome"] and (epochs := _saved(out)):
            # It was within a long clock, which is given up then: the model is that of the last checkpoint.
            words = [word for word in words if not word.startswith("--epochs=")]
            last = run(cluster.again(), [*words, "--resume", f"--epochs={epochs}"], None)
            last.record["outcome"]["reason"] = "interrupted"
        if last.code != 0 and not (last.is_stopped and last.record["outcome"]):
            raise last.error()
        if files is not None:
            for message in first.data_warnings(files, test_files):
                options["warn"](message)
        return _core.Trained.load(out, json.dumps(last.record))


def _saved(out: Path) -> int:
    """How many epochs a run has if it ends soon after its last checkpoint; 0 if there is none."""
    names = sorted(path.name for path in out.glob("checkpoints/epochs-*"))
    if not names:
        return 0
    epochs, _, clocks = names[-1].removeprefix("epochs-").partition("+")
    return max(1, int(epochs) + bool(clocks))


def _flags(options: _core.Options) -> list[str]:
    """The words for the program that say the same as `options`."""
    words = ["train", options["model"], *(f"--set={key}={value}" for key, value in options["settings"])]
    given = {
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
    }
    for name, values in options["flags"].items():
        words += ["--zero-based"] if name == "zero_based" else [f"--{name}={value}" for value in values]
    return words + [f"--{name}={value}" for name, value in given.items() if value is not None]


def program() -> str:
    """The program `dunlin` that came with this package, or else the first on the PATH."""
    schemes = [sysconfig.get_default_scheme(), sysconfig.get_preferred_scheme("user")]
    folders = [*(sysconfig.get_path("scripts", scheme) for scheme in schemes), os.environ.get("PATH", "")]
    found = shutil.which("dunlin", path=os.pathsep.join(folders))
    if found is None:
        raise FileNotFoundError("the program dunlin is neither beside Python nor on the PATH; install dunlin-ml again")
    return found


class Run:
    """The program at work, in a group of its own: a Ctrl-C is for Python, which passes it on."""

    def __init__(
        self, command: list[str], variables: dict[str, str], history: list[dict[str, Any]], verbose: bool
    ) -> None:
        self._program = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, **variables},
            start_new_session=True,
        )
        self._said: deque[str] = deque(maxlen=200)
        self._failed: BaseException | None = None
        #: A callback wanted the end.
        self.is_stopped = False
        #: As `Trained.record`.
        self.record: dict[str, Any] = {"outcome": {}, "history": history, "warnings": []}
        self.code = 0
        self._listener = Thread(target=self._listen, args=(self._program.stderr, verbose), daemon=True)
        self._listener.start()

    def _listen(self, said: IO[bytes], verbose: bool) -> None:
        for line in said:
            text = line.decode(errors="replace").rstrip()
            self._said.append(text)
            if verbose:
                print(text, file=sys.stderr)
        said.close()

    def follow(self, watch: Watch | None) -> None:
        """Tells `watch` of evaluations until the program has ended.

        Raises what `watch` raised, or the interrupt that came.
        """
        assert self._program.stdout is not None
        while True:
            try:
                for line in self._program.stdout:
                    self._hear(line, watch)
                self.code = self._program.wait()
                self._listener.join()
                break
            except BaseException as error:
                if isinstance(error, KeyboardInterrupt) and isinstance(self._failed, KeyboardInterrupt):
                    os.killpg(self._program.pid, signal.SIGKILL)
                self._failed = self._failed or error
                self._program.terminate()
        self._program.stdout.close()
        if self._failed is not None:
            raise self._failed

    def _hear(self, line: bytes, watch: Watch | None) -> None:
        if not line.startswith(b"{") or self._failed is not None:
            return
        event, history = json.loads(line), self.record["history"]
        if event["event"] == "started":
            # After a loss some epochs may come again.
            history[:] = [entry for entry in history if entry["epochs"] <= event["resumed_epochs"]]
            self.record.update({name: event["run"][name] for name in ("workers", "lanes")})
        elif event["event"] == "evaluated":
            history.append({name: event[name] for name in ("epochs", "seconds", "metrics")})
            if watch is not None and not self.is_stopped and watch(json.dumps(history[-1])):
                self.is_stopped = True
                self._program.terminate()
        elif event["event"] == "warning":
            self.record["warnings"].append(event["text"])
        elif event["event"] == "ended":
            self.record["outcome"] = event["outcome"]

    def data_warnings(self, train: str, test: str | None) -> list[str]:
        """Returns the warnings of the CLI about the training and test files, whose names are one per line."""
        train, test = (files.replace("\n", ", ") for files in (train, test or ""))
        messages = [f"{train}: {remark}" for remark in self.record["outcome"].get("data", {}).get("remarks", [])]
        messages += [line.removeprefix("dunlin: ") for line in self._said if line.startswith(f"dunlin: {test}: ")]
        return list(dict.fromkeys(messages))

    def error(self) -> BaseException:
        """What the program ended with, as the module raises it."""
        own = [line for line in self._said if line.startswith("dunlin: ")]
        text = own[-1].removeprefix("dunlin: ") if own else "\n".join(self._said) or f"exit code {self.code}"
        if self.code == 2:
            return ValueError(_CORRECTED_COMMAND.sub(r"; add\1", text))
        if self.code == INTERRUPTED:
            return KeyboardInterrupt(text)
        return OSError(text) if re.search(r"\(os error \d+\)", text) else RuntimeError(text)
