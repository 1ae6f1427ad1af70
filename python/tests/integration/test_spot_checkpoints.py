"""Checkpoints of `spot.train`: damage, format versions and mismatched models."""

import json

import pytest
import torch
from dunlin import spot
from spot_support import classifier, ledger
from torch import nn


def train(out, steps):
    program = classifier(nn.BatchNorm1d(8), optimizer=spot.Adam(lr=0.01))
    return program.train(out=out, steps=steps), program.model.state_dict()


def edit_manifest(checkpoint, **changes):
    manifest = json.loads((checkpoint / "course.json").read_text()) | changes
    remaining = {key: value for key, value in manifest.items() if value is not None}
    (checkpoint / "course.json").write_text(json.dumps(remaining))


def zero_weights(checkpoint):
    path = checkpoint / "layer-0"
    weights = torch.load(path)["parameters"]["weight"].numpy().tobytes()
    path.write_bytes(path.read_bytes().replace(weights, bytes(len(weights))))


DAMAGE = {
    "zeroed": zero_weights,
    "truncated": lambda path: (path / "layer-3").write_bytes((path / "layer-3").read_bytes()[:100]),
    "missing": lambda path: (path / "settled").unlink(),
    "empty manifest": lambda path: (path / "course.json").write_text(""),
    "edited manifest": lambda path: edit_manifest(path, batch=13),
}


@pytest.mark.parametrize(("damage", "version"), [*((name, 1) for name in DAMAGE), ("zeroed", 0), ("truncated", 0)])
def test_a_damaged_checkpoint_is_reported_and_skipped(damage, version, tmp_path):
    for steps in (2, 4):
        train(tmp_path, steps)
        if version == 0:
            edit_manifest(tmp_path / "saved" / str(steps), format=None, checksums=None)
    DAMAGE[damage](tmp_path / "saved" / "4")
    with pytest.warns(UserWarning, match="damaged checkpoint .*saved/4: .*resuming after step 2"):
        found = train(tmp_path, 6)
    losses, state = train(None, 6)
    torch.testing.assert_close(found, (losses[2:], state), rtol=0, atol=0)
    assert sorted(path.name for path in (tmp_path / "saved").iterdir()) == ["2", "6", "damaged-4"]
    assert "damaged" in ledger(tmp_path, "remark")[0]["text"]


def test_training_does_not_restart_if_every_checkpoint_is_damaged(tmp_path):
    train(tmp_path, 2)
    zero_weights(tmp_path / "saved" / "2")
    with pytest.raises(ValueError, match=r"every checkpoint is damaged.*layer-0"):
        train(tmp_path, 4)


def test_a_newer_format_is_rejected(tmp_path):
    train(tmp_path, 2)
    edit_manifest(tmp_path / "saved" / "2", format=2, samples=None)
    with pytest.raises(ValueError, match="format 2 is newer"):
        train(tmp_path, 4)


def test_a_model_with_other_shapes_is_rejected(tmp_path):
    classifier(nn.PReLU(1)).train(out=tmp_path, steps=2)
    with pytest.raises(ValueError, match="layer 1, PReLU, has"):
        classifier(nn.PReLU(8)).train(out=tmp_path)


def test_a_finished_run_is_loaded_without_training(tmp_path):
    _, state = train(tmp_path, 2)
    with pytest.warns(UserWarning, match="nothing was trained"):
        torch.testing.assert_close(train(tmp_path, 2), ([], state), rtol=0, atol=0)


def test_an_unsupported_url_is_not_a_run_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match="ftp://"):
        train("ftp://127.0.0.1/run", 1)
