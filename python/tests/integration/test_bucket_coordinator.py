"""Spot runs that have only a bucket in MinIO, with one launcher per simulated machine."""

import contextlib
import os
import shutil
import signal
import subprocess

import dunlin
import numpy as np
import pytest
from minio_server import SECRET, serve, use_only
from ports import reserve_ports
from spot_support import fault_free_result
from test_spot_hosts import Hosts

pytestmark = pytest.mark.skipif(
    not shutil.which("minio"), reason="minio is not on the PATH; `./check integrations` installs it with micromamba"
)

TRAIN = "train mf --train synth:mf?n=3000&users=200&items=50 --lanes 2 --set rate=0.001 --strategy rotation --epochs 40"
#: Keeps the machines that will be killed from finishing: the run would take about eight seconds.
SLOW = "--slow random:1:200"


@pytest.fixture(scope="module")
def minio(tmp_path_factory):
    with reserve_ports() as (port,), serve(shutil.which("minio"), tmp_path_factory.mktemp("minio"), port) as address:
        yield address


@pytest.fixture
def machines(minio, monkeypatch, tmp_path):
    use_only(minio, monkeypatch)
    started = Hosts(tmp_path)
    monkeypatch.setenv("DUNLIN_TEST_BASE_PORT", started.free_address().split(":")[1])
    # The lease outlasts the test, so every takeover must come from finding the leader dead.
    monkeypatch.setenv("DUNLIN_TEST_TIMEOUTS", "lease=9999,settle=0.3")
    yield started
    for name in started.processes:
        kill(started, name)
    started.port_reservations.close()


def kill(machines, name):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(machines.processes[name].pid, signal.SIGKILL)
    machines.processes[name].wait()


def assert_exits(machines, name, code, message):
    assert machines.processes[name].wait(120) == code, machines.log(name)
    assert message in machines.log(name)


def test_a_built_in_model_survives_the_loss_of_its_leader_and_of_all_machines(machines):
    def start(name, flags=""):
        command = f"dunlin spot run -n 1 -- {TRAIN} {flags} --checkpoint-epochs 1 --out s3://data/mf"
        machines.start(name, *command.split())

    def wait_for_log(name, text):
        machines.wait_for(repr(text), lambda: text in machines.log(name))

    start("first", SLOW)
    wait_for_log("first", "\nepoch ")
    start("second", SLOW)
    wait_for_log("first", " 2 workers")
    kill(machines, "first")
    wait_for_log("second", "\nepoch ")
    machines.wait_for("checkpoint", lambda: dunlin._core.Trained.last_checkpoint("s3://data/mf"))
    kill(machines, "second")
    start("third")
    assert_exits(machines, "third", 0, "resuming after epoch")
    start("late")
    assert_exits(machines, "late", 0, "nothing to train")
    subprocess.run(["dunlin", *TRAIN.split(), "--quiet", "--out", "alone"], cwd=machines.directory, check=True)
    found, expected = dunlin.load("s3://data/mf"), dunlin.load(machines.directory / "alone")
    assert expected.tables
    for name in expected.tables:
        np.testing.assert_array_equal(found.table(name), expected.table(name))


def test_a_program_survives_the_loss_of_its_leader_and_of_all_machines(machines):
    def launch(name):
        machines.launch(name, "--coordinator", "s3://data/program")

    launch("first")
    machines.wait_for("election", lambda: "this machine leads" in machines.log("first"))
    launch("second")
    machines.wait_for("workers", lambda: machines.log("first").count(" joined (") == 2)
    kill(machines, "first")
    machines.wait_for("takeover", lambda: " joined (second)" in machines.log("second"))
    machines.wait_for("checkpoint", lambda: any(event["step"] for event in machines.events("saved")))
    kill(machines, "second")
    launch("third")
    assert machines.finish("third")[:3] == fault_free_result()[:3]
    assert machines.events("begun")[-1]["step"] > 0
    ledger = (machines.directory / "run/ledger.jsonl").read_bytes()
    launch("late")
    assert_exits(machines, "late", 0, "nothing to train")
    assert (machines.directory / "run/ledger.jsonl").read_bytes() == ledger


@pytest.mark.parametrize(
    ("bucket", "secret", "message"),
    [("absent", SECRET, "does not exist"), ("data", "wrong-secret", "access is denied")],
)
def test_an_unusable_bucket_is_reported_before_anything_starts(machines, monkeypatch, bucket, secret, message):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", secret)
    machines.start("only", *f"dunlin spot run -n 1 --coordinator s3://{bucket}/run -- touch started".split())
    assert_exits(machines, "only", 2, message)
    assert secret not in machines.log("only")
    assert not (machines.directory / "started").exists()
