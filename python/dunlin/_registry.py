"""Model registries: locations whose current model is replaced and rolled back atomically."""

from __future__ import annotations

import json
from os import PathLike
from typing import Any

from . import _core
from ._messages import warn
from ._paths import run_location
from ._recommender import Recommender
from ._train import Model, saved_temporarily


def promote(model: Model | Recommender | str | PathLike[str], registry: str | PathLike[str]) -> dict[str, Any]:
    """Copies a model into `registry` and makes it the current version, which `load(registry)` returns.

    `model` is a `Model`, a `Recommender`, a run directory or the URL of a run. `registry` is a directory or an object
    store URL, and is created if necessary. Returns the new version, as described in `versions`.
    """
    target = run_location(registry, "registry")
    if not isinstance(model, Model | Recommender):
        return dict(json.loads(_core.promote(run_location(model, "model"), target, warn)))
    with saved_temporarily(model) as directory:
        return promote(directory, target)


def rollback(registry: str | PathLike[str]) -> dict[str, Any]:
    """Restores the version that the current one replaced, and returns it."""
    return dict(json.loads(_core.rollback(run_location(registry, "registry"))))


def versions(registry: str | PathLike[str]) -> list[dict[str, Any]]:
    """Returns the promotions and rollbacks of `registry`, oldest first. The last one is the current version.

    Each has the keys `version`, `model`, `source`, `xxh3` (the checksum of the parameters), `replaces` (the version
    that a rollback restores), `is_rollback` and `unix_seconds`.
    """
    return list(json.loads(_core.versions(run_location(registry, "registry"))))
