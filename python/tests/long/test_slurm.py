"""Runs `examples/slurm.sbatch` and other jobs on a real Slurm cluster, whose three nodes share a sandbox."""

import os
import signal
from contextlib import suppress

import psutil
import pytest
from scheduler_support import (
    EXAMPLES,
    SLOW_TRAINING,
    assert_matches_uninterrupted_run,
    events,
    is_training,
    open_sandbox,
    require,
    wait_for,
    write_ratings,
)

NODES = ["n1", "n2", "n3"]

CONFIGURATION = """
ClusterName=test
SlurmctldHost=sandbox(127.0.0.1)
SlurmUser=root
AuthType=auth/munge
AuthInfo=socket={directory}/munge.socket,cred_expire=20
StateSaveLocation={directory}/state
SlurmdSpoolDir={directory}/spool-%n
SlurmctldPidFile={directory}/slurmctld.pid
SlurmdPidFile={directory}/slurmd-%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
MpiDefault=none
MailProg=/bin/true
MessageTimeout=60
PropagateResourceLimits=NONE
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=2
NodeName=n[1-3] NodeHostname=sandbox NodeAddr=127.0.0.1 Port=[16901-16903] CPUs=2
PartitionName=all Nodes=ALL Default=YES State=UP
"""


@pytest.fixture
def slurm(tmp_path):
    """Yields a sandbox with an idle cluster and `ratings.csv`."""
    require("munged", "slurmctld", "slurmd", "sbatch", "openssl")
    write_ratings(tmp_path / "ratings.csv")
    (tmp_path / "slurm.conf").write_text(CONFIGURATION.format(directory=tmp_path))
    (tmp_path / "munge.key").write_bytes(os.urandom(128))
    with open_sandbox(tmp_path, NODES) as sandbox:
        sandbox.variables["SLURM_CONF"] = str(tmp_path / "slurm.conf")
        files = [f"--{kind}-file={tmp_path}/munge.{kind}" for kind in ("key", "pid", "seed")]
        sandbox.start("munged.log", "munged", "--foreground", "--force", f"--socket={tmp_path}/munge.socket", *files)
        wait_for((tmp_path / "munge.socket").exists, "munged")
        sandbox.start("slurmctld.log", "slurmctld", "-D")
        for node in NODES:
            sandbox.start(f"{node}.log", "slurmd", "-D", "-N", node)
        wait_for(lambda: sandbox.run("sinfo", "--noheader", "--format=%D %T") == "3 idle", "idle nodes")
        yield sandbox


def submit(slurm, *arguments):
    """Submits a job on all nodes, and returns its ID."""
    return slurm.run("sbatch", "--parsable", "--nodes=3", "--output=job.log", *arguments)


def submit_example(slurm, epochs):
    """Submits the example script, and returns the job's ID once it is training. `run.toml` sets the epochs."""
    write_run_file(slurm, epochs)
    job = submit(slurm, EXAMPLES / "slurm.sbatch", "run.toml", "--out=run", *SLOW_TRAINING)
    wait_for(lambda: is_training(slurm.directory / "run", 3), "training")
    return job


def write_run_file(slurm, epochs):
    (slurm.directory / "run.toml").write_text(f'model = "mf"\ntrain = "ratings.csv"\nepochs = {epochs}\n')


def field(slurm, job, name):
    words = slurm.run("scontrol", "show", "job", job).split()
    return next(word.removeprefix(f"{name}=") for word in words if word.startswith(f"{name}="))


def final_state(slurm, job):
    """Waits for the job to end, and returns its state and exit code."""
    wait_for(lambda: field(slurm, job, "JobState") not in ("PENDING", "RUNNING", "COMPLETING"), "the job to end")
    return field(slurm, job, "JobState"), field(slurm, job, "ExitCode")


def kill_task(slurm, rank):
    for process in slurm.daemonized():
        with suppress(psutil.NoSuchProcess):
            if process.name() == "dunlin" and process.environ()["SLURM_PROCID"] == str(rank):
                return process.kill()
    raise AssertionError(f"rank {rank} is not running")


def test_example_checkpoints_before_the_time_limit_and_resumes_after_a_requeue(slurm):
    job, run = submit_example(slurm, 10**6), slurm.directory / "run"
    slurm.run("scontrol", "update", f"JobId={job}", "TimeLimit=2")  # The warning signal is now due.
    wait_for(lambda: field(slurm, job, "JobState") == "PENDING", "the requeue")
    (end,) = events(run, "ended")
    assert end["outcome"]["reason"] == "interrupted"
    epochs = end["outcome"]["epochs"]
    write_run_file(slurm, epochs + 3)
    slurm.run("scontrol", "update", f"JobId={job}", "TimeLimit=60")
    assert final_state(slurm, job) == ("COMPLETED", "0:0")
    assert [start["resumed_epochs"] for start in events(run, "started")] == [0, epochs]
    assert_matches_uninterrupted_run(run, slurm.directory / "ratings.csv", epochs + 3)


def test_example_survives_a_killed_task_and_a_failed_node(slurm):
    job, run = submit_example(slurm, 150), slurm.directory / "run"
    kill_task(slurm, 1)
    wait_for(lambda: is_training(run, 2), "recovery")
    slurm.run("scontrol", "update", "NodeName=n3", "State=DOWN", "Reason=test")
    assert final_state(slurm, job) == ("COMPLETED", "0:0")
    assert [start["run"]["workers"] for start in events(run, "started")] == [3, 2, 1]
    assert_matches_uninterrupted_run(run, slurm.directory / "ratings.csv", 150)


def test_canceled_example_is_not_requeued(slurm):
    job = submit_example(slurm, 10**6)
    slurm.run("scancel", job)
    assert final_state(slurm, job)[0] == "CANCELLED"
    assert field(slurm, job, "Restarts") == "0"


def test_concurrent_steps_train_separately(slurm):
    slurm.variables["DUNLIN_TOKEN"] = os.urandom(16).hex()
    step = f"srun --overlap dunlin train mf --train ratings.csv --cluster env --epochs 20 {' '.join(SLOW_TRAINING)}"
    job = submit(slurm, f"--wrap={step} --seed 1 --out 1 & {step} --seed 2 --out 2 && wait $!")
    assert final_state(slurm, job) == ("COMPLETED", "0:0")
    for seed in (1, 2):
        run = slurm.directory / str(seed)
        assert [start["run"]["workers"] for start in events(run, "started")] == [3]
        assert_matches_uninterrupted_run(run, slurm.directory / "ratings.csv", 20, seed)


def test_spot_run_checkpoints_when_all_of_its_processes_are_signaled(slurm):
    train = f"train mf --train ratings.csv --lanes 2 --epochs 1000000 --out run {' '.join(SLOW_TRAINING)}"
    job = submit(slurm, "--nodes=1", f"--wrap=srun dunlin spot run --notice slurm --workers 2 -- {train}")
    run = slurm.directory / "run"
    wait_for(lambda: is_training(run, 2), "training")
    # Whether Slurm signals the descendants of a task depends on its configuration.
    for process in slurm.daemonized():
        if process.name() == "dunlin":
            process.send_signal(signal.SIGUSR1)
    assert final_state(slurm, job) == ("FAILED", "3:0")
    assert events(run, "checkpoint")
    assert not [event for event in events(run, "failed") if "closed" in event["text"]]
