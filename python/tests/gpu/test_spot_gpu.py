"""The behavior of `spot.train` that is specific to GPUs. All workers share the first one.

The tests of NCCL present each worker to it as another host, so it connects them with sockets.
"""

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from device import DEVICE
from dunlin import spot
from spot_models import assert_layout_matches_one_process, make_task
from spot_support import SCRIPT, classifier, fault_free_result, launch, ledger
from torch import nn
from torch.utils.data import TensorDataset

pytestmark = pytest.mark.filterwarnings("error:could not compare", "ignore:.*batch normalization statistics")


def test_attention_over_long_sequences_is_reproducible(tmp_path):
    found, expected = make_task("long_context"), make_task("long_context")
    torch.testing.assert_close(found.train().losses, expected.train_plain(), rtol=0, atol=2e-3)
    assert_layout_matches_one_process("long_context", 2, tmp_path)


@pytest.mark.filterwarnings("ignore:.*does not have a deterministic implementation")
def test_a_model_trains_although_an_operation_has_no_deterministic_kernel():
    def make():
        program = classifier(nn.Unflatten(1, (2, 2, 2)), nn.AdaptiveAvgPool2d(2), nn.Flatten())  # as in VGG
        program.model.to(DEVICE)
        program.data = TensorDataset(*(tensor.to(DEVICE) for tensor in program.data.tensors))
        return program

    torch.testing.assert_close(make().train(), make().train_plain(), rtol=0, atol=1e-5)


@pytest.mark.filterwarnings("ignore:.*does not have a deterministic implementation")
def test_callbacks_may_use_any_kernel_and_the_settings_are_restored():
    task, medians = make_task("gpt2"), []
    task.train(callbacks=[lambda _: medians.append(task.model.lm_head.weight.median(0).values)], steps=2)
    assert len(medians) == 2
    assert not torch.are_deterministic_algorithms_enabled()


@pytest.mark.parametrize(
    ("workers", "faults"),
    [(2, "stages=1 work-a=12"), (3, "stages=3 lead-a=20"), (4, "stages=2 work-a=12 work-pause=25")],
)
def test_nccl_gives_the_result_of_one_process_despite_faults(tmp_path, workers, faults):
    result = launch(SCRIPT, tmp_path, "nccl=1", "transfer=3", *faults.split(), workers=workers)
    assert result.stdout.split()[:3] == fault_free_result()[:3]
    assert (tmp_path / "transfer.done").exists()
    assert any("nccl: " in remark["text"] for remark in ledger(tmp_path / "run", "remark"))
    assert len(ledger(tmp_path / "run", "gone")) == faults.count("work-a")
    assert "terminate called" not in result.stderr


def train_wide(out, scenario):
    """Trains a model whose activations and gradients exceed NCCL's buffers, and returns its losses and weights."""
    is_worker = os.environ.get("DUNLIN_SPOT_ROLE") == "work"
    uses_nccl = scenario in ("nccl", "killed in a transfer", "shared GPU")
    if uses_nccl and scenario != "shared GPU":
        os.environ["NCCL_HOSTID"] = str(os.getpid())
    torch.manual_seed(0)
    dataset = TensorDataset(torch.randn(32, 2048, 16), torch.randn(32, 2048, 16))
    blocks = (nn.Sequential(nn.Linear(2048, 2048), nn.Tanh()) for _ in range(2))
    model = nn.Sequential(nn.Linear(16, 2048), *blocks, nn.Linear(2048, 16))
    model.to("cpu" if scenario == "leader without a GPU" and not is_worker else DEVICE)
    if scenario == "killed in a transfer" and is_worker:
        die_in_a_transfer(out / "killed")
    result = spot.train(
        model,
        nn.MSELoss(),
        dataset,
        optimizer=spot.Adam(lr=1e-3),
        global_batch=8,
        micro_batches=4,
        epochs=2,
        stages=2,
        out=out and out / "run",
        data_plane="nccl" if uses_nccl else "dunlin",
    )
    return [result.losses, model.cpu().state_dict()]


def die_in_a_transfer(marker):
    """Kills the first worker that reaches its ninth transfer, whose peer is then left with a running kernel."""
    from dunlin._spot.data_plane import _NcclChannel

    transfers = []

    def start(channel, group, values, source, original=_NcclChannel._start):
        transfers.extend([channel] * values.is_cuda)
        if len(transfers) == 9:
            with suppress(FileExistsError):
                marker.touch(exist_ok=False)
                os.kill(os.getpid(), signal.SIGKILL)
        return original(channel, group, values, source)

    _NcclChannel._start = start


@pytest.fixture(scope="module")
def expected():
    return train_wide(None, "one process")


@pytest.mark.parametrize(("scenario", "workers"), [("nccl", 2), ("nccl", 4), ("killed in a transfer", 3)])
def test_large_nccl_transfers_match_one_process(tmp_path, expected, scenario, workers):
    launch(__file__, tmp_path, scenario, workers=workers)
    torch.testing.assert_close(torch.load(tmp_path / "result.pt"), expected, rtol=0, atol=0)
    assert len(ledger(tmp_path / "run", "gone")) == (scenario == "killed in a transfer")


def test_nccl_rejects_workers_that_share_a_gpu(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    assert "needs a GPU for each worker" in launch(__file__, tmp_path, "shared GPU", workers=2, status=1).stderr


def test_the_leader_needs_no_gpu(tmp_path, expected):
    launch(__file__, tmp_path, "leader without a GPU", workers=2)
    torch.testing.assert_close(torch.load(tmp_path / "result.pt"), expected, rtol=0, atol=1e-4)
    assert not ledger(tmp_path / "run", "gone")


if __name__ == "__main__":
    directory = Path(sys.argv[1])
    torch.save(train_wide(directory, sys.argv[2]), directory / "result.pt")
