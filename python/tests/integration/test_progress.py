"""Tests of the progress output on a terminal, and of the MLflow callback."""

import os
import pty
import re
import subprocess
import sys
import termios
from contextlib import suppress

import dunlin


def on_terminal(*command):
    """Return what `command` writes to a terminal with 80 columns."""
    reader, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (24, 80))
    output = b""
    with subprocess.Popen(command, stdout=terminal, stderr=terminal, env={**os.environ, "TERM": "xterm"}) as process:
        os.close(terminal)
        with suppress(OSError):  # Linux reports the end of the output as an error.
            while chunk := os.read(reader, 4096):
                output += chunk
    os.close(reader)
    assert process.returncode == 0, output
    return output.decode()


def test_terminal_gets_a_bar_and_a_short_summary(tmp_path):
    output = on_terminal("dunlin", "train", "mf", "--train=sample:ratings", "--epochs=100", "--out", tmp_path)
    *lines, rest = [line.split("\r\x1b[K") for line in output.split("\r\n")]
    statuses = [status for line in lines for status in line[:-1]]
    for part in ["loading sample:ratings", r"\] epoch \d+/100  ETA ", "saving the model"]:
        assert any(re.search(part, status) for status in statuses), statuses
    assert max(map(len, statuses)) < 80
    remaining = [line[-1] for line in lines]
    assert len(remaining) < 10, remaining
    assert rest == [""]
    assert any(line.startswith("Trained 100 epochs in ") for line in remaining), remaining


def test_verbose_python_uses_tqdm_on_a_terminal():
    output = on_terminal(sys.executable, "-c", "import dunlin; dunlin.train('mf', 'sample:ratings', verbose=True)")
    assert "mf: 100%" in output
    assert output.count("\n") == 1, output


def test_mlflow_stores_every_metric_of_every_evaluation(tmp_path, monkeypatch):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", (tmp_path / "mlruns").as_uri())
    import mlflow

    with mlflow.start_run() as run:
        model = dunlin.train("mf", "sample:ratings", validation=0.1, epochs=3, callbacks=[dunlin.MLflow()])
    for name in model.metrics:
        stored = mlflow.MlflowClient().get_metric_history(run.info.run_id, name)
        expected = [(entry["epochs"], entry["metrics"][name]) for entry in model.history]
        assert [(metric.step, metric.value) for metric in stored] == expected
    assert len(mlflow.MlflowClient().search_runs(run.info.experiment_id)) == 1
    assert dunlin.MLflow(run.info.run_id).run_id == run.info.run_id
    assert mlflow.active_run() is None
