//! Latent Dirichlet allocation by online variational Bayes (Hoffman, Blei and Bach 2010).
//!
//! Document d is a mixture θ_d of topics, and topic k is a distribution β_k over words. Both have symmetric
//! Dirichlet priors, whose weights are the settings `alpha` and `beta`. The posterior is approximated by
//! q(θ_d) = Dirichlet(γ_d) and q(β_k) = Dirichlet(λ_k). Training maximizes a lower bound on log p(words):
//!
//! ```text
//! E-step, per document, until γ converges:
//!     γ_dk = alpha + Σ_w n_dw φ_dwk        φ_dwk ∝ exp(E[log θ_dk] + E[log β_wk])
//! M-step, per clock t = 0, 1, …:
//!     λ_wk ← (1 − ρ) λ_wk + ρ (beta + D / |batch| Σ_d n_dw φ_dwk)        ρ = (τ₀ + t)^−κ
//! ```
//!
//! Here n_dw is the count of word w in document d, D is the number of documents, and τ₀ and κ are the
//! settings `tau0` and `kappa`.
//!
//! A clock (training step) that covers all documents uses ρ = 1. This is batch variational Bayes, whose bound
//! never decreases with `start=warm`. Lanes add their expected counts to a working table, and `end_clock`
//! applies the sum.
//!
//! `document` implements the E-step, `weights` its inputs, `topics` the M-step and `bound` the lower bound.
//! Held-out evaluation is shared with `lda`.

mod bound;
mod details;
mod digamma;
mod document;
#[cfg(test)]
mod tests;
mod topics;
mod weights;

use crate::lda::options::Inference;
use crate::lda::quality::{DocumentFitter, test_sample_size, unigram_baseline};
use crate::plateau::{History, Plateau};
use crate::top_rows::top_rows;
use document::{EStep, EStepOptions, Posterior, Predict};
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::warm_start::{Absent, RowInitializer, WarmStart, WarmStartRules};
use dunlin::algorithm::{Baseline, Build, LaneBlocks, Measured, Plan, Settings, TrainingContext};
use dunlin::data::{Contents, Documents, Kind, Names};
use dunlin::table::{Init, Type};
use dunlin::{Algorithm, Axis, Block, Error, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;
use weights::{TopicTotals, WordWeights};

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model_with::<LdaVb, Options>();

/// The index of the table λ, with shape (words, topics).
pub const LAMBDA: usize = 0;
/// The index of the table Σ_w λ, with shape (1, topics).
pub const TOTALS: usize = 1;
/// The index of the table of the current clock's expected word-topic counts, with shape (words, topics).
const STATISTICS: usize = 2;
/// The index of the table of scalar state, whose columns are [`CLOCK_COUNT`] and [`INITIALIZED`].
const STATE: usize = 3;

/// The column that holds t, the number of completed batches.
const CLOCK_COUNT: usize = 0;
/// The column that is 1 once λ has been initialized.
const INITIALIZED: usize = 1;

/// Settings of [`LdaVb`].
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// Number of topics, 1 to 65,535. Default 100.
    pub topics: usize,
    /// Prior weight of every topic in a document, in tokens; above 0. Default 0.1.
    pub alpha: f64,
    /// Prior weight of every word in a topic, in tokens; above 0. Default 0.01.
    pub beta: f64,
    /// Forgetting rate κ in ρ = (τ₀ + t)^−κ, in (0.5, 1]. Default 0.7.
    pub kappa: f64,
    /// Delay τ₀ in batches, which reduces the weight of early batches; at least 1. Default 10.
    pub tau0: f64,
    /// Documents per batch over all lanes, rounded to whole blocks; 0 selects batch variational Bayes.
    /// Default 256.
    pub batch: usize,
    /// Maximum number of E-step iterations per document, 1 to 10,000. Default 100.
    pub e_step_rounds: usize,
    /// The E-step ends once an iteration changes γ by at most this many tokens, on average over the topics;
    /// at least 0. Default 0.001.
    pub tolerance: f64,
    /// Initialization of a document's γ: `cold` or `warm`. Default `cold`.
    pub start: GammaInit,
    /// Convergence threshold in nats per token. Training stops when the mean log-likelihood of the last 5
    /// epochs exceeds that of the previous 5 by less than this; 0 runs all epochs. Default 0.01, after which
    /// held-out likelihood barely improves.
    #[doc(alias = "min_delta")]
    pub least_gain: f64,
}

