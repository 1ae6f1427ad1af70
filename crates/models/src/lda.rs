//! Latent Dirichlet allocation by collapsed Gibbs sampling.
//!
//! Documents are mixtures of topics, and topics are distributions over words. Both have symmetric Dirichlet
//! priors (α over topics, β over words). A *token* is one occurrence of a word in a document, and a *sweep*
//! resamples the topic k of every token (Griffiths and Steyvers 2004, equation 5):
//!
//! ```text
//! p(k) ∝ (n_dk + α) (n_wk + β) / (n_k + Vβ)
//! ```
//!
//! Here n_dk, n_wk and n_k count the other tokens of topic k in the token's document d, of its word w, and
//! overall. V is the vocabulary size and K the number of topics. In log-likelihoods, w stands for all words
//! and z for their topics. The submodules use the same symbols.
//!
//! The word-topic counts and topic totals are shared tables; topic assignments are stored with their block.
//! When the rows of the word-topic table rotate among lanes, a block is processed one *cell* at a time: a
//! cell holds the block's tokens whose words lie in one row block of that table.
//!
//! Two samplers draw from this distribution exactly. `dense` computes every topic's weight with SIMD.
//! `sparse` visits only a document's nonzero counts, so a thousand topics cost little more than a hundred. A
//! third, `mh`, takes two Metropolis-Hastings steps with the same stationary distribution, at a cost
//! independent of the number of topics. `overrelaxed` is a faster variant of `dense`, which `auto` prefers.
//!
//! Each sampler is in the module of its name. They use the 16-wide vectors of `dunlin_math::simd`, which give
//! bitwise identical results on every CPU. `quality` computes likelihoods and the topic proportions of new
//! documents.

mod assignments;
mod dense;
mod details;
mod dispatch;
mod mh;
pub(crate) mod options;
mod overrelaxed;
mod prior;
mod proportions;
pub(crate) mod quality;
mod sparse;
#[cfg(test)]
pub(crate) mod tests;
mod warm_start;

use crate::plateau::Plateau;
use crate::staleness::concurrent_clocks;
use crate::top_rows::top_rows;
pub use assignments::{Assignments, Cell};
use assignments::{DocumentCounts, split_by_document};
use dense::{Dense, Sweep};
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::warm_start::{Absent, RowInitializer, WarmStart, WarmStartRules};
use dunlin::algorithm::{Baseline, LaneBlocks, Measured, Plan, Settings, TrainingContext};
use dunlin::data::{Contents, Documents, Kind, Names};
use dunlin::table::Type;
use dunlin::{Algorithm, Axis, Block, Error, Merge, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa::{self, Isa};
use dunlin_math::simd;
use mh::TokensByWord;
use options::{Inference, Options};
use overrelaxed::Overrelaxed;
use prior::Prior;
use quality::LogRisingFactorial;
use serde::{Deserialize, Serialize};
use sparse::{Sparse, TopicLists, word_entries};
use std::ops::Range;
use std::sync::Arc;
use warm_start::ParentTopics;

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model_with::<Lda, Options>();

/// The index of the word-topic count table, with shape (words, topics).
pub const WORD_TOPIC: usize = 0;
/// The index of the topic totals table, with shape (1, topics).
pub const TOTALS: usize = 1;

/// The algorithm that samples topic assignments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Sampler {
    /// Selects the fastest sampler for the number of topics and the document length.
    #[default]
    Auto,
    /// Selects by topic count alone: dense up to 128, sparse up to 20,000, then Metropolis-Hastings.
    #[serde(rename = "by-topics")]
    ByTopics,
    /// Computes the weights of all topics for every token.
    Dense,
    /// The pipelined variant of `Dense`, which prepares the next token while sampling the current one.
    #[doc(alias = "Pipelined")]
    Ahead,
    /// Visits the topics that occur in the document.
    Sparse,
    /// Metropolis-Hastings, which proposes the topics of other tokens of the same document or word. Its cost
    /// is independent of the number of topics.
    Mh,
}

