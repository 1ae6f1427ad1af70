"""Issues warnings, and rewrites the CLI flags in messages from the Rust code as Python keyword arguments."""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

from . import _core


class DataWarning(UserWarning):
    """A warning that part of the data was skipped, imputed, unknown to the model, or interpreted by a guess."""


class ConvergenceWarning(UserWarning):
    """A warning that training ended before the solver converged."""


# CLI flags, by the Python type of the equivalent argument.
_LIST_FLAGS = ("ignore", "categorical", "numeric", "text")
_MAPPING_FLAGS = ("set", "columns", "search")
_NUMBER_FLAGS = (
    *("workers", "lanes", "epochs", "seed", "seconds"),
    *("eval-every", "validation", "patience", "blocks", "trials", "folds"),
    *("min-df", "max-df", "max-words", "char-ngrams"),
)
_SWITCH_FLAGS = ("zero-based", "resume")
_STRING_FLAGS = (
    *("label", "weight", "missing", "header", "decimal", "format", "encoding", "vocabulary", "documents", "weighting"),
    *("strategy", "until", "keep", "out", "train", "test", "metric"),
)
#: CLI flags that only some functions have an argument for.
_OPTIONAL_FLAGS = ("compression", "coordinator")
_QUOTED = r'"(?:[^"\\]|\\.)*"'
#: Matches the value that follows a flag in a message, but not an ordinary word of the sentence.
_VALUE = "|".join(
    [
        _QUOTED,
        r"'[^']*'",
        r"\w[\w.-]*(?:(?:[,=:]|[<>]=)[\w.+-]+)+",
        r"-?\d+(?:\.\d+)?\b",
        r"(?:[A-Z]{2,}|auto|mean|drop|yes|no|none|comma|point|best|last|csv|ratings|svmlight|docword)\b",
        r"(?!(?:and|or|with|without) )\w[\w-]*(?=[:;)]|$| --)",
    ]
)
_FLAG_NAMES = "|".join(_LIST_FLAGS + _MAPPING_FLAGS + _NUMBER_FLAGS + _SWITCH_FLAGS + _STRING_FLAGS + _OPTIONAL_FLAGS)
#: Matches a flag and its value. It also matches quoted text, so that a flag inside a data value or a column name is
#: skipped.
_FLAG = re.compile(rf"{_QUOTED}|(?<![\w/-])--({_FLAG_NAMES})(?![\w-])(?: ({_VALUE}))?")
#: Matches quoted text, or the name of a setting that is followed by its value.
_NAME = re.compile(rf"{_QUOTED}|\b(\w+) = ")
#: Matches the error for data with fewer blocks than lanes, and captures the option and the number of blocks.
TOO_MANY_LANES = re.compile(r"(--lanes \d+): the data has (\d+) blocks, and every lane needs at least one.*")
#: Matches the reader's notes that only confirm the roles of columns. They are not issued as warnings.
_CONFIRMATION = re.compile(r'(^|: )(user, item and rating: columns .*"|column ".*" has the weights of rows)$')


def warn(message: str, category: type[Warning] = DataWarning) -> None:
    """Issues a warning, attributed to the first caller outside this package."""
    if _CONFIRMATION.search(message):
        return
    frame, level = sys._getframe(), 1
    while frame.f_back is not None and frame.f_code.co_filename.startswith(os.path.dirname(__file__) + os.sep):
        frame, level = frame.f_back, level + 1
    warnings.warn(translate(message), category, stacklevel=level)


