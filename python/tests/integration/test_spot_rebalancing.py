"""`spot.train` with a slow worker.

usage: test_spot_rebalancing.py OUT
"""

import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch
from spot_support import classifier, launch, ledger
from torch import Tensor, nn

BLOCKS, STEPS = 6, 10


class Block(nn.Module):
    """A layer whose forward pass sleeps."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.linear, self.seconds = nn.Linear(8, 8), seconds

    def forward(self, features: Tensor) -> Tensor:
        """Applies a residual layer."""
        time.sleep(self.seconds)
        return features + self.linear(features).tanh()


def train(out: Path, seconds_per_block: float) -> list[object]:
    torch.manual_seed(0)
    program = classifier(*(Block(seconds_per_block) for _ in range(BLOCKS)), global_batch=4, micro_batches=4)
    return [program.train(steps=STEPS, stages=2, out=out), program.model.state_dict()]


def test_layers_move_away_from_a_slow_worker_without_changing_the_result(tmp_path: Path) -> None:
    log = launch(__file__, tmp_path, workers=2).stderr
    torch.testing.assert_close(torch.load(tmp_path / "result.pt"), train(tmp_path / "alone", 0), rtol=0, atol=0)
    moves = [event for event in ledger(tmp_path, "layout") if event["why"].startswith("rebalancing the stages")]
    assert moves, log
    assert moves[0]["moved_bytes"] > 0
    assert moves[0]["why"] in log
    subprocess.run(["dunlin", "audit", "--replay", tmp_path], capture_output=True, timeout=60, check=True)


if __name__ == "__main__":
    run, seconds = Path(sys.argv[1]), 0.005
    if os.environ.get("DUNLIN_SPOT_ROLE") == "work":
        with suppress(FileExistsError):
            (run / "slow").touch(exist_ok=False)
            seconds = 0.1
    torch.save(train(run, seconds), run / "result.pt")
