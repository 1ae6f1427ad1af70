//! What the model tells about itself.

use crate::details::{metric, setting, table, test_metric};
use dunlin::algorithm::ANY_STRATEGY;
use dunlin::algorithm::metadata::{ModelInfo, Predicted};
use dunlin::data::Kind;

pub(super) const ABOUT: ModelInfo = ModelInfo {
    blocks_per_lane: Some(8),
    epochs: 500,
    settings: &[
        setting("topics", "1 to 65535", "number of topics"),
        setting("alpha", "above 0, tokens", "prior weight of every topic in a document"),
        setting("beta", "above 0, tokens", "prior weight of every word in a topic"),
        setting(
            "sampler",
            "auto, ahead, dense, sparse, mh or by-topics",
            "all sample the same distribution; auto takes ahead up to 128 topics and more for long documents, sparse up to \
             20000, then mh, whose tokens cost the same with any number of topics but move less in a sweep; dense is ahead \
             with one token at a time, by-topics is auto with dense and without a look at the documents",
        )
        .before("by-topics"),
        setting(
            "least_gain",
            "at least 0, nats a token",
            "a run ends once tokens gain less in log p(topics), last 25 sweeps against the 25 before; 0 for all epochs",
        )
        .before("0"),
    ],
    tables: &[
        table("word_topic", "words x topics", "how many tokens of the word have each topic; shared"),
        table("totals", "1 x topics", "how many tokens have each topic; shared"),
    ],
    metrics: &[
        metric("train_loglik", "log p(words, topics) of the training documents, in nats; rises"),
        metric("train_loglik_per_token", "train_loglik / tokens; rises"),
        test_metric(
            "heldout_loglik_per_token",
            "mean log p(token), in nats, of one half of every test document given the other half; rises",
        ),
    ],
    predicts: "one number a topic: its share of the document; they add up to 1",
    predicted: Predicted::Each("topic"),
    example: "dunlin train lda --train sample:documents --test sample:documents-test --set topics=10 --epochs 20",
    ..ModelInfo::new(
        "lda",
        "topic model: latent Dirichlet allocation by exact collapsed Gibbs sampling",
        Kind::Documents,
        ANY_STRATEGY,
    )
};
