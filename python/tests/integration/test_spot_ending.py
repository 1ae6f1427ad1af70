"""Failures and signals between the last step and the end of a script, which is when it saves its result."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from dunlin import spot
from dunlin._spot.replica import Replica
from fork_server import forking_python
from ports import reserve_ports
from spot_support import classifier, launch


def train(directory, stop_step, **options):
    program = classifier()
    settings = {"optimizer": program.optimizer, "global_batch": 12, "steps": 8, "out": directory / "run", **options}
    callbacks = [lambda progress: progress.step == stop_step]
    result = spot.train(
        program.model, program.loss, program.data, validation=program.data, callbacks=callbacks, **settings
    )
    weights = [weight.tolist() for weight in program.model.parameters()]
    return [result.steps, result.validation_losses[result.steps], weights]


def main(directory, ending, stop_step):
    """Trains and prints the result. The first leader then kills itself, or waits for a file before it exits."""
    is_second_phase = ending == "phases" and (directory / "trained").exists()
    options = {"steps": 11} if is_second_phase else {}
    print(json.dumps(train(directory, stop_step, stages=2, **options)), flush=True)
    with suppress(FileExistsError):
        (directory / "trained").touch(exist_ok=False)
        if ending != "wait":
            os.kill(os.getpid(), signal.SIGKILL)
        wait_for(directory / "signaled")
        assert not (directory / "signaled").read_text(), "the save has failed"
    (directory / "saved").touch()


def fail_in_checkpoint(directory, stop_step):
    """Trains and prints the result. The first leader fails in the final checkpoint.

    If there are two machines, the first one supplies no worker, and fails as a whole.
    """
    is_first_machine, serialize = os.environ.get("MACHINE") == "first", Replica.serialize
    if is_first_machine and os.environ["DUNLIN_SPOT_ROLE"] == "work":
        return wait_for(directory / "failed")

    def serialize_or_fail(replica, index):
        ledger = directory / "run" / "ledger.jsonl"
        if ledger.exists() and '"ended"' in ledger.read_text() and not (directory / "failed").exists():
            if is_first_machine:
                os.kill(os.getppid(), signal.SIGKILL)
            (directory / "failed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return serialize(replica, index)

    Replica.serialize = serialize_or_fail
    return print(json.dumps(train(directory, stop_step, stages=1)))


def fail_in_second_checkpoint(directory: Path) -> None:
    """The first leader fails after training. The second trains further, and fails in its final checkpoint."""
    serialize = Replica.serialize

    def serialize_or_fail(replica: Replica, index: int) -> object:
        endings = (directory / "run" / "ledger.jsonl").read_text().count('"ended"')
        if endings == 2 and not (directory / "failed").exists():
            (directory / "failed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return serialize(replica, index)

    if not (directory / "trained").exists():
        train(directory, 0, stages=1)
        (directory / "trained").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    Replica.serialize = serialize_or_fail
    print(json.dumps(train(directory, 0, stages=1, steps=11)))


def assert_only_the_last_step_was_repeated(directory):
    """The workers were not told that the last step was committed."""
    assert (directory / "failed").exists()
    lines = map(json.loads, (directory / "run" / "ledger.jsonl").read_text().splitlines())
    *steps, repeated = [line["step"] for line in lines if line["event"] == "step"]
    assert steps == list(range(repeated + 1))


def wait_for(path):
    deadline = time.monotonic() + 120
    while not path.exists():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.fixture
def flags(tmp_path, has_coordinator):
    with reserve_ports() as (port,):
        yield [f"--coordinator=file://{tmp_path}/election", f"--listen=127.0.0.1:{port}"] * has_coordinator


@pytest.mark.parametrize(("has_coordinator", "stop_step"), [(True, 0), (False, 3)])
def test_a_leader_that_is_killed_after_training_saves_the_same_result(tmp_path, flags, stop_step):
    result = launch(__file__, tmp_path, "kill", stop_step, workers=2, flags=flags)
    first, second = result.stdout.splitlines()
    assert first == second
    assert (json.loads(first)[0] < 8) == bool(stop_step)
    assert (tmp_path / "saved").exists()
    assert "its callbacks have lost what they kept" in result.stderr
    assert "nothing was trained" not in result.stderr


@pytest.mark.parametrize("has_coordinator", [True])
def test_a_restart_that_skips_the_finished_call_trains_the_next_one_fully(tmp_path, flags):
    lines = launch(__file__, tmp_path, "phases", 0, workers=2, flags=flags).stdout.splitlines()
    assert [json.loads(line)[0] for line in lines] == [8, 11]


@pytest.mark.parametrize(("has_coordinator", "stop_step"), [(False, "0"), (True, "3")])
def test_sigterm_lets_a_finished_script_save(tmp_path, flags, stop_step):
    script = [forking_python(), __file__, tmp_path, "wait", stop_step]
    command = ["dunlin", "spot", "run", "--workers=2", *flags, "--", *script]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as launcher:
        try:
            wait_for(tmp_path / "trained")
            launcher.terminate()
            assert any("training has finished" in line or "leaving the run" in line for line in launcher.stderr)
        finally:
            (tmp_path / "signaled").touch()
        assert launcher.wait(120) == 0
    assert (tmp_path / "saved").exists()


@pytest.mark.parametrize("stop_step", [0, 3])
def test_local_workers_outlive_a_leader_that_is_killed_in_the_final_checkpoint(tmp_path, stop_step):
    result = json.loads(launch(__file__, tmp_path, "checkpoint", stop_step, workers=1).stdout)
    assert_only_the_last_step_was_repeated(tmp_path)
    assert result[2] == train(tmp_path / "alone", 0, steps=result[0])[2]


@pytest.mark.parametrize("has_coordinator", [False, True])
def test_local_workers_also_outlive_a_restarted_leader_in_its_final_checkpoint(
    tmp_path: Path, flags: list[str]
) -> None:
    result = json.loads(launch(__file__, tmp_path, "second checkpoint", 0, workers=1, flags=flags).stdout)
    assert_only_the_last_step_was_repeated(tmp_path)
    assert result == train(tmp_path / "alone", 0, steps=11)


@contextmanager
def two_machines(directory, ending):
    """Starts the launchers of the leader's machine and of another one."""

    def start(port, machine):
        flags = [f"--coordinator=file://{directory}/election", f"--listen=127.0.0.1:{port}"]
        script = [sys.executable, __file__, directory, ending, "0"]
        command = ["dunlin", "spot", "run", "--workers=1", *flags, "--", *script]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        launcher = stack.enter_context(
            subprocess.Popen(command, env=os.environ | {"MACHINE": machine}, text=True, **pipes)
        )
        stack.callback(launcher.kill)
        return launcher

    with reserve_ports(2) as ports, ExitStack() as stack:
        leader = start(ports[0], "first")
        assert any("this machine leads" in line for line in leader.stderr)
        yield leader, start(ports[1], "second")


