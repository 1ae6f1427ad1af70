//! Transfers layers between workers, and between them and the checkpoints of a leader without a copy.

use super::Worker;
use crate::protocol::{PipelineMessage, StepTag};
use crate::tensor_model::TensorModel;
use dunlin_comm::{Buffer, Result};
use std::sync::Arc;

/// Maximum number of layers that a worker has requested but not received. It bounds the memory for
/// serialized layers on both sides, and still lets the sender serialize one while another is in transit.
const MAX_REQUESTS: usize = 2;

impl Worker {
    /// Starts to fetch each layer from the named worker.
    pub(super) fn start_fetching(
        &mut self,
        model: &mut dyn TensorModel,
        fetch: Vec<(u32, String)>,
    ) -> Result<()> {
        self.fetching = fetch.iter().map(|(layer, _)| *layer).collect();
        self.unrequested = fetch.into();
        (0..MAX_REQUESTS).try_for_each(|_| self.request_next_layer(model))?;
        self.notify_if_ready();
        Ok(())
    }

    fn request_next_layer(&mut self, model: &mut dyn TensorModel) -> Result<()> {
        let Some((layer, from)) = self.unrequested.pop_front() else { return Ok(()) };
        self.send(model, &from, PipelineMessage::FetchLayer { tag: self.tag(), layer }, Arc::default())
    }

    /// Answers a request for a layer. A request for a layer that this worker lacks is ignored; the next layout
    /// names another source.
    pub(super) fn send_layer(
        &mut self,
        model: &mut dyn TensorModel,
        to: &str,
        (tag, layer): (StepTag, u32),
    ) -> Result<()> {
        let state = match &mut self.store {
            Some(store) => store.read(self.steps, layer)?,
            None if self.layers.contains(&layer) => model.state(layer)?,
            None => return Ok(()),
        };
        self.send(model, to, PipelineMessage::LayerState { tag, layer }, Arc::new(state))
    }

    /// Loads a requested layer, or adds it to the next checkpoint.
    pub(super) fn receive_layer(
        &mut self,
        model: &mut dyn TensorModel,
        layer: u32,
        state: Arc<Buffer>,
    ) -> Result<()> {
        self.fetched_bytes += state.len() as u64;
        let Some(store) = &mut self.store else {
            model.restore(layer, state)?;
            self.layers.insert(layer);
            self.notify_if_ready();
            return self.request_next_layer(model);
        };
        let error = match store.write(self.steps, layer, &state) {
            Ok(()) if !self.fetching.is_empty() => return self.request_next_layer(model),
            Ok(()) => store.commit(&self.global_values).err(),
            Err(error) => Some(error),
        };
        self.fetching.clear();
        let error = match error {
            Some(error) if error.is_deposed() => return Err(error),
            error => error.map(|error| error.to_string()),
        };
        self.send_to_leader(PipelineMessage::SaveDone { view: self.view, error }, Arc::default());
        Ok(())
    }

    fn notify_if_ready(&mut self) {
        if self.fetching.is_empty() {
            let (view, bytes, lanes) = (self.view, self.fetched_bytes, self.accumulator.lanes());
            self.send_to_leader(PipelineMessage::Ready { view, bytes, lanes }, Arc::default());
        }
    }
}