/// The initialization of a document's E-step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GammaInit {
    /// Always starts at γ = 1.
    #[default]
    Cold,
    /// Starts at the document's previous γ. This needs fewer iterations but stores documents x topics values.
    Warm,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            topics: 100,
            alpha: 0.1,
            beta: 0.01,
            kappa: 0.7,
            tau0: 10.0,
            batch: 256,
            e_step_rounds: 100,
            tolerance: 1e-3,
            start: GammaInit::Cold,
            least_gain: 0.01,
        }
    }
}

/// All settings. This extends the public [`Config`], which cannot gain fields without breaking its users.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Options {
    #[serde(flatten)]
    config: Config,
    /// The number of documents D in the corpus that the data is a part of; 0 if it is the whole corpus.
    corpus_size: usize,
    #[serde(default = "Inference::of_config")]
    inference: Inference,
}

/// Online variational Bayes for latent Dirichlet allocation.
#[derive(Clone, Debug)]
pub struct LdaVb {
    config: Config,
    words: usize,
    documents: usize,
    tokens: usize,
    corpus_size: Option<usize>,
    inference: Inference,
    /// The parent, whose words start from its λ instead of noise.
    parent: Option<Arc<WarmStart>>,
    plateau: Plateau,
}

/// Per-block state.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct BlockState {
    /// The documents' γ for warm starts, with shape (documents, topics). Empty before the first visit.
    gamma: Vec<f32>,
    /// The block's log-likelihood in recent passes, estimated from a sample of its documents.
    #[serde(deserialize_with = "History::deserialize_or_default")]
    history: History,
}

impl LdaVb {
    fn plan(&self) -> Plan {
        let (words, topics) = (self.words, self.config.topics);
        let single_row =
            |name: &str, width| TableSpec::new(name, 1, width).axis(Axis::Whole).element(Type::F64);
        let tables = vec![
            TableSpec::new("lambda", words, topics).init(Init::Normal { deviation: 0.1 }),
            // Save this table with the model, because prediction needs the totals.
            single_row("lambda_totals", topics),
            TableSpec::new("vb_statistics", words, topics).working(),
            single_row("vb_state", 2).working(),
        ];
        let stored_documents = if self.config.start == GammaInit::Warm { self.documents } else { 0 };
        Plan { local_bytes: 4.0 * stored_documents as f64 * topics as f64, ..Plan::new(tables) }
    }

    fn posterior(&self) -> Posterior {
        let Config { alpha, e_step_rounds, tolerance, topics, .. } = self.config;
        let options =
            EStepOptions { alpha: alpha as f32, max_iterations: e_step_rounds, tolerance: tolerance as f32 };
        Posterior::new(options, topics)
    }

