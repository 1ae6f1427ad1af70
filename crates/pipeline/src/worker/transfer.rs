//! Transfers layers between workers, and between them and the checkpoints of a leader without a copy.

use super::Worker;
use crate::protocol::{Envelope, PipelineMessage, StepTag, StoredLayer};
use crate::serialized_layer::{MAX_LAYER_BYTES, append_part, parts};
use crate::tensor_model::TensorModel;
use dunlin_comm::{Buffer, Error, Result};
use std::sync::Arc;

/// Maximum number of layers that a worker has requested but not received. It bounds the memory for
/// serialized layers on both sides, and still lets the sender serialize one while another is in transit.
const MAX_REQUESTS: usize = 2;

/// The layers that a worker must upload for the checkpoint that began in `view`.
pub(crate) struct UploadRequest {
    pub(crate) view: u64,
    pub(crate) layers: Vec<u32>,
    /// See [`LayerStore::stage_uploads`](crate::checkpoint::LayerStore::stage_uploads).
    pub(crate) destination: Arc<Buffer>,
}

/// A layer that a worker must download, instead of receiving it `from` the leader's node.
pub(crate) struct DownloadRequest {
    pub(super) tag: StepTag,
    pub(super) from: String,
    pub(crate) stored: StoredLayer,
}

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
        self.request_part(model, &from, layer, 0)
    }

    fn request_part(
        &mut self,
        model: &mut dyn TensorModel,
        from: &str,
        layer: u32,
        offset: usize,
    ) -> Result<()> {
        let can_download = offset == 0 && !self.has_download_failed;
        let header = PipelineMessage::FetchLayer { tag: self.tag(), layer, offset, can_download };
        self.send(model, from, header, Arc::default())
    }

    /// Answers a request for a part of a layer. A request for a layer that this worker lacks is ignored; the next
    /// layout names another source.
    pub(super) fn answer_fetch(
        &mut self,
        model: &mut dyn TensorModel,
        to: &str,
        (layer, offset): (u32, usize),
        can_download: bool,
    ) -> Result<()> {
        if let Some(store) = self.store.as_mut().filter(|_| can_download)
            && let Some(stored) = store.locate(self.steps, layer)?
        {
            return self.send(
                model,
                to,
                PipelineMessage::DownloadLayer { tag: self.tag(), stored },
                Arc::default(),
            );
        }
        let key = (to.to_string(), layer);
        let state = match (self.outgoing_layers.remove(&key), &mut self.store) {
            (Some(state), _) if offset > 0 => state,
            // Serializing the layer again may give other bytes than those of the earlier parts.
            _ if offset > 0 => return Ok(()),
            (_, Some(store)) => store.open(self.steps, layer)?,
            (_, None) if self.layers.contains(&layer) => model.open_state(layer)?,
            (_, None) => return Ok(()),
        };
        let size = state.size();
        let Some(range) = parts(size).find(|part| part.start == offset) else { return Ok(()) };
        let part = state.read(range.clone())?;
        if range.end < size {
            self.outgoing_layers.insert(key, state);
        }
        let header = PipelineMessage::LayerState { tag: self.tag(), layer, offset, size };
        self.send(model, to, header, Arc::new(part))
    }

    /// Stores a part of a requested layer of `size` bytes, and requests the next part if there is one.
    pub(super) fn receive_part(
        &mut self,
        model: &mut dyn TensorModel,
        from: &str,
        (layer, offset, size): (u32, usize, usize),
        part: &Buffer,
    ) -> Result<()> {
        let mut state = self.incoming_layers.remove(&layer).unwrap_or_default();
        let end = state.len() + part.len();
        if offset != state.len() || end > size || size as u64 > MAX_LAYER_BYTES {
            return Err(Error::Body(format!(
                "received an invalid part of layer {layer}: {} of {size} bytes at offset {offset}, after {} bytes",
                part.len(),
                state.len()
            )));
        }
        append_part(&mut state, size, part.bytes());
        if end == size {
            return self.receive_layer(model, layer, Arc::new(state));
        }
        self.incoming_layers.insert(layer, state);
        self.request_part(model, from, layer, end)
    }

    /// Returns whether the current layout still needs the result of `request`.
    pub(crate) fn awaits_download(&self, request: &DownloadRequest) -> bool {
        request.tag == self.tag() && self.fetching.contains(&request.stored.layer)
    }

    /// Loads a downloaded layer, or requests it from the leader's node if the download has failed.
    ///
    /// # Errors
    /// Returns the errors of the model.
    pub(crate) fn finish_download(
        &mut self,
        model: &mut dyn TensorModel,
        request: &DownloadRequest,
        state: Result<Buffer>,
    ) -> Result<()> {
        match state {
            _ if !self.awaits_download(request) => Ok(()),
            Ok(state) => self.receive_layer(model, request.stored.layer, Arc::new(state)),
            Err(error) => {
                if !std::mem::replace(&mut self.has_download_failed, true) {
                    self.send_to_leader(
                        PipelineMessage::DownloadFailed { error: error.to_string() },
                        Arc::default(),
                    );
                }
                self.request_part(model, &request.from, request.stored.layer, 0)
            }
        }
    }

    /// Loads a requested layer, or adds it to the next checkpoint.
    fn receive_layer(&mut self, model: &mut dyn TensorModel, layer: u32, state: Arc<Buffer>) -> Result<()> {
        self.fetching.remove(&layer);
        self.fetched_bytes += state.len() as u64;
        let Some(store) = &mut self.store else {
            model.restore(layer, state)?;
            self.layers.insert(layer);
            self.notify_if_ready();
            return self.request_next_layer(model);
        };
        match store.write(self.steps, layer, &state) {
            Ok(()) if !self.fetching.is_empty() => self.request_next_layer(model),
            Ok(()) => self.commit_checkpoint(self.view, &[], &self.global_values.clone()),
            Err(error) => {
                self.fetching.clear();
                self.report_save(self.view, Err(error))
            }
        }
    }

    /// Stages a checkpoint, and asks each of the `sources` to upload its layers.
    pub(super) fn stage_uploads(&mut self, sources: Vec<(String, Vec<u32>)>) -> Result<()> {
        let Some(store) = &mut self.store else { return Ok(()) };
        let destination = match store.stage_uploads(self.steps) {
            Ok(destination) => Arc::new(destination),
            Err(error) => return self.report_save(self.view, Err(error)),
        };
        for (to, layers) in sources {
            let header = PipelineMessage::UploadLayers { tag: self.tag(), layers };
            self.outbox.push(Envelope { to, header, body: destination.clone() });
        }
        Ok(())
    }

    pub(super) fn request_upload(&mut self, layers: Vec<u32>, destination: Arc<Buffer>) {
        match layers.iter().find(|layer| !self.layers.contains(layer)) {
            Some(layer) => self.report_upload(self.view, Err(format!("it does not hold layer {layer}"))),
            None => self.upload_request = Some(UploadRequest { view: self.view, layers, destination }),
        }
    }

    /// Reports that the layers of the [`UploadRequest`] of `view` have been copied.
    pub(crate) fn report_upload_start(&mut self, view: u64) {
        self.send_to_leader(PipelineMessage::UploadStarted { view }, Arc::default());
    }

    /// Reports the result of the [`UploadRequest`] of `view`.
    pub(crate) fn report_upload(&mut self, view: u64, checksums: std::result::Result<Vec<u64>, String>) {
        self.has_download_failed &= checksums.is_err();
        self.send_to_leader(PipelineMessage::UploadDone { view, checksums }, Arc::default());
    }

    /// Commits the checkpoint that began in `view`.
    pub(super) fn commit_checkpoint(
        &mut self,
        view: u64,
        uploaded: &[(u32, u64)],
        global_values: &Buffer,
    ) -> Result<()> {
        let Some(store) = &mut self.store else { return Ok(()) };
        let outcome = store.commit(uploaded, global_values);
        self.report_save(view, outcome)
    }

    /// Tells the leader how the checkpoint that began in `view` has ended. Returns an error if the leader is deposed.
    fn report_save(&mut self, view: u64, outcome: Result<()>) -> Result<()> {
        let error = match outcome {
            Err(error) if error.is_deposed() => return Err(error),
            outcome => outcome.err().map(|error| error.to_string()),
        };
        self.send_to_leader(PipelineMessage::SaveDone { view, error }, Arc::default());
        Ok(())
    }

    fn notify_if_ready(&mut self) {
        if self.fetching.is_empty() {
            let (view, bytes, lanes) = (self.view, self.fetched_bytes, self.accumulator.lanes());
            self.send_to_leader(PipelineMessage::Ready { view, bytes, lanes }, Arc::default());
        }
    }
}
