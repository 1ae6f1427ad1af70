"""`spot.train` with a leader that keeps no copy of the model.

usage: test_spot_rollback.py OUT STAGES STEPS [OPTION]...

The options are kill-STEP, other-schedule, slow-loss, wrong-secret, unshared, validate, peek and small-workers.

The variable RUN_URL replaces the run directory OUT.
"""

import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from copy import deepcopy
from pathlib import Path

import pytest
import torch
from dunlin import spot
from dunlin._spot import devices, leader_copy
from dunlin._spot.building import build_model
from dunlin._spot.paging import is_paged
from dunlin._spot.placeholders import is_placeholder
from spot_support import classifier, launch, ledger, run_in_a_bucket
from test_spot_side_effects import Counting
from torch import nn
from torch.utils.data import Subset, TensorDataset

pytestmark = pytest.mark.filterwarnings("ignore:.*batch normalization statistics")

WORDS, WIDTH, STEPS = 9000, 8, 9


class Network(nn.Module):
    """It has a large tied weight, buffers that change, and dropout."""

    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, WORDS, bias=False)
        self.head.weight = self.embedding.weight
        blocks = (nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH), nn.Dropout(0.1)) for _ in range(3))
        self.blocks = nn.Sequential(*blocks)

    def forward(self, words):
        """Returns the logits of the next word."""
        return self.head(self.blocks(self.embedding(words)))


def train(out, stages, steps, *faults):
    torch.manual_seed(0)
    model, words = Network(), torch.randint(WORDS, (48,))
    is_worker = os.environ.get("DUNLIN_SPOT_ROLE") == "work"
    if is_worker and "wrong-secret" in faults:
        os.environ["AWS_SECRET_ACCESS_KEY"] = "a-wrong-secret"
    if is_worker and "small-workers" in faults:
        devices.worker_memory_gib = lambda *_: 3 / 1024
    loss = nn.CrossEntropyLoss()
    if "slow-loss" in faults:
        loss.register_forward_pre_hook(lambda *_: time.sleep(0.02))

    def schedule(step):
        if is_worker and f"kill-{step}" in faults:
            with suppress(FileExistsError):
                (out / f"killed-{step}").touch(exist_ok=False)
                os.kill(os.getpid(), signal.SIGKILL)
        if os.environ.get("DUNLIN_SPOT_ROLE") == "lead" and "counter" not in faults:
            assert all(map(is_placeholder, model.parameters()))
        return (2 if is_worker and step > 2 and "other-schedule" in faults else 1) / (1 + step)

    settings = {"global_batch": 16, "micro_batches": 4, "clip": 0.5, "save_every": 1e9, "leader_copy": False}
    dataset, settings["out"] = TensorDataset(words, words.roll(1)), os.environ.get("RUN_URL", out)
    if "unshared" in faults:  # The path then means another directory on the workers, as it would on another host.
        os.chdir(out.parent if is_worker else out)
        settings["out"] = "/proc/self/cwd"
    seen = {}

    def record(progress):
        if progress.has_weights and os.environ.get("DUNLIN_SPOT_ROLE") == "lead":
            assert is_paged(model.head.weight)
        is_due = progress.validation_loss is not None or "peek" in faults
        seen[progress.step] = [progress.loss, deepcopy(model.state_dict()) if is_due else {}]

    if "counter" in faults:
        settings |= {"optimizer": Counting(model.parameters()), "callbacks": [record]}
    if {"validate", "peek"} & set(faults):
        settings |= {"validation": Subset(dataset, range(10)), "validate_every": 4, "callbacks": [record]}
    result = spot.train(model, loss, dataset, schedule=schedule, steps=steps, stages=stages, **settings)
    return [result.losses, model.state_dict()] + ([result.validation_losses, seen] if seen else [])


def train_distributed(out, stages, steps, *faults, workers):
    assert "could not compare" not in launch(__file__, out, stages, steps, *faults, workers=workers).stderr
    audit = subprocess.run(["dunlin", "audit", "--replay", out], capture_output=True, text=True, timeout=60, check=True)
    assert "exactly once" in audit.stdout
    return torch.load(out / "result.pt")


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # Rounding depends on the threads, and every launched process has one.
    try:
        return train(tmp_path_factory.mktemp("alone"), None, STEPS)
    finally:
        torch.set_num_threads(threads)


def rollbacks(out):
    return [event["text"] for event in ledger(out, "remark") if event["text"].startswith("lost the step")]


def test_a_lost_stage_returns_the_run_to_its_checkpoint(tmp_path, expected):
    first_losses, _ = train_distributed(tmp_path, 3, 4, workers=3)
    losses, state = train_distributed(tmp_path, 3, STEPS, "kill-6", workers=3)
    torch.testing.assert_close([first_losses + losses, state], expected, rtol=0, atol=0)
    assert rollbacks(tmp_path) == [
        "lost the steps from 5 to 6, which no checkpoint or worker holds; resuming after step 4"
    ]
    assert not [event for event in ledger(tmp_path, "remark") if "training will pause" in event["text"]]


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_the_leader_transfers_checkpoints_for_workers_without_its_directory(tmp_path, expected):
    found = train_distributed(tmp_path, 2, STEPS, "kill-6", "unshared", workers=2)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert len(rollbacks(tmp_path)) == 1
    assert sum("training will pause" in event["text"] for event in ledger(tmp_path, "remark")) == 1


