//! What the model tells about itself.

use crate::details::{metric, setting, table, test_metric};
use dunlin::algorithm::StrategyKind;
use dunlin::algorithm::metadata::{ModelInfo, Predicted};
use dunlin::data::Kind;

pub(super) const ABOUT: ModelInfo = ModelInfo {
    blocks_per_lane: Some(1),
    epochs: 15,
    measures_beside: true,
    diverged_advice: "use a greater regularisation",
    settings: &[
        setting("rank", "1 to 1024", "factors per user and item"),
        setting(
            "alpha",
            "above 0",
            "how much more a count of 1 weighs than none: a count c weighs 1 + alpha c",
        ),
        setting(
            "regularisation",
            "at least 0",
            "weight λ of the squared factors; 0 for what suits the size of the data",
        ),
        setting("k", "1 to 1000", "how long the lists are that the test metrics look at"),
        setting(
            "density",
            "pairs or lines",
            "what regularisation=0 takes as the size of the data: distinct pairs of a user and an item, or lines of the file",
        )
        .before("lines"),
    ],
    tables: &[
        table("users", "users x rank", "factors; stays with the user's lane"),
        table("items", "items x rank", "the same of items; shared by all lanes"),
        table("item_sums", "items x rank", "sums over the counts of each item (working memory)"),
        table("item_rest", "items x rank", "what is left of the system of each item (working memory)"),
        table(
            "item_along",
            "items x rank",
            "the direction in which its solution is looked for (working memory)",
        ),
        table("user_gram", "rank x rank", "products of the users' factors (working memory)"),
        table("pairs", "1 x 1", "for regularisation=0: the number of distinct pairs with a positive count"),
    ],
    metrics: &[
        metric(
            "train_objective",
            "Σ over all users and items of (1 + alpha count) (1 or 0, for a count or none, − score)², with λ times the squared \
             factors, per user; falls",
        ),
        test_metric(
            "test_ndcg",
            "normalised discounted cumulative gain: a hit in place i counts 1 / log2(i + 1), and the best order makes 1; rises",
        ),
        test_metric(
            "test_precision",
            "share of a user's k best items, without those in the training data, that are in the test data; mean over users; rises",
        ),
        test_metric("test_recall", "share of a user's test items that are among its k best; rises"),
        test_metric(
            "test_map",
            "mean average precision: mean over places with a hit of the precision down to there, 0 for hits that are missing; rises",
        ),
    ],
    predicts: "one number: the score of the item for the user, near 1 for what the user would take and near 0 for the rest",
    predicted: Predicted::Named(&["score"]),
    example: "dunlin train implicit --train sample:ratings --test sample:ratings-test --set rank=16 --epochs 5",
    ..ModelInfo::new(
        "implicit",
        "a recommender from clicks, plays or purchases, by weighted alternating least squares",
        Kind::Ratings,
        &[StrategyKind::AllReduce, StrategyKind::Bsp],
    )
};
