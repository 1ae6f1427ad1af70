//! The descriptions of the `svm` model's settings, tables and metrics that are shown to users.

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
        setting("loss", "hinge or squared_hinge", "max(0, 1 - y w·x), or its square"),
        INTERCEPT,
        setting(
            "solver",
            "auto, pcg, plbfgs, newton or dual",
            "conjugate gradients on sharded features, preconditioned L-BFGS, Newton's method or dual coordinate ascent; pcg and \
             newton need squared_hinge; auto: plbfgs, or pcg for many sparse features, unless newton or dual is faster",
        )
        .before("dual"),
        TOLERANCE,
        CLASS_WEIGHT,
        STANDARDIZE,
        AUTO_RULES,
    ],
    tables: &[
        table(
            "weights",
            "(features + bias) x columns",
            "with two classes, one column for the positive class (the label that sorts last); otherwise \
             a one-vs-rest column per class; shared by all lanes",
        ),
        table(
            "trial",
            "(features + bias) x columns",
            "solver=plbfgs or newton: the point being evaluated; working memory, not saved",
        ),
        table(
            "gradient",
            "(features + bias) x columns",
            "solver=plbfgs or newton: the gradient of the loss; working memory, not saved",
        ),
        table(
            "point",
            "(features + bias) x columns",
            "solver=newton: the last accepted point; working memory, not saved",
        ),
        table(
            "slope",
            "(features + bias) x columns",
            "solver=newton: the gradient at the accepted point; working memory, not saved",
        ),
        table(
            "direction",
            "(features + bias) x columns",
            "solver=newton: the search direction; working memory, not saved",
        ),
        table(
            "steps",
            "10 (features + bias) x columns",
            "solver=newton: recent steps; working memory, not saved",
        ),
        table(
            "changes",
            "10 (features + bias) x columns",
            "solver=newton: recent gradient changes; working memory, not saved",
        ),
        table(
            "curvature",
            "(1 or columns) x k (k + 3) / 2",
            "solver=newton: the lower triangle and diagonal of the Hessian approximation, with k = features \
             + bias; working memory, not saved",
        ),
        table(
            "factor",
            "(1 or columns) x k (k + 3) / 2",
            "solver=newton: the Cholesky factor of the Hessian, with k = features + bias; working memory, \
             not saved",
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
            "the minimized objective, C Σ loss + ½|w|², summed over rows and columns; lower is better",
        ),
        metric("dual_objective", "a lower bound on the optimum; higher is better"),
        metric("relative_gap", "(train_objective - dual_objective) / train_objective; decreases to 0"),
        metric("train_accuracy", "fraction of training rows classified correctly, 0 to 1; higher is better"),
        test_metric(
            "test_accuracy",
            "fraction of test rows classified correctly; a class not seen in training counts as an \
             error; higher is better",
        ),
    ],
    predicts: "the margin w·x: one value for two classes (positive for the label that sorts last), otherwise one \
               per class",
    predicted: Predicted::Margins,
    example: "dunlin train svm --train sample:digits --test sample:digits-test --set c=0.1 --epochs 20",
    ..ModelInfo::new(
        "svm",
        "linear support vector machines, hinge or squared hinge, by quasi-Newton steps or dual ascent",
        Kind::Labelled,
        &[StrategyKind::AllReduce, StrategyKind::Bsp],
    )
};