def test_another_machine_finishes_a_run_whose_leader_fails_in_the_final_checkpoint(tmp_path):
    with two_machines(tmp_path, "checkpoint") as (_, other):
        result, log = other.communicate(timeout=120)
    assert other.returncode == 0, log
    assert_only_the_last_step_was_repeated(tmp_path)
    assert json.loads(result) == train(tmp_path / "alone", 0)


@pytest.mark.parametrize("failure", ["", "machine", "script"])
def test_other_machines_report_a_leader_that_fails_while_saving(tmp_path, failure):
    with two_machines(tmp_path, "wait") as (leader, other):
        assert any("waiting for the leader's script" in line for line in other.stderr)
        if failure == "machine":
            leader.kill()
        else:
            (tmp_path / "draft").write_text(failure)
            (tmp_path / "draft").rename(tmp_path / "signaled")
        assert other.wait(120) == (3 if failure else 0)
        assert (f"the leader's {failure}" in other.stderr.read()) == bool(failure)
    assert (tmp_path / "saved").exists() != bool(failure)


if __name__ == "__main__":
    if sys.argv[2] == "checkpoint":
        fail_in_checkpoint(Path(sys.argv[1]), int(sys.argv[3]))
    elif sys.argv[2] == "second checkpoint":
        fail_in_second_checkpoint(Path(sys.argv[1]))
    else:
        main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
