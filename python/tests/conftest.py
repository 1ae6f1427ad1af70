"""Process-wide setup for the tests."""

import os
import signal
from pathlib import Path

import dunlin

# A shell starts background jobs with SIGINT ignored, which would make the Ctrl-C tests hang.
signal.signal(signal.SIGINT, signal.default_int_handler)
# Under nohup, children would inherit an ignored SIGHUP.
signal.signal(signal.SIGHUP, signal.SIG_DFL)

# Use the CLI that `cargo test` built. A wheel installs it on the PATH.
os.environ["PATH"] = os.pathsep.join([str(Path(dunlin.__file__).parents[2] / "debug"), os.environ["PATH"]])

# These scripts train when they are imported.
collect_ignore = ["integration/existing_scripts"]
