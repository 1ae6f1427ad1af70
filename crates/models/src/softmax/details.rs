//! The descriptions of the `softmax` model's settings, tables and metrics that are shown to users.

use crate::details::{metric, setting, table, test_metric};
use crate::linear::plbfgs::TABLE_DESCRIPTIONS;
use crate::linear::settings::{AUTO_RULES, STANDARDIZE};
use crate::linear::{C, CLASS_WEIGHT, INTERCEPT, TOLERANCE};
use dunlin::algorithm::StrategyKind;
use dunlin::algorithm::metadata::{ModelInfo, Predicted};
use dunlin::data::Kind;

pub(super) const ABOUT: ModelInfo = ModelInfo {
    takes_weights: true,
    epochs: 200,
    diverged_advice: "scale the features down or lower `c`",
    settings: &[
        C,
        INTERCEPT,
        setting(
            "solver",
            "auto, pcg, plbfgs, newton, dual or lbfgs",
            "conjugate gradients on sharded features, preconditioned L-BFGS, quasi-Newton steps with a full curvature matrix, \
             dual coordinate ascent or plain L-BFGS; auto: plbfgs, or pcg for many sparse features, unless newton or dual is faster",
        ),
        TOLERANCE,
        setting("history", "1 to 100, steps", "for solver=lbfgs: the number of past steps to keep"),
        CLASS_WEIGHT,
        STANDARDIZE,
        AUTO_RULES,
    ],
    tables: &[
        table(
            "weights",
            "(features + bias) x classes",
            "one weight per feature and class; shared by all lanes",
        ),
        table(
            "gradient",
            "(features + bias) x classes",
            "solver=plbfgs, newton or lbfgs: the gradient of the loss; working memory, not saved",
        ),
        table(
            "point",
            "(features + bias) x classes",
            "solver=newton or lbfgs: the last accepted point; working memory, not saved",
        ),
        table(
            "point_gradient",
            "(features + bias) x classes",
            "solver=lbfgs: the gradient at the accepted point; working memory, not saved",
        ),
        table(
            "direction",
            "(features + bias) x classes",
            "solver=newton or lbfgs: the search direction; working memory, not saved",
        ),
        table(
            "steps",
            "history (features + bias) x classes",
            "solver=newton or lbfgs: recent steps; working memory, not saved",
        ),
        table(
            "changes",
            "history (features + bias) x classes",
            "solver=newton or lbfgs: recent gradient changes; working memory, not saved",
        ),
        table(
            "lbfgs_state",
            "1 x (11 + history)",
            "solver=lbfgs: line search state; working memory, not saved",
        ),
        table(
            "trial",
            "(features + bias) x classes",
            "solver=plbfgs or newton: the point being evaluated; working memory, not saved",
        ),
        table(
            "slope",
            "(features + bias) x classes",
            "solver=newton: the gradient at the accepted point; working memory, not saved",
        ),
        table(
            "curvature",
            "1 x k (k + 3) / 2",
            "solver=newton: the lower triangle and diagonal of the Hessian approximation, with k = \
             features + bias; working memory, not saved",
        ),
        table(
            "factor",
            "1 x k (k + 3) / 2",
            "solver=newton: the Cholesky factor of the Hessian, with k = features + bias; working \
             memory, not saved",
        ),
        table(
            "search_state",
            "1 x 8 (newton) or 1 x 22 (plbfgs)",
            "solver=plbfgs or newton: line search state; working memory, not saved",
        ),
        TABLE_DESCRIPTIONS[0],
        TABLE_DESCRIPTIONS[1],
        TABLE_DESCRIPTIONS[2],
        TABLE_DESCRIPTIONS[3],
    ],
    metrics: &[
        metric(
            "train_objective",
            "the minimized objective, C Σ log loss + ½|W|², summed over rows; lower is better",
        ),
        metric("dual_objective", "a lower bound on the optimum; higher is better"),
        metric("relative_gap", "(train_objective - dual_objective) / train_objective; decreases to 0"),
        metric("train_accuracy", "fraction of training rows classified correctly, 0 to 1; higher is better"),
        test_metric(
            "test_accuracy",
            "fraction of test rows classified correctly; a class not seen in training counts as an \
             error; higher is better",
        ),
        test_metric(
            "test_log_loss",
            "mean -log p(class) in nats, over test rows whose class was seen in training; lower is better",
        ),
    ],
    predicts: "the probability of each class, in label order; they sum to 1",
    predicted: Predicted::Classes,
    example: "dunlin train softmax --train sample:digits --test sample:digits-test --set c=0.1 --epochs 20",
    ..ModelInfo::new(
        "softmax",
        "multinomial logistic regression, C Σ loss + ½‖W‖², by quasi-Newton steps, dual ascent or L-BFGS",
        Kind::Labelled,
        &[StrategyKind::AllReduce, StrategyKind::Bsp],
    )
};
