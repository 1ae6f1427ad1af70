"""What pytest is to know of this folder."""

import os
from pathlib import Path

import dunlin

# The program as `cargo test` has built it, which a wheel brings.
os.environ["PATH"] = os.pathsep.join([str(Path(dunlin.__file__).parents[2] / "debug"), os.environ["PATH"]])