    /// Returns a document fitter for φ_wk = λ_wk / Σ_v λ_vk. With `start`, the words are those of the new model, and λ
    /// of a new word is the prior.
    fn document_fitter<'a>(
        &self,
        params: &'a Params,
        start: Option<&'a WarmStart>,
    ) -> DocumentFitter<impl Fn(usize, &mut Vec<f32>) + use<'a>> {
        let (lambda, totals) = (params.table::<f32>(LAMBDA), params.table::<f64>(TOTALS).row(0));
        let (words, beta) = (start.map_or(self.words, WarmStart::column_count), self.config.beta);
        let new_mass = words.saturating_sub(self.words) as f64 * beta;
        let inverse: Vec<f32> = totals.iter().map(|total| (1.0 / (total + new_mass)) as f32).collect();
        let phi = move |word: usize, phi: &mut Vec<f32>| {
            let Some(word) = start.map_or(Some(word), |start| start.column(word)) else {
                return phi.extend(inverse.iter().map(|inverse| beta as f32 * inverse));
            };
            phi.extend(lambda.row(word).iter().zip(&inverse).map(|(lambda, inverse)| lambda * inverse));
        };
        DocumentFitter::new(words, self.config.topics, self.config.alpha, phi)
    }

    /// Initializes λ by shifting the table's initial Gaussian noise to mean 1, so that it approximates the
    /// distribution Gamma(100, 1 / 100). The rows that come from a parent do not change.
    fn initialize_lambda(&self, params: &mut Params) {
        let mut lambda = params.table_mut::<f32>(LAMBDA);
        let is_new = |word: &usize| self.parent.as_ref().is_none_or(|start| start.column(*word).is_none());
        for word in (0..lambda.rows()).filter(is_new) {
            lambda.row_mut(word).iter_mut().for_each(|value| *value = (1.0 + *value).max(0.1));
        }
        topics::update_totals(params);
        params.table_mut::<f64>(STATE).row_mut(0)[INITIALIZED] = 1.0;
    }

    /// Returns (probability, word index) for the `n` most probable words of each topic, in descending order.
    /// Words never assigned to the topic are omitted, and ties go to the lower index.
    fn top_word_probabilities(&self, params: &Params, n: usize) -> Vec<Vec<(f32, usize)>> {
        let mut by_topic = top_rows(params.table(LAMBDA), n, self.config.beta as f32, |lambda| lambda);
        for (words, total) in by_topic.iter_mut().zip(params.table::<f64>(TOTALS).row(0)) {
            words.iter_mut().for_each(|(value, _)| *value = (f64::from(*value) / total) as f32);
        }
        by_topic
    }
}

impl Settings for Config {}

impl Settings for Options {
    fn prepare_warm_start(&mut self) -> Result<Option<WarmStartRules>> {
        Ok(Some(WarmStartRules::new(Absent::Weakened, &["topics"])))
    }
}

impl Build<LdaVb> for Options {
    fn build(&self, &TrainingContext { shape, .. }: &TrainingContext) -> Result<(LdaVb, Plan)> {
        check(&self.config, shape)?;
        let model = LdaVb {
            config: self.config.clone(),
            words: shape.columns,
            documents: shape.rows,
            tokens: shape.samples,
            corpus_size: (self.corpus_size > 0).then_some(self.corpus_size),
            inference: self.inference,
            parent: None,
            plateau: Plateau::default(),
        };
        let plan = model.plan();
        Ok((model, plan))
    }
}

