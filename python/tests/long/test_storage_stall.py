"""Runs in a bucket whose server stops responding for a minute."""

import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
from scheduler_support import SLOW_TRAINING, wait_for, write_ratings
from spot_support import SCRIPT, fault_free_result, launch, run_in_a_bucket


def stall_after(checkpoints):
    """Suspends MinIO for a minute, once the directory `checkpoints` of its disk has an entry."""
    wait_for(lambda: any(checkpoints.glob("*")), "a checkpoint")
    (server,) = [child for child in psutil.Process().children() if child.name() == "minio"]
    server.suspend()
    time.sleep(60)
    server.resume()


def test_a_pipeline_continues(tmp_path, monkeypatch):
    expected = fault_free_result()[:3]
    (tmp_path / "slow").touch()
    with run_in_a_bucket(tmp_path, monkeypatch) as url, ThreadPoolExecutor() as pool:
        run = pool.submit(launch, SCRIPT, tmp_path, workers=2)
        stall_after(tmp_path / "disk/data/run/saved")
        assert not run.done()
        assert run.result().stdout.split()[:3] == expected
        assert "exactly once" in subprocess.check_output(["dunlin", "audit", url], text=True, timeout=120)


def test_a_built_in_model_continues(tmp_path, monkeypatch):
    write_ratings(tmp_path / "ratings.csv")
    train = ["dunlin", "train", "mf", "--train=ratings.csv", "--lanes=2", "--epochs=300", SLOW_TRAINING[0], "--quiet"]
    options = [*SLOW_TRAINING[1:], "--cluster=processes", "--workers=2", "--checkpoint-epochs=20"]

    def run(*command):
        return subprocess.check_output(command, cwd=tmp_path, timeout=600)

    with run_in_a_bucket(tmp_path, monkeypatch) as url, ThreadPoolExecutor() as pool:
        stalled = pool.submit(run, *train, *options, f"--out={url}")
        stall_after(tmp_path / "disk/data/run/checkpoints")
        assert not stalled.done()
        stalled.result()
        run(*train, "--out=reference")
        assert run("dunlin", "predict", url, "ratings.csv") == run("dunlin", "predict", "reference", "ratings.csv")
