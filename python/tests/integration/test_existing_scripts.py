"""Unmodified scripts on the `torch.distributed` backend. The long tests compare them with torchrun."""

import json
import os
import re
import warnings

import pytest
import torch
from dunlin._distributed.__main__ import run
from join_support import launch, launcher_rank
from script_support import ENVIRONMENT, KILL, SCRIPTS, assert_survivors_agree, finish, start


def run_script(framework, strategy, directory, fault=KILL):
    os.chdir(directory)
    place = {"LOCAL_RANK": str(launcher_rank()), "LOCAL_WORLD_SIZE": "3", "TORCHELASTIC_RUN_ID": "test"}
    os.environ.update(ENVIRONMENT, FAULT=fault, **place)
    warnings.filterwarnings("error", "dunlin: the script seems to")
    run(json.dumps({"strategy": strategy, "min_workers": 2}), [str(SCRIPTS / f"{framework}_script.py")])


@pytest.mark.parametrize(
    ("framework", "strategy"),
    [("ddp", "diloco:7"), ("accelerate", "local:3"), ("trainer", "allreduce"), ("lightning", "diloco:7")],
)
def test_script_survives_a_kill(tmp_path, framework, strategy):
    launch(run_script, framework, strategy, tmp_path, ranks=3)
    assert_survivors_agree(tmp_path)


def exit_code_after_sigterm(directory):
    with pytest.raises(SystemExit) as request:
        run_script("lightning", "diloco:7", directory, f"{launcher_rank()}:16:SIGTERM")
    return request.value.code


def test_lightning_is_interrupted_by_sigterm_and_the_state_is_saved(tmp_path):
    assert launch(exit_code_after_sigterm, tmp_path, ranks=3) == [3, 3, 3]
    (state,) = map(torch.load, tmp_path.glob("dunlin-state-*"))
    assert (state["steps"], len(state["models"]), len(state["optimizers"])) == (16, 1, 1)


def test_launcher_fails_with_rank_0_and_the_state_is_saved(tmp_path):
    flags = ["--nproc_per_node=2", "--min-workers=1", "--strategy=allreduce", "--state-dir=state"]
    log = finish(start(["dunlin", "run", *flags, SCRIPTS / "ddp_script.py"], tmp_path, FAULT="0:16:SIGKILL"), 137)
    (path,) = (tmp_path / "state").iterdir()
    state = torch.load(path)
    assert state["steps"] == 15
    assert "layers.0.weight" in state["models"][0]
    assert "momentum_buffer" in state["optimizers"][0]["state"][0]
    assert re.search(rf"rank 1 saved its state after 15 optimizer steps to .*{path.name}", log)
