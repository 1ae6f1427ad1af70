//! Connects a launcher to the others during an attempt that has started with a rendezvous.
//!
//! If the nodes *restart together*, they keep the connections of the rendezvous until a rank finishes. A node that fails or
//! arrives before that restarts all of them. Afterward, and in other jobs, the host of the rendezvous keeps only the endpoint,
//! so that no second job starts there. It forms a cluster of one, in which arriving launchers are pending workers.

use dunlin::comm::time::Time;
use dunlin::comm::{self, Buffer, Channel, Comm, Hosts, Message, RankFailure};
use dunlin::{Error, Result};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

/// The channel on which a launcher reports that one of its ranks has finished.
const FINISHED: Channel = Channel::USER;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The result of a rendezvous.
pub(super) struct Connections {
    pub(super) hosts: Hosts,
    pub(super) comm: Comm,
    /// The name of the job, which launchers need in order to join.
    pub(super) job: String,
    pub(super) restart_together: bool,
}

/// The reason for which another launcher has ended an attempt.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum RestartCause {
    Arrival,
    Failure,
}

impl RestartCause {
    fn of(error: &comm::Error) -> RestartCause {
        match error {
            comm::Error::Lost(failure) if failure.status == RankFailure::JOINING => RestartCause::Arrival,
            _ => RestartCause::Failure,
        }
    }
}

/// What the next rendezvous needs to know about the connections of an attempt.
pub(super) struct Disconnected {
    /// The cluster that has the endpoint's port, if this launcher was the host.
    pub(super) hosts: Hosts,
    pub(super) cause: Option<RestartCause>,
}

/// A thread that serves the [`Connections`], because a communicator must be polled even while the launcher is blocked.
pub(super) struct PeerMonitor {
    /// Reports finished ranks, and stops the thread when it is dropped.
    finishes: Sender<()>,
    cause: Arc<OnceLock<RestartCause>>,
    thread: JoinHandle<Hosts>,
}

impl PeerMonitor {
    pub(super) fn start(
        Connections { hosts, comm, job, restart_together }: Connections,
    ) -> Result<PeerMonitor> {
        let (is_host, mut comm) = (comm.rank() == 0, Some(comm));
        let _ = comm.take_if(|_| !restart_together).map(Comm::close); // The ranks notice a failure themselves.
        let ((finishes, receiver), cause) = (channel(), Arc::new(OnceLock::new()));
        let shared_cause = cause.clone();
        let serve = move || {
            if let Some(found) = comm.and_then(|comm| await_restart(&hosts, comm, &receiver)) {
                shared_cause.get_or_init(|| found);
            }
            if is_host { hold_endpoint(hosts, &job, &receiver) } else { hosts }
        };
        let thread =
            std::thread::Builder::new().spawn(serve).map_err(Error::io("cannot monitor the other nodes"))?;
        Ok(PeerMonitor { finishes, cause, thread })
    }

    /// Returns why the other nodes are restarting, if they are.
    pub(super) fn restart_cause(&self) -> Option<RestartCause> {
        self.cause.get().copied()
    }

    /// Reports that a local rank has finished. The launchers then no longer stop each other's ranks, which may be saving.
    pub(super) fn report_finish(&self) {
        let _ = self.finishes.send(()); // The thread may have had nothing more to do.
    }

    /// Ends the attempt. Unless a rank has finished, the other launchers see that as a failure.
    pub(super) fn stop(self) -> Disconnected {
        drop(self.finishes);
        let hosts = self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Disconnected { hosts, cause: self.cause.get().copied() }
    }
}

/// Moves the port of `hosts` to a cluster of one, and returns that once the attempt has ended.
fn hold_endpoint(hosts: Hosts, job: &str, finishes: &Receiver<()>) -> Hosts {
    let alone = Hosts { least: Some(1), return_within: Duration::ZERO, ..hosts.without_members() };
    drop(hosts); // Its pending workers reconnect.
    let _acceptor = alone.open_job(job); // If that fails, the ranks can still finish.
    finishes.iter().for_each(drop);
    alone
}

/// Returns the cause of a restart, or `None` once a rank of any node has finished or the local attempt has ended.
fn await_restart(hosts: &Hosts, mut comm: Comm, finishes: &Receiver<()>) -> Option<RestartCause> {
    loop {
        match comm.recv_deadline(FINISHED, None, Time(0)) {
            Ok(Some(_)) => break,
            Ok(None) => {}
            Err(error) => return Some(RestartCause::of(&error)),
        }
        match finishes.recv_timeout(POLL_INTERVAL) {
            Ok(()) => {
                for node in 0..comm.size() {
                    let _ = comm.send(node, FINISHED, Message::new(&(), Buffer::new())); // Closing reports the error.
                }
                break;
            }
            Err(RecvTimeoutError::Disconnected) => return None,
            Err(RecvTimeoutError::Timeout) if hosts.has_pending_join() => {
                comm.restart_for_join();
                return Some(RestartCause::Arrival);
            }
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
    // The host may have announced an arrival before it learned of the finished rank. A failure no longer causes a restart.
    comm.close().err().as_ref().map(RestartCause::of).filter(|cause| *cause == RestartCause::Arrival)
}
