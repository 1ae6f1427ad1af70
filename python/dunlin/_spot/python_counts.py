"""Records the counts that a loss converts to Python values, whose later uses cannot be traced.

A division by the number 1 may then be one by a count of 1, or by ``max(count, 1)`` for a count of 0.
"""

from typing import Any

from .nested import leaves


class PythonCounts:
    """The conversions in one evaluation of a loss."""

    def __init__(self) -> None:
        #: The numbers that may be counts.
        self.values: set[float] = set()
        #: The sites that have read a count of 0, and those that have read the number 1.
        self.zero_sites: set[str] = set()
        self.one_sites: set[str] = set()
        #: The sites whose latest count was 0. In a loop, earlier counts usually belong to other terms.
        self.current_zero_sites: set[str] = set()

    def record(self, site: str, count: float, result: Any) -> None:
        """Records that a call has converted a tensor that derives from `count` to a `result`."""
        numbers = [] if isinstance(result, bool) else leaves(result)
        self.values.update(numbers)
        if count == 0:
            self.zero_sites.add(site)
            self.current_zero_sites.add(site)
        else:
            self.current_zero_sites.discard(site)
            self.one_sites.update([site] if 1 in numbers else [])

    def describe(self) -> str:
        """Returns where the counts 0 and 1 were read. A division by 1 has one meaning for each description."""
        groups = {"0": self.current_zero_sites, "an earlier 0": self.zero_sites - self.current_zero_sites}
        groups["1"] = self.one_sites
        return ", ".join(f"{name} from `{site}`" for name, sites in groups.items() for site in sorted(sites))
