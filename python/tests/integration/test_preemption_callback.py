"""`PreemptionCallback` in one process. The long tests run it on several ranks."""

import signal

import pytest
import torch
from dunlin.transformers import PreemptionCallback
from torch import nn
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments, set_seed


class Regression(nn.Module):
    """A linear model that uses random numbers."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Dropout(0.1), nn.Linear(4, 1))

    def forward(self, points, labels):
        """Return the loss."""
        return {"loss": nn.functional.mse_loss(self.layers(points)[:, 0], labels)}


class Notice(TrainerCallback):
    """Sends a preemption notice during one step."""

    def __init__(self, step):
        self.step = step

    def on_step_begin(self, args, state, control, **kwargs):
        """Send the notice if it is due."""
        if state.global_step + 1 == self.step:
            signal.raise_signal(signal.SIGTERM)


@pytest.fixture(autouse=True)
def restore_handler(monkeypatch):
    monkeypatch.setattr(PreemptionCallback, "_has_notice", False)
    handler = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, handler)


def train(directory, *, notice=None, resumes=False, sign=1, patience=9, **options):
    """Train for two epochs of four steps. With a negative `sign`, each evaluation is worse than the previous one."""
    set_seed(0)
    points = torch.randn(16, 4)
    training, validation = ([{"points": x, "labels": factor * x.sum()} for x in points] for factor in (1, sign))
    defaults = {"eval_strategy": "epoch", "save_strategy": "epoch", "num_train_epochs": 2, "learning_rate": 0.05}
    arguments = TrainingArguments(
        str(directory),
        use_cpu=True,
        per_device_train_batch_size=4,
        load_best_model_at_end=True,
        metric_for_best_model="loss",
        report_to=[],
        disable_tqdm=True,
        **defaults | options,
    )
    callbacks = [Notice(notice), PreemptionCallback(), EarlyStoppingCallback(patience)]
    trainer = Trainer(Regression(), arguments, train_dataset=training, eval_dataset=validation, callbacks=callbacks)
    trainer.train(resume_from_checkpoint=resumes)
    losses = {entry["step"]: entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry}
    return trainer.state.global_step, losses, [parameter.tolist() for parameter in trainer.model.parameters()]


STEPS = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2}


@pytest.mark.parametrize(
    ("step", "options"),
    [(3, {}), (4, {}), (2, STEPS), (4, STEPS), (6, STEPS | {"save_strategy": "best"}), (4, {"save_strategy": "best"})],
)
def test_a_resumed_run_has_the_evaluations_and_the_best_model_of_an_uninterrupted_one(tmp_path, step, options):
    with pytest.raises(SystemExit, match="3"):
        train(tmp_path, notice=step, sign=-1, **options)
    assert max(path.name for path in tmp_path.glob("checkpoint-*")) == f"checkpoint-{step}"
    assert train(tmp_path, resumes=True, sign=-1, **options) == train(tmp_path / "other", sign=-1, **options)


@pytest.mark.parametrize(
    ("step", "options"), [(6, {"max_steps": 6}), (8, {}), (6, STEPS | {"sign": -1, "patience": 2})]
)
def test_training_finishes_after_a_notice_in_its_last_step(tmp_path, step, options):
    expected = train(tmp_path / "other", **options)
    assert expected[0] == step
    assert train(tmp_path, notice=step, **options) == expected
    with pytest.raises(SystemExit, match="3"):
        train(tmp_path / "next")
    assert [path.name for path in tmp_path.glob("next/checkpoint-*")] == ["checkpoint-1"]


def test_checkpoints_without_the_optimizer_are_rejected(tmp_path):
    with pytest.raises(ValueError, match="save_only_model"):
        train(tmp_path, save_only_model=True)


def test_resuming_a_finished_run_gives_a_warning(tmp_path):
    train(tmp_path, max_steps=2)
    with pytest.warns(RuntimeWarning, match="has reached max_steps=2"):
        assert train(tmp_path, max_steps=2, resumes=True)[0] == 3