def test_callbacks_get_a_warning_about_counters_that_only_workers_have(tmp_path):
    log = launch(__file__, tmp_path, 1, 2, "counter", workers=1).stderr
    assert log.count("the current value of the optimizer's 'calls', 'count', because the leader has no copy") == 1


def test_workers_keep_their_layers_in_a_bucket(tmp_path, monkeypatch, expected):
    with run_in_a_bucket(tmp_path, monkeypatch):
        log = launch(__file__, tmp_path, 2, 4, "kill-2", "validate", workers=2).stderr
        assert "restarting from scratch" in log
        assert "through the leader" not in log
        first_losses, _, first_validations, first_seen = torch.load(tmp_path / "result.pt")
        log = launch(__file__, tmp_path, 2, STEPS, "kill-6", "wrong-secret", "validate", workers=2).stderr
    losses, state, validations, seen = torch.load(tmp_path / "result.pt")
    torch.testing.assert_close([first_losses + losses, state], expected, rtol=0, atol=0)
    monkeypatch.delenv("RUN_URL")
    alone = train(tmp_path / "alone", None, STEPS, "validate")
    torch.testing.assert_close([first_validations | validations, first_seen | seen], alone[2:], rtol=0, atol=0)
    assert "resuming after step 4" in log
    for action in "save", "download":
        assert f"failed to {action} a checkpoint, will retry through the leader: a worker on" in log
    assert "a-wrong-secret" not in log


def test_replicas_back_each_other_up(tmp_path, expected):
    # With a slow loss, the planner chooses several pipelines even if it measures a slow link.
    found = train_distributed(tmp_path, 1, STEPS, "kill-5", "slow-loss", workers=3)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert (tmp_path / "killed-5").exists()
    assert not rollbacks(tmp_path)


def test_a_worker_with_another_schedule_ends_the_run(tmp_path):
    result = launch(__file__, tmp_path, 2, STEPS, "other-schedule", workers=2, status=1)
    assert "in step 3, a worker has the learning rates" in result.stderr


def test_a_model_that_exceeds_the_memory_of_a_worker_is_validated_from_checkpoints(tmp_path):
    found = train_distributed(tmp_path / "run", 0, STEPS, "validate", "small-workers", "kill-6", workers=2)
    torch.testing.assert_close(found, train(tmp_path / "alone", None, STEPS, "validate"), rtol=0, atol=0)
    assert list(found[2]) == [4, 8, 9]
    assert "resuming after step 4" in rollbacks(tmp_path / "run")[0]
    assert any(event["text"].endswith("memory, in MiB: 3") for event in ledger(tmp_path / "run", "remark"))
    assert {layout["stages"] for layout in ledger(tmp_path / "run", "layout") if layout["workers"]} == {2}


def test_a_callback_cannot_use_weights_that_the_leader_lacks(tmp_path):
    result = launch(__file__, tmp_path, 1, STEPS, "peek", workers=1, status=1)
    assert re.search("a callback used model.embedding.weight, .* check progress.has_weights", result.stderr)


def test_a_run_without_the_copy_needs_a_directory():
    with pytest.raises(ValueError, match="leader_copy=False needs out="):
        classifier().train(leader_copy=False)


def test_the_copy_is_dropped_only_if_it_does_not_fit(monkeypatch):
    program = classifier()
    settings = {"compute_loss": None, "collate": None, "autocast": None, "seed": 0, "micro_batch": 3, "may_split": True}
    model = build_model(program.model, program.loss, program.data, optimizer=program.optimizer, **settings)
    for limit, has_callbacks, keeps_copy in [(10**6, False, True), (10**3, False, False), (10**3, True, True)]:
        monkeypatch.setattr(leader_copy, "memory_limit", lambda limit=limit: limit)
        assert leader_copy.keeps_copy(model, None, has_run_directory=True, has_callbacks=has_callbacks) == keeps_copy


def test_a_stage_needs_memory_for_its_gradients(monkeypatch):
    """The state and temporaries take 8 MB. The gradients take 2 MB with one micro-batch, and 8 MB with eight."""
    monkeypatch.setattr(devices, "memory_limit", lambda: 12 * 10**6)
    monkeypatch.setattr(devices, "memory_counters", dict)
    layers, data = [nn.Linear(500, 500), nn.Linear(500, 500)], TensorDataset(torch.ones(8, 500), torch.ones(8, 500))
    for options in [{"stages": 1, "micro_batches": 1}, {"stages": 2}, {"stages": 1, "memory": 10**7 / 2**30}]:
        assert spot.train(layers, nn.MSELoss(), data, **options).steps == 1
    with pytest.raises(ValueError, match="with stages=1, a stage needs more than"):
        spot.train(layers, nn.MSELoss(), data, stages=1)


if __name__ == "__main__":
    run = Path(sys.argv[1])
    torch.save(train(run, int(sys.argv[2]) or None, int(sys.argv[3]), *sys.argv[4:]), run / "result.pt")
