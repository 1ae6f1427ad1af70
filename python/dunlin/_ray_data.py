"""Training on a Ray dataset. Every rank is an actor, and the driver handles only references to the blocks."""

from __future__ import annotations

from typing import Any

import ray
from ray.util.placement_group import placement_group, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from ._partitions import Result, Spool, free_port

#: The time in seconds to wait for one free CPU per worker, which an autoscaler may first have to provide.
PLACEMENT_TIMEOUT = 300.0


class _Rank:
    """The actor of one rank."""

    def write(self, rank: int, blocks: dict[str, list[tuple[int, Any]]]) -> None:
        """Fetches and stores this rank's blocks, one at a time."""
        self._spool = Spool(rank)
        for name, references in blocks.items():
            self._spool.write(name, ((index, ray.get(reference)) for index, reference in references))

    def address(self) -> dict[str, str]:
        """Returns the environment variables that make this rank the leader."""
        host = ray.util.get_node_ip_address()
        return {"MASTER_ADDR": host, "MASTER_PORT": str(free_port(host))}

    def train(self, *arguments: Any) -> Result | None:
        """Calls `Spool.train`."""
        with self._spool:
            return self._spool.train(*arguments)


def fit(
    datasets: dict[str, Any],
    arguments: list[str],
    workers: int,
    token: dict[str, str],
    out: str | None,
    resume: bool,
    verbose: bool,
) -> Result:
    """Runs the CLI with `arguments` on the training and test `datasets`. Block i goes to rank i modulo `workers`."""
    # The datasets are computed first, because their tasks need the CPUs that the ranks reserve.
    blocks = {name: list(enumerate(dataset.to_arrow_refs())) for name, dataset in datasets.items()}
    group = placement_group([{"CPU": 1}] * workers, strategy="SPREAD")
    try:
        if not group.wait(PLACEMENT_TIMEOUT):
            raise RuntimeError(
                f"{workers} workers need one CPU each, but only {ray.available_resources().get('CPU', 0):g} were free "
                f"after {PLACEMENT_TIMEOUT:g} seconds; use fewer workers or add nodes"
            )
        actor = ray.remote(num_cpus=1)(_Rank)
        ranks = [
            actor.options(scheduling_strategy=PlacementGroupSchedulingStrategy(group, rank)).remote()
            for rank in range(workers)
        ]
        shares = [{name: indexed[rank::workers] for name, indexed in blocks.items()} for rank in range(workers)]
        ray.get([ranks[rank].write.remote(rank, share) for rank, share in enumerate(shares)])
        variables = {"WORLD_SIZE": str(workers), **ray.get(ranks[0].address.remote()), **token}
        runs = [
            ranks[rank].train.remote(arguments, {**variables, "RANK": str(rank)}, out, resume, verbose)
            for rank in range(workers)
        ]
        # Rank 0 recovers from the failure of another rank, or reports it.
        result: Result = ray.get(runs[0])
        return result
    except ray.exceptions.RayTaskError as error:
        raise error.cause from None
    finally:
        remove_placement_group(group)  # This also ends the actors.
