//! Training for programs that want the model in their hands: data in memory go in, a model that predicts comes out.

use crate::model::{Model, SavedModel};
use crate::run::Run;
use crate::run::event::{Event, Outcome};
use crate::table::Params;
use crate::train::{Observer, Source};
use crate::{Error, Result};
use dunlin_comm::Cluster;
use std::sync::{Mutex, PoisonError};

impl Model {
    /// Trains `run` on a cluster within this process. Gives what came out and the model; `watch` is told what happens.
    ///
    /// # Blocking
    /// Until the run has ended.
    ///
    /// # Errors
    /// The first error of any rank.
    pub fn fit(
        &self,
        cluster: &Cluster,
        run: &Run,
        source: &Source,
        watch: &mut (dyn FnMut(&Event) + Send),
    ) -> Result<(Outcome, SavedModel)> {
        self.check_strategy(run.strategy.kind())?;
        self.check_copies(run, source.shape(), source.names())?;
        let keeper = Mutex::new(Keeper { model: self, run, watch, trained: None });
        let outcomes = cluster.run_closure(|comm| match comm.rank() {
            0 => {
                let mut keeper = keeper.lock().unwrap_or_else(PoisonError::into_inner);
                Ok(self.train(run, source, comm, &mut *keeper)?)
            }
            _ => Ok(self.train(run, source, comm, &mut ())?),
        })?;
        let keeper = keeper.into_inner().unwrap_or_else(PoisonError::into_inner);
        let nothing = || Error::Usage("with a limit of memory the model is in the run folder alone".into());
        Ok((outcomes.into_iter().next().unwrap_or_default(), keeper.trained.ok_or_else(nothing)?))
    }
}

/// Keeps the model.
struct Keeper<'a> {
    model: &'a Model,
    run: &'a Run,
    watch: &'a mut (dyn FnMut(&Event) + Send),
    trained: Option<SavedModel>,
}

impl Observer for Keeper<'_> {
    fn event(&mut self, event: &Event) {
        (self.watch)(event);
    }

    fn finished(&mut self, params: Option<&Params>, source: &Source) -> Result<()> {
        let trained =
            params.map(|params| self.model.trained(self.run, (source.shape(), source.names()), params));
        self.trained = trained.transpose()?;
        if let Some(trained) = &mut self.trained {
            trained.schema = source.schema().clone();
        }
        Ok(())
    }
}
