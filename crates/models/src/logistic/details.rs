//! Descriptions of the model's settings, tables and metrics.

use crate::details::{metric, setting, table, test_metric};
use crate::linear::plbfgs::TABLE_DESCRIPTIONS;
use crate::linear::settings::{AUTO_RULES, STANDARDIZE};
use crate::linear::{C, CLASS_WEIGHT, INTERCEPT, TOLERANCE};
use dunlin::algorithm::StrategyKind;
use dunlin::algorithm::metadata::{ModelInfo, Predicted};
use dunlin::data::Kind;

pub(super) const ABOUT: ModelInfo = ModelInfo {
    takes_weights: true,
    epochs: 1000,
    blocks_per_lane: Some(1),
    diverged_advice: "scale the features down or lower `c`",
    settings: &[
        C,
        setting(
            "penalty",
            "l2 or l1",
            "l2 is ½|w|²; l1 is the sum of absolute weights and gives a sparse model",
        ),
        INTERCEPT,
        setting(
            "solver",
            "auto, pcg, plbfgs, newton, dual, coordinate or proximal",
            "conjugate gradients on sharded features (l2 only), preconditioned L-BFGS, Newton's method, dual \
             coordinate ascent (l2 only), coordinate descent or proximal gradient; auto uses coordinate with \
             --strategy scheduled, proximal with ssp, essp and asp, pcg for many sparse features, and otherwise \
             plbfgs unless newton or dual is faster",
        ),
        TOLERANCE,
        CLASS_WEIGHT,
        STANDARDIZE,
        AUTO_RULES,
    ],
    tables: &[
        table(
            "weights",
            "(features + bias) x 1",
            "weights of the positive class (the label that sorts last); shared by all lanes",
        ),
        table(
            "gradient",
            "(features + bias) x 1 or 2",
            "the gradient of the loss, summed over lanes; solver=newton without an unpenalized intercept \
             adds the diagonal of the Hessian as a second column; solver=proximal also has the tables \
             products (4 columns) and proximal_state (1 x 2); working memory, not saved",
        ),
        table("hessian", "1 x k (k + 1) / 2", "the Hessian of k weights; working memory, not saved"),
        table(
            "search",
            "(features + bias) x 2",
            "solver=newton without an unpenalized intercept: the accepted point and search direction; \
             working memory, not saved",
        ),
        table(
            "places",
            "(features + bias) x 1",
            "solver=newton without an unpenalized intercept: each weight's index in the Hessian; working \
             memory, not saved",
        ),
        table(
            "newton_state",
            "1 x 8",
            "solver=newton without an unpenalized intercept: line search state; working memory, not saved",
        ),
        table(
            "trial",
            "(features + bias) x 1",
            "solver=plbfgs, or newton with an unpenalized intercept: the point being evaluated; working \
             memory, not saved",
        ),
        table(
            "point",
            "(features + bias) x 1",
            "solver=newton with an unpenalized intercept: the last accepted point; working memory, not saved",
        ),
        table(
            "slope",
            "(features + bias) x 1",
            "solver=newton with an unpenalized intercept: the gradient at the accepted point; working \
             memory, not saved",
        ),
        table(
            "direction",
            "(features + bias) x 1",
            "solver=newton with an unpenalized intercept: the search direction; working memory, not saved",
        ),
        table(
            "steps",
            "10 (features + bias) x 1",
            "solver=newton with an unpenalized intercept: recent steps; working memory, not saved",
        ),
        table(
            "changes",
            "10 (features + bias) x 1",
            "solver=newton with an unpenalized intercept: recent gradient changes; working memory, not saved",
        ),
        table(
            "curvature",
            "1 x k (k + 3) / 2",
            "solver=newton with an unpenalized intercept: the lower triangle and diagonal of the \
             Hessian approximation, with k = features + bias; working memory, not saved",
        ),
        table(
            "factor",
            "1 x k (k + 3) / 2",
            "solver=newton with an unpenalized intercept: the Cholesky factor of the Hessian, with k = \
             features + bias; working memory, not saved",
        ),
        table(
            "search_state",
            "1 x 8 (newton) or 1 x 22 (plbfgs)",
            "solver=plbfgs, or newton with an unpenalized intercept: line search state; working memory, \
             not saved",
        ),
        TABLE_DESCRIPTIONS[0],
        TABLE_DESCRIPTIONS[1],
        TABLE_DESCRIPTIONS[2],
        TABLE_DESCRIPTIONS[3],
    ],
    metrics: &[
        metric(
            "train_objective",
            "the minimized objective, C Σ log loss + penalty, summed over rows; lower is better",
        ),
        metric("dual_objective", "a lower bound on the optimum; higher is better"),
        metric("relative_gap", "(train_objective - dual_objective) / train_objective; decreases to 0"),
        metric("nonzeros", "number of nonzero weights; small with penalty=l1"),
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
    predicts: "the probabilities of the two classes, in label order",
    predicted: Predicted::Classes,
    example: "dunlin train logistic --train 'synth:softmax?classes=2' --test 'synth:softmax?classes=2&part=test' --epochs 20",
    ..ModelInfo::new(
        "logistic",
        "binary logistic regression with penalty ½‖w‖² or ‖w‖₁, by quasi-Newton steps, dual ascent or \
         proximal gradient",
        Kind::Labelled,
        &[
            StrategyKind::AllReduce,
            StrategyKind::Bsp,
            StrategyKind::Scheduled,
            StrategyKind::Ssp,
            StrategyKind::Essp,
            StrategyKind::Asp,
        ],
    )
};
