"""Matrix factorization by alternating least squares."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
from pyspark.sql import Column, DataFrame, SparkSession, functions, types

from .. import _core
from . import _columns
from ._barrier import Statistics
from ._base import Estimator, Model
from ._params import BOOLEAN, TEXT, Declared, HasPrediction, choice, integer, number
from ._storage import Arrays

#: The maximum number of scores that a task holds while it ranks items.
_MAX_SCORES = 1 << 22
#: The setting `scale` at which initial factors have a norm of about 1, as in MLlib. Smaller ones need more iterations.
_INITIAL_SCALE = 3**0.5


class _ALSParams(HasPrediction):
    userCol = Declared("the column of integer user IDs", TEXT, "user")
    itemCol = Declared("the column of integer item IDs", TEXT, "item")
    ratingCol = Declared("the column of ratings", TEXT, "rating")
    maxIter = Declared("the number of iterations, each of which updates the users and the items", integer(1), 10)
    regParam = Declared("the strength of the L2 penalty", number(0), 0.1)
    implicitPrefs = Declared("whether the ratings are counts of implicit feedback", BOOLEAN, False)
    alpha = Declared("the confidence per count, for implicit feedback", number(0), 1.0)
    coldStartStrategy = Declared("nan or drop, for unknown users and items", choice("nan", "drop"), "nan")


def _find(arrays: Arrays, side: str, ids: Any) -> tuple[Any, Any]:
    """Returns the factors of users or items, and whether the model knows each of them."""
    known, values = arrays[f"{side}_ids"], _columns.to_numpy(ids, f"{side} ID")
    positions = np.searchsorted(known, values).clip(max=len(known) - 1)
    return arrays[f"{side}_factors"][positions], known[positions] == values


def _predict(arrays: Arrays, user_ids: Any, item_ids: Any) -> Any:
    (users, has_user), (items, has_item) = _find(arrays, "user", user_ids), _find(arrays, "item", item_ids)
    return np.where(has_user & has_item, (users * items).sum(axis=1) + arrays["mean"], np.nan)[:, None]


class ALSModel(Model, _ALSParams):
    """A model fitted by `ALS`. It predicts the dot product of the user's and the item's factors."""

    _retired_params = ("rank",)

    @property
    def rank(self) -> int:
        """The number of factors."""
        return int(self._arrays["item_factors"].shape[1])

    @property
    def globalMean(self) -> float:
        """The constant that predictions add. It is 0, except in older saved models."""
        return float(self._arrays["mean"])

    @property
    def userFactors(self) -> DataFrame:
        """The factors of the users, in the columns `id` and `features`."""
        return self._factors("user")

    @property
    def itemFactors(self) -> DataFrame:
        """The factors of the items, in the columns `id` and `features`."""
        return self._factors("item")

    def _factors(self, side: str) -> DataFrame:
        factors = _columns.to_lists(self._arrays[f"{side}_factors"])
        table = pa.table({"id": self._arrays[f"{side}_ids"], "features": factors})
        return _columns.to_frame(SparkSession.active(), table)

    def _ids(self, dataset: DataFrame, side: str) -> Column:
        return _columns.ids(dataset, self._get(f"{side}Col"))

    def _transform(self, dataset: DataFrame) -> DataFrame:
        name, inputs = self._get("predictionCol"), [self._ids(dataset, "user"), self._ids(dataset, "item")]
        result = self._map(dataset, inputs, _predict, lambda values: {"predictionCol": values[0].cast("float")})
        drops = self._get("coldStartStrategy") == "drop"
        return result.where(~functions.isnan(_columns.column(name))) if drops else result

    def recommendForAllUsers(self, numItems: int) -> DataFrame:
        """Returns the `numItems` best items for each user. As in MLlib, they may include items that the user rated."""
        return self._recommend("user", "item", None, numItems)

    def recommendForUserSubset(self, dataset: DataFrame, numItems: int) -> DataFrame:
        """Returns the `numItems` best items for each distinct user in `dataset` that the model knows."""
        return self._recommend("user", "item", dataset, numItems)

    def recommendForAllItems(self, numUsers: int) -> DataFrame:
        """Returns the `numUsers` best users for each item."""
        return self._recommend("item", "user", None, numUsers)

    def recommendForItemSubset(self, dataset: DataFrame, numUsers: int) -> DataFrame:
        """Returns the `numUsers` best users for each distinct item in `dataset` that the model knows."""
        return self._recommend("item", "user", dataset, numUsers)

    def _recommend(self, side: str, other_side: str, dataset: DataFrame | None, count: int) -> DataFrame:
        """Ranks the `other_side` for the IDs of `side` in `dataset`, or for all of them."""
        if count < 1:
            raise ValueError(f"num{other_side.title()}s={count}: expected at least 1")
        column, other_column = self._get(f"{side}Col"), self._get(f"{other_side}Col")
        if dataset is None:
            dataset = _columns.to_frame(SparkSession.active(), pa.table({column: self._arrays[f"{side}_ids"]}))
        context = dataset.sparkSession.sparkContext
        shared, count = context.broadcast(self._arrays), min(count, len(self._arrays[f"{other_side}_ids"]))

        def recommend(batches: Iterator[Any]) -> Iterator[Any]:
            arrays = shared.value
            candidates = arrays[f"{other_side}_ids"]
            step = max(1, _MAX_SCORES // len(candidates))
            for ids in (batch[0].slice(start, step) for batch in batches for start in range(0, len(batch), step)):
                factors, is_known = _find(arrays, side, ids)
                scores = factors[is_known] @ arrays[f"{other_side}_factors"].T + np.float32(arrays["mean"])
                best = np.argpartition(-scores, count - 1, axis=1)[:, :count]
                best = np.take_along_axis(best, np.argsort(-np.take_along_axis(scores, best, 1), axis=1), 1)
                fields = [candidates[best].ravel(), np.take_along_axis(scores, best, 1).ravel()]
                pairs = pa.StructArray.from_arrays(fields, [other_column, "rating"])
                lists = pa.ListArray.from_arrays(pa.array(np.arange(len(best) + 1) * count, pa.int32()), pairs)
                yield pa.record_batch({column: ids.filter(is_known), "recommendations": lists})

        pair = types.StructType().add(other_column, "long").add("rating", "float")
        schema = types.StructType().add(column, "long").add("recommendations", types.ArrayType(pair))
        values, _ = _columns.resolve(dataset, column)
        ids = dataset.where(values.isNotNull()).select(self._ids(dataset, side).alias("id"))
        return ids.repartition(context.defaultParallelism, "id").distinct().mapInArrow(recommend, schema)


class ALS(Estimator, _ALSParams):
    """A recommender that learns from ratings or implicit feedback."""

    rank = Declared("the number of factors", integer(1), 10)

    _model_class = ALSModel
    _setting_params: ClassVar[Mapping[str, str]] = {"rank": "rank", "alpha": "alpha", "regularisation": "regParam"}

    def _select(self, dataset: DataFrame) -> dict[str, Column]:
        if self._get("implicitPrefs") and not (self._get("regParam") and self._get("alpha")):
            raise ValueError("implicitPrefs=True needs an alpha and a regParam above 0")
        columns = {side: _columns.ids(dataset, self._get(f"{side}Col")) for side in ("user", "item")}
        rating = self._get("ratingCol")
        return {**columns, "label": _columns.numbers(dataset, rating) if rating else functions.lit(1.0)}

    def _prepare(self, batch: Any) -> Any:
        for side in ("user", "item"):
            with _columns.checking(side):
                _columns.to_numpy(batch[side], f"{side} ID")
        # MLlib treats a negative rating as a dislike, but `implicit` would subtract it from the count.
        with _columns.checking("label"):
            if self._get("implicitPrefs") and (batch["label"].to_numpy() < 0).any():
                raise ValueError("implicitPrefs=True does not support negative ratings; remove such rows")
        return batch

    def _run_options(self, statistics: Statistics) -> _core.Options:
        settings = {"rank": self._get("rank"), "regularisation": self._get("regParam")}
        flags = {"columns": ["user=user", "item=item", "rating=label"]}
        if self._get("implicitPrefs"):
            settings.update(alpha=self._get("alpha"), weighted_penalty=True)
            # The first epoch updates only the items.
            return self._make_options("implicit", settings, flags=flags, epochs=self._get("maxIter") + 1)
        settings.update(solver="als", bias=False, center=False, unit=1, scale=_INITIAL_SCALE)
        # An epoch of `mf` updates either the users or the items.
        return self._make_options("mf", settings, flags=flags, epochs=2 * self._get("maxIter"), eval_every=2)

    def _extract(self, trained: _core.Trained, statistics: Statistics) -> Arrays:
        arrays = {"mean": np.array(0.0)}
        for side, names in (("user", trained.row_names()), ("item", trained.column_names())):
            ids = np.array(list(map(int, names)), np.int64)
            order = np.argsort(ids)
            arrays[f"{side}_ids"], arrays[f"{side}_factors"] = ids[order], trained.table(f"{side}s")[order]
        return arrays
