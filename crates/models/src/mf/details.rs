//! Descriptions of the model's settings, tables and metrics.

use crate::details::{metric, setting, table, test_metric};
use dunlin::algorithm::ANY_STRATEGY;
use dunlin::algorithm::metadata::{ModelInfo, Predicted};
use dunlin::data::Kind;

pub(super) const ABOUT: ModelInfo = ModelInfo {
    measures_by_lap: true,
    interleaves_passes: true,
    settings: &[
        setting(
            "solver",
            "sgd or als",
            "stochastic gradient descent, or alternating least squares (no learning rate; each epoch \
             solves for either the users or the items)",
        ),
        setting("rank", "1 to 4096", "factors per user and item; 8, 16, 32, 64 and 128 are the fastest"),
        setting("rate", "above 0", "learning rate"),
        setting("regularisation", "at least 0", "L2 penalty λ, applied once per rating"),
        setting("bias", "true or false", "whether users and items have biases"),
        setting(
            "schedule",
            "constant, inverse or power",
            "learning rate in epoch t (from 0): rate, rate / (1 + decay t), or rate (t + \
             offset)^-exponent",
        ),
        setting("decay", "at least 0, per epoch", "for schedule=inverse: decay of the learning rate"),
        setting("offset", "above 0, epochs", "for schedule=power: added to the epoch"),
        setting("exponent", "0 to 2", "for schedule=power: decay of the learning rate"),
        setting("scale", "above 0", "factors and biases are initialized uniformly within ±scale / √rank"),
        setting(
            "unit",
            "at least 0",
            "scale that ratings are divided by in training (outputs keep the original units); 0 selects \
             their standard deviation, or 1 for ratings such as 1 to 5",
        )
        .before("1"),
        setting(
            "scaling",
            "deviation or range",
            "when unit=0 selects 1: for a standard deviation from 0.75 to 1.5, or for a range of about 1 to 18",
        )
        .before("range"),
        setting(
            "damping",
            "auto, on or off",
            "for solver=sgd: lower the learning rate of items with over 1,000 ratings; auto does so from a \
             million ratings in total and 100 per item, and on several lanes under rotation. Both also damp frequent \
             users if the items are visited in order, and lower the rates at which the summed updates of lanes \
             would overshoot",
        )
        .before("off"),
        setting("center", "true or false", "whether predictions add the mean rating").before("true"),
    ],
    tables: &[
        table("users", "users x (rank + bias)", "user factors, then the bias; stored on the user's lane"),
        table("items", "items x (rank + bias)", "item factors, then the bias; shared by all lanes"),
    ],
    metrics: &[
        metric(
            "train_rmse",
            "root mean squared error on training ratings, with predictions clipped to their range; \
             falls as the model improves",
        ),
        metric(
            "train_objective",
            "mean over ratings of ½ error² + ½ λ (squared parameters, with factors weighted by the \
             unit); falls as the model improves",
        ),
        test_metric(
            "test_rmse",
            "root mean squared error on test ratings; unseen users and items are predicted from the \
             mean and the known bias; falls as the model improves",
        ),
    ],
    predicts: "one number: the rating, clipped to the range of the training ratings",
    predicted: Predicted::Named(&["rating"]),
    example: "dunlin train mf --train sample:ratings --test sample:ratings-test --set rank=16 --epochs 5",
    ..ModelInfo::new(
        "mf",
        "matrix factorization with biases, by stochastic gradient descent",
        Kind::Ratings,
        ANY_STRATEGY,
    )
};
