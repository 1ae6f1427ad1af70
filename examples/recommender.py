"""Train a recommender on two worker processes and serve recommendations from its run directory.

Run with: python recommender.py
"""

import dunlin


def main() -> None:
    """Train on the bundled ratings, then recommend items."""
    # Replace the samples with your own files of users, items and ratings.
    # To train on other machines, use dunlin.ssh(["host-a", "host-b"], out="ratings-run").
    model = dunlin.train(
        "mf",
        "sample:ratings",
        test="sample:ratings-test",
        epochs=10,
        set={"rank": 16},
        cluster=dunlin.processes(2, out="ratings-run"),
    )
    print(f"test RMSE: {model.metrics['test_rmse']:.3f}")

    recommender = dunlin.Recommender.load("ratings-run")
    items, _ = recommender.recommend(1, n=3)
    print("items for user 1:", *items)
    similar, _ = recommender.similar(items[0], n=3)
    print("similar items:", *similar)


if __name__ == "__main__":
    main()
