"""What the compiled module has; `crates/python` in the repository is its source."""

from collections.abc import Callable
from os import PathLike
from typing import Any, TypedDict

import numpy as np
from numpy.typing import NDArray

VERSION: str

Float32s = NDArray[np.float32]
Labels = NDArray[np.int64] | NDArray[np.float64] | None
Weights = NDArray[np.float64] | None
Sparse = tuple[NDArray[np.int64], NDArray[np.int32], NDArray[Any], int]
Ratings = tuple[NDArray[np.uint32], NDArray[np.uint32], Float32s, list[str], list[str]]
Input = str | NDArray[Any] | Sparse | Ratings
#: Data, their labels, and the weights of their rows.
Labelled = tuple[Input, Labels, Weights]

class Options(TypedDict):
    model: str
    settings: list[tuple[str, str]]
    workers: int
    lanes: int | None
    strategy: str | None
    epochs: int | None
    seed: int
    until: str | None
    seconds: float | None
    eval_every: int | None
    validation: float | None
    patience: str | None
    keep: str | None
    columns: list[str]
    classes: list[str]

class Trained:
    record: str
    model: str
    settings: str
    @staticmethod
    def load(path: str | PathLike[str], record: str = "{}") -> Trained: ...
    @staticmethod
    def restore(files: dict[str, bytes], record: str) -> Trained: ...
    def save(self, path: str | PathLike[str]) -> None: ...
    def row_names(self) -> list[str]: ...
    def column_names(self) -> list[str]: ...
    def mean(self) -> float: ...
    def origins(self) -> list[float]: ...
    def class_names(self) -> list[str]: ...
    def labels(self) -> list[int]: ...
    def tables(self) -> list[str]: ...
    def table(self, name: str) -> NDArray[Any]: ...
    def predict(self, input: Input) -> Float32s: ...
    def evaluate(self, input: Labelled) -> dict[str, float]: ...
    def row_of(self, items: NDArray[np.uint32], ratings: Float32s) -> Float32s: ...

class Member:
    @staticmethod
    def join(strategy: str, transfer: str, seed: int, least: int, tell: Callable[[], bytes]) -> Member | None: ...
    def told(self) -> bytes | None: ...
    def id(self) -> int: ...
    def views(self) -> tuple[int, list[tuple[int, list[int]]]]: ...
    def begin(self, numbers: Float32s) -> None: ...
    def goes_ahead(self, numbers: int) -> bool: ...
    def ahead(self, gradient: Float32s, start: int, samples: float) -> None: ...
    def gradients(self, parameters: Float32s, gradient: Float32s, samples: float) -> float: ...
    def stepped(self, parameters: Float32s) -> None: ...
    def mean(self, parameters: Float32s) -> Float32s: ...
    def average(self, numbers: Float32s) -> None: ...
    def leave(self) -> None: ...

def train(
    options: Options,
    train: Labelled,
    test: Labelled | None = None,
    watch: Callable[[str], bool] | None = None,
) -> Trained: ...
def pack(options: Options, train: Labelled, test: Labelled | None, path: str | PathLike[str]) -> None: ...
def started() -> tuple[int, int] | None: ...
def share(own: Trained | None, patience: float) -> Trained | None: ...
def models() -> list[tuple[str, str, str]]: ...

Place = tuple[str, str, bool]

def spot_lead(
    network: object,
    watch: object,
    *,
    place: Place | None,
    host: str,
    wanted: int,
    samples: int,
    batch: int,
    lanes: int,
    epochs: int,
    steps: int | None,
    seed: int | None,
    data: int,
    layers: list[tuple[str, float, float, float, float, float]],
    hidden: int,
    memory_gib: float,
    name: str,
    stages: int | None,
    interval: float,
    save_every: float,
    out: PathLike[str] | None,
    terms: str,
) -> tuple[int | None, int]: ...
def spot_work(
    network: object, watch: object, place: Place, machine: tuple[str, str | None, bool], data: int
) -> int: ...
