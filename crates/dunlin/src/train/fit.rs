//! In-process training that returns the trained model.

use crate::model::{Model, SavedModel};
use crate::run::Run;
use crate::run::event::{Event, Outcome};
use crate::table::Params;
use crate::train::{Observer, Source};
use crate::{Error, Result};
use dunlin_comm::Cluster;
use dunlin_os::sync::lock;
use std::sync::{Mutex, PoisonError};

impl Model {
    /// Trains `run` on an in-process cluster and returns the outcome and the model. `on_event` receives every
    /// event.
    ///
    /// # Blocking
    /// Blocks until the run ends.
    ///
    /// # Errors
    /// Returns the first error of any rank.
    pub fn fit(
        &self,
        cluster: &Cluster,
        run: &Run,
        source: &Source,
        on_event: &mut (dyn FnMut(&Event) + Send),
    ) -> Result<(Outcome, SavedModel)> {
        self.check_strategy(run.strategy.kind())?;
        self.check_copies(run, source.shape(), source.names())?;
        let collector = Mutex::new(ModelCollector { model: self, run, on_event, trained: None });
        let outcomes = cluster.run_closure(|comm| match comm.rank() {
            0 => {
                let mut collector = lock(&collector);
                Ok(self.train(run, source, comm, &mut *collector)?)
            }
            _ => Ok(self.train(run, source, comm, &mut ())?),
        })?;
        let collector = collector.into_inner().unwrap_or_else(PoisonError::into_inner);
        let no_model = || {
            Error::Usage(
                "with a memory limit, the model is only written to the run directory; load it from there"
                    .into(),
            )
        };
        Ok((outcomes.into_iter().next().unwrap_or_default(), collector.trained.ok_or_else(no_model)?))
    }
}

/// An observer that captures the trained model.
struct ModelCollector<'a> {
    model: &'a Model,
    run: &'a Run,
    on_event: &'a mut (dyn FnMut(&Event) + Send),
    trained: Option<SavedModel>,
}

impl Observer for ModelCollector<'_> {
    fn event(&mut self, event: &Event) {
        (self.on_event)(event);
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
