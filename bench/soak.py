"""Measures the goodput of a spot run that has only a bucket, while one of its machines fails at regular intervals.

usage: soak.py DUNLIN {kill,pause,partition} [--minutes 60]

Needs root, iproute2 and `minio`. The machines and MinIO run in new network namespaces, which no packet leaves. Workers
sleep instead of computing, so that two cores can stand in for the cluster. Goodput is the rate of new epochs, relative
to that before the first fault. Each epoch counts only for the share of the machines that took part in it. That is
conservative, because a worker sleeps once per lane and so already slows down. At the end, the model is compared with
that of a run without faults.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import re
import secrets
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "python/tests/integration"))
from minio_server import client_variables, request, serve
from namespaces import SUBNET, enter_network, ip

MACHINES = 4
TRAIN = f"train mf --train synth:mf?n=3000&users=200&items=50 --lanes {MACHINES} --set rate=0.001 --strategy rotation"
RUN = "s3://data/run"
#: The time without faults in which the reference rate is measured.
BASELINE_SECONDS = 60


class Cluster:
    """The launchers of all machines, and the progress that their logs show."""

    def __init__(self, dunlin: str, checkpoint_seconds: float) -> None:
        flags = f"--epochs 1000000 --slow random:1:150 --checkpoint-seconds {checkpoint_seconds} --out {RUN}"
        self._command = [dunlin, *f"spot run -n 1 -- {TRAIN} {flags}".split()]
        self.leader, self.epochs, self.weighted_epochs = 0, 0, 0.0
        self.launchers = [self.start(machine) for machine in range(MACHINES)]

    def start(self, machine: int) -> subprocess.Popen[str]:
        """Starts the launcher of a machine, in its own process group."""
        command = ["ip", "netns", "exec", f"m{machine}", *self._command]
        launcher = subprocess.Popen(command, stderr=subprocess.PIPE, text=True, start_new_session=True)
        threading.Thread(target=self._follow, args=(machine, launcher), daemon=True).start()
        return launcher

    def _follow(self, machine: int, launcher: subprocess.Popen[str]) -> None:
        workers = 0
        for line in launcher.stderr or ():
            if match := re.match(r"training .* (\d+) workers?,", line):
                workers, self.leader = int(match[1]), machine
            if match := re.match(r"epoch +(\d+) ", line):
                self.weighted_epochs += max(int(match[1]) - self.epochs, 0) * workers / MACHINES
                self.epochs = max(self.epochs, int(match[1]))
            elif not line.startswith("checkpoint"):
                print(f"{time.monotonic():.1f} machine {machine}: {line}", end="", file=sys.stderr)

    def send(self, machine: int, signum: int) -> None:
        """Signals all processes of a machine."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.launchers[machine].pid, signum)

    def inject(self, fault: str, machine: int, seconds: float) -> None:
        """Kills and restarts a machine, or pauses or disconnects it for `seconds`."""
        print(f"{time.monotonic():.1f} {fault} machine {machine}", file=sys.stderr)
        if fault == "kill":
            self.send(machine, signal.SIGKILL)
            self.launchers[machine].wait()
            self.launchers[machine] = self.start(machine)
        elif fault == "pause":
            self.send(machine, signal.SIGSTOP)
            time.sleep(seconds)
            self.send(machine, signal.SIGCONT)
        else:
            ip(f"link set port{machine} nomaster")
            time.sleep(seconds)
            ip(f"link set port{machine} master bridge0")


def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, float]:
    """Measures the rate of epochs without faults, and then with them."""
    deadline = time.monotonic() + 300
    while cluster.epochs < 20:
        if time.monotonic() > deadline:
            sys.exit("training did not start")
        time.sleep(0.1)
    first_epochs = cluster.epochs
    time.sleep(BASELINE_SECONDS)
    baseline_rate = (cluster.epochs - first_epochs) / BASELINE_SECONDS
    start, first_weighted, victims = time.monotonic(), cluster.weighted_epochs, random.Random(options.seed)
    faults, leader_faults = int(options.minutes * 60 / options.every), 0
    for number in range(1, faults + 1):
        machine = victims.randrange(MACHINES)
        leader_faults += machine == cluster.leader
        cluster.inject(options.fault, machine, options.duration)
        time.sleep(max(start + number * options.every - time.monotonic(), 0))
    goodput = (cluster.weighted_epochs - first_weighted) / (time.monotonic() - start) / baseline_rate
    exited = sum(launcher.poll() is not None for launcher in cluster.launchers)
    return {"faults": faults, "leader_faults": leader_faults, "exited_machines": exited, "goodput": round(goodput, 3)}


def is_identical(dunlin: str, epochs: int, address: str, scratch: Path) -> bool:
    """Finishes the run after `epochs`, and compares its model with that of a run without faults."""

    def run(arguments: str) -> None:
        subprocess.run([dunlin, *arguments.split()], check=True, stdout=subprocess.DEVNULL)

    run(f"{TRAIN} --epochs {epochs} --quiet --out {RUN} --resume --cluster threads --workers 1")
    run(f"{TRAIN} --epochs {epochs} --quiet --out {scratch}/reference")
    (model,) = (scratch / "disk/data/run/files").glob("model.*")  # MinIO keeps a directory for each prefix
    _, stored = request(address, "GET", f"/data/run/files/{model.name}/model.safetensors")
    return stored == (scratch / "reference/model.safetensors").read_bytes()


def main() -> None:
    """Runs one experiment and prints its result as JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dunlin", help="the executable")
    parser.add_argument("fault", choices=["kill", "pause", "partition"])
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--every", type=float, default=30, help="seconds between faults")
    parser.add_argument("--duration", type=float, default=20, help="seconds that a pause or partition lasts")
    parser.add_argument("--checkpoint-seconds", type=float, default=2)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    enter_network(MACHINES)
    with tempfile.TemporaryDirectory() as scratch, serve("minio", Path(scratch), host=f"{SUBNET}.254") as address:
        for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
            del os.environ[name]
        os.environ.update(client_variables(address), DUNLIN_TOKEN=secrets.token_hex(16), TMPDIR=scratch)
        cluster = Cluster(options.dunlin, options.checkpoint_seconds)
        result = measure(cluster, options)
        for machine in range(MACHINES):
            cluster.send(machine, signal.SIGKILL)
        result["identical"] = is_identical(options.dunlin, cluster.epochs + 5, address, Path(scratch))
    print(json.dumps({"fault": options.fault, "epochs": cluster.epochs, **result}))


if __name__ == "__main__":
    main()
