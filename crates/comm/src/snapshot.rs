//! Snapshots: each rank publishes a buffer that its peers can read while it keeps computing.

use crate::{Buffer, Channel, Comm, Message, Outbox, Result, Service};
use dunlin_os::sync::lock;
use std::sync::{Arc, Mutex, MutexGuard};

/// First byte of a snapshot request. No message to another service may start with it.
const REQUEST_TAG: u8 = 0xfe;

/// A published buffer with its version number, or `None` if nothing has been published.
type Snapshot = Option<(u64, Arc<Buffer>)>;

/// The latest buffer that a rank has published.
///
/// # Examples
/// ```
/// use dunlin_comm::{SnapshotSlot, Buffer, Cluster};
/// let snapshots = Cluster::Threads(2).run_closure(|comm| {
///     let slot = SnapshotSlot::install(comm);
///     slot.publish(7, Buffer::from(&[comm.rank() as f32][..]));
///     comm.barrier()?;
///     let (version, snapshot) = SnapshotSlot::read(comm, 1 - comm.rank())?.unwrap_or_default();
///     comm.barrier()?;
///     Ok((version, snapshot.slice::<f32>(0, 1).unwrap_or_default().to_vec()))
/// });
/// assert_eq!(snapshots.unwrap(), [(7, vec![1.0]), (7, vec![0.0])]);
/// ```
#[derive(Clone, Debug, Default)]
pub struct SnapshotSlot(Arc<Mutex<Snapshot>>);

impl SnapshotSlot {
    /// Installs a slot on this rank. Other requests are forwarded to the previously installed service.
    pub fn install(comm: &mut Comm) -> SnapshotSlot {
        let slot = SnapshotSlot::default();
        let shared = slot.clone();
        comm.install(|inner| Box::new(SnapshotService { slot: shared, inner }));
        slot
    }

    fn lock(&self) -> MutexGuard<'_, Snapshot> {
        lock(&self.0)
    }

    /// Replaces the published buffer with `snapshot`, whose version is `version`. Reads in progress still
    /// receive the complete previous buffer.
    pub fn publish(&self, version: u64, snapshot: Buffer) {
        *self.lock() = Some((version, Arc::new(snapshot)));
    }

    /// Returns the latest buffer that rank `from` published and its version, or `None` if there is none yet.
    ///
    /// # Blocking
    /// Takes one round trip and does not involve the thread of rank `from`. In the simulator, that rank
    /// replies the next time it polls for messages.
    ///
    /// # Errors
    /// Returns [`crate::Error::Lost`] or [`crate::Error::Timeout`].
    pub fn read(comm: &mut Comm, from: usize) -> Result<Snapshot> {
        comm.call(from, Message::new(&REQUEST_TAG, Buffer::new()))?;
        // Accept any sender: with shared memory, the reply appears to come from this rank. Only one request
        // is outstanding at a time.
        let message = comm.recv(Channel::SNAPSHOT, None, "a snapshot")?;
        let version: Option<u64> = message.head()?;
        Ok(version.map(|version| (version, message.body)))
    }
}

/// The service that answers snapshot requests.
struct SnapshotService {
    slot: SnapshotSlot,
    inner: Option<Box<dyn Service>>,
}

impl Service for SnapshotService {
    fn handle(&mut self, message: Message, out: &mut Outbox) -> Result<()> {
        if message.head.first() != Some(&REQUEST_TAG) {
            return match &mut self.inner {
                Some(service) => service.handle(message, out),
                None => Err(message.bad("unexpected service request; this rank only serves snapshots")),
            };
        }
        let snapshot = self.slot.lock().clone();
        let version = snapshot.as_ref().map(|(version, _)| *version);
        let body = snapshot.map(|(_, snapshot)| snapshot).unwrap_or_default();
        out.push((message.from, Channel::SNAPSHOT, Message::shared(&version, body)));
        Ok(())
    }
}
