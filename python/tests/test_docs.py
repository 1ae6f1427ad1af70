"""Runs the Python code blocks of the documentation in order."""

import re
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    "page",
    [
        "README.md",
        "docs/reference/python.md",
        "docs/guides/text.md",
        "docs/guides/retraining.md",
        "docs/guides/evaluation-and-tuning.md",
    ],
)
def test_code_blocks_run(page: str, tmp_path: Path, monkeypatch: Any) -> None:
    examples = re.findall(r"^```python\n(.*?)^```", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL)
    assert examples
    monkeypatch.chdir(tmp_path)
    for example in examples:
        exec(compile(example, page, "exec"), {"__name__": "example"})
