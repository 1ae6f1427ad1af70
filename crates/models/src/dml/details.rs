//! The descriptions of the `dml` model's settings, tables and metrics that are shown to users.

use crate::details::{metric, setting, table, test_metric};
use dunlin::algorithm::ANY_TABLE_STRATEGY;
use dunlin::algorithm::metadata::{ModelInfo, Predicted};
use dunlin::data::Kind;

pub(super) const ABOUT: ModelInfo = ModelInfo {
    settings: &[
        setting(
            "solver",
            "auto, nca, descent or closed",
            "neighborhood components analysis, SGD on random pairs, or a closed form from covariances; auto: nca, unless a setting \
             of descent is changed or the strategy is not bsp or allreduce",
        )
        .before("descent"),
        setting("rank", "0 to the number of features", "number of rows of the map L; 0 means one per feature, of which nca learns at most 128"),
        setting("rate", "above 0", "learning rate"),
        setting("decay", "at least 0, per epoch", "the learning rate in epoch t (from 0) is rate / (1 + decay t)"),
        setting("lambda", "at least 0", "weight of dissimilar pairs"),
        setting(
            "margin",
            "above 0",
            "target squared distance of dissimilar pairs; two random rows start at 1 on average",
        ),
        setting(
            "prior",
            "at least 0",
            "weight of the divergence of the metric from the identity; above 0 only with rank=0",
        ),
        setting("batch", "at least 1, pairs", "pairs per step"),
        setting(
            "source",
            "labels or adjacent",
            "labels samples pairs by label; adjacent pairs rows 2r and 2r + 1, which are similar if \
             their labels are equal",
        ),
        setting(
            "pairs_file",
            "a file name, or null",
            "explicit pairs, one per line: row row 1 (similar) or row row -1 (dissimilar), with rows \
             numbered from 0",
        ),
        setting("pairs", "at least 0", "for source=labels: total number of pairs to sample; 0 means two per row"),
        setting("held_out", "0 to 0.5", "fraction of the pairs that is held out for evaluation"),
        setting("standardise", "true or false", "whether features are scaled to unit variance; nca also tries unit range and the original units"),
        setting(
            "references",
            "at least 0, rows",
            "for solver=nca: maximum number of candidate neighbors; with 0, auto chooses between closed and descent",
        )
        .before("0"),
    ],
    tables: &[
        table("L", "features x rank", "the map, transposed; shared, with updates averaged over lanes"),
        table("moments", "features x 2", "sum and sum of squares of each feature; shared"),
        table("dml_squares", "features x features", "for solver=closed: XᵀX; working memory, not saved"),
        table("dml_classes", "classes x (features + 1)", "for solver=closed: row sum and row count of each class; working memory"),
        table("nca_weights", "features x rank", "for solver=nca: the map being trained; working memory, like all nca tables"),
        table("nca_gradient", "features x rank", "its gradient"),
        table("nca_velocity", "features x rank", "its momentum"),
        table("nca_scales", "features x 1", "the selected feature scaling"),
        table("nca_references", "references x features", "the candidate neighbors"),
        table("nca_labels", "references x 1", "their classes"),
        table("nca_embeddings", "references x rank", "their embeddings"),
        table("nca_backward", "references x rank", "the gradient with respect to their embeddings"),
        table("nca_state", "1 x 2", "clock count and scatter ratio"),
        table("nca_map", "features x rank", "L without zero padding"),
    ],
    metrics: &[
        metric(
            "train_objective",
            "nca: log loss of picking a neighbor of the same class, plus weight decay; otherwise \
             train_pair_loss plus, with solver=descent, the prior's divergence; lower is better",
        ),
        metric("train_scatter_ratio", "nca and closed: within-class variance of L x over its total variance, 0 to 1; lower is better"),
        metric(
            "train_pair_loss",
            "mean over pairs of the squared distance d² (similar) or λ max(0, margin - d²) \
             (dissimilar); lower is better",
        ),
        metric(
            "train_pair_accuracy",
            "fraction of pairs closer (similar) or farther (dissimilar) than margin, 0 to 1; higher is \
             better",
        ),
        metric("heldout_pair_loss", "train_pair_loss on the held-out pairs; lower is better"),
        metric("heldout_pair_accuracy", "train_pair_accuracy on the held-out pairs; higher is better"),
        test_metric("test_pair_loss", "train_pair_loss on pairs of test rows; lower is better"),
        test_metric("test_pair_accuracy", "train_pair_accuracy on pairs of test rows; higher is better"),
    ],
    predicts: "rank numbers: the embedding L x of the row",
    predicted: Predicted::Each("coordinate"),
    example: "dunlin train dml --train sample:digits --test sample:digits-test --epochs 5",
    ..ModelInfo::new(
        "dml",
        "distance metric learning from similar and dissimilar pairs",
        Kind::Labelled,
        ANY_TABLE_STRATEGY,
    )
};
