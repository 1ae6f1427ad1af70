//! What the model tells about itself.

use crate::details::{metric, setting, table, test_metric};
use crate::linear::plbfgs::TABLE_NOTES;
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
            "adds an intercept: true is penalized like a weight; auto: unpenalized with solver=plbfgs or newton, else true, \
             but zero for normalized sparse rows on several lanes",
        )
        .before("false"),
        setting(
            "solver",
            "auto, plbfgs, newton, dual or stochastic",
            "plbfgs and newton as for softmax (one lane only), dual ascent, or the stochastic steps of the DS-MLR paper; auto: as for \
             softmax on one lane, else dual",
        ),
        TOLERANCE,
        setting(
            "passes",
            "1 to 100",
            "for solver=dual and more than one lane: passes over the rows in one visit of a block of classes",
        ),
        setting("rate", "above 0", "for solver=stochastic: the step in lap t (from 0) is rate / √(1 + t)"),
        STANDARDIZE,
        AUTO_RULES,
    ],
    tables: &[
        table("weights", "classes x (features + bias)", "one row a class; blocks of classes go round"),
        table("trial", "(features + bias) x classes", "solver=newton only; working memory, not saved"),
        table("gradient", "(features + bias) x classes", "likewise"),
        table("point", "(features + bias) x classes", "likewise"),
        table("slope", "(features + bias) x classes", "likewise"),
        table("direction", "(features + bias) x classes", "likewise"),
        table("steps", "10 (features + bias) x classes", "likewise"),
        table("changes", "10 (features + bias) x classes", "likewise"),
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
            "C Σ log loss + ½|W|², what is minimised; a sum over rows, not a mean; falls. Where solver=stochastic is worse than no \
             model, objective_of_zero_weights stands beside it: lower rate, or take solver=auto",
        ),
        metric(
            "dual_objective",
            "C Σ entropy of the duals − ½|W|², not with solver=stochastic: the optimum is no less; rises, on one lane always",
        ),
        metric(
            "relative_gap",
            "(train_objective − dual_objective) / train_objective, not with solver=stochastic: how far from the optimum the run is \
             at most; falls to 0",
        ),
        metric("train_accuracy", "share of training rows whose likeliest class is theirs, 0 to 1; rises"),
        test_metric(
            "test_accuracy",
            "the same of test rows; a class not seen in training is an error; rises",
        ),
        test_metric("test_log_loss", "mean -log p(class), in nats, of test rows whose class is known; falls"),
        test_metric("micro_f1", "F1 of all classes' counts on test rows, which is test_accuracy; rises"),
        test_metric(
            "macro_f1",
            "mean of F1 over the classes that occur among the test rows or are predicted for one; rises",
        ),
    ],
    predicts: "one number a class, in the order of the labels: its probability; they add up to 1",
    predicted: Predicted::Classes,
    example: "dunlin train ds-softmax --train sample:digits --test sample:digits-test --workers 2 --set c=0.1",
    ..ModelInfo::new(
        "ds-softmax",
        "softmax with many classes, data and model both cut up (DS-MLR)",
        Kind::Labelled,
        &[StrategyKind::Rotation],
    )
};
