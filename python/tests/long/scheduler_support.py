"""Helpers for the tests that run real cluster schedulers."""

import json
import os
import random
import shutil
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

EXAMPLES = Path(__file__).parents[3] / "examples"

#: Options that make a run on `write_ratings` converge slowly, and pause in every clock.
SLOW_TRAINING = ["--set=rate=0.001", "--slow=random:1:20"]

#: Prepares the namespaces, and keeps them until its input ends. Name resolution needs a second loopback address.
_INIT_SCRIPT = """
ip link set lo up && ip address add 127.0.0.2/8 dev lo && hostname sandbox && mount --bind "$1" /etc/hosts &&
echo ready && read -r
"""


def require(*programs):
    """Skips the test unless it can create namespaces and `programs` are installed."""
    missing = [name for name in (*programs, "unshare", "nsenter", "ip") if shutil.which(name) is None]
    if missing:
        pytest.skip(f"not on the PATH: {', '.join(missing)}")
    if os.geteuid() != 0 or subprocess.run(["unshare", "--net", "true"]).returncode != 0:
        pytest.skip("creating namespaces requires root")


class Sandbox:
    """Namespaces whose only network interface is loopback."""

    def __init__(self, init, directory):
        self._init, self.directory = init, directory
        self.variables = {"PATH": os.environ["PATH"], "HOME": str(directory)}
        self.started = []

    def command(self, *words):
        """Returns the command that runs `words` in the sandbox."""
        return ["nsenter", f"--target={self._init.pid}", "--all", "-W", str(self.directory), *map(str, words)]

    def start(self, log, *words, variables=None):
        """Starts `words`, and appends their output to the file `log`. They run as the only child of the result."""
        with open(self.directory / log, "a") as file:
            environment = {**self.variables, **(variables or {})}
            self.started.append(subprocess.Popen(self.command(*words), env=environment, stdout=file, stderr=file))
        return self.started[-1]

    def run(self, *words):
        """Runs `words`, and returns their output."""
        return subprocess.check_output(self.command(*words), env=self.variables, text=True, timeout=300).strip()

    def daemonized(self):
        """Returns the processes that have detached from their parents, and their descendants."""
        return self._init.children(recursive=True)


@contextmanager
def open_sandbox(directory, host_names):
    """Yields a `Sandbox` in which `host_names` resolve to loopback. All of its processes end with it."""
    (directory / "hosts").write_text(f"127.0.0.1 localhost sandbox {' '.join(host_names)}\n")
    unshare = ["unshare", "--net", "--uts", "--pid", "--mount-proc", "--kill-child"]
    command = [*unshare, "bash", "-c", _INIT_SCRIPT, "init", directory / "hosts"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdout.readline() == b"ready\n"
        sandbox = Sandbox(psutil.Process(parent.pid).children()[0], directory)
        try:
            yield sandbox
        finally:
            parent.stdin.close()
            for process in sandbox.started:
                process.wait(60)
            for log in sorted(directory.glob("*.log")):  # pytest shows this if the test has failed.
                print(f"--- {log.name}", *log.read_text().splitlines()[-8:], sep="\n")


def wait_for(condition, description, seconds=300):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.2)
    return result


def write_ratings(path):
    generator = random.Random(7)
    rows = (f"{generator.randrange(200)},{generator.randrange(50)},{generator.randint(1, 5)}\n" for _ in range(3000))
    path.write_text("user,item,rating\n" + "".join(rows))


def events(run, kind):
    """Returns the events of one `kind` in the run directory `run`."""
    path = run / "events.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [event for event in map(json.loads, lines) if event["event"] == kind]


def is_training(run, workers):
    """Returns whether the run has completed an epoch since it last started, which was with this many `workers`."""
    starts, evaluations = events(run, "started"), events(run, "evaluated")
    if not starts or not evaluations:
        return False
    return starts[-1]["run"]["workers"] == workers and evaluations[-1]["epochs"] > starts[-1]["resumed_epochs"]


def assert_matches_uninterrupted_run(run, ratings, epochs, seed=None):
    """Asserts that the model in `run` is bitwise identical to one that a single process trains."""
    lanes, reference = events(run, "started")[0]["run"]["lanes"], run.with_name(f"{run.name}-reference")
    options = [f"--train={ratings}", f"--lanes={lanes}", f"--epochs={epochs}", f"--out={reference}", SLOW_TRAINING[0]]
    options += [] if seed is None else [f"--seed={seed}"]
    subprocess.run(["dunlin", "train", "mf", "--quiet", *options], check=True, timeout=300)
    assert (run / "model.safetensors").read_bytes() == (reference / "model.safetensors").read_bytes()
