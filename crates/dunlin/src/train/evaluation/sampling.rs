//! Estimation of the training metrics without a full pass over the data.
//!
//! For many models, a pass over all data takes almost as long as an epoch. The evaluations that only report progress
//! therefore use every k-th row, rating or document. The sample is the same in every epoch, so the curves stay smooth.
//! A full-batch solver needs no sample, because it has computed the metrics during the epoch.

use crate::Result;
use crate::data::{Block, Kind};
use crate::rng::stream;
use crate::run::event::Event;
use crate::train::state::TrainingState;
use std::borrow::Cow;

/// The smallest stride that saves enough time to be worth an estimate.
const MIN_STRIDE: usize = 8;

/// The number of entries below which an exact evaluation takes only milliseconds.
const MIN_ENTRIES_TO_SKIP: usize = 1 << 20;

/// The part of the training data that an evaluation covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::train) enum Sampling {
    /// All training data.
    Exact,
    /// Every k-th row, rating or document.
    Stride(usize),
    /// None of it, if [`Algorithm::training_sums`](crate::Algorithm::training_sums) has the result, and otherwise all.
    FromSolver,
}

impl Sampling {
    /// Returns the cheapest sampling that the model and the size of the data allow.
    pub(in crate::train) fn cheapest(state: &TrainingState) -> Sampling {
        let shape = &state.source.shape;
        let count = if shape.kind == Kind::Ratings { shape.samples } else { shape.rows };
        match state.algorithm.evaluation_sample_size().and_then(|size| count.checked_div(size)) {
            Some(stride @ MIN_STRIDE..) => Sampling::Stride(stride),
            None if shape.entries >= MIN_ENTRIES_TO_SKIP => Sampling::FromSolver,
            _ => Sampling::Exact,
        }
    }

    /// Returns the sampling for the evaluations before the last epoch, and tells the user about a sample. It is exact
    /// whenever a decision or the run's result may depend on their training metrics.
    ///
    /// # Blocking
    /// May wait for rank 0.
    pub(in crate::train) fn choose(state: &mut TrainingState) -> Result<Sampling> {
        let (run, cheapest) = (state.run, Sampling::cheapest(state));
        let is_worthwhile = cheapest != Sampling::Exact && run.eval_every < run.stop.epochs;
        let needs_exact = run.tracks_best()
            || run.stop.until.as_ref().is_some_and(|until| until.metric.starts_with("train"));
        if !is_worthwhile || needs_exact || !state.ask_observer(|observer| observer.accepts_estimates())? {
            return Ok(Sampling::Exact);
        }
        if let (Sampling::Stride(stride), 0) = (cheapest, state.comm.rank()) {
            let noun = state.source.shape.kind.sample_noun();
            let text =
                format!("until the run ends, training metrics are estimated from 1 in {stride} {noun}");
            state.observer.event(&Event::Remark { text });
        }
        Ok(cheapest)
    }

    /// Returns the sample of `block`, which holds the data for the row block `cell`.
    pub(super) fn apply(self, block: &Block, cell: usize) -> Cow<'_, Block> {
        let Sampling::Stride(stride) = self else { return Cow::Borrowed(block) };
        // With a random start, every row has the same chance, even in a block that is shorter than the stride.
        let start = stream(0, "evaluation sample", &[block.id.into(), cell as u64]).below(stride);
        Cow::Owned(block.strided(start, stride))
    }
}
