//! Estimation of the training metrics from a sample of the ratings.
//!
//! For a model as cheap as matrix factorization, a pass over all ratings takes almost as long as an epoch. The
//! evaluations that only report progress therefore use every k-th rating. The sample is the same in every epoch, so
//! the curves stay smooth.

use crate::Result;
use crate::data::{Block, Contents, Ratings};
use crate::rng::stream;
use crate::run::event::Event;
use crate::train::state::TrainingState;
use std::borrow::Cow;

/// The minimum size of a sample. The standard error of an RMSE is then about 0.15%.
const SAMPLE_SIZE: usize = 250_000;

/// The smallest stride that saves enough time to be worth an estimate.
const MIN_STRIDE: usize = 8;

/// The part of the training data that an evaluation covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::train) struct Sampling {
    stride: usize,
}

impl Sampling {
    /// All training data.
    pub(in crate::train) const EXACT: Sampling = Sampling { stride: 1 };

    /// Returns the cheapest sampling that the model and the size of the data allow.
    pub(in crate::train) fn cheapest(state: &TrainingState) -> Sampling {
        let stride = state.source.shape.samples / SAMPLE_SIZE;
        let is_worthwhile = state.algorithm.averages_over_ratings() && stride >= MIN_STRIDE;
        if is_worthwhile { Sampling { stride } } else { Sampling::EXACT }
    }

    /// Returns the sampling for the evaluations before the last epoch, and tells the user unless it is exact. It is exact
    /// whenever a decision or the run's result may depend on their training metrics.
    ///
    /// # Blocking
    /// May wait for rank 0.
    pub(in crate::train) fn choose(state: &mut TrainingState) -> Result<Sampling> {
        let (run, Sampling { stride }) = (state.run, Sampling::cheapest(state));
        let is_worthwhile = stride > 1 && run.eval_every < run.stop.epochs;
        let needs_exact = run.tracks_best()
            || run.stop.until.as_ref().is_some_and(|until| until.metric.starts_with("train"));
        if !is_worthwhile || needs_exact {
            return Ok(Sampling::EXACT);
        }
        let is_accepted = state.ask_observer(|observer| observer.accepts_estimates())?;
        if is_accepted && state.comm.rank() == 0 {
            let text =
                format!("until the run ends, training metrics are estimated from 1 in {stride} ratings");
            state.observer.event(&Event::Remark { text });
        }
        Ok(if is_accepted { Sampling { stride } } else { Sampling::EXACT })
    }

    /// Returns the sample of `block`, which holds the ratings for the row block `cell`.
    pub(super) fn apply(self, block: &Block, cell: usize) -> Cow<'_, Block> {
        let Contents::Ratings(all) = &block.contents else { return Cow::Borrowed(block) };
        if self == Sampling::EXACT {
            return Cow::Borrowed(block);
        }
        // With a random start, every rating has the same chance, even in a block that is shorter than the stride.
        let start = stream(0, "evaluation sample", &[block.id.into(), cell as u64]).below(self.stride);
        let (users, items) = (self.select(&all.users, start), self.select(&all.items, start));
        let ratings = self.select(&all.ratings, start);
        Cow::Owned(Block { contents: Contents::Ratings(Ratings { users, items, ratings }), ..*block })
    }

    /// Samples one array. Every value is a cache miss, and a loop this short lets many of them overlap.
    fn select<T: Copy>(self, values: &[T], start: usize) -> Vec<T> {
        let count = values.len().saturating_sub(start).div_ceil(self.stride);
        (0..count).map(|index| values[start + index * self.stride]).collect()
    }
}