def translate(message: str, columns: Mapping[str, str] | None = None, /, **arguments: str) -> str:
    """Rewrites the CLI flags in a message as keyword arguments.

    `arguments` has the caller's names for flags and settings, and enables those of `_OPTIONAL_FLAGS`. `columns` has
    its names for the columns that the CLI reads.

    >>> translate('--missing drop skips such rows; --ignore "unit price" skips the column')
    'missing="drop" skips such rows; ignore=["unit price"] skips the column'
    >>> translate("omit --label or --weight")
    'omit `label` or `weight`'
    >>> translate("--compression f8: unknown format", compression="transfer")
    'transfer="f8": unknown format'
    >>> translate('clusters = 9 for "features[2]"', {"features": "pixels"}, clusters="k")
    'k=9 for "pixels[2]"'
    """
    if "lanes" in arguments:
        message = TOO_MANY_LANES.sub(r"\1: the data is too small for that many workers; use at most \2", message)
    message = _NAME.sub(partial(_rename, columns or {}, arguments), message)
    message = _FLAG.sub(partial(_keyword_argument, arguments), message).replace("`dunlin predict`", "`predict`")
    message = re.sub(r"^--from\b", "parent", message)
    return re.sub(r"`dunlin train ([\w-]+)`", r'dunlin.train("\1", ...)', message)


def _rename(columns: Mapping[str, str], arguments: Mapping[str, str], match: re.Match[str]) -> str:
    if setting := match[1]:
        return f"{arguments[setting]}=" if setting in arguments else match[0]
    column, bracket, index = match[0][1:-1].partition("[")
    return literal(columns[column] + bracket + index) if column in columns else match[0]


def _keyword_argument(arguments: Mapping[str, str], match: re.Match[str]) -> str:
    flag, text = match.groups()
    if flag is None or (flag in _OPTIONAL_FLAGS and flag not in arguments):
        return match[0]
    name = arguments.get(flag, flag.replace("-", "_"))
    if flag in _SWITCH_FLAGS:
        return f"{name}=True {text or ''}".rstrip()
    if text is None:
        return f"`{name}`"
    if text.startswith('"') or flag not in _LIST_FLAGS + _MAPPING_FLAGS:
        return f"{name}={literal(_value(flag, shlex.split(text)))}"
    return f"{name}={literal(_value(flag, shlex.split(text)[0].split(',')))}"


def _value(flag: str, values: list[str]) -> Any:
    """Returns the Python value that is equivalent to the values of a flag."""
    if flag in _LIST_FLAGS:
        return "auto" if values == ["auto"] else values
    if flag in _MAPPING_FLAGS and all("=" in value for value in values):
        pairs = [value.split("=", 1) for value in values]
        return {key: _parse_scalar(text) if flag == "set" else text for key, text in pairs}
    text = ",".join(values)
    if flag == "header":
        return {"yes": True, "no": False}.get(text, _parse_scalar(text))
    return _parse_scalar(text) if flag in _NUMBER_FLAGS else text


def _parse_scalar(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return text


class Code(str):
    """Source code that `literal` leaves unquoted, such as the name of a variable."""


def literal(value: Any) -> str:
    """Formats a value as Python source code."""
    if isinstance(value, Code):
        return value
    if isinstance(value, str | os.PathLike):
        return json.dumps(os.fspath(value), ensure_ascii=False)
    if isinstance(value, list):
        return f"[{', '.join(map(literal, value))}]"
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{literal(key)}: {literal(item)}" for key, item in value.items()) + "}"
    return repr(value)


@contextmanager
def python_errors(function: str, positional: list[Any], keywords: Mapping[str, Any]) -> Iterator[None]:
    """Translates the errors of a call. If the reader suggests options, appends the call with these options added."""
    try:
        yield
    except (ValueError, RuntimeError) as error:
        if type(error) not in (ValueError, RuntimeError) or translate(str(error)) == str(error):
            raise
        problem, options = _core.split_fix(str(error))
        message = translate(problem)
        if options:
            corrected = {**keywords, **{flag.replace("-", "_"): _value(flag, values) for flag, values in options}}
            keyword_texts = [f"{name}={literal(value)}" for name, value in corrected.items() if value is not None]
            message += f"\nTry: {function}({', '.join([*map(literal, positional), *keyword_texts])})"
        error.args = (message,)
        raise
