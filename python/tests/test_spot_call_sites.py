"""Loop detection reads bytecode, which differs between Python versions. Any of them can run this file as a script."""

import runpy
from collections import Counter
from contextlib import nullcontext
from itertools import product
from pathlib import Path
from types import FunctionType

# Importing the package would need PyTorch and the extension module.
CALL_SITES = runpy.run_path(str(Path(__file__).parents[1] / "dunlin/_spot/call_sites.py"), run_name="dunlin.call_sites")


def guarded(masks, term):
    for mask in masks:
        if mask:
            term(mask)
    term("last")


def continued(masks, term):
    for mask in masks:
        if len(mask) == 0:
            continue
        term(mask)
    term("last")


def comprehensions(masks, term):
    terms = [term(mask) for mask in masks if mask]
    terms += (term(mask) for mask in masks if len(mask))
    return [term(mask) if mask else 0 for mask in masks], term("last")


def in_a_context(masks, term):
    for mask in masks:
        with nullcontext():
            if not mask:
                continue
        term(mask)
    term("last")


def while_loop(masks, term):
    while masks:
        mask, *masks = masks
        if not mask:
            continue
        term(mask)
    term("last")


def inner_loop(masks, term):
    for mask in masks:
        for sample in mask.samples:
            bool(sample)
        if mask:
            term(mask)


def earlier_comprehension(masks, term):
    return [sample for sample in masks[0].samples if sample], term("last")


def earlier_loop_with_a_context(masks, term):
    for sample in masks[0].samples:
        with nullcontext():
            bool(sample)
    term("last")


def earlier_loop_with_a_handler(masks, term):
    for sample in masks[0].samples:
        try:
            bool(sample)
        except ValueError:
            continue
    term("last")


def earlier_while_loop(masks, term):
    samples = [*masks[0].samples, masks[0].empty]
    while samples.pop(0):
        pass
    term("last")


def in_a_handler(masks, term):
    for mask in masks:
        if mask:
            try:
                raise ValueError
            except ValueError:
                term(mask)


def before_continue(masks, term):
    while masks:
        mask, *masks = masks
        if mask:
            term(mask)
            continue
        mask = None
    term("last")


LOSSES = [value for value in list(globals().values()) if isinstance(value, FunctionType)]


def iterations(loss, sizes):
    """Returns the iteration of each site and task, for a micro-batch with `sizes` samples of the tasks."""
    conditions, found = Counter(), {}

    def caller():
        return CALL_SITES["user_stack"](iterations.__code__)[:-2]

    class Mask:
        def __init__(self, task, size):
            self.task, self.size = task, size

        samples = property(lambda self: [Mask(None, 1)] * self.size)
        empty = property(lambda _: Mask(None, 0))

        def __len__(self):
            conditions[caller()] += 1
            return self.size

    def term(mask):
        site = CALL_SITES["describe_site"]("mean", stack := caller())
        found[site, getattr(mask, "task", mask)] = CALL_SITES["iteration_of"](stack, conditions)
        return 0

    loss([Mask(*pair) for pair in enumerate(sizes)], term)
    return found


def test_the_iteration_of_a_term_is_the_same_in_all_micro_batches():
    # The repetitions also make the interpreter specialize the bytecode, in the middle of a loop.
    failed = {
        loss.__name__
        for loss, sizes in product(LOSSES, product([3, 0], repeat=5))
        for (_, task), iteration in iterations(loss, sizes).items()
        if iteration != (1 if task == "last" else task + 1)
    }
    assert not failed, sorted(failed)


if __name__ == "__main__":
    test_the_iteration_of_a_term_is_the_same_in_all_micro_batches()