/// Settings of [`Lda`].
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// Number of topics, 1 to 65,535. Default 100.
    pub topics: usize,
    /// Prior weight of every topic in a document, in tokens; above 0. Default 0.1.
    pub alpha: f64,
    /// Prior weight of every word in a topic, in tokens; above 0. Default 0.01.
    pub beta: f64,
    /// `auto`, `ahead`, `dense`, `sparse`, `mh` or `by-topics`; all have the same stationary distribution.
    /// Default `auto`, which selects the fastest sampler for a given quality.
    ///
    /// `auto` uses `ahead` up to min(768, 128 + half the mean document length) topics, `sparse` up to 20,000,
    /// and `mh` beyond. An `mh` sweep takes from half (1,000 topics) to a tenth (20,000) of the time of a
    /// `sparse` sweep but makes less progress. Held-out log-likelihood on 20 Newsgroups, with one thread:
    ///
    /// | Topics | `sparse`           | `mh`               |
    /// |-------:|--------------------|--------------------|
    /// |  1,000 | -8.00 after 1.4 s  | -8.05 after 2.4 s  |
    /// |  5,000 | -8.14 after 4.5 s  | -8.18 after 5.8 s  |
    /// | 20,000 | -8.61 after 11.7 s | -8.60 after 13.7 s |
    pub sampler: Sampler,
    /// Convergence threshold in nats per token. Training stops when the mean log p(topics) of the last 25
    /// sweeps exceeds that of the previous 25 by less than this; 0 runs all epochs. Default 0.01, after which
    /// held-out likelihood barely improves.
    #[doc(alias = "min_delta")]
    pub least_gain: f64,
}

impl Default for Config {
    fn default() -> Config {
        Config { topics: 100, alpha: 0.1, beta: 0.01, sampler: Sampler::Auto, least_gain: 0.01 }
    }
}

/// Latent Dirichlet allocation.
#[derive(Clone, Debug)]
pub struct Lda {
    config: Config,
    inference: Inference,
    /// Whether the overrelaxed sampler replaces the dense one.
    is_overrelaxed: bool,
    words: usize,
    documents: usize,
    tokens: usize,
    isa: Isa,
    plateau: Plateau,
    /// See [`concurrent_clocks`].
    concurrent_clocks: usize,
    /// The log-likelihood terms of the counts n_dk and n_wk.
    document_terms: LogRisingFactorial,
    word_terms: LogRisingFactorial,
    parent: Option<ParentTopics>,
}

impl Settings for Config {
    /// Returns whether the data has at least 100,000 tokens. With fewer, two lanes are barely faster than
    /// one.
    fn gains_from_workers(&self, shape: Option<&Shape>) -> bool {
        shape.is_none_or(|shape| shape.samples >= 100_000)
    }

    fn prepare_warm_start(&mut self) -> Result<Option<WarmStartRules>> {
        Ok(Some(WarmStartRules::new(Absent::Weakened, &["topics"])))
    }
}

