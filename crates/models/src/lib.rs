//! Dunlin's built-in models, one module each.
//!
//! To add a model, implement [`dunlin::Algorithm`] in a new module and register it in [`MODELS`].
//!
//! The models use these terms of the engine. A *lane* is a logical worker that owns some *blocks* (slices of
//! the data); a worker process hosts one or more lanes. A *clock* is one training step, after which the
//! lanes' updates to the shared parameter *tables* are combined. In SIMD kernels, `lane` has its usual
//! meaning: one element of a vector.

mod compat;
mod details;
pub mod dml;
pub mod ds_softmax;
mod eval_cache;
mod exports;
mod factors;
pub mod implicit;
mod kernel;
pub mod kmeans;
mod lane_tables;
pub mod lasso;
pub mod lda;
pub mod lda_vb;
mod lenet;
mod linear;
pub mod logistic;
pub mod mf;
mod mlp;
pub mod nmf;
mod nn;
mod penalty;
mod plateau;
pub mod proximal;
mod radix_sort;
pub mod ranking;
pub mod recommend;
pub mod softmax;
pub mod sparse_coding;
mod sparse_sharding;
mod staleness;
pub mod svm;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod top_rows;

use dunlin::comm::Cluster;
use dunlin::model::Model;
use dunlin::run::Run;
use dunlin::run::event::Outcome;
use dunlin::train::Source;

/// All models, in the order in which `dunlin models` lists them.
pub static MODELS: &[Model] = &[
    mf::MODEL,
    implicit::MODEL,
    lda::MODEL,
    softmax::MODEL,
    dml::MODEL,
    kmeans::MODEL,
    nmf::MODEL,
    sparse_coding::MODEL,
    lasso::MODEL,
    logistic::MODEL,
    svm::MODEL,
    lda_vb::MODEL,
    ds_softmax::MODEL,
    mlp::MODEL,
    lenet::MODEL,
];

/// Returns the model called `name`.
///
/// # Errors
/// Returns [`dunlin::Error::Usage`] if there is no such model. The message lists the available models and
/// suggests a similar name.
///
/// # Examples
/// ```
/// assert_eq!(dunlin_models::find("mf").unwrap().name, "mf");
/// assert!(dunlin_models::find("ldo").unwrap_err().to_string().contains("did you mean lda?"));
/// ```
pub fn find(name: &str) -> dunlin::Result<&'static Model> {
    MODELS.iter().find(|model| model.name == name).ok_or_else(|| {
        let names: Vec<&str> = MODELS.iter().map(|model| model.name).collect();
        let suggestion = dunlin::util::humanize::did_you_mean(name, &names);
        dunlin::Error::Usage(format!(
            "unknown model {name}{suggestion} (available models: {})",
            names.join(", ")
        ))
    })
}

/// Returns a run of the model `name` on the data `train`, with one worker, one lane and the model's default
/// epochs, settings and strategy.
///
/// # Errors
/// Returns [`dunlin::Error::Usage`] if there is no such model.
pub fn run(name: &str, train: &str) -> dunlin::Result<Run> {
    find(name)?.run(train)
}

/// Trains `run` on an in-process cluster and returns the outcome.
///
/// # Blocking
/// Blocks until the run ends.
///
/// # Errors
/// Returns the first error of any rank.
///
/// # Examples
/// ```
/// use dunlin::{comm::Cluster, data::read, run::Run, train::Source};
/// let run = Run { workers: 2, lanes: 2, ..dunlin_models::run("softmax", "sample:digits")? };
/// let source = Source::new(read(&run.train, &run.read, None)?, None);
/// let outcome = dunlin_models::train(&Cluster::Threads(2), &run, &source)?;
/// assert!(outcome.metrics["train_accuracy"] > 0.95);
/// # Ok::<(), dunlin::Error>(())
/// ```
pub fn train(cluster: &Cluster, run: &Run, source: &Source) -> dunlin::Result<Outcome> {
    find(&run.model)?.train_on(cluster, run, source)
}

/// Runs the README's example as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;
