//! The descriptions of the `nmf` model's settings, tables and metrics that are shown to users.

use crate::details::{metric, setting, table, test_metric};
use dunlin::algorithm::StrategyKind;
use dunlin::algorithm::metadata::{ModelInfo, Predicted};
use dunlin::data::Kind;

pub(super) const ABOUT: ModelInfo = ModelInfo {
    diverged_advice: "scale the features down",
    settings: &[
        setting("components", "1 to the smaller of rows and features", "number of components K"),
        setting(
            "solver",
            "hals or multiplicative",
            "exact minimization over one component at a time, or the multiplicative updates of Lee and \
             Seung",
        ),
        setting("inner", "1 to 100", "sweeps over W and over H per clock; they share one pass over the data"),
        setting("l1", "at least 0", "weight of ΣW + ΣH, which encourages sparsity"),
        setting("l2", "at least 0", "weight of ½ (‖W‖² + ‖H‖²)"),
        setting("l1_components", "a number of at least 0, or null", "replaces l1 for H"),
        setting("l2_components", "a number of at least 0, or null", "replaces l2 for H"),
        setting(
            "initial",
            "a JSON list of components, or null",
            "the initial H, to which the initial W is fitted; random if null",
        ),
        setting("tolerance", "at least 0", "stop when three epochs in a row change the objective by at most this fraction; 0 runs all epochs").before("0"),
        setting("warmup", "at least 0", "epochs after a random start that ignore the penalties, which would remove the components").before("0"),
        setting("refit", "true or false", "compute the final training metrics from the optimal W, which takes as long as about ten epochs"),
        setting("shard_features", "true or false", "whether the lanes divide H, if the data is sparse and has at least 10,000 columns, and refit is false")
            .before("false"),
    ],
    tables: &[
        table("components", "features x components", "H transposed; shared"),
        table("nmf_totals", "features x components", "WᵀX, transposed; working memory, not saved"),
        table("nmf_squares", "components x components", "WᵀW; working memory"),
        table("gram", "components x components", "H Hᵀ"),
        table(
            "nmf_seed",
            "features x 1",
            "the row that will replace an unused component; working memory, not saved",
        ),
        table("nmf_state", "1 x 7 to 9", "solver state; working memory"),
    ],
    metrics: &[
        metric(
            "train_objective",
            "½ ‖X − W H‖² plus the penalties, divided by the number of rows; lower is better",
        ),
        metric("relative_error", "‖X − W H‖ / ‖X‖ on the training rows, 0 to 1; lower is better"),
        test_metric(
            "test_objective",
            "mean over test rows of ½ ‖x − wH‖² plus the penalties of w, with w fitted to H; lower is \
             better",
        ),
    ],
    predicts: "one number per component: the row's weights, fitted to H",
    predicted: Predicted::Each("component"),
    example: "dunlin train nmf --train sample:digits --test sample:digits-test --set components=16 --epochs 50",
    ..ModelInfo::new(
        "nmf",
        "non-negative matrix factorization by HALS or multiplicative updates",
        Kind::Labelled,
        &[StrategyKind::AllReduce, StrategyKind::Bsp],
    )
};