impl Algorithm for Lda {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    const EXPORTS: &'static [&'static str] = &["topics.txt"];
    type Config = Config;
    type Local = Assignments;

    fn new(config: &Config, context: &TrainingContext) -> Result<(Lda, Plan)> {
        let shape = context.shape;
        check(config, shape)?;
        let (config, plateau) = (config.clone(), Plateau::default());
        let (words, documents, tokens) = (shape.columns, shape.rows, shape.samples);
        let [document_terms, word_terms] = [config.alpha, config.beta].map(LogRisingFactorial::new);
        let model = Lda {
            config,
            inference: Inference::of_config(),
            is_overrelaxed: false,
            words,
            documents,
            tokens,
            isa: isa::level(),
            plateau,
            concurrent_clocks: concurrent_clocks(context),
            document_terms,
            word_terms,
            parent: None,
        };
        let plan = model.plan();
        Ok((model, plan))
    }

    fn warm_start(&mut self, start: &Arc<WarmStart>, _: &mut Plan) -> Result<Vec<RowInitializer>> {
        self.parent = Some(ParentTopics::new(start, self.words, &self.config));
        Ok(Vec::new())
    }

    /// Returns enough clocks that the counts are at most a sweep old. With older ones, the lanes develop different topics,
    /// and log p(z) levels off long before the model does.
    fn survey(&self, _: usize, _: u64, _: &mut LaneBlocks) -> Result<usize> {
        Ok(self.concurrent_clocks)
    }

    /// Assigns every token a random topic: uniformly, or according to the topics of a parent.
    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<Assignments>) -> Result<Assignments> {
        let documents = documents(unit.block)?;
        if let Some(word) = documents.words.iter().find(|word| **word as usize >= self.words) {
            let (block, words) = (unit.block.id, self.words);
            return Err(Error::Data(format!(
                "block {block}: word ID {word} is out of range; expected 0 to {}",
                words - 1
            )));
        }
        let mut rng = unit.rng("lda-init");
        let topics = match &self.parent {
            Some(parent) => parent.assign(documents, &mut rng),
            None => (0..unit.block.samples()).map(|_| rng.below(self.config.topics) as u16).collect(),
        };
        let cell = Cell { topics, lengths: document_lengths(documents), ..Cell::default() };
        self.add_counts(documents, &cell, params);
        let mut local = local.unwrap_or_default();
        local.cells.resize(unit.visits, Cell::default());
        local.cells[unit.row_block] = cell;
        Ok(local)
    }

    fn adapt_local(&self, cells: &[&Block], local: &mut Assignments) {
        local.regroup(cells.iter().flat_map(|cell| documents(cell)).map(document_lengths));
    }

    fn step(&self, unit: &Unit, params: &mut Params, local: &mut Assignments, sums: &mut Sums) -> Result<()> {
        let documents = documents(unit.block)?;
        if unit.visits > 1 && unit.visit == 0 {
            local.cache_document_counts(self.config.topics, self.sampler());
        }
        if unit.visit == 0 && unit.epoch.is_multiple_of(HISTORY_INTERVAL) {
            local.history.push(self.documents_loglik(local));
        }
        let document_starts = match self.sampler() {
            Sampler::Mh => local.document_starts(unit.row_block),
            _ => Vec::new(),
        };
        let Assignments { cells, document_counts, .. } = local;
        let Some(cell) = cells.get_mut(unit.row_block) else { return Ok(()) };
        let [word_topic, mut totals] = params.tables_mut([WORD_TOPIC, TOTALS]);
        let sweep = Sweep {
            documents,
            topics: &mut cell.topics,
            word_topic,
            totals: totals.row_mut(0),
            rng: unit.rng("lda-sweep"),
            prior: self.prior(),
        };
        match self.sampler() {
            Sampler::Mh => {
                if !cell.tokens_by_word.has_len(sweep.topics.len()) {
                    cell.tokens_by_word = TokensByWord::new(documents, &document_starts);
                }
                let full_documents = match document_counts {
                    DocumentCounts::Mh(full_documents) => Some(full_documents),
                    _ => None,
                };
                mh::sweep(
                    self.isa,
                    sweep,
                    &cell.tokens_by_word,
                    &document_starts,
                    &cell.lengths,
                    full_documents,
                );
            }
            Sampler::Sparse => {
                if cell.word_entries.len() != documents.words.len() {
                    cell.word_entries = word_entries(documents);
                }
                let mut cell_lists;
                let lists = match document_counts {
                    DocumentCounts::Sparse(lists) => lists,
                    _ => {
                        cell_lists = TopicLists::new(
                            split_by_document(sweep.topics, &cell.lengths),
                            self.config.topics,
                        );
                        &mut cell_lists
                    }
                };
                simd::run(self.isa, Sparse { sweep, word_entries: &cell.word_entries, lists });
            }
            sampler @ (Sampler::Auto | Sampler::ByTopics | Sampler::Dense | Sampler::Ahead) => {
                let counts = match document_counts {
                    DocumentCounts::Dense(counts) => Some(&mut counts[..]),
                    _ => None,
                };
                let (lengths, is_pipelined) = (&cell.lengths[..], sampler == Sampler::Ahead);
                match self.is_overrelaxed {
                    true => dispatch::run(
                        self.isa,
                        Overrelaxed { sweep, lengths, counts, corpus_tokens: self.tokens },
                    ),
                    false => dispatch::run(self.isa, Dense { sweep, lengths, counts, is_pipelined }),
                }
            }
        }
        sums.add("tokens", cell.topics.len() as f64);
        Ok(())
    }

    /// Adds the documents' term of log p(w, z) for a training block, or the log-likelihood of half of each
    /// document given the other half for a test block. The local state covers entire documents, so only the
    /// first visit contributes.
    fn measure(&self, unit: &Unit, params: &Params, local: Option<&Assignments>, sums: &mut Sums) {
        let Contents::Documents(documents) = &unit.block.contents else { return };
        if unit.visit > 0 {
            return;
        }
        match local {
            Some(local) => {
                sums.add("documents_loglik", self.documents_loglik(local));
                sums.add("tokens", local.tokens() as f64);
                local.history.add_to(sums);
            }
            None => self.document_fitter(params, None).add_held_out_loglik(unit.block, documents, sums),
        }
    }

    fn measure_as_parent(&self, start: &WarmStart, block: &Block, sums: &mut Sums) -> bool {
        let Contents::Documents(documents) = &block.contents else { return false };
        self.document_fitter(start.params(), Some(start)).add_held_out_loglik(block, documents, sums);
        true
    }

    fn test_sample_size(&self) -> Option<usize> {
        Some(quality::test_sample_size(self.documents))
    }

    fn measures_rows(&self) -> bool {
        true
    }

    fn measure_rows(&self, params: &Params, words: Range<usize>, sums: &mut Sums) {
        sums.add("word_terms", self.word_terms(params, words));
        sums.add("row_blocks", 1.0);
    }

    /// Returns `train_loglik` (the joint log-likelihood log p(w, z), in nats), `train_loglik_per_token`, and
    /// `heldout_loglik_per_token` (the mean log-likelihood of the held-out halves of the test documents).
    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        self.plateau.update(train, train.get("tokens"), self.config.least_gain);
        let word_terms = if train.get("row_blocks") > 0.0 {
            train.get("word_terms")
        } else {
            self.word_terms(params, params.table::<i32>(WORD_TOPIC).range())
        };
        let log_likelihood = train.get("documents_loglik") + self.words_loglik(params, word_terms);
        let per_token = log_likelihood / train.get("tokens").max(1.0);
        let mut metrics = vec![("train_loglik", log_likelihood), ("train_loglik_per_token", per_token)];
        if let Some(test) = test {
            let (total, tokens) = (test.get("heldout_loglik"), test.get("heldout_tokens"));
            metrics.extend(crate::linear::mean_metric("heldout_loglik_per_token", total, tokens));
        }
        let converged = (self.config.least_gain > 0.0).then(|| self.plateau.is_reached());
        Measured { metrics, converged }
    }

    fn baseline(&self, params: &Params, _: &[u32]) -> Option<Baseline> {
        let table = params.table::<i32>(WORD_TOPIC);
        let count = |word: usize| table.row(word).iter().map(|count| f64::from(*count)).sum();
        Some(quality::unigram_baseline((0..self.words).map(count).collect(), self.config.beta))
    }

    /// Predicts each document's topic proportions, with the topics held fixed.
    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        self.document_fitter(params, None).proportions(documents(block)?, self.inference, out);
        Ok(())
    }

    /// Writes `topics.txt`, which lists the ten most probable words of each topic with their probabilities:
    ///
    /// ```text
    /// p(word | topic) = (n_wk + β) / (n_k + Vβ)
    /// ```
    fn readable(&self, _: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        let (totals, beta) = (params.table::<i32>(TOTALS).row(0), self.config.beta);
        let line = |(topic, words): (usize, Vec<(i32, usize)>)| {
            let tokens = f64::from(totals[topic]);
            let probability = |count| (f64::from(count) + beta) / (tokens + self.words as f64 * beta);
            let word = |(count, word)| format!(" {} {:.4}", names.column_name(word), probability(count));
            let words: Vec<String> = words.into_iter().map(word).collect();
            format!("topic {topic} ({tokens} tokens):{}\n", words.join(","))
        };
        out("topics.txt", top_word_counts(params, 10).into_iter().enumerate().map(line).collect());
    }
}

