"""Declaration and validation of Spark ML parameters."""

from __future__ import annotations

import math
import numbers
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from pyspark.ml.param import Param, Params, TypeConverters
from pyspark.ml.param.shared import HasWeightCol

from .._paths import local_path

#: A function that converts a value, or raises a `TypeError` or `ValueError` that states what it expects.
Converter = Callable[[Any], Any]


def integer(minimum: int) -> Converter:
    """Returns a converter for integers of at least `minimum`."""
    return _restricted(TypeConverters.toInt, lambda value: value >= minimum, f"an integer of at least {minimum}")


def number(minimum: float, maximum: float = math.inf) -> Converter:
    """Returns a converter for numbers in a closed range."""
    expected = f"a number of at least {minimum}" if maximum == math.inf else f"a number from {minimum} to {maximum}"
    return _restricted(TypeConverters.toFloat, lambda value: minimum <= value <= maximum, expected)


def symmetric_prior(value: Any) -> Any:
    """Converts a number, or a list or vector that repeats one number, to that number."""
    values = {value} if isinstance(value, numbers.Real) else set(TypeConverters.toListFloat(value))
    if len(values) != 1:
        raise ValueError("expected a number or a list of equal numbers; asymmetric priors are not supported")
    return number(0)(values.pop())


def choice(*values: object) -> Converter:
    """Returns a converter to the equal one of `values`. Spark could not save a NumPy number, for example."""
    check = _restricted(_fold_case, values.__contains__, " or ".join(map(repr, values)))
    return lambda value: values[values.index(check(value))]


def _fold_case(value: Any) -> Any:
    """MLlib ignores the case of names such as `Binomial`."""
    return value.lower() if isinstance(value, str) else value


def _restricted(convert: Converter, is_valid: Callable[[Any], bool], expected: str) -> Converter:
    def converter(value: Any) -> Any:
        if not is_valid(converted := convert(value)):
            raise ValueError(f"expected {expected}")
        return converted

    return converter


TEXT: Converter = TypeConverters.toString
BOOLEAN: Converter = TypeConverters.toBoolean


@dataclass(frozen=True)
class Declared:
    """A parameter of a subclass of `DeclaredParams`. A parameter without a default is optional."""

    doc: str
    convert: Converter
    default: Any = None


class DeclaredParams(Params):
    """A base class that turns each `Declared` attribute into a `Param` with a getter and a setter."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls._declared = {name: value for name, value in vars(cls).items() if isinstance(value, Declared)}
        for name, declared in cls._declared.items():
            _add_param(cls, name, declared)

    def __init__(self, **params: Any) -> None:
        super().__init__()
        declared: dict[str, Declared] = {}
        for base in reversed(type(self).__mro__):
            declared.update(vars(base).get("_declared", {}))
        self._setDefault(**{name: value.default for name, value in declared.items() if value.default is not None})
        self.setParams(**params)

    def setParams(self, **params: Any) -> Any:
        """Sets parameters by name, and returns this object. `None` restores the default."""
        for name, value in params.items():
            if not self.hasParam(name):
                supported = ", ".join(param.name for param in self.params)
                raise TypeError(f"{type(self).__name__} does not support {name!r} (supported: {supported})")
            if value is None:
                self.clear(self.getParam(name))
            else:
                self._set(**{name: value})
        return self

    def _get(self, name: str) -> Any:
        """Returns the value of a parameter, or `None` if it has none."""
        return self.getOrDefault(name) if self.isDefined(name) else None


def _add_param(cls: type, name: str, declared: Declared) -> None:
    def convert(value: Any) -> Any:
        try:
            return declared.convert(value)
        except ValueError as error:
            raise ValueError(f"{name}={value!r}: {error}") from None

    def getter(self: DeclaredParams) -> Any:
        return self._get(name)

    def setter(self: DeclaredParams, value: Any) -> Any:
        return self.setParams(**{name: value})

    getter.__doc__, setter.__doc__ = f"Returns `{name}`: {declared.doc}.", f"Sets `{name}`: {declared.doc}."
    setattr(cls, name, Param(Params._dummy(), name, declared.doc, convert))
    setattr(cls, f"get{name[0].upper()}{name[1:]}", getter)
    setattr(cls, f"set{name[0].upper()}{name[1:]}", setter)


class CommonParams(DeclaredParams):
    """The parameters of all estimators and models."""

    numWorkers = Declared("the number of workers, one per task slot; the default is all slots", integer(1))
    slotTimeout = Declared("the time in seconds to wait for executors to provide the task slots", number(0), 30.0)
    checkpointDir = Declared(
        "a directory on a file system that all executors mount, from which a retried stage resumes",
        lambda path: local_path(path, "checkpointDir"),
    )
    checkpointInterval = Declared(
        "the number of epochs between checkpoints in checkpointDir, or -1 for no checkpoints",
        _restricted(TypeConverters.toInt, lambda value: value >= 1 or value == -1, "a positive integer or -1"),
        10,
    )
    seed = Declared("the random seed", TypeConverters.toInt, 1)


class HasFeatures(CommonParams):
    """The parameters of models that read a feature vector."""

    featuresCol = Declared("the column of feature vectors, or of arrays of numbers", TEXT, "features")


class HasPrediction(CommonParams):
    """The parameters of models that predict one number."""

    predictionCol = Declared("the output column of predictions", TEXT, "prediction")


class HasWeight(CommonParams, HasWeightCol):
    """The parameters of models that support sample weights. `OneVsRest` recognizes them by `HasWeightCol`."""

    weightCol = Declared("the column of sample weights", TEXT)
