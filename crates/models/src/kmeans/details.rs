//! What the model tells about itself.

use crate::details::{metric, setting, table, test_metric};
use dunlin::algorithm::StrategyKind;
use dunlin::algorithm::metadata::{ModelInfo, Predicted};
use dunlin::data::Kind;

pub(super) const ABOUT: ModelInfo = ModelInfo {
    takes_weights: true,
    diverged_advice: "scale the features down",
    settings: &[
        setting("clusters", "1 to the number of rows", "number of clusters K"),
        setting(
            "batch",
            "at least 0, rows",
            "rows of a mini-batch over all lanes, made of whole blocks; 0 for exact Lloyd, all rows in a clock",
        ),
        setting(
            "start",
            "plusplus or random",
            "centres start at rows drawn by squared distance from those before (k-means++), or at random",
        ),
        setting(
            "trials",
            "1 to 64",
            "k-means++ draws this many candidates for each center and keeps the best",
        )
        .before("1"),
        setting(
            "tolerance",
            "at least 0",
            "with batch=0: also stop once the squared movements of all centers sum to at most this",
        ),
        setting(
            "initial",
            "a JSON list of centers, or null",
            "initial centers, such as [[0,1],[5,2]]; replaces start",
        ),
    ],
    tables: &[
        table("centres", "features x clusters", "one centre a cluster; shared"),
        table(
            "sizes",
            "1 x clusters",
            "rows of each cluster; with batch > 0 all rows that it was ever given",
        ),
        table(
            "totals",
            "clusters x (features + 1)",
            "sum and count of the rows of each cluster; working memory, not saved",
        ),
        table("proposals", "lanes x (2 trials)", "rows that each lane proposes; likewise"),
        table("reseeds", "1 x clusters", "rows that become empty clusters; likewise"),
        table("kmeans_state", "1 x 3 or 4", "likewise"),
        table("candidates", "features x trials", "candidates for the next initial center; likewise"),
        table("trials", "3 x trials", "their row numbers, squared norms and gains; likewise"),
    ],
    metrics: &[
        metric("train_objective", "mean squared distance of training rows from their nearest centre; falls"),
        metric(
            "moved",
            "share of the last clock's rows that changed their cluster, 0 to 1; falls, and batch=0 ends at 0",
        ),
        test_metric("test_objective", "train_objective of test rows; falls"),
    ],
    predicts: "two numbers: the nearest cluster, from 0, and the squared distance from its centre",
    predicted: Predicted::Named(&["cluster", "squared_distance"]),
    example: "dunlin train kmeans --train sample:digits --test sample:digits-test --set clusters=10 --epochs 20",
    ..ModelInfo::new(
        "kmeans",
        "k-means clustering, exact or by mini-batches, with a k-means++ start",
        Kind::Labelled,
        &[StrategyKind::AllReduce, StrategyKind::Bsp],
    )
};