/// The number of sweeps between entries of a block's likelihood history.
const HISTORY_INTERVAL: usize = 5;
/// The topic count up to which the dense sampler is fastest for any document length.
const DENSE_BASE_TOPICS: usize = 128;
/// The topic count up to which the dense sampler is fastest for very long documents, whose long topic lists
/// slow the sparse sampler.
const DENSE_MAX_TOPICS: usize = 768;
/// The topic count up to which `auto` prefers `sparse` to `mh`. `sparse` is slower per token but converges in
/// less time.
const SPARSE_MAX_TOPICS: usize = 20_000;

impl Lda {
    /// Returns the tables and the size of the local state: one topic per token and a few values per document.
    fn plan(&self) -> Plan {
        let counts =
            |name, rows| TableSpec::new(name, rows, self.config.topics).element(Type::I32).merge(Merge::Sum);
        let tables = vec![counts("word_topic", self.words), counts("totals", 1).axis(Axis::Whole)];
        let local_bytes = 2.0 * self.tokens as f64 + 8.0 * self.documents as f64;
        Plan { local_bytes, keeps_to_its_features: true, ..Plan::new(tables) }
    }

    fn prior(&self) -> Prior {
        Prior {
            alpha: self.config.alpha as f32,
            beta: self.config.beta as f32,
            beta_sum: (self.words as f64 * self.config.beta) as f32,
        }
    }

