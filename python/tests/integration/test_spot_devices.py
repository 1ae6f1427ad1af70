"""`spot.train` with parameters on a mock accelerator, and with the settings of scripts for GPUs."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from dunlin._spot import determinism, devices, leader_copy
from dunlin._spot.model import Model
from spot_support import assert_matches_plain, classifier, launch
from torch import nn

SCRIPT = Path(__file__).with_name("mock_device.py")


def test_two_stages_on_a_device_match_one_process_on_the_cpu(tmp_path):
    launch(SCRIPT, "cpu", tmp_path / "cpu")
    assert "could not compare" not in launch(SCRIPT, "mock", tmp_path / "mock", 2, workers=2).stderr
    torch.testing.assert_close(*(torch.load(tmp_path / device / "result.pt") for device in ("mock", "cpu")))


@pytest.mark.filterwarnings("error:could not compare")
def test_a_script_may_enable_tf32_for_one_backend(tmp_path):
    torch.backends.cuda.matmul.fp32_precision = "tf32"
    try:
        assert_matches_plain(classifier, out=tmp_path)
    finally:
        torch.backends.cuda.matmul.fp32_precision = "none"


def model_of(program):
    return Model(program.model, program.loss, program.data, program.optimizer, seed=0)


class Put(nn.Module):
    """Calls `put`, which has no deterministic kernel on any device, in the forward or the backward pass."""

    def __init__(self, is_backward):
        super().__init__()
        self.is_backward = is_backward

    def forward(self, features):
        """Zeroes the first feature or its gradient."""

        def put(values):
            return values.put(torch.tensor([0]), torch.zeros(1))

        if not self.is_backward:
            return put(features)
        features.register_hook(put)
        return features


@pytest.mark.parametrize(("layer", "expected"), [(nn.Tanh(), True), (Put(False), False), (Put(True), False)])
def test_the_trial_pass_finds_operations_without_a_deterministic_kernel(layer, expected):
    model = model_of(classifier(layer))
    with determinism.deterministic_mode(is_strict=True):
        assert determinism._has_all_kernels(model, 3) == expected
    assert not torch.are_deterministic_algorithms_enabled()


@pytest.fixture
def gpu_model(monkeypatch):
    """A model with 368 bytes of weights, which claims to be on a GPU with the memory `gpu_bytes`."""
    model = model_of(classifier())
    model.device = torch.device("cuda")
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(total_memory=model.gpu_bytes))
    return model


@pytest.mark.parametrize(("workers", "gpus", "expected_gib"), [(4, 4, 24), (1, 8, 24), (4, 2, 12), (5, 2, 8)])
def test_workers_divide_the_memory_of_a_shared_gpu(gpu_model, monkeypatch, workers, gpus, expected_gib):
    monkeypatch.setenv("DUNLIN_SPOT_GPUS", str(gpus))
    gpu_model.gpu_bytes = 24 << 30
    assert devices.worker_memory_gib(gpu_model, workers) == expected_gib


@pytest.mark.parametrize(("gpu_bytes", "expected"), [(10**5, True), (10**4, False)])
def test_the_leaders_copy_must_fit_on_its_gpu(gpu_model, gpu_bytes, expected):
    gpu_model.gpu_bytes = gpu_bytes
    assert leader_copy.keeps_copy(gpu_model, None, has_run_directory=True, has_callbacks=False) == expected
