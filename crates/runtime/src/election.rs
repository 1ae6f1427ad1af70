//! Chooses the process that leads a run as rank 0, at the start and after the leader fails.
//!
//! Dunlin has no consensus protocol of its own. Rank 0 is assigned by the launcher, or is the process that
//! can bind the rendezvous address, or is elected through etcd. A new rank 0 knows nothing about its
//! predecessor and restarts the run with the workers that connect to it.
//!
//! Workers of `dunlin train` query etcd directly. For a program that calls `dunlin.spot.train`, the launcher
//! takes part in the election through this module, because the winner must start an additional copy of the
//! program as the leader. The launcher queries etcd at startup, and afterward only while its machine is the
//! leader or its workers have lost contact with the leader. No machine therefore takes over a run that has
//! ended.

pub(crate) mod etcd;

use crate::control::RunControl;
use crate::timeouts::Timeouts;
use dunlin::Result;
use dunlin::comm::time::unix_time;
use etcd::Coordinator;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// The interval between election attempts.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// This machine's candidacy for leader. Dropping it releases the lease.
pub(crate) struct Election {
    /// This machine's address plus a unique suffix, which distinguishes it from an earlier process at the
    /// same address.
    candidate_id: String,
    /// The file from which workers read the leader's address.
    leader_file: PathBuf,
    leader_id: String,
    leader_updates: Receiver<String>,
    /// The campaign thread and the channel that stops it. A thread is needed because etcd can take seconds to
    /// respond.
    campaign: Option<(JoinHandle<()>, Sender<()>)>,
}

impl Election {
    /// Enters this machine in the election, with `address` as its address if it wins. Workers read the
    /// leader's address from `leader_file`, and create a sibling file ending in `.missed` when they lose
    /// contact with the leader.
    pub(crate) fn start(
        coordinator: &Coordinator,
        address: &str,
        leader_file: PathBuf,
        timeouts: Timeouts,
    ) -> Election {
        let candidate_id = format!("{address}/{}-{}", std::process::id(), unix_time());
        let ((sender, leader_updates), (stop_sender, stop_receiver)) = (channel(), channel());
        let (resolve_leader, local_id, leader_lost_file) = (
            coordinator.leader_resolver(&RunControl::new(timeouts)),
            candidate_id.clone(),
            leader_file.with_extension("missed"),
        );
        let run_campaign = move || {
            let mut is_follower = false;
            loop {
                if (std::fs::remove_file(&leader_lost_file).is_ok() || !is_follower)
                    && let Some(leader_id) = resolve_leader(&local_id)
                {
                    is_follower = leader_id != local_id;
                    let _ = sender.send(leader_id); // the receiver outlives this thread
                }
                if stop_receiver.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        };
        Election {
            candidate_id,
            leader_file,
            leader_id: String::new(),
            leader_updates,
            campaign: Some((std::thread::spawn(run_campaign), stop_sender)),
        }
    }

    /// If the leader has changed, publishes it to the workers and returns its address and whether it is this
    /// machine.
    pub(crate) fn poll_leader(&mut self) -> Result<Option<(&str, bool)>> {
        let Some(leader_id) =
            self.leader_updates.try_iter().last().filter(|leader_id| *leader_id != self.leader_id)
        else {
            return Ok(None);
        };
        self.leader_id = leader_id;
        let address = self.leader_id.split('/').next().unwrap_or_default();
        dunlin_pipeline::write_atomic(&self.leader_file, address.as_bytes())?;
        Ok(Some((address, self.leader_id == self.candidate_id)))
    }
}

impl Drop for Election {
    fn drop(&mut self) {
        if let Some((thread, stop_sender)) = self.campaign.take() {
            drop(stop_sender);
            let _ = thread.join(); // if it panicked, the lease expires by itself
        }
    }
}
