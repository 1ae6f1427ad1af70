//! Descriptions of the model's settings, tables and metrics.

use crate::details::{metric, setting, table, test_metric};
use dunlin::algorithm::StrategyKind;
use dunlin::algorithm::metadata::{ModelInfo, Predicted};
use dunlin::data::Kind;

pub(super) const ABOUT: ModelInfo = ModelInfo {
    blocks_per_lane: Some(1),
    epochs: 15,
    measures_beside: true,
    diverged_advice: "increase `regularisation`",
    settings: &[
        setting("rank", "1 to 1024", "factors per user and item"),
        setting("alpha", "above 0", "confidence scale: a pair with count c has weight 1 + alpha c"),
        setting(
            "regularisation",
            "at least 0",
            "L2 penalty λ on the factors; 0 chooses it from the data",
        ),
        setting("k", "1 to 1000", "length of the recommendation lists that the test metrics evaluate"),
        setting(
            "density",
            "per_item, pairs or lines",
            "what regularisation=0 depends on: the users of each item, the number of distinct user-item pairs, or \
             the lines of the file",
        )
        .before("lines"),
        setting(
            "cg_steps",
            "0 to 1024",
            "conjugate-gradient steps per user and item in each epoch; 0 chooses 3 to 32 from the mean \
             confidence",
        )
        .before("3"),
        setting(
            "shard_features",
            "true or false",
            "whether the lanes divide the items, if there are at least 10,000 and the data is sparse",
        )
        .before("false"),
        setting(
            "weighted_penalty",
            "true or false",
            "whether λ is multiplied by the number of pairs of each user and item, as in Spark MLlib",
        )
        .before("false"),
    ],
    tables: &[
        table("users", "users x rank", "user factors; stored on the user's lane"),
        table("items", "items x rank", "item factors; shared by all lanes"),
        table("item_sums", "items x rank", "sums over the counts of each item (working memory)"),
        table("item_rest", "items x rank", "residual of each item's linear system (working memory)"),
        table(
            "item_along",
            "items x rank",
            "conjugate-gradient search direction of each item (working memory)",
        ),
        table("user_gram", "rank x rank", "Gram matrix of the user factors (working memory)"),
        table("pairs", "1 x 1", "for regularisation=0: the number of distinct pairs with a positive count"),
        table("penalty", "1 x 2", "for regularisation=0: λ, and the addition to an item's λ for each of its users"),
    ],
    metrics: &[
        metric(
            "train_objective",
            "Σ over all pairs of (1 + alpha count) (preference − score)², where the preference is 1 for \
             observed pairs and otherwise 0, plus λ times the squared factors, per user; falls as the model improves",
        ),
        test_metric(
            "test_ndcg",
            "normalized discounted cumulative gain: a hit at position i counts 1 / log2(i + 1), and the \
             ideal order scores 1; higher is better",
        ),
        test_metric(
            "test_precision",
            "fraction of a user's top k items (excluding training items) that are in the test data, \
             averaged over users; higher is better",
        ),
        test_metric("test_recall", "fraction of a user's test items that are in the top k; higher is better"),
        test_metric(
            "test_map",
            "mean average precision: the precision at the position of each hit, averaged with 0 for \
             missed items; higher is better",
        ),
    ],
    predicts: "one number: the item's score for the user, near 1 for preferred items and near 0 for others",
    predicted: Predicted::Named(&["score"]),
    example: "dunlin train implicit --train sample:ratings --test sample:ratings-test --set rank=16 --epochs 5",
    ..ModelInfo::new(
        "implicit",
        "a recommender from clicks, plays or purchases, by weighted alternating least squares",
        Kind::Ratings,
        &[StrategyKind::AllReduce, StrategyKind::Bsp],
    )
};
