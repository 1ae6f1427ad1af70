"""A recommender for ratings and implicit feedback."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO
from os import PathLike
from typing import TYPE_CHECKING, Any

import numpy as np

from . import _core, _data
from ._id_storage import decode_ids, encode_ids
from ._ids import UNKNOWN, Ids, as_ids
from ._messages import python_errors, translate, warn
from ._paths import local_path, run_location
from ._train import Model, fit_ratings, from_core

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from typing_extensions import Self

_SETTINGS_FILE, _ARRAYS_FILE = _core.RECOMMENDER_FILES
#: The member of `_ARRAYS_FILE` with the checksums of its model. Earlier releases stored none.
_CHECKSUMS = "model_checksums.json"
_SETTINGS = (
    "factors",
    "implicit",
    "alpha",
    "regularization",
    "epochs",
    "n_jobs",
    "random_state",
    "verbose",
    "warm_start",
)

#: The default L2 penalty on the factors for explicit ratings.
_REGULARIZATION = 0.06
#: The number of epochs that suits a warm start on only the new ratings. It is the default of `--from`.
_INCREMENT_EPOCHS = 3

#: Replacements for the phrases of `--from` errors that have no meaning for `fit`.
_WARM_START_PHRASES = {
    "--from:": "warm_start=True:",
    "the parent": "the previous model",
    "check the file and --columns": "check the order of `users` and `items`, or set warm_start=False",
}


class Recommender:
    """A matrix factorization recommender for ratings or, with `implicit=True`, for clicks, plays or purchases.

    User and item IDs can have any sortable type, such as strings, numbers or dates.

    >>> users = ["ann", "ann", "bo", "bo", "cleo", "cleo"]
    >>> films = ["Alien", "Heat", "Alien", "Big", "Heat", "Big"]
    >>> recommender = Recommender(factors=4, random_state=1).fit(users, films, [5, 4, 5, 1, 4, 2])
    >>> titles, scores = recommender.recommend("ann", n=1)
    >>> titles.tolist()
    ['Big']
    """

    _model: Model
    #: The reason why a loaded run does not know which items its users have seen, if it does not.
    _seen_error: str | None = None
    #: Pickles of earlier releases lack this attribute.
    warm_start: bool = False

    def __init__(
        self,
        factors: int = 32,
        *,
        implicit: bool = False,
        alpha: float = 1.0,
        regularization: float | None = None,
        epochs: int = 20,
        n_jobs: int = 1,
        random_state: int = 1,
        verbose: bool = False,
        warm_start: bool = False,
    ) -> None:
        """Creates a recommender with `factors` latent factors per user and item.

        `regularization` is the L2 penalty on the factors; `None` selects a suitable default. With `implicit`, an item
        that a user interacted with c times has the weight 1 + `alpha` * c, and any other item has the weight 1.

        With `warm_start`, `fit` continues from the last fit or the loaded model, and adds new users and items. Explicit
        ratings may then be only the new ones, for which about 3 `epochs` suffice. Implicit feedback must be complete.
        """
        self.factors = factors
        self.implicit = implicit
        self.alpha = alpha
        self.regularization = regularization
        self.epochs = epochs
        self.n_jobs = n_jobs
        self.random_state = random_state
        self.verbose = verbose
        self.warm_start = warm_start

    def fit(self, users: Any, items: Any, ratings: Any = None) -> Self:
        """Trains on equal-length sequences of users, items and ratings (or interaction counts, with `implicit`).

        With `implicit`, `ratings` is optional and defaults to 1 for each pair.
        """
        if ratings is None:
            if not self.implicit:
                raise ValueError("ratings are required; use Recommender(implicit=True) to train without ratings")
            ratings = np.ones(len(as_ids(users)))
        name = "implicit" if self.implicit else "mf"
        parent = self._model if self.warm_start and hasattr(self, "_model") else None
        if parent is not None and (parent.name, parent.settings["rank"]) != (name, self.factors):
            raise ValueError(
                f"warm_start needs the factors={parent.settings['rank']} and implicit={parent.name == 'implicit'} of "
                "the last fit; restore them, or set warm_start=False"
            )
        reader = _data.Reader("ratings")
        indexed_ratings = reader.ratings(users, items, ratings)
        if parent is not None:
            assert reader.ids is not None, "the reader must have indexed the IDs"
            (old_users, old_items), (new_users, new_items) = self._ids(), reader.ids
            user_names = new_users.names_for_warm_start(old_users, parent._core.row_names())
            item_names = new_items.names_for_warm_start(old_items, parent._core.column_names())
            indexed_ratings = (*indexed_ratings[:3], user_names, item_names, indexed_ratings[5])
            self._warn_of_overfitting(len(indexed_ratings[0]))
        settings: dict[str, Any] = {"rank": self.factors}
        if self.implicit:
            # A penalty of 0 selects the automatic value.
            penalty = 0.0 if self.regularization is None else max(self.regularization, 1e-9)
            settings |= {"alpha": self.alpha, "regularisation": penalty}
        else:
            settings["regularisation"] = _REGULARIZATION if self.regularization is None else self.regularization
        with python_errors("Recommender.fit", [], {}), _warm_start_errors():
            model = fit_ratings(
                name,
                indexed_ratings,
                reader,
                self.verbose,
                settings=_data.settings(settings),
                workers=self.n_jobs,
                epochs=self.epochs,
                seed=self.random_state,
                eval_every=1 if self.verbose else max(1, self.epochs),
                parent=None if parent is None else _core.Parent.of(parent._core),
            )
        if parent is None:
            self._model = model
            self._set_seen(indexed_ratings[0], indexed_ratings[1])
        else:
            self._continue_with(model, indexed_ratings[0], indexed_ratings[1])
        return self

    def _warn_of_overfitting(self, count: int) -> None:
        """Warns if a warm start would train for many epochs on `count` ratings that are only the new ones."""
        is_increment = not self.implicit and self._seen_error is None and 2 * count < len(self._seen)
        if is_increment and self.epochs > 2 * _INCREMENT_EPOCHS:
            warn(
                f"{self.epochs} epochs on {count:,} new ratings alone may overfit them; set epochs={_INCREMENT_EPOCHS} "
                f"before this fit, or include the {len(self._seen):,} earlier ratings"
            )

    def _continue_with(self, model: Model, users: NDArray[np.uint32], items: NDArray[np.uint32]) -> None:
        """Replaces the model by one that started from it and was trained on the pairs of `users` and `items`."""
        parent, (old_users, old_items) = self._model._core, self._ids()
        assert model._reader.ids is not None, "a trained recommender must have IDs"
        new_users, new_items = model._reader.ids
        all_users, user_indices = new_users.extend(old_users, parent.row_names(), model._core.row_names())
        all_items, item_indices = new_items.extend(old_items, parent.column_names(), model._core.column_names())
        model._reader.ids = all_users, all_items
        # As with `--from`, only explicit ratings add to those of the parent.
        seen_error = None if self.implicit else self._seen_error
        if not self.implicit and seen_error is None:
            users = np.concatenate([np.repeat(user_indices, np.diff(self._starts)), users])
            items = np.concatenate([item_indices[self._seen], items])
            # Keep each pair once, so that repeated fits on all ratings do not accumulate copies.
            pairs = np.unique(users.astype(np.uint64) << np.uint64(32) | items)
            users, items = (pairs >> np.uint64(32)).astype(np.uint32), pairs.astype(np.uint32)
        self._model = model
        self._set_seen(users, items)
        self._seen_error = seen_error

    def recommend(
        self, user: Any, n: int = 10, *, exclude_seen: bool = True
    ) -> tuple[NDArray[Any], NDArray[np.float32]]:
        """Returns the top `n` items for a user, best first, and their predicted ratings or scores.

        For a list of users, the arrays have one row per user. Items that a user has already seen are excluded unless
        `exclude_seen` is false. If fewer than `n` items remain, the result is shorter or, for a list of users, padded
        with items whose score is -inf. Unlike `predict`, this method does not clip ratings to the rating scale, so that
        the best items keep their order.
        """
        user_ids, items = self._ids()
        rows = user_ids.indices(user)
        if (rows == UNKNOWN).any():
            missing = as_ids(user)[rows == UNKNOWN][:1].tolist()[0]
            raise KeyError(f"user {missing!r} was not seen in training; use recommend_for for new users")
        best, scores = self._top_items(rows, n, exclude_seen)
        if np.ndim(user) > 0:
            return items.known[best], scores
        is_valid = scores[0] > -np.inf
        return items.known[best[0, is_valid]], scores[0, is_valid]

    def recommend_for(self, items: Any, ratings: Any = None, n: int = 10) -> tuple[NDArray[Any], NDArray[np.float32]]:
        """Returns the top `n` items and their scores for a new user, given the user's items and ratings.

        `ratings` is optional for an `implicit` model. The model is not retrained, and items that were not seen in
        training are ignored.
        """
        _, item_ids = self._ids()
        is_implicit = self._model.name == "implicit"
        if ratings is None and not is_implicit:
            raise ValueError("ratings are required; pass one for each item")
        indices = item_ids.indices_or_warn(items, "item")
        values = np.ones(len(indices)) if ratings is None else np.ravel(ratings)
        if len(values) != len(indices):
            raise ValueError(f"got {len(indices)} items but {len(values)} ratings; pass one rating for each item")
        is_known = indices != UNKNOWN
        if len(indices) > 0 and not is_known.any():
            raise KeyError(f"none of these items was seen in training: {as_ids(items)[:10].tolist()}")
        pairs = list(zip(indices[is_known].tolist(), values[is_known].astype(np.float32).tolist(), strict=True))
        # As in `dunlin recommend --new`, repeated counts are summed, and a repeated rating replaces the earlier one.
        best, scores = self._model._core.recommend_for(
            pairs if is_implicit else list(dict(pairs).items()), _check_count(n)
        )
        return item_ids.known[best], scores

    def evaluate(self, users: Any, items: Any, k: int = 10) -> dict[str, float]:
        """Returns ranking metrics for the top `k` items, given held-out pairs as equal-length sequences.

        The metrics are `precision`, `recall`, `ndcg` and `map`, each averaged over users and between 0 and 1. Training
        pairs and unknown users and items are ignored. For explicit ratings, pass only the highly rated pairs.
        """
        if k < 1:
            raise ValueError(f"k={k}: expected at least 1")
        user_ids, item_ids = self._ids()
        item_count = len(item_ids.known)
        rows, columns = user_ids.indices_or_warn(users, "user"), item_ids.indices_or_warn(items, "item")
        if len(rows) != len(columns):
            raise ValueError(f"got {len(rows)} users but {len(columns)} items; pass one user for each item")
        is_known = (rows != UNKNOWN) & (columns != UNKNOWN)
        pairs = np.unique(rows[is_known].astype(np.int64) * item_count + columns[is_known])
        starts, seen = self._seen_items()
        training_pairs = np.repeat(np.arange(len(user_ids.known)), np.diff(starts)) * item_count + seen
        pairs = pairs[~np.isin(pairs, training_pairs)]
        if len(pairs) == 0:
            raise ValueError("nothing to evaluate: every pair is a training pair or has an unknown user or item")
        test_users, relevant_counts = np.unique(pairs // item_count, return_counts=True)
        top_items, scores = self._top_items(test_users.astype(np.uint32), k, True)
        hits = np.isin(test_users[:, None] * item_count + top_items, pairs) & (scores > -np.inf)
        positions = np.arange(1, hits.shape[1] + 1)
        discounts, max_hits = 1 / np.log2(np.arange(2, k + 2)), np.minimum(relevant_counts, k)
        metrics = {
            "precision": hits.sum(axis=1) / k,
            "recall": hits.sum(axis=1) / relevant_counts,
            "ndcg": hits @ discounts[: hits.shape[1]] / np.cumsum(discounts)[max_hits - 1],
            "map": (hits * np.cumsum(hits, axis=1) / positions).sum(axis=1) / max_hits,
        }
        return {name: float(values.mean()) for name, values in metrics.items()}

    def similar(self, item: Any, n: int = 10) -> tuple[NDArray[Any], NDArray[np.float32]]:
        """Returns the `n` items most similar to `item` and their similarities, which are at most 1."""
        _, items = self._ids()
        if len(indices := items.indices(item)) != 1:
            raise ValueError(f"got {len(indices)} items; call similar once for each")
        index = int(indices[0])
        if index == UNKNOWN:
            raise KeyError(f"item {item!r} was not seen in training")
        best, scores = self._model._core.similar(index, _check_count(n))
        return items.known[best], scores

    def predict(self, users: Any, items: Any) -> NDArray[np.float32]:
        """Returns the predicted rating of each pair, including pairs with unknown users or items."""
        return self._model.predict((users, items)).astype(np.float32, copy=False)

    def save(self, path: str | PathLike[str]) -> None:
        """Saves the recommender to a directory for `load`. The CLI can also read the model in it."""
        import zipfile  # Imported lazily, because it is slow to import and rarely needed.

        path = local_path(path, "path")
        (users, items), (starts, seen) = self._ids(), self._seen_items()
        arrays: dict[str, Any] = {"starts": starts, "seen": seen}
        arrays |= encode_ids("users", users.known) | encode_ids("items", items.known)
        settings = json.dumps({name: np.asarray(getattr(self, name)).item() for name in _SETTINGS})

        def add_files(draft: PathLike[str], checksums: dict[str, str]) -> None:
            np.savez(os.path.join(draft, _ARRAYS_FILE), allow_pickle=False, **arrays)
            with zipfile.ZipFile(os.path.join(draft, _ARRAYS_FILE), "a") as archive:
                archive.writestr(_CHECKSUMS, json.dumps(checksums, sort_keys=True))
            with open(os.path.join(draft, _SETTINGS_FILE), "w") as file:
                file.write(settings)

        self._model._core.save(path, add_files)

    def export_onnx(self, path: str | PathLike[str]) -> None:
        """Writes a local ONNX file that scores pairs of a user and an item, as `predict` does."""
        self._ids()  # Fails if the recommender has not been fitted.
        self._model.export_onnx(path)

    @classmethod
    def load(cls, path: str | PathLike[str], *, seen: Any = None) -> Self:
        """Loads a directory written by `save`, or the run directory, URL or registry of an `mf` or `implicit` model.

        `seen` holds the items that `recommend` excludes: files, or `(users, items)`. The default is the training data,
        which for a run directory are read again from their files, as `dunlin recommend` does. The IDs of a run
        directory are integers if all of them look like integers, unless the training data declares them as text.
        """
        path = path if os.path.isdir(path) else run_location(path, "path")
        core = _core.Trained.load(path)
        settings = core.file(_SETTINGS_FILE)
        is_saved = settings is not None
        loaded = cls._load_run(path, core) if settings is None else cls._load_saved(path, core, json.loads(settings))
        if (files := _data.file_list(seen)) is not None:
            loaded._set_seen(*loaded._model._core.seen_pairs(path, files))
        elif seen is not None:
            if not isinstance(seen, tuple) or len(seen) not in (2, 3) or len(seen[0]) != len(seen[1]):
                raise ValueError("seen must be a file, a list of files, or (users, items) of equal length")
            users, items = loaded._ids()
            loaded._set_seen(users.indices_or_warn(seen[0], "user"), items.indices_or_warn(seen[1], "item"))
        elif not is_saved:
            try:
                loaded._set_seen(*loaded._model._core.seen_pairs(path, None))
            except (OSError, ValueError) as error:  # Only some methods need the training data.
                loaded._seen_error = translate(str(error))
        return loaded

    @classmethod
    def _load_run(cls, path: str | PathLike[str], core: _core.Trained) -> Self:
        model = from_core(core)
        if model.name not in ("mf", "implicit"):
            raise ValueError(f"{path} contains a {model.name} model, not mf or implicit; open it with dunlin.load")
        is_implicit, penalty = model.name == "implicit", model.settings["regularisation"]
        loaded = cls(
            model.settings["rank"],
            implicit=is_implicit,
            alpha=model.settings.get("alpha", 1.0),
            regularization=None if is_implicit and penalty == 0 else penalty,
        )
        loaded._model = model
        return loaded

    @classmethod
    def _load_saved(cls, path: str | PathLike[str], core: _core.Trained, settings: dict[str, Any]) -> Self:
        loaded, arrays = cls(**settings), core.file(_ARRAYS_FILE)
        if arrays is None:
            raise FileNotFoundError(f"{os.path.join(path, _ARRAYS_FILE)} is missing; save the recommender again")
        with np.load(BytesIO(arrays), allow_pickle=False) as file:
            loaded._starts, loaded._seen = file["starts"], file["seen"]
            ids = Ids(decode_ids("users", file)), Ids(decode_ids("items", file))
            checksums = json.loads(file.get(_CHECKSUMS, "{}"))
        if checksums and not core.checksums().items() <= checksums.items():
            raise ValueError(
                f"{os.path.join(path, _ARRAYS_FILE)} does not match the model in this directory; a save is in "
                "progress or was interrupted, so load or save the recommender again"
            )
        loaded._model = Model(core, _data.Reader("ratings", ids))
        return loaded

    def _ids(self) -> tuple[Ids, Ids]:
        if not hasattr(self, "_model"):
            raise RuntimeError("this recommender is not trained; call fit(users, items, ratings) first")
        ids = self._model._reader.ids
        assert ids is not None, "a trained recommender must have IDs"
        return ids

    def _set_seen(self, users: NDArray[np.uint32], items: NDArray[np.uint32]) -> None:
        """Stores the seen items grouped by user: user `u` has `_seen[_starts[u] : _starts[u + 1]]`."""
        if not (is_known := (users != UNKNOWN) & (items != UNKNOWN)).all():
            users, items = users[is_known], items[is_known]
        if (users[:-1] > users[1:]).any():
            order = np.argsort(users, kind="stable")
            users, items = users[order], items[order]
        self._starts = np.searchsorted(users, np.arange(len(self._ids()[0].known) + 1, dtype=np.uint32))
        self._seen, self._seen_error = items, None

    def _seen_items(self) -> tuple[NDArray[np.int64], NDArray[np.uint32]]:
        if self._seen_error is not None:
            raise ValueError(
                f"{self._seen_error}; pass the training data as Recommender.load(path, seen=FILE) or "
                "seen=(users, items), or call recommend(..., exclude_seen=False)"
            )
        return self._starts, self._seen

    def _top_items(
        self, users: NDArray[np.uint32], n: int, exclude_seen: bool
    ) -> tuple[NDArray[Any], NDArray[np.float32]]:
        """Returns the indices and scores of the `n` best items for each user, best first."""
        shape = len(users), min(_check_count(n), len(self._ids()[1].known))
        best, scores = self._model._core.recommend(users, shape[1], self._seen_items() if exclude_seen else None)
        return best.reshape(shape), scores.reshape(shape)


@contextmanager
def _warm_start_errors() -> Iterator[None]:
    """Rewrites the errors about a parent model in the terms of `fit`. Quoted IDs stay unchanged."""
    try:
        yield
    except ValueError as error:
        if str(error).startswith("--from:"):
            pattern = "|".join([r'"(?:[^"\\]|\\.)*"', *_WARM_START_PHRASES])
            error.args = (re.sub(pattern, lambda match: _WARM_START_PHRASES.get(match[0], match[0]), str(error)),)
        raise


def _check_count(n: int) -> int:
    if n < 0:
        raise ValueError(f"n={n}; the number of items cannot be negative")
    return n
