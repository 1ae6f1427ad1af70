"""`spot.train` with parameters on a mock accelerator."""

from pathlib import Path

import torch
from spot_support import launch

SCRIPT = Path(__file__).with_name("mock_device.py")


def test_two_stages_on_a_device_match_one_process_on_the_cpu(tmp_path):
    launch(SCRIPT, "cpu", tmp_path / "cpu")
    assert "could not compare" not in launch(SCRIPT, "mock", tmp_path / "mock", 2, workers=2).stderr
    torch.testing.assert_close(*(torch.load(tmp_path / device / "result.pt") for device in ("mock", "cpu")))
