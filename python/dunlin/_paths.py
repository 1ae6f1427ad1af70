"""Converts path-like arguments to strings, and tells local paths from object store URLs."""

from __future__ import annotations

import os
import re

#: Matches a URL. It requires only one slash, because `pathlib` collapses `s3://bucket` to `s3:/bucket`.
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+:/")
_STORE_URL = re.compile(r"(s3a?|gs|az|abfss?)://")
_COLLAPSED_STORE_URL = re.compile(r"^(s3a?|gs|az|abfss?):/(?!/)")


def input_path(path: str | os.PathLike[str]) -> str:
    """Returns the path or object store URL `path` as a string, restoring the slash that `pathlib` removes."""
    return _COLLAPSED_STORE_URL.sub(r"\1://", str(os.fspath(path)))


def local_path(path: str | os.PathLike[str], argument: str) -> str:
    """Returns `path` as a string, or raises a `ValueError` that names `argument` if it is a URL."""
    # For a cloud path object, `os.fspath` returns the location of a local cache, so `str` is checked first.
    for convert in (str, os.fspath):
        if _URL.match(text := convert(path)):
            raise ValueError(
                f"{argument}={text!r} is a URL, but only local paths are supported; "
                "use a local directory or a mounted bucket, and copy the files separately"
            )
    return os.fspath(path)


def run_location(path: str | os.PathLike[str], argument: str) -> str:
    """Returns the directory or object store URL of a run, or raises a `ValueError` for any other URL."""
    if _STORE_URL.match(url := input_path(str(path))):
        return url
    if _URL.match(url):
        raise ValueError(f"{argument}={url!r} is an unsupported URL; use a local directory, s3://, gs:// or az://")
    return local_path(path, argument)


def absolute(location: str) -> str:
    """Returns a form of the path or URL `location` that does not depend on the working directory."""
    return location if _STORE_URL.match(location) else os.path.abspath(location)
