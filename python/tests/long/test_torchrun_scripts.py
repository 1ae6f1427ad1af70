"""Unmodified scripts under `dunlin run`, compared with torchrun and Gloo."""

import re
import shutil
import sys

import pytest
import torch
from ports import reserve_ports
from script_support import FRAMEWORKS, KILL, SCRIPTS, assert_survivors_agree, finish, replicas, start

TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
DUNLIN_RUN = ["dunlin", "run"]
BACKEND = ["--min-workers=2", "--strategy=allreduce"]

#: The script of the Trainer, with the callback. It resumes from a checkpoint if there is one.
PREEMPTIBLE_SCRIPT = """
from pathlib import Path
from dunlin.transformers import PreemptionCallback
from trainer_script import make_trainer, save_replica

trainer = make_trainer(callbacks=[PreemptionCallback()])
trainer.train(resume_from_checkpoint=any(Path("out").glob("checkpoint-*")))
save_replica(trainer.model)
"""


def run(launcher, script, directory, exit_code=0, ranks=3, **variables):
    with reserve_ports() as (port,):
        command = [*launcher, f"--nproc-per-node={ranks}", "--master-addr=127.0.0.1", f"--master-port={port}", script]
        return finish(start(command, directory, **variables), exit_code)


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_script_matches_torchrun(tmp_path, framework):
    script = SCRIPTS / f"{framework}_script.py"
    for name, launcher in {"torchrun": TORCHRUN, "gloo": DUNLIN_RUN, "backend": DUNLIN_RUN + BACKEND}.items():
        run(launcher, script, tmp_path / name)
    expected = replicas(tmp_path / "torchrun")
    assert list(expected) == [0, 1, 2]
    torch.testing.assert_close(replicas(tmp_path / "gloo"), expected, rtol=0, atol=0)
    # The backend sums the three gradients in another order.
    torch.testing.assert_close(replicas(tmp_path / "backend"), expected)


@pytest.mark.parametrize("strategy", ["allreduce", "diloco:7"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_script_survives_a_kill(tmp_path, framework, strategy):
    launcher = [*DUNLIN_RUN, "--min-workers=2", f"--strategy={strategy}"]
    log = run(launcher, SCRIPTS / f"{framework}_script.py", tmp_path, FAULT=KILL)
    assert_survivors_agree(tmp_path)
    skipped = int(re.search(r"rank 1 contributed to .* \(about (\d+) of 320 samples\)", log)[1])
    assert 200 <= skipped <= 208  # 25 batches of 8, and those since the last step or average.


def test_job_on_three_nodes_continues_without_one(tmp_path):
    with reserve_ports(2) as (port, _):
        flags = ["--nnodes=3", "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}", "-n", "1", *BACKEND]
        commands = [[*DUNLIN_RUN, *flags, f"--node-rank={node}", SCRIPTS / "ddp_script.py"] for node in range(3)]
        nodes = [start(command, tmp_path, FAULT=KILL) for command in commands]
        try:
            for node, exit_code in zip(nodes, [0, 137, 0], strict=True):
                finish(node, exit_code)
        finally:
            for node in nodes:
                node.kill()
    assert_survivors_agree(tmp_path)


@pytest.mark.parametrize("flags", [[], ["--strategy=allreduce"]])
def test_unequal_nodes_without_node_ranks_match_torchrun(tmp_path, flags):
    script = SCRIPTS / "ddp_script.py"
    run(TORCHRUN, script, tmp_path / "torchrun")
    with reserve_ports(2) as (port, _):
        command = [*DUNLIN_RUN, "--nnodes=2", "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}", *flags]
        nodes = [start([*command, "-n", ranks, script], tmp_path / "dunlin") for ranks in "12"]
        try:
            for node in nodes:
                finish(node, 0)
        finally:
            for node in nodes:
                node.kill()
    torch.testing.assert_close(replicas(tmp_path / "dunlin"), replicas(tmp_path / "torchrun"))


@pytest.mark.parametrize("launcher", [DUNLIN_RUN, DUNLIN_RUN + BACKEND])
def test_trainer_resumes_exactly_after_a_preemption_notice(tmp_path, launcher):
    script = shutil.copytree(SCRIPTS, tmp_path / "scripts") / "preemptible.py"
    script.write_text(PREEMPTIBLE_SCRIPT)
    run(launcher, script, tmp_path / "undisturbed", ranks=2)
    log = run(launcher, script, tmp_path / "preempted", exit_code=3, ranks=2, FAULT="1:16:SIGTERM")
    assert "saved step 16" in log
    assert [path.name for path in (tmp_path / "preempted/out").iterdir()] == ["checkpoint-16"]
    assert not replicas(tmp_path / "preempted")
    run(launcher, script, tmp_path / "preempted", ranks=2)
    assert len(torch.load(tmp_path / "preempted/replica0.pt")["step_times"]) == 60 - 16
    torch.testing.assert_close(replicas(tmp_path / "preempted"), replicas(tmp_path / "undisturbed"), rtol=0, atol=0)
