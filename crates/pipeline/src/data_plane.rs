//! The interface of a transport that carries tensors between workers, such as `torch.distributed`.
//!
//! A *generation* is the time from one layout to the next. Each has its own data plane, so a transfer that a failed
//! worker has left incomplete is abandoned and never delays recovery. All other messages, including those to the
//! leader and the layers that move between workers, use the worker's [`Endpoint`].

use crate::protocol::{CHANNEL, PipelineMessage, StepTag};
use crate::tensor::Tensor;
use dunlin_comm::{Buffer, Endpoint, Message, Result};
use std::sync::Weak;
use std::sync::mpsc::Sender;

/// One generation's connections to other workers. Neither its methods nor dropping it may block.
pub trait DataPlane {
    /// Starts to send a tensor, which the receiver passes to [`DataPlaneLink::deliver`] along with `header`. The
    /// tensor's values do not change until then.
    ///
    /// # Errors
    /// Returns an error to end the run. A failed transfer goes to [`DataPlaneLink::report_failure`] instead.
    fn send(&mut self, to: &str, header: &[u8], tensor: &dyn Tensor) -> Result<()>;

    /// Handles a message that the worker `from` has passed to [`DataPlaneLink::signal`].
    ///
    /// # Errors
    /// Returns an error to end the run.
    fn handle_signal(&mut self, from: &str, signal: &[u8]) -> Result<()>;
}

/// What a data plane reports to its worker.
#[derive(Debug)]
pub(crate) enum TransferEvent {
    Received { from: String, header: Vec<u8>, tensor: Box<dyn Tensor> },
    Failed { peer: String, cause: String },
}

/// A handle through which any thread of a data plane reaches the worker. It has no effect after its generation.
#[derive(Clone, Debug)]
pub struct DataPlaneLink {
    pub(crate) name: String,
    pub(crate) generation: StepTag,
    pub(crate) endpoint: Weak<Endpoint>,
    pub(crate) events: Sender<TransferEvent>,
}

impl DataPlaneLink {
    /// Returns the name by which other workers know this one.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the IP address or host name at which other workers reach this one.
    pub fn host(&self) -> &str {
        self.name.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']))
    }

    /// Sends a small message to the data plane of the worker `to`. Messages arrive in order.
    pub fn signal(&self, to: &str, signal: &[u8]) {
        self.send(to, &PipelineMessage::DataPlaneSignal { generation: self.generation }, signal);
    }

    /// Passes a received tensor to the worker.
    pub fn deliver(&self, from: String, header: Vec<u8>, tensor: Box<dyn Tensor>) {
        self.notify(TransferEvent::Received { from, header, tensor });
    }

    /// Reports that a transfer to or from `peer` has failed. The leader then starts a new generation.
    pub fn report_failure(&self, peer: String, cause: String) {
        self.notify(TransferEvent::Failed { peer, cause });
    }

    fn notify(&self, event: TransferEvent) {
        if self.events.send(event).is_ok() {
            self.send(&self.name, &PipelineMessage::Wake, &[]);
        }
    }

    fn send(&self, to: &str, header: &PipelineMessage, body: &[u8]) {
        if let Some(endpoint) = self.endpoint.upgrade() {
            endpoint.send(to, CHANNEL, &Message::new(header, Buffer::from(body)));
        }
    }
}
