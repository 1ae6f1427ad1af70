//! Callbacks for monitoring a run.

use super::Source;
use crate::Result;
use crate::evaluation::RunEvaluation;
use crate::run::event::Event;
use crate::table::Params;
use dunlin_store::RunWriter;
use std::path::PathBuf;

/// A receiver of the events and the result of a run. It is called on rank 0.
pub trait Observer {
    /// Handles an event.
    fn event(&mut self, event: &Event);

    /// Checks at every synchronization point that the run's output can still be recorded.
    ///
    /// # Errors
    /// An error ends the run.
    fn check(&mut self) -> Result<()> {
        Ok(())
    }

    /// Returns the writer through which checkpoints are committed, if the caller has already taken over the run
    /// directory. Otherwise the engine takes it over at the first checkpoint.
    fn run_writer(&self) -> Option<RunWriter> {
        None
    }

    /// Returns the local directory to which partitioned tables are written before [`Observer::finished`], if it is
    /// not the run directory.
    ///
    /// # Errors
    /// An error ends the run.
    fn model_dir(&mut self) -> Result<Option<PathBuf>> {
        Ok(None)
    }

    /// Returns whether the metrics in [`Event::Evaluated`] may be estimates, which saves time on large data; see
    /// [`Algorithm::evaluation_sample_size`](crate::Algorithm::evaluation_sample_size),
    /// [`Algorithm::test_sample_size`](crate::Algorithm::test_sample_size) and
    /// [`Algorithm::training_sums`](crate::Algorithm::training_sums). Those of the outcome are always exact.
    fn accepts_estimates(&self) -> bool {
        false
    }

    /// Returns whether the trained model is needed. If not, it is not gathered from the workers.
    fn wants_model(&self) -> bool {
        true
    }

    /// Returns whether [`Observer::finished`] needs the tables in memory. If not, the workers write partitioned
    /// tables to the run directory, and rank 0 never holds them.
    fn needs_tables(&self) -> bool {
        true
    }

    /// Returns whether the workers may write the model's human-readable files beside its partitioned tables.
    fn wants_exports(&self) -> bool {
        false
    }

    /// Records that the workers have written the human-readable files, so that [`Observer::finished`] need not.
    fn exported(&mut self) {}

    /// Returns whether [`Observer::evaluated`] should be called, which costs a pass over the held-out data. It also
    /// requires [`Observer::wants_model`].
    fn wants_evaluation(&self) -> bool {
        false
    }

    /// Receives the evaluation of the trained model, before [`Observer::finished`]. There is none unless the model has a
    /// baseline and held-out data, and its tables are not partitioned across workers.
    fn evaluated(&mut self, _evaluation: RunEvaluation) {}

    /// Receives the trained model after a successful run, before [`Event::Ended`]. The tables are complete.
    /// They are `None` if they were already written to the run directory, because they may not fit in memory or
    /// are not [needed](Observer::needs_tables).
    ///
    /// # Errors
    /// Returns an error if the model cannot be saved.
    fn finished(&mut self, _params: Option<&Params>, _source: &Source) -> Result<()> {
        Ok(())
    }
}

/// Ignores all events.
impl Observer for () {
    fn event(&mut self, _: &Event) {}
}
