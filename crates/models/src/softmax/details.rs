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
    epochs: 200,
    diverged_advice: "scale the features down or lower `c`",
    settings: &[
        C,
        INTERCEPT,
        setting(
            "solver",
            "auto, plbfgs, newton, dual or lbfgs",
            "preconditioned L-BFGS, quasi-Newton steps with a full curvature matrix, dual coordinate ascent or plain L-BFGS; auto: \
             plbfgs unless newton or dual is faster",
        ),
        TOLERANCE,
        setting("history", "1 to 100, steps", "for solver=lbfgs: how many steps it remembers"),
        CLASS_WEIGHT,
        STANDARDIZE,
        AUTO_RULES,
    ],
    tables: &[
        table("weights", "(features + bias) x classes", "one weight a class; shared"),
        table(
            "gradient",
            "(features + bias) x classes",
            "solver=newton and lbfgs only; working memory, not saved",
        ),
        table("point", "(features + bias) x classes", "likewise"),
        table("point_gradient", "(features + bias) x classes", "likewise"),
        table("direction", "(features + bias) x classes", "likewise"),
        table("steps", "history (features + bias) x classes", "likewise"),
        table("changes", "history (features + bias) x classes", "likewise"),
        table("lbfgs_state", "1 x (fields + history)", "solver=lbfgs only; likewise"),
        table("trial", "(features + bias) x classes", "solver=newton only; likewise"),
        table("slope", "(features + bias) x classes", "likewise"),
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
            "C Σ log loss + ½|W|², what is minimised; a sum over rows, not a mean; falls",
        ),
        metric("dual_objective", "a lower bound of the optimum; rises up to it"),
        metric("relative_gap", "(train_objective - dual_objective) / train_objective; falls to 0"),
        metric("train_accuracy", "share of training rows whose likeliest class is theirs, 0 to 1; rises"),
        test_metric(
            "test_accuracy",
            "the same of test rows; a class not seen in training is an error; rises",
        ),
        test_metric("test_log_loss", "mean -log p(class), in nats, of test rows whose class is known; falls"),
    ],
    predicts: "one number a class, in the order of the labels: its probability; they add up to 1",
    predicted: Predicted::Classes,
    example: "dunlin train softmax --train sample:digits --test sample:digits-test --set c=0.1 --epochs 20",
    ..ModelInfo::new(
        "softmax",
        "multinomial logistic regression, C Σ loss + ½‖W‖², by quasi-Newton steps, dual ascent or L-BFGS",
        Kind::Labelled,
        &[StrategyKind::AllReduce, StrategyKind::Bsp],
    )
};
