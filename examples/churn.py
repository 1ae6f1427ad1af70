"""Train a classifier on a pandas DataFrame, save it, and predict on new rows.

Run with: python churn.py
"""

import dunlin
import numpy as np
import pandas as pd


def make_customers(count: int) -> pd.DataFrame:
    """Return a synthetic table with a text column, a numeric column with gaps, and a label."""
    rng = np.random.default_rng(0)
    plan = rng.choice(["basic", "plus", "family"], count)
    months = rng.uniform(1, 60, count)
    risk = 2 * (plan == "basic") - months / 15 + rng.normal(0, 0.5, count)
    months[rng.random(count) < 0.05] = np.nan
    return pd.DataFrame({"plan": plan, "months": months, "churn": np.where(risk > -1, "yes", "no")})


def main() -> None:
    """Train, evaluate and predict."""
    customers = make_customers(1000)
    train, test = customers[:800], customers[800:]

    # Dunlin one-hot encodes the plan and imputes the missing months. The saved model repeats both on new data.
    model = dunlin.train("logistic", train, label="churn", missing="mean")
    print(f"test accuracy: {model.evaluate(test)['test_accuracy']:.3f}")
    model.save("churn-model")

    model = dunlin.load("churn-model")
    new = pd.DataFrame({"months": [2, 55], "plan": ["basic", "family"]})
    print("predictions:", *model.classes[model.predict(new).argmax(axis=1)])


if __name__ == "__main__":
    main()
