//! What the model tells about itself.

use crate::details::{metric, setting, table, test_metric};
use crate::linear::plbfgs::TABLE_NOTES;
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
            "½|w|², or the sum of absolute weights, which leaves few that are not zero",
        ),
        INTERCEPT,
        setting(
            "solver",
            "auto, plbfgs, newton, dual, coordinate or proximal",
            "preconditioned L-BFGS, Newton's method, dual coordinate ascent (l2 only), coordinate descent or proximal gradient; auto: \
             plbfgs unless newton or dual is faster; coordinate under scheduled; proximal under ssp, essp and asp",
        ),
        TOLERANCE,
        CLASS_WEIGHT,
        STANDARDIZE,
        AUTO_RULES,
    ],
    tables: &[
        table("weights", "(features + bias) x 1", "of the greater label; shared"),
        table(
            "gradient",
            "(features + bias) x 2",
            "solver=newton: first derivative and diagonal of the second (solver=proximal: x 1, of the loss, summed over \
             lanes, beside products, x 4, and proximal_state, 1 x 2); working memory, not saved",
        ),
        table("hessian", "1 x k (k + 1) / 2", "second derivative of k weights; likewise"),
        table("search", "(features + bias) x 2", "likewise"),
        table("places", "(features + bias) x 1", "likewise"),
        table("newton_state", "1 x 8", "likewise"),
        table("trial", "(features + bias) x 1", "with a free intercept only, as all below; likewise"),
        table("point", "(features + bias) x 1", "likewise"),
        table("slope", "(features + bias) x 1", "likewise"),
        table("direction", "(features + bias) x 1", "likewise"),
        table("steps", "10 (features + bias) x 1", "likewise"),
        table("changes", "10 (features + bias) x 1", "likewise"),
        table("curvature", "1 x triangle of (features + bias)", "likewise"),
        table("factor", "1 x triangle of (features + bias)", "likewise"),
        table("search_state", "1 x fields", "likewise"),
        TABLE_NOTES[0],
        TABLE_NOTES[1],
        TABLE_NOTES[2],
        TABLE_NOTES[3],
    ],
    metrics: &[
        metric(
            "train_objective",
            "C Σ log loss + penalty, what is minimised; a sum over rows, not a mean; falls",
        ),
        metric("dual_objective", "a lower bound of the optimum; rises up to it"),
        metric("relative_gap", "(train_objective - dual_objective) / train_objective; falls to 0"),
        metric("nonzeros", "weights that are not zero; with penalty=l1 few"),
        metric("train_accuracy", "share of training rows whose likelier class is theirs, 0 to 1; rises"),
        test_metric(
            "test_accuracy",
            "the same of test rows; a class not seen in training is an error; rises",
        ),
        test_metric("test_log_loss", "mean -log p(class), in nats, of test rows whose class is known; falls"),
    ],
    predicts: "two numbers, in the order of the labels: the probability of each class",
    predicted: Predicted::Classes,
    example: "dunlin train logistic --train 'synth:softmax?classes=2' --test 'synth:softmax?classes=2&part=test' --epochs 20",
    ..ModelInfo::new(
        "logistic",
        "logistic regression of two classes, penalty ½‖w‖² or ‖w‖₁, by quasi-Newton steps, dual ascent or proximal gradient",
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
