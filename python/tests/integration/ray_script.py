"""The checks of `test_ray.py`, which sets the environment that keeps Ray off the network. Do not run this directly."""

import os


def main():
    import dunlin
    import numpy as np
    import pyarrow as pa
    import pyarrow.parquet
    import pytest
    import ray
    import ray.data
    from dunlin import _ray_data
    from test_cluster import assert_same_run, make_case

    ray.init(num_cpus=2, include_dashboard=False, _node_ip_address="127.0.0.1")

    # Arrays on the driver.
    model, data, settings = make_case("ratings")
    run = dunlin.train(model, data, epochs=3, set=settings, cluster=dunlin.ray(3))
    assert_same_run(run, dunlin.train(model, data, workers=3, lanes=3, epochs=3, set=settings))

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

    with pytest.raises(ValueError, match="nowhere"):
        dunlin.train("logistic", dataset, label="nowhere", cluster=dunlin.ray(2))
    with pytest.raises(ValueError, match=r"needs cluster=dunlin\.ray"):
        dunlin.train("logistic", dataset, **options)
    _ray_data.PLACEMENT_TIMEOUT = 0.5
    with pytest.raises(RuntimeError, match="3 workers need one CPU each"):
        dunlin.train("logistic", dataset, **options, cluster=dunlin.ray(3))
    ray.shutdown()


if __name__ == "__main__":
    assert os.environ["RAY_USAGE_STATS_ENABLED"] == "0"
    assert os.path.exists(os.path.expanduser("~/ray_bootstrap_config.yaml"))
    main()
