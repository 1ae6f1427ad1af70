"""The checks of `test_ray.py`, which sets the environment that keeps Ray off the network. Do not run this directly."""

import os
import tempfile
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch


def find_rank(rank):
    """Returns the CLI process of `rank` in this script's Ray instance, or `None`."""
    import psutil

    for process in psutil.Process().children(recursive=True):
        try:
            if process.name() == "dunlin" and process.environ().get("RANK") == str(rank):
                return process
        except psutil.Error:  # The process has exited.
            continue
    return None


@contextmanager
def killing_rank_1(out, kills_actor=False):
    """Kills rank 1 of the run in `out` or its actor, and interrupts the run once that rank has rejoined."""
    events, has_rejoined = Path(out, "events.jsonl"), threading.Event()

    def starts_with_two_workers():
        lines = events.read_text().splitlines() if events.exists() else []
        return sum('"event":"started"' in line and '"workers":2' in line for line in lines)

    def wait_for_start(count):
        deadline = time.monotonic() + 120
        while starts_with_two_workers() < count and time.monotonic() < deadline:
            time.sleep(0.05)
        return starts_with_two_workers() >= count

    def inject():
        try:
            if wait_for_start(1):
                (find_rank(1).parent() if kills_actor else find_rank(1)).kill()
                if wait_for_start(2):
                    has_rejoined.set()
        finally:
            find_rank(0).terminate()

    thread = threading.Thread(target=inject, daemon=True)
    thread.start()
    yield
    thread.join()
    assert has_rejoined.is_set()


def kill_actor_1_while_it_loads():
    """Kills the actor of rank 1 once its CLI has read a megabyte."""
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline and not (process := find_rank(1)):
        time.sleep(0.005)
    while process.io_counters().read_chars < 1 << 20:
        time.sleep(0.001)
    process.parent().kill()


class Finalizing:
    """A block whose rank is in a finalizer until it is terminated. Python prints an exception that is raised there."""

    def __iter__(self):
        class Blocker:
            def __del__(self):
                Path(tempfile.gettempdir(), "finalizing").touch()
                time.sleep(120)

        Blocker()


class Invalid:
    """A block that yields an invalid batch once another rank is `Finalizing`."""

    def __iter__(self):
        deadline = time.monotonic() + 120
        while not Path(tempfile.gettempdir(), "finalizing").exists() and time.monotonic() < deadline:
            time.sleep(0.05)
        yield 1


