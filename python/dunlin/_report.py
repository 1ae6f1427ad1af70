"""The results of `Model.report` and `Model.summary`."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import NDArray


class Report:
    """The evaluation of a model, beside a trivial baseline. It prints like `dunlin eval`."""

    def __init__(self, record: str, text: str) -> None:
        evaluation = json.loads(record)
        self._text = text
        #: The number of evaluated rows.
        self.rows: int = evaluation["rows"]
        #: The metrics by name, such as `auc` or `r2`. Those that are undefined for the data are omitted.
        self.metrics: dict[str, float] = {score["name"]: score["value"] for score in evaluation["metrics"]}
        #: The same metrics for a trivial model, such as the most frequent class or a single cluster.
        self.baseline: dict[str, float] = {score["name"]: score["baseline"] for score in evaluation["metrics"]}
        #: One dict per class, with `label` (as text), `support`, `precision`, `recall`, `f1`, `auc` and
        #: `average_precision`. Undefined values are `None`. Labels that were not in the training data form a last class
        #: whose label is `None`.
        self.classes: list[dict[str, Any]] = evaluation["classes"]
        #: The confusion matrix, with a row for each actual class and a column for each predicted class.
        self.confusion: NDArray[np.float64] = np.array(evaluation["confusion"], dtype=np.float64)

    def __repr__(self) -> str:
        return self._text


class Summary(dict[str, Any]):
    """A dict with a model's largest `weights`, its `topics`, `components` or `cluster_sizes`. It prints as a table."""

    def __init__(self, record: str, text: str) -> None:
        super().__init__(json.loads(record))
        self._text = text

    def __repr__(self) -> str:
        return self._text or "{}"
