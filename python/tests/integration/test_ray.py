"""Training on a Ray cluster, which runs on loopback in a separate process."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import dunlin


def test_ray_matches_threads(tmp_path, capfd):
    # Without this configuration, Ray queries cloud metadata servers and reports usage statistics.
    (tmp_path / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    quiet = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", "HOME": str(tmp_path)}
    path = os.pathsep.join([str(Path(dunlin.__file__).parents[1]), str(Path(__file__).parents[1])])
    variables = {**os.environ, **quiet, "AWS_EC2_METADATA_DISABLED": "true", "PYTHONPATH": path}
    # The sockets of Ray need a short path.
    (spools := tmp_path / "spools").mkdir()
    variables |= {"TMPDIR": str(spools), "RAY_TMPDIR": os.environ.get("RAY_TMPDIR", tempfile.gettempdir())}
    variables["RAY_worker_niceness"] = "0"  # By default, the tests that run beside this one would starve its workers.
    script = Path(__file__).with_name("ray_script.py")
    subprocess.run([sys.executable, script], env=variables, cwd=tmp_path, check=True, timeout=600)
    # Ray prints these if it terminates an actor during its cleanup, or if the error of a rank is not fetched.
    output = "".join(capfd.readouterr())
    print(output)  # A failure shows it in full.
    assert "in sigterm_handler" not in output
    assert "Unhandled error" not in output
    assert "the actor restart will fail" not in output
    assert not list(spools.glob("dunlin-*/train"))