def main():
    import dunlin
    import numpy as np
    import pyarrow as pa
    import pyarrow.parquet
    import pytest
    import ray
    import ray.data
    from test_cluster import assert_same_run, make_case

    warnings.filterwarnings("error", r"rank \d+ failed")

    # The first run starts Ray. It does so only if Dunlin has turned usage reporting off.
    def init_on_loopback(init=ray.init):
        assert os.environ.get("RAY_USAGE_STATS_ENABLED") == "0"
        init(num_cpus=2, include_dashboard=False, _node_ip_address="127.0.0.1")

    ray.init = init_on_loopback
    del os.environ["RAY_USAGE_STATS_ENABLED"]

    # Arrays on the driver.
    model, data, settings = make_case("ratings")
    run = dunlin.train(model, data, epochs=3, set=settings, cluster=dunlin.ray(3))
    assert_same_run(run, dunlin.train(model, data, workers=3, lanes=3, epochs=3, set=settings))
    with killing_rank_1("arrays"), pytest.raises(KeyboardInterrupt):
        dunlin.train(model, data, epochs=10**7, set=settings, cluster=dunlin.ray(2, out="arrays"))
    with pytest.raises(RuntimeError, match=r"3 workers need one CPU each, but only \d of Ray's 2 were free"):
        dunlin.train(model, data, cluster=dunlin.ray(4, placement_timeout=0.5))

    # A dataset gives the model of its concatenated blocks. The tenth and later blocks test their order.
    random = np.random.default_rng(1)
    x, city = random.normal(size=600), random.choice(["Oslo", "Lima", "Pune"], 600)
    table = pa.table({"x": x, "city": city, "y": (x + (city == "Lima") + random.normal(size=600) > 0).astype(int)})
    pyarrow.parquet.write_table(table, "all.parquet")
    dataset = ray.data.from_arrow([table.slice(start, 50) for start in range(0, 650, 50)])
    options = {"label": "y", "categorical": ["city"], "lanes": 2}
    expected = dunlin.train("logistic", "all.parquet", "all.parquet", **options, cluster=dunlin.processes(1))
    run = dunlin.train("logistic", dataset, dataset, **options, cluster=dunlin.ray(2, out="run"))
    assert run.metrics == expected.metrics
    assert run.metrics["test_accuracy"] > 0.7
    np.testing.assert_array_equal(dunlin.load("run").table("weights"), expected.table("weights"))
    np.testing.assert_array_equal(run.predict(table), expected.predict(table))

    # Ray reads a null directory key as text.
    with_nulls = table.set_column(1, "city", pa.array(city, mask=city == "Pune"))
    pyarrow.parquet.write_to_dataset(with_nulls, "by_city", partition_cols=["city"])
    run = dunlin.train("logistic", ray.data.read_parquet("by_city"), **options, missing="drop", cluster=dunlin.ray(2))
    own = dunlin.train("logistic", "by_city", **options, missing="drop")
    assert run.metrics["train_objective"] == pytest.approx(own.metrics["train_objective"], rel=1e-4)

    # Converting pandas blocks takes tasks, which must not wait for the CPUs of the ranks.
    frames = ray.data.from_pandas([table.slice(start, 10).to_pandas() for start in range(0, 600, 10)])
    run = dunlin.train("logistic", frames, **options, cluster=dunlin.ray(2))
    np.testing.assert_array_equal(run.table("weights"), expected.table("weights"))

    with pytest.raises(ValueError, match="nowhere"):
        dunlin.train("logistic", dataset, label="nowhere", cluster=dunlin.ray(2))
    incomplete = ray.data.from_arrow([table, table.set_column(0, "x", pa.array([1.0, None] * 300))])
    with pytest.raises(ValueError, match='block 1 of the training data: row 2: no value in column "x"'):
        dunlin.train("logistic", incomplete, **options, cluster=dunlin.ray(2))
    with pytest.raises(ValueError, match="the test data has no rows"):
        dunlin.train("logistic", dataset, ray.data.from_arrow(table.slice(0, 0)), **options, cluster=dunlin.ray(2))
    with pytest.raises(ValueError, match=r"^workers=2: the data is too small"):
        dunlin.train("kmeans", np.ones((1, 2)), set={"clusters": 1}, cluster=dunlin.ray(2))
    broken = ray.data.from_arrow([table, table])
    broken.to_arrow_refs = lambda: [ray.put(Finalizing()), ray.put(Invalid())]
    with (
        patch("dunlin._ray_data._EXIT_TIMEOUT", 0),
        pytest.raises(RuntimeError, match="rank 1: failed to supply its partitions: TypeError: expected Arrow"),
    ):
        dunlin.train("logistic", broken, **options, cluster=dunlin.ray(2))
    mixed = ray.data.from_pandas(table.to_pandas().assign(city=[1, "Lima"] * 300))
    with pytest.raises(RuntimeError, match="column 'city' has Python objects"):
        dunlin.train("logistic", mixed, **options, cluster=dunlin.ray(2))
    with pytest.raises(ValueError, match=r"needs cluster=dunlin\.ray"):
        dunlin.train("logistic", dataset, **options)
    with pytest.raises(RuntimeError, match="3 workers need one CPU each"):
        dunlin.train("logistic", dataset, **options, cluster=dunlin.ray(3, placement_timeout=0.5))
    for out, kills_actor in [("dataset", False), ("actor", True)]:
        with killing_rank_1(out, kills_actor), pytest.raises(KeyboardInterrupt):
            # A linear model would converge and stop before it is killed.
            dunlin.train("mlp", dataset, **options, epochs=10**7, cluster=dunlin.ray(2, out=out))
    large = ray.data.from_arrow([pa.concat_tables([table] * 1500).combine_chunks()] * 2)
    expected = dunlin.train("logistic", large, **options, cluster=dunlin.ray(2))
    with ThreadPoolExecutor() as pool:
        killing = pool.submit(kill_actor_1_while_it_loads)
        run = dunlin.train("logistic", large, **options, cluster=dunlin.ray(2))
        killing.result()
    np.testing.assert_array_equal(run.table("weights"), expected.table("weights"))
    # Ray also kills the children of the actor.
    killed = ray.remote(dunlin._ray_data._Rank).remote(0)
    ray.get(killed.write.remote({"killed": [(0, dataset.to_arrow_refs()[0])]}))
    (blocks,) = Path(tempfile.gettempdir()).glob("dunlin-*/killed")
    ray.kill(killed)
    deadline = time.monotonic() + 60
    while blocks.exists():
        assert time.monotonic() < deadline, "the blocks of a killed actor were not removed"
        time.sleep(0.05)
    ray.shutdown()


if __name__ == "__main__":
    assert os.environ["RAY_USAGE_STATS_ENABLED"] == "0"
    assert os.path.exists(os.path.expanduser("~/ray_bootstrap_config.yaml"))
    main()
