//! The descriptions of the `kmeans` model's settings, tables and metrics that are shown to users.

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
            "mini-batch size over all lanes, in whole blocks; 0 runs Lloyd's algorithm on all rows in \
             each clock",
        ),
        setting(
            "start",
            "plusplus or random",
            "initial centers are rows sampled by squared distance from the previous centers \
             (k-means++), or uniformly",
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
        setting("shard_features", "true or false", "whether the lanes divide the centers, if the data is sparse and has at least 10,000 columns; not with batch, initial or --from")
            .before("false"),
    ],
    tables: &[
        table("centres", "features x clusters", "one center per cluster; shared"),
        table(
            "sizes",
            "1 x clusters",
            "number of rows averaged into each center; with batch > 0, all rows ever assigned to it",
        ),
        table(
            "totals",
            "clusters x (features + 1)",
            "sum and count of the rows of each cluster; working memory, not saved",
        ),
        table("proposals", "lanes x (2 trials)", "rows that each lane proposes as centers; working memory"),
        table("reseeds", "1 x clusters", "rows that seed empty clusters; working memory"),
        table("kmeans_state", "1 x 3 or 4", "solver state; working memory"),
        table("candidates", "features x trials", "candidates for the next initial center; working memory"),
        table("trials", "3 x trials", "their row numbers, squared norms and gains; working memory"),
    ],
    metrics: &[
        metric(
            "train_objective",
            "mean squared distance of training rows from their nearest center; lower is better",
        ),
        metric("moved", "fraction of the last clock's rows that changed cluster, 0 to 1; batch=0 stops at 0"),
        test_metric("test_objective", "train_objective on the test rows; lower is better"),
    ],
    predicts: "two numbers: the nearest cluster, from 0, and the squared distance from its center",
    predicted: Predicted::Named(&["cluster", "squared_distance"]),
    example: "dunlin train kmeans --train sample:digits --test sample:digits-test --set clusters=10 --epochs 20",
    ..ModelInfo::new(
        "kmeans",
        "k-means clustering, full-batch or mini-batch, with k-means++ initialization",
        Kind::Labelled,
        &[StrategyKind::AllReduce, StrategyKind::Bsp],
    )
};
