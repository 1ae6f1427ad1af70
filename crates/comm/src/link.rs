//! Transports that move frames between ranks, one for each kind of cluster backend.

pub mod memory;
pub mod sim;
pub(crate) mod spin;
pub mod tcp;

use crate::wire::Frame;
use crate::{RankProgress, Result, Service, Time};
use std::sync::{Arc, Mutex};
use std::time::Duration;

// The released name of this type.
#[doc(hidden)]
pub use self::Locality as Place;

/// The services of the ranks in this process, indexed by rank. A caller locks a slot, lets the [`Service`]
/// handle one message, and sends the replies before unlocking, so that the replies stay in order.
pub type SharedServices = Arc<Vec<Mutex<Option<Box<dyn Service>>>>>;

/// How close the ranks are to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Locality {
    /// Threads of one process. Messages are passed by pointer, and services are called directly.
    Threads,
    /// Threads of one process that run in turn, in virtual time. Messages are framed as on a network.
    Simulator,
    /// Processes on one host. Messages are copied but do not cross a network.
    Host,
    /// At least one rank is on another host.
    Network,
}

impl Locality {
    /// Returns whether all ranks are in this process.
    pub fn is_one_process(self) -> bool {
        matches!(self, Locality::Threads | Locality::Simulator)
    }
}

/// One rank's transport. Delivery is reliable and ordered until a rank fails.
///
/// A link never calls back into rank code: [`crate::Comm`] drives it and initiates every wait.
pub trait Link: Send {
    /// Queues a data frame for `frame.to`, which may be this rank only if [`Link::serves`] is true. Never
    /// blocks.
    ///
    /// # Errors
    /// Returns [`crate::Error::Lost`] if a rank is known to have failed.
    fn send(&mut self, frame: Frame) -> Result<()>;

    /// Returns the next data frame, or `None` if none arrives before `deadline`. With a deadline in the past,
    /// it polls once.
    ///
    /// # Errors
    /// Returns [`crate::Error::Lost`] as soon as a rank is known to have failed.
    fn receive(&mut self, deadline: Time) -> Result<Option<Frame>>;

    /// Receives like [`Link::receive`], but prioritizes rank `from`. Frames from other ranks may be delayed
    /// by a few milliseconds.
    ///
    /// # Errors
    /// Returns the errors of [`Link::receive`].
    fn receive_from(&mut self, _from: usize, deadline: Time) -> Result<Option<Frame>> {
        self.receive(deadline)
    }

    /// Returns the wall-clock or virtual time on this rank.
    fn now(&self) -> Time;

    /// Charges `cost` of computation to this rank. Only the simulator advances its time.
    fn compute(&mut self, _cost: Duration) {}

    /// Returns the locality of the ranks.
    #[doc(alias = "locality")]
    fn place(&self) -> Locality;

    /// Sets this rank's status, which is reported if the rank fails. Counts as progress.
    #[doc(alias = "set_status")]
    fn describe(&mut self, _status: &str) {}

    /// Notifies all ranks that this rank is ending the cluster, with the reason and exit status. Does nothing
    /// on backends that cannot be reopened.
    #[doc(alias = "abort_cluster")]
    fn end(&mut self, _reason: &str, _status: u8) {}

    /// Has `rank` declared failed because it has made no progress for `timeout`. Returns false if the cluster cannot
    /// recover without that rank.
    fn evict(&mut self, _rank: usize, _timeout: Duration) -> bool {
        false
    }

    /// Implements [`Comm::delay_recovery_while_busy`](crate::Comm::delay_recovery_while_busy).
    fn set_busy_timeout(&mut self, _timeout: Duration) {}

    /// Implements [`Comm::set_rank_ids`](crate::Comm::set_rank_ids).
    fn set_rank_ids(&mut self, _ids: Vec<usize>) {}

    /// Returns the number by which messages name `rank`.
    fn rank_id(&self, rank: usize) -> usize {
        rank
    }

    /// Turns updates of [`Link::standings`] on or off. Only links that must request the progress of other
    /// ranks from rank 0 need to implement this.
    #[doc(alias = "watch_peer_progress")]
    fn watch(&mut self, _enabled: bool) {}

    /// Returns the known progress of the other ranks.
    #[doc(alias = "peer_progress")]
    fn standings(&self) -> Vec<RankProgress>;

    /// Returns the services of all ranks, if they share this process and can be called directly.
    fn services(&self) -> Option<&SharedServices> {
        None
    }

    /// Installs the service that the callback builds from the previous one. Returns false, without
    /// installing it, if this link does not run services itself.
    fn install(&mut self, _make: &mut dyn FnMut(Option<Box<dyn Service>>) -> Box<dyn Service>) -> bool {
        false
    }

    /// Returns whether services can run outside the rank's thread. If so, messages from the rank to itself
    /// also go through the link, so that they cannot overtake messages from its service.
    #[doc(alias = "runs_services_concurrently")]
    fn serves(&self) -> bool {
        self.services().is_some()
    }

    /// Returns the number of framed bytes sent so far, or 0 if the link does not frame messages.
    fn bytes_sent(&self) -> u64 {
        0
    }

    /// Flushes queued frames, announces a clean shutdown to all peers and closes the link. A peer that exits
    /// afterwards does not count as failed.
    ///
    /// # Errors
    /// Returns an error if a peer fails before all frames are sent.
    fn finish(&mut self) -> Result<()> {
        Ok(())
    }
}
