//! Takes part in the election for a program that calls `dunlin.spot.train`.
//!
//! The launcher is the candidate, because the winner must start an additional copy of the program as the
//! leader. It queries the coordinator at startup, and afterward only while its machine is the leader or its
//! workers have lost contact with the leader.
//!
//! The leader's port is closed while the program starts and while it saves its result, so a refused
//! connection there proves nothing. Each launcher therefore listens on a *liveness port* of its own, and its
//! address in the election is `LEADER_ADDRESS/LIVENESS_ADDRESS`.

use super::Elector;
use dunlin::comm::Hosts;
use dunlin::comm::rendezvous::hosts::probe;
use dunlin::comm::session::Election;
use dunlin::{Error, Result};
use std::io::ErrorKind;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// The interval between checks whether a worker has lost the leader.
const IDLE_INTERVAL: Duration = Duration::from_millis(20);
/// The interval between requests to the coordinator.
const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(250);

/// A launcher's part in the election.
pub(crate) struct LauncherCampaign {
    /// The addresses of this machine and of the last reported leader in the election.
    address: String,
    leader: String,
    updates: Receiver<String>,
    is_paused: Arc<AtomicBool>,
    is_leader_lost: Arc<AtomicBool>,
    /// The campaign thread and the channel that stops it. A thread is needed because the coordinator can take
    /// seconds to respond.
    campaign: Option<(JoinHandle<()>, Sender<()>)>,
    /// Keeps the liveness port open after the campaign has stopped.
    _liveness_port: Arc<TcpListener>,
}

impl LauncherCampaign {
    /// Enters this machine in the election, with `rendezvous` as its address if it wins.
    ///
    /// # Errors
    /// Returns an error if the liveness port cannot be opened.
    pub(crate) fn start(elector: Arc<Elector>, rendezvous: &str) -> Result<LauncherCampaign> {
        // This selects a free port in the range of the workers, which the firewall already allows.
        let listener = Arc::new(Hosts { rank: Some(1), ..Hosts::dynamic(rendezvous.into(), 2) }.listen()?);
        let bound = listener.set_nonblocking(true).and_then(|()| listener.local_addr());
        let bound = bound.map_err(Error::io("cannot open the launcher's port"))?;
        let address = match rendezvous.rsplit_once(':').filter(|_| bound.ip().is_unspecified()) {
            Some((host, _)) => format!("{rendezvous}/{host}:{}", bound.port()),
            None => format!("{rendezvous}/{bound}"),
        };
        let ((sender, updates), (stop_sender, stop_receiver)) = (channel(), channel());
        let is_paused = Arc::new(AtomicBool::new(false));
        let (local, port, paused) = (address.clone(), listener.clone(), is_paused.clone());
        let is_leader_lost = Arc::new(AtomicBool::new(false));
        let lost = is_leader_lost.clone();
        let run_campaign = move || {
            let (mut leader, mut interval) = (None::<String>, Duration::ZERO);
            while stop_receiver.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                while port.accept().is_ok() {}
                interval = IDLE_INTERVAL;
                if paused.load(Ordering::Relaxed) {
                    continue;
                }
                let needs_leader = match &leader {
                    Some(leader) if *leader == local => !elector.is_leader(),
                    Some(_) => lost.swap(false, Ordering::Relaxed),
                    None => true,
                };
                if needs_leader {
                    (leader, interval) = (find_leader(&elector, &local), CAMPAIGN_INTERVAL);
                    leader.iter().for_each(|leader| drop(sender.send(leader.clone())));
                }
            }
        };
        let campaign = Some((std::thread::spawn(run_campaign), stop_sender));
        Ok(LauncherCampaign {
            address,
            leader: String::new(),
            updates,
            is_paused,
            is_leader_lost,
            campaign,
            _liveness_port: listener,
        })
    }

    /// Keeps this machine from becoming the leader while `is_paused` is set.
    pub(crate) fn pause(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::Relaxed);
    }

    /// Looks the leader up again, because a worker has lost contact with it.
    pub(crate) fn report_leader_lost(&self) {
        self.is_leader_lost.store(true, Ordering::Relaxed);
    }

    /// If the leader has changed, returns its address and whether it is this machine.
    pub(crate) fn poll_leader(&mut self) -> Option<(&str, bool)> {
        self.leader = self.updates.try_iter().last().filter(|leader| *leader != self.leader)?;
        let address = self.leader.split('/').next().unwrap_or_default();
        Some((address, self.leader == self.address))
    }

    /// Makes [`LauncherCampaign::poll_leader`] report the result of the next campaign, even if the leader is the same.
    pub(crate) fn forget_leader(&mut self) {
        self.updates.try_iter().for_each(drop);
        self.leader.clear();
    }

    /// Stops the campaign for good, so that this machine cannot win again after releasing the lease.
    pub(crate) fn stop(&mut self) {
        if let Some((thread, stop_sender)) = self.campaign.take() {
            drop(stop_sender);
            let _ = thread.join(); // if it panicked, the lease expires by itself
        }
    }

    /// Returns the part of a leader's address in the election that accepts connections while it is alive.
    pub(crate) fn liveness_address(address: &str) -> &str {
        address.rsplit('/').next().unwrap_or_default()
    }
}

impl Drop for LauncherCampaign {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns the leader's address, and replaces a leader whose launcher has exited.
fn find_leader(elector: &Elector, local_address: &str) -> Option<String> {
    let leader = elector.campaign(local_address)?;
    let connection = probe(LauncherCampaign::liveness_address(&leader.address));
    if !connection.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
        return Some(leader.address);
    }
    elector.report_dead(&leader);
    Some(elector.campaign(local_address)?.address)
}
