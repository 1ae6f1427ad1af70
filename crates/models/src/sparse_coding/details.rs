//! The descriptions of the `sparse-coding` model's settings, tables and metrics that are shown to users.

use crate::details::{metric, setting, table, test_metric};
use dunlin::algorithm::StrategyKind;
use dunlin::algorithm::metadata::{ModelInfo, Predicted};
use dunlin::data::Kind;

pub(super) const ABOUT: ModelInfo = ModelInfo {
    diverged_advice: "scale the features down",
    settings: &[
        setting("atoms", "1 to the number of rows", "number of atoms K in the dictionary"),
        setting(
            "lambda",
            "above 0, in the unit of the features",
            "weight λ of ‖a‖₁; larger values give sparser codes",
        ),
        setting(
            "batch",
            "at least 0, rows",
            "mini-batch size over all lanes, in whole blocks; 0 means all rows",
        ),
        setting(
            "forgetting",
            "at least 0",
            "ρ: before clock t (from 1), earlier codes are down-weighted by (1 − 1/t)^ρ; 0 disables \
             forgetting",
        ),
        setting(
            "tolerance",
            "above 0, below 1",
            "in training, a code has converged once no coordinate changes by more than this fraction of the largest",
        ),
    ],
    tables: &[
        table("atoms", "features x atoms", "the dictionary D; shared"),
        table("code_totals", "features x atoms", "Σ x aᵀ; working memory, not saved"),
        table("code_squares", "atoms x atoms", "Σ a aᵀ; working memory"),
        table("gram", "atoms x atoms", "DᵀD"),
        table(
            "code_seed",
            "features x 1",
            "the row that will replace an unused atom; working memory, not saved",
        ),
        table("code_state", "1 x 3", "solver state; working memory"),
    ],
    metrics: &[
        metric(
            "train_objective",
            "mean over rows of ½ ‖x − D a‖² + λ ‖a‖₁ at the optimal a; lower is better",
        ),
        metric("nonzeros", "mean number of atoms that a row uses; decreases as λ grows"),
        test_metric("test_objective", "train_objective on the test rows; lower is better"),
    ],
    predicts: "one number per atom: the row's code a",
    predicted: Predicted::Each("atom"),
    example: "dunlin train sparse-coding --train sample:digits --test sample:digits-test --set atoms=64 --epochs 5",
    ..ModelInfo::new(
        "sparse-coding",
        "sparse codes and their dictionary, learned online",
        Kind::Labelled,
        &[StrategyKind::AllReduce, StrategyKind::Bsp],
    )
};