impl Algorithm for LdaVb {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    const EXPORTS: &'static [&'static str] = &["topics.txt"];
    type Config = Config;
    type Local = BlockState;

    fn new(config: &Config, context: &TrainingContext) -> Result<(LdaVb, Plan)> {
        Options { config: config.clone(), inference: Inference::of_config(), ..Options::default() }
            .build(context)
    }

    fn warm_start(&mut self, start: &Arc<WarmStart>, _: &mut Plan) -> Result<Vec<RowInitializer>> {
        self.parent = Some(start.clone());
        Ok(vec![start.copy_rows(LAMBDA)])
    }

    /// Returns the number of clocks per epoch, which is one per mini-batch.
    fn survey(&self, _: usize, _: u64, _: &mut LaneBlocks) -> Result<usize> {
        Ok(if self.config.batch == 0 { 1 } else { self.documents.div_ceil(self.config.batch) })
    }

    fn batch_setting(&self) -> Option<&'static str> {
        Some("batch")
    }

    fn begin(&self, unit: &Unit, _: &mut Params, _: Option<BlockState>) -> Result<BlockState> {
        let documents = documents(unit.block)?;
        if let Some(word) = documents.words.iter().find(|word| **word as usize >= self.words) {
            let (block, last) = (unit.block.id, self.words - 1);
            return Err(Error::Data(format!(
                "block {block}: word ID {word} is out of range; expected 0 to {last}"
            )));
        }
        Ok(BlockState::default())
    }

    fn step(&self, unit: &Unit, params: &mut Params, local: &mut BlockState, sums: &mut Sums) -> Result<()> {
        let documents = documents(unit.block)?;
        let count = unit.block.rows();
        let BlockState { gamma, history } = local;
        let is_gamma_initialized = !gamma.is_empty();
        if self.config.start == GammaInit::Warm {
            gamma.resize(count * self.config.topics, 0.0);
        }
        let weights = &WordWeights::of(params, &documents.words);
        let statistics = params.table_mut(STATISTICS);
        let posterior = self.posterior();
        history.push(isa::run(EStep {
            documents,
            posterior,
            warm_gamma: gamma,
            is_gamma_initialized,
            statistics,
            weights,
        }));
        sums.add("documents", count as f64);
        Ok(())
    }

    fn end_clock_tables(&self) -> &'static [usize] {
        &[LAMBDA]
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        let documents = sums.get("documents");
        if documents == 0.0 {
            if params.table::<f64>(STATE).row(0)[INITIALIZED] == 0.0 {
                self.initialize_lambda(params);
            }
            return Ok(());
        }
        let corpus_size = self.corpus_size.unwrap_or(self.documents) as f64;
        let mut state = params.table_mut::<f64>(STATE);
        let clocks = &mut state.row_mut(0)[CLOCK_COUNT];
        let rho = if self.corpus_size.is_none() && documents >= corpus_size {
            1.0
        } else {
            (self.config.tau0 + *clocks).powf(-self.config.kappa)
        };
        *clocks += 1.0;
        topics::blend(params, rho, self.config.beta, corpus_size / documents);
        Ok(())
    }

    /// Adds the documents' term of the bound for a training block, or the log-likelihood of half of each
    /// document given the other half for a test block.
    fn measure(&self, unit: &Unit, params: &Params, local: Option<&BlockState>, sums: &mut Sums) {
        let Contents::Documents(documents) = &unit.block.contents else { return };
        match local {
            Some(local) => {
                self.add_documents_bound(documents, &local.gamma, params, sums);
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

    /// Allows a sample unless the state has values for each document.
    fn evaluation_sample_size(&self) -> Option<usize> {
        (self.config.start != GammaInit::Warm).then_some(2000)
    }

    fn test_sample_size(&self) -> Option<usize> {
        Some(test_sample_size(self.documents))
    }

    fn measure_rows(&self, params: &Params, words: Range<usize>, sums: &mut Sums) {
        sums.add("words", words.len() as f64);
        sums.add("word_terms", self.word_terms(params, words));
    }

    /// Counts the cached word weights.
    fn working_bytes(&self, _: usize) -> usize {
        self.words * WordWeights::bytes_per_word(self.config.topics)
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        // The documents' term may cover only a sample.
        let tokens = if train.is_empty() { 0.0 } else { self.tokens as f64 };
        let documents_bound = train.get("documents_bound") * (tokens / train.get("tokens").max(1.0));
        self.plateau.update(train, tokens, self.config.least_gain);
        let word_terms = if train.get("words") > 0.0 {
            train.get("word_terms")
        } else {
            self.word_terms(params, 0..self.words)
        };
        let bound = documents_bound + self.topics_bound(params, word_terms);
        let mut metrics = vec![("train_bound_per_token", bound / tokens.max(1.0))];
        if let Some(test) = test {
            let (total, tokens) = (test.get("heldout_loglik"), test.get("heldout_tokens"));
            metrics.extend(crate::linear::mean_metric("heldout_loglik_per_token", total, tokens));
        }
        let converged = (self.config.least_gain > 0.0).then(|| self.plateau.is_reached());
        Measured { metrics, converged }
    }

    /// Returns the unigram model. A word's λ is the prior β plus its expected count in each topic.
    fn baseline(&self, params: &Params, _: &[u32]) -> Option<Baseline> {
        let (lambda, beta) = (params.table::<f32>(LAMBDA), self.config.beta);
        let count = |word: usize| lambda.row(word).iter().map(|value| f64::from(*value) - beta).sum();
        Some(unigram_baseline((0..self.words).map(count).collect(), beta))
    }

    /// Predicts each document's topic proportions, with the topics held fixed.
    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        let documents = documents(block)?;
        match self.inference {
            Inference::Converged => isa::run(Predict {
                documents,
                posterior: self.posterior(),
                lambda: params.table(LAMBDA),
                totals: TopicTotals::new(params.table::<f64>(TOTALS).row(0)),
                out,
            }),
            Inference::Fixed => {
                self.document_fitter(params, None).proportions(documents, self.inference, out)
            }
        }
        Ok(())
    }

    /// Writes `topics.txt`, which lists the ten most probable words of each topic. A word's probability is
    /// its posterior mean, λ_wk / Σ_v λ_vk.
    fn readable(&self, _: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        let totals = params.table::<f64>(TOTALS).row(0);
        let line = |(topic, words): (usize, Vec<(f32, usize)>)| {
            let tokens = (totals[topic] - self.words as f64 * self.config.beta).max(0.0);
            let word = |(probability, word)| format!(" {} {probability:.4}", names.column_name(word));
            let words: Vec<String> = words.into_iter().map(word).collect();
            format!("topic {topic} ({tokens:.0} tokens):{}\n", words.join(","))
        };
        out(
            "topics.txt",
            self.top_word_probabilities(params, 10).into_iter().enumerate().map(line).collect(),
        );
    }
}

fn documents(block: &Block) -> Result<&Documents> {
    match &block.contents {
        Contents::Documents(documents) => Ok(documents),
        _ => Err(Error::Data(format!("block {}: lda-vb requires documents (bags of words)", block.id))),
    }
}

fn check(config: &Config, shape: &Shape) -> Result<()> {
    let usage = |message: String| Err(Error::Usage(format!("lda-vb: {message}")));
    if shape.kind != Kind::Documents {
        return usage(format!("requires documents (bags of words), but got {:?} data", shape.kind));
    }
    if !(1..=65_535).contains(&config.topics) {
        return usage(format!("topics = {}; expected 1 to 65535", config.topics));
    }
    if !(1..=10_000).contains(&config.e_step_rounds) {
        return usage(format!("e_step_rounds = {}; expected 1 to 10000", config.e_step_rounds));
    }
    let ranges = [
        // Weights far outside these ranges would be lost to rounding.
        ("alpha", config.alpha, 1e-6, 1e6),
        ("beta", config.beta, 1e-6, 1e6),
        ("tau0", config.tau0, 1.0, 1e9),
        ("tolerance", config.tolerance, 0.0, 1e9),
        ("least_gain", config.least_gain, 0.0, 1e9),
    ];
    for (name, value, min, max) in ranges {
        if !(min..=max).contains(&value) {
            return usage(format!("{name} = {value}; expected {min:e} to {max:e}"));
        }
    }
    if !(config.kappa > 0.5 && config.kappa <= 1.0) {
        return usage(format!("kappa = {}; expected a number above 0.5 and at most 1", config.kappa));
    }
    if shape.columns == 0 {
        return usage("the documents have no words".into());
    }
    Ok(())
}

// The names of earlier releases.
#[doc(hidden)]
pub use self::{BlockState as Proportions, GammaInit as Start};
