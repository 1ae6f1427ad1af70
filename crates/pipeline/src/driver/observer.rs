//! Passes the committed steps to the model of a leader that keeps no copy, and therefore applies no updates.

use crate::checkpoint::LayerStore;
use crate::ledger::Event;
use crate::profile::ModelProfile;
use crate::tensor_model::TensorModel;
use dunlin_comm::Result;
use std::cmp::Reverse;
use std::num::NonZeroU64;
use std::sync::Arc;

/// The caller of [`TensorModel::after_step`] and [`TensorModel::run_postponed_checks`].
pub(super) struct StepObserver {
    /// See [`TensorModel::evaluation_interval`].
    interval: Option<NonZeroU64>,
    total_steps: u64,
    /// The layers in the order in which they are loaded.
    layers: Vec<u32>,
    /// Whether training has started. Before that, a new leader records the steps that its predecessor left out.
    has_started: bool,
    /// The step count and loss of a step that waits for its checkpoint.
    waiting: Option<(u64, f64)>,
}

impl StepObserver {
    pub(super) fn new(
        interval: Option<NonZeroU64>,
        (layers, total_steps): (u32, u64),
        profile: &ModelProfile,
    ) -> StepObserver {
        // Decoding a layer takes several times its size, so the largest go first, while the model is still empty.
        let mut layers: Vec<u32> = (0..layers).collect();
        layers.sort_by_key(|layer| Reverse(profile.layers.get(*layer as usize).map(|it| it.bytes as u64)));
        StepObserver { interval, total_steps, layers, has_started: false, waiting: None }
    }

    /// Handles an event of the leader, whose checkpoints are in `store`.
    ///
    /// # Errors
    /// Returns the errors of the model, or an error if a checkpoint cannot be read.
    pub(super) fn observe(
        &mut self,
        event: &Event,
        has_ended: bool,
        model: &mut dyn TensorModel,
        store: &mut dyn LayerStore,
    ) -> Result<()> {
        match *event {
            Event::Layout { step, .. } => {
                self.has_started = true;
                self.waiting.take_if(|(steps, _)| *steps > step); // The step was rolled back.
            }
            Event::Step { step, loss, .. } if self.has_started => {
                if let Some((steps, loss)) = self.waiting.take() {
                    model.after_step(steps, loss, false)?; // Its checkpoint has failed.
                }
                let steps = step + 1;
                match self.interval.is_some_and(|interval| steps % interval == 0 || steps == self.total_steps)
                {
                    true => self.waiting = Some((steps, loss)),
                    false => model.after_step(steps, loss, false)?,
                }
            }
            Event::Saved { step: steps, .. } => {
                let waiting = self.waiting.take_if(|(waiting_steps, _)| *waiting_steps == steps);
                // A leader that is being preempted has no time for checks.
                let has_checks = !has_ended && model.has_postponed_checks(steps)?;
                if waiting.is_some() || has_checks {
                    for layer in self.layers.iter().copied() {
                        model.restore_temporary_weights(layer, Arc::new(store.read(steps, layer)?))?;
                    }
                    if has_checks {
                        model.run_postponed_checks(steps)?;
                    }
                    if let Some((_, loss)) = waiting {
                        model.after_step(steps, loss, true)?;
                    }
                    model.keep(0..0);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Loads the trained model from the checkpoint after `steps` steps.
    ///
    /// # Errors
    /// Returns the errors of [`StepObserver::observe`].
    pub(super) fn load_weights(
        &self,
        steps: u64,
        model: &mut dyn TensorModel,
        store: &mut dyn LayerStore,
    ) -> Result<()> {
        self.layers
            .iter()
            .try_for_each(|layer| model.restore_weights(*layer, Arc::new(store.read(steps, *layer)?)))
    }
}
