"""Search the settings of a recommender with Optuna, and prune poor trials after each epoch.

`dunlin.tune` searches a grid. Use Optuna for continuous or conditional ranges, and for its samplers.

Run with: pip install optuna && python optuna_search.py
"""

from typing import Any

import dunlin
import optuna


def objective(trial: optuna.Trial) -> float:
    """Train with the suggested settings and return the RMSE on the validation data."""
    settings = {
        "rank": trial.suggest_int("rank", 4, 64, log=True),
        "rate": trial.suggest_float("rate", 0.005, 0.1, log=True),
        "regularisation": trial.suggest_float("regularisation", 0.005, 0.3, log=True),
    }

    def should_prune(evaluation: dict[str, Any]) -> bool:
        trial.report(evaluation["metrics"]["validation_rmse"], evaluation["epochs"])
        return bool(trial.should_prune())

    # The seed is the same in every trial, so all are scored on the same validation ratings.
    model = dunlin.train("mf", "sample:ratings", validation=0.2, set=settings, callbacks=[should_prune])
    if model.reason == "interrupted":
        raise optuna.TrialPruned
    return model.metrics["validation_rmse"]


def main() -> None:
    """Search, then train the best settings on all ratings."""
    study = optuna.create_study(
        direction="minimize",
        sampler=optuna.samplers.TPESampler(seed=1),
        pruner=optuna.pruners.MedianPruner(n_warmup_steps=3),
    )
    study.optimize(objective, n_trials=20)
    print(f"pruned trials: {len(study.get_trials(states=[optuna.trial.TrialState.PRUNED]))}")
    print(f"best settings: {' '.join(f'{name}={value:.3g}' for name, value in study.best_params.items())}")

    model = dunlin.train("mf", "sample:ratings", "sample:ratings-test", set=study.best_params)
    print(f"test RMSE: {model.metrics['test_rmse']:.4f}")
    model.save("ratings-model")


if __name__ == "__main__":
    main()
