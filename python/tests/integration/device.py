"""The device on which the shared models and scripts train. `./check gpu` selects CUDA."""

import os

DEVICE = os.environ.get("DUNLIN_TEST_DEVICE", "cpu")
