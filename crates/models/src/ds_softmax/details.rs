//! Descriptions of the model's settings, tables and metrics.

use crate::details::{metric, setting, table, test_metric};
use crate::linear::plbfgs::TABLE_DESCRIPTIONS;
use crate::linear::settings::{AUTO_RULES, STANDARDIZE};
use crate::linear::{C, TOLERANCE};
use dunlin::algorithm::StrategyKind;
use dunlin::algorithm::metadata::{ModelInfo, Predicted};
use dunlin::data::Kind;

pub(super) const ABOUT: ModelInfo = ModelInfo {
    blocks_per_lane: Some(1),
    measures_by_lap: true,
    epochs: 200,
    diverged_advice: "scale the features down, or lower `c` (`rate` for solver=stochastic)",
    settings: &[
        C,
        setting(
            "bias",
            "auto, true or false",
            "adds an intercept: true is penalized like a weight; auto is unpenalized with solver=plbfgs \
             or newton and penalized otherwise, except that it stays zero for normalized sparse rows \
             on several lanes with a solver other than pcg and its variants",
        )
        .before("false"),
        setting(
            "solver",
            "auto, pcg, dual-pcg, block-pcg, plbfgs, newton, dual or stochastic",
            "preconditioned conjugate gradients, the same after a warm start by dual ascent, the same with the \
             correlations between features, plbfgs and newton \
             as for softmax (one lane only), dual ascent, or the stochastic steps of the DS-MLR paper; auto: \
             as for softmax on one lane, else block-pcg for dense features, dual-pcg for scaled ones, their combination for both, pcg for \
             the rest, or dual for large models with few rows",
        ),
        TOLERANCE,
        setting(
            "passes",
            "1 to 100",
            "for solver=dual on more than one lane: the number of passes over the rows per visit of a \
             class block",
        ),
        setting(
            "rate",
            "above 0",
            "for solver=stochastic: the learning rate in epoch t (from 0) is rate / √(1 + t)",
        ),
        STANDARDIZE,
        AUTO_RULES,
    ],
    tables: &[
        table(
            "weights",
            "classes x (features + bias)",
            "one row per class; blocks of classes rotate between lanes",
        ),
        table(
            "trial",
            "(features + bias) x classes",
            "solver=plbfgs or newton: the point being evaluated; working memory, not saved",
        ),
        table(
            "gradient",
            "(features + bias) x classes",
            "solver=plbfgs or newton: the gradient of the loss; solver=pcg: the transposed gradient of the \
             objective; working memory, not saved",
        ),
        table(
            "point",
            "(features + bias) x classes",
            "solver=newton: the last accepted point; working memory, not saved",
        ),
        table(
            "slope",
            "(features + bias) x classes",
            "solver=newton: the gradient at the accepted point; solver=pcg: the previous gradient, \
             transposed; working memory, not saved",
        ),
        table(
            "direction",
            "(features + bias) x classes",
            "solver=newton or pcg: the search direction, transposed for pcg; working memory, not saved",
        ),
        table(
            "steps",
            "10 (features + bias) x classes",
            "solver=newton: recent steps; working memory, not saved",
        ),
        table(
            "changes",
            "10 (features + bias) x classes",
            "solver=newton: recent gradient changes; working memory, not saved",
        ),
        table(
            "curvature",
            "1 x k (k + 3) / 2",
            "solver=newton: the lower triangle and diagonal of the Hessian approximation, with k = features \
             + bias; solver=pcg: each class's total curvature and progress counters (classes x 3); working \
             memory, not saved",
        ),
        table(
            "factor",
            "1 x k (k + 3) / 2",
            "solver=newton: the Cholesky factor of the Hessian, with k = features + bias; working memory, \
             not saved",
        ),
        table(
            "search_state",
            "1 x 8 (newton) or 1 x 22 (plbfgs)",
            "solver=plbfgs, newton or pcg: line search state, which has 3 longer rows for pcg; working \
             memory, not saved",
        ),
        table(
            "moments",
            "(features + bias) x 2 classes",
            "solver=plbfgs or pcg: curvature-weighted feature sums, of shape classes x 2 (features + bias) \
             for pcg; working memory, not saved",
        ),
        table(
            "outer_products",
            "classes x triangle of (features + bias + 1)",
            "solver=block-pcg: the sampled Hessian of each class; working memory, not saved",
        ),
        table(
            "intercept_errors",
            "classes x 1",
            "solver=pcg on centered features: the rounding error of each intercept; working memory, not saved",
        ),
        TABLE_DESCRIPTIONS[1],
        TABLE_DESCRIPTIONS[2],
        TABLE_DESCRIPTIONS[3],
    ],
    metrics: &[
        metric(
            "train_objective",
            "the minimized objective, C Σ log loss + ½|W|², summed over rows; lower is better. If \
             solver=stochastic is worse than zero weights, objective_of_zero_weights is reported too; \
             lower rate, or use solver=auto",
        ),
        metric(
            "dual_objective",
            "a lower bound on the optimum, C Σ entropy of the dual variables − ½|W|²; higher is better; \
             increases monotonically with solver=dual on one lane; not reported by solver=stochastic",
        ),
        metric(
            "relative_gap",
            "(train_objective − dual_objective) / train_objective, which bounds the distance from the \
             optimum; decreases to 0; not reported by solver=stochastic",
        ),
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
        test_metric(
            "micro_f1",
            "micro-averaged F1 on the test rows, which equals test_accuracy; higher is better",
        ),
        test_metric(
            "macro_f1",
            "mean F1 over the classes that occur in the test labels or predictions; higher is better",
        ),
    ],
    predicts: "the probability of each class, in label order; they sum to 1",
    predicted: Predicted::Classes,
    example: "dunlin train ds-softmax --train sample:digits --test sample:digits-test --workers 2 --set c=0.1",
    ..ModelInfo::new(
        "ds-softmax",
        "softmax regression for many classes, with both data and model partitioned (DS-MLR)",
        Kind::Labelled,
        &[StrategyKind::Rotation],
    )
};
