"""A build backend that wraps maturin and adds the `dunlin` executable to the wheel.

With ``-C manylinux=2014``, the module and the executable run on any manylinux2014 system, regardless of the build host.
"""

import json
import platform
import shutil
import subprocess
from pathlib import Path

import maturin
from maturin import (  # noqa: F401
    build_sdist,
    get_requires_for_build_editable,
    get_requires_for_build_sdist,
    prepare_metadata_for_build_editable,
    prepare_metadata_for_build_wheel,
)

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = ROOT / "python" / "data" / "scripts"
# Maturin requires this directory to exist before any build step.
SCRIPTS.mkdir(parents=True, exist_ok=True)
#: The glibc version of manylinux2014.
GLIBC = "2.17"


def is_manylinux(config_settings):
    """Returns whether a portable manylinux wheel was requested."""
    requested = (config_settings or {}).get("manylinux")
    if requested not in (None, "2014"):
        raise ValueError(f"-C manylinux={requested}: only 2014 is supported")
    return requested is not None


def get_requires_for_build_wheel(config_settings=None):
    """Returns the build requirements. Manylinux wheels need Zig, which can link against old glibc versions."""
    zig = ["cargo-zigbuild", "ziglang"] if is_manylinux(config_settings) else []
    return maturin.get_requires_for_build_wheel(config_settings) + zig


def add_cli(target=None) -> None:
    """Builds the CLI with cargo and copies it to the directory of scripts that maturin installs on the PATH."""
    build = ["build"] if target is None else ["zigbuild", "--target", f"{target}.{GLIBC}"]
    # Selecting both packages gives the shared libraries the features that the module needs, so maturin reuses them.
    selection = ["--package", "dunlin-cli", "--package", "dunlin-python", "--bin", "dunlin"]
    subprocess.run(["cargo", *build, "--release", *selection], cwd=ROOT, check=True)
    metadata = ["cargo", "metadata", "--no-deps", "--format-version", "1"]
    workspace = json.loads(subprocess.run(metadata, cwd=ROOT, check=True, capture_output=True).stdout)
    shutil.copy2(Path(workspace["target_directory"], target or "", "release", "dunlin"), SCRIPTS)


def build_wheel(wheel_directory, config_settings=None, metadata_directory=None):
    """Builds a wheel, for `pip install` and `pip wheel`."""
    if not is_manylinux(config_settings):
        add_cli()
        return maturin.build_wheel(wheel_directory, config_settings, metadata_directory)
    target = f"{platform.machine()}-unknown-linux-gnu"
    add_cli(target)
    # Maturin rejects a module that is not compatible with manylinux2014.
    arguments = ["--zig", "--target", target, "--compatibility", "manylinux2014"]
    return maturin.build_wheel(wheel_directory, {"build-args": arguments}, metadata_directory)


def build_editable(wheel_directory, config_settings=None, metadata_directory=None):
    """Builds an editable wheel, for `pip install --editable`."""
    add_cli()
    return maturin.build_editable(wheel_directory, config_settings, metadata_directory)
