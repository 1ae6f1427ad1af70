//! Messages, channels, and services that handle requests.

use crate::{Buffer, Error, Result};
use serde::{Serialize, de::DeserializeOwned};
use std::sync::Arc;

/// A message tag. Each channel has its own receive queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Channel(pub u16);

impl Channel {
    /// Messages for the receiving rank's [`Service`].
    pub const SERVICE: Channel = Channel(0);
    /// The collectives of this crate.
    pub const COLLECTIVE: Channel = Channel(1);
    /// The results of ranks in other processes.
    pub(crate) const RESULT: Channel = Channel(2);
    /// Replies to [`crate::SnapshotSlot::read`].
    pub(crate) const SNAPSHOT: Channel = Channel(3);
    /// The first channel available to users of this crate.
    pub const USER: Channel = Channel(16);
    /// The first of the user channels on which the receiver owns the message body exclusively, and so can
    /// keep or forward it without a copy ([`Arc::unwrap_or_clone`]). On lower channels, a TCP link keeps a
    /// reference to large bodies in order to reuse their memory.
    pub const UNPOOLED: Channel = Channel(1 << 15);
}

/// A message with a *head* of small serialized metadata and a *body* of bulk data. Clones share the body.
#[derive(Clone, Debug, Default)]
pub struct Message {
    /// The rank that sent it.
    pub from: usize,
    /// The head, encoded by [`Message::new`].
    pub head: Vec<u8>,
    /// The body.
    pub body: Arc<Buffer>,
}

impl Message {
    /// Creates a message, serializing `head`.
    pub fn new<H: Serialize>(head: &H, body: Buffer) -> Message {
        Message::shared(head, Arc::new(body))
    }

    /// Creates a message that shares its body with other messages.
    pub fn shared<H: Serialize>(head: &H, body: Arc<Buffer>) -> Message {
        #[expect(clippy::expect_used, reason = "serializing plain data cannot fail")]
        let head = postcard::to_vec(head).expect("a message head is plain data");
        Message { from: 0, head, body }
    }

    /// Deserializes the head.
    ///
    /// # Errors
    /// Returns [`Error::BadMessage`] if the head is not a valid `H`.
    pub fn head<H: DeserializeOwned>(&self) -> Result<H> {
        postcard::from_bytes(&self.head)
            .map_err(|error| self.bad(format!("cannot decode its head: {error:?}")))
    }

    /// Returns `count` numbers starting at byte `offset` of the body.
    ///
    /// # Errors
    /// Returns [`Error::BadMessage`] if the body is too short.
    pub fn numbers<T: bytemuck::Pod>(&self, offset: usize, count: usize) -> Result<&[T]> {
        self.body.slice(offset, count).ok_or_else(|| {
            self.bad(format!(
                "expected {count} numbers at byte {offset}, but the body has {} bytes",
                self.body.len()
            ))
        })
    }

    /// Returns an [`Error::BadMessage`] that attributes `what` to the sender of this message.
    pub fn bad(&self, what: impl Into<String>) -> Error {
        Error::BadMessage { from: self.from, what: what.into() }
    }
}

/// The outgoing messages of a [`Service`], as (destination, channel, message).
pub type Outbox = Vec<(usize, Channel, Message)>;

/// A state machine that handles requests on one rank. It must not block or perform I/O.
pub trait Service: Send {
    /// Handles one message from `message.from` and appends any replies to `out`.
    ///
    /// # Errors
    /// Returns [`Error::BadMessage`] if the message is invalid, which ends the run.
    fn handle(&mut self, message: Message, out: &mut Outbox) -> Result<()>;
}
