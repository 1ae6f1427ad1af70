"""Converts the layers of older checkpoints. Before format 2, every layer stored its copy of a tied parameter."""

from typing import Any

from .._optimizer_state import names_by_group
from .model import Model


def migrate_tied_parameters(model: Model, index: int, state: dict[str, Any], *, with_optimizer: bool) -> None:
    """Removes the parameters that a layer now borrows from its saved `state`. Their owner has the same values."""
    saved = state["parameters"], state.get("stored", {})
    named = model.layers[index].named_parameters()
    borrowed = {name for name, each in named if each in model.ties.owners and any(name in part for part in saved)}
    for part in saved:
        for name in borrowed:
            part.pop(name, None)
    if borrowed and with_optimizer and state["optimizer"] is not None and model.optimized(index):
        _migrate_optimizer(model, index, state, borrowed)


def _migrate_optimizer(model: Model, index: int, state: dict[str, Any], borrowed: set[str]) -> None:
    """Names the saved parameters, so that loading skips the `borrowed` ones, and drops the groups that are gone."""
    optimizer, variables = state["optimizer"], state.setdefault("optimizer_variables", {})
    if "names" not in variables:
        former = model.make_optimizer(index, with_borrowed=True)
        variables["names"] = names_by_group(former, model.parameter_names(index))
    groups, names = optimizer["param_groups"], variables["names"]
    if len(names) == len(groups) > len(model.make_optimizer(index).param_groups):  # the script omits empty groups
        for position in reversed(range(len(groups))):
            if names[position] and borrowed.issuperset(names[position]):
                del names[position]
                for key in groups.pop(position)["params"]:
                    optimizer["state"].pop(key, None)