    /// Resolves the configured sampler to a concrete one.
    fn sampler(&self) -> Sampler {
        let (max_dense_topics, dense_sampler) = match self.config.sampler {
            Sampler::Auto => (
                (DENSE_BASE_TOPICS + self.tokens / self.documents.max(1) / 2).min(DENSE_MAX_TOPICS),
                Sampler::Ahead,
            ),
            Sampler::ByTopics => (DENSE_BASE_TOPICS, Sampler::Dense),
            sampler => return sampler,
        };
        match self.config.topics {
            topics if topics <= max_dense_topics => dense_sampler,
            topics if topics <= SPARSE_MAX_TOPICS => Sampler::Sparse,
            _ => Sampler::Mh,
        }
    }

    /// Adds the counts of `cell` to the tables.
    fn add_counts(&self, documents: &Documents, cell: &Cell, params: &mut Params) {
        let [mut word_topic, mut totals] = params.tables_mut::<i32, 2>([WORD_TOPIC, TOTALS]);
        let totals = totals.row_mut(0);
        let mut token = 0;
        for (word, count) in documents.words.iter().zip(&documents.counts) {
            let row = word_topic.row_mut(*word as usize);
            for topic in &cell.topics[token..token + *count as usize] {
                row[usize::from(*topic)] += 1;
                totals[usize::from(*topic)] += 1;
            }
            token += *count as usize;
        }
    }
}

/// Returns the `n` most frequent words of each topic, in descending order.
///
/// Unnamed words are shown by their zero-based index, and words never assigned to the topic are omitted.
/// Ties go to the lower index.
pub fn top_words(params: &Params, names: &Names, n: usize) -> Vec<Vec<String>> {
    let to_names =
        |words: Vec<(i32, usize)>| words.into_iter().map(|(_, word)| names.column_name(word)).collect();
    top_word_counts(params, n).into_iter().map(to_names).collect()
}

/// Returns (count, word index) for the `n` most frequent words of each topic.
fn top_word_counts(params: &Params, n: usize) -> Vec<Vec<(i32, usize)>> {
    top_rows(params.table(WORD_TOPIC), n, 0, |count| count)
}

fn documents(block: &Block) -> Result<&Documents> {
    match &block.contents {
        Contents::Documents(documents) => Ok(documents),
        _ => Err(Error::Data(format!("block {}: lda requires documents (bags of words)", block.id))),
    }
}

/// Returns the number of tokens in each document.
fn document_lengths(documents: &Documents) -> Vec<u32> {
    let length = |range: &[u32]| documents.counts[range[0] as usize..range[1] as usize].iter().sum();
    documents.offsets.windows(2).map(length).collect()
}

fn check(config: &Config, shape: &Shape) -> Result<()> {
    let usage = |message: String| Err(Error::Usage(message));
    if shape.kind != Kind::Documents {
        return usage(format!("lda requires documents (bags of words), but got {:?} data", shape.kind));
    }
    if !(1..=65_535).contains(&config.topics) {
        return usage(format!("topics = {}; expected 1 to 65535", config.topics));
    }
    for (name, value) in [("alpha", config.alpha), ("beta", config.beta)] {
        // The samplers use f32, so weights far outside this range would be lost to rounding.
        if !(1e-9..=1e9).contains(&value) {
            return usage(format!("{name} = {value}; expected 1e-9 to 1e9"));
        }
    }
    if !(0.0..=1e9).contains(&config.least_gain) {
        return usage(format!("least_gain = {}; expected 0 to 1e9", config.least_gain));
    }
    if shape.columns == 0 || i32::try_from(shape.samples).is_err() {
        let (words, tokens) = (shape.columns, shape.samples);
        return usage(format!(
            "the data has {words} words and {tokens} tokens; lda requires at least 1 word and fewer \
             than 2^31 tokens"
        ));
    }
    Ok(())
}
