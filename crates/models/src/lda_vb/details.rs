//! The descriptions of the `lda-vb` model's settings, tables and metrics that are shown to users.

use crate::details::{metric, setting, table, test_metric};
use dunlin::algorithm::StrategyKind;
use dunlin::algorithm::metadata::{ModelInfo, Predicted};
use dunlin::data::Kind;

pub(super) const ABOUT: ModelInfo = ModelInfo {
    epochs: 200,
    settings: &[
        setting("topics", "1 to 65535", "number of topics"),
        setting("alpha", "1e-6 to 1e6, tokens", "prior weight of every topic in a document"),
        setting("beta", "1e-6 to 1e6, tokens", "prior weight of every word in a topic"),
        setting(
            "kappa",
            "above 0.5, at most 1",
            "forgetting rate: batch t (from 0) has weight ρ = (tau0 + t)^-kappa, or 1 if it contains \
             all documents",
        ),
        setting("tau0", "1 to 1e9, batches", "reduces the weight of early batches"),
        setting(
            "batch",
            "at least 0, documents",
            "documents per batch over all lanes, rounded to whole blocks; 0 selects batch variational \
             Bayes",
        ),
        setting("e_step_rounds", "1 to 10000", "maximum number of E-step iterations per document"),
        setting(
            "tolerance",
            "at least 0, tokens",
            "the E-step stops when the mean change of a document's topic weights is at most this",
        ),
        setting(
            "start",
            "cold or warm",
            "initialize a document's topic weights uniformly (cold) or from their previous values \
             (warm, which stores documents x topics values)",
        ),
        setting(
            "least_gain",
            "at least 0, nats per token",
            "stop when the log-likelihood improves by less than this, comparing the last 5 epochs with \
             the previous 5; 0 runs all epochs",
        )
        .before("0"),
        setting(
            "corpus_size",
            "at least 0, documents",
            "size of the corpus that the data is a part of, for updating a model with --from; every batch then has \
             weight ρ. 0 means that the data is the whole corpus",
        ),
        setting(
            "inference",
            "converged or fixed",
            "predict topic proportions by the E-step, or by 50 iterations of EM",
        )
        .before("fixed"),
    ],
    tables: &[
        table(
            "lambda",
            "words x topics",
            "Dirichlet parameters of the topics' posterior (expected counts plus prior); shared",
        ),
        table("lambda_totals", "1 x topics", "sums of lambda over words"),
        table(
            "vb_statistics",
            "words x topics",
            "expected counts of the current clock's documents; working memory, not saved",
        ),
        table("vb_state", "1 x 2", "batch count and initialization flag; working memory, not saved"),
    ],
    metrics: &[
        metric(
            "train_bound_per_token",
            "variational lower bound on log p(words) of the training documents, in nats per token; \
             higher is better",
        ),
        test_metric(
            "heldout_loglik_per_token",
            "mean log p(token), in nats, of half of each test document given the other half; higher is better",
        ),
    ],
    predicts: "one proportion per topic; they sum to 1",
    predicted: Predicted::Each("topic"),
    example: "dunlin train lda-vb --train sample:documents --test sample:documents-test --set topics=10 --epochs 20",
    ..ModelInfo::new(
        "lda-vb",
        "topic model: latent Dirichlet allocation by online variational Bayes",
        Kind::Documents,
        &[StrategyKind::AllReduce, StrategyKind::Bsp],
    )
};
