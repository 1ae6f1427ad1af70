//! Supervises the processes of a run on a spot instance, and drains them before it is preempted.
//!
//! A Python program that calls `dunlin.spot.train` is started once as the leader and once per worker, and
//! reads its role from the environment. `dunlin train` is started once per worker, and one of the workers
//! is the leader.
//!
//! A run never starts or stops instances itself. It only reports which instances it has released and which
//! it needs, so that only the user's `--on-event` hook deals with cloud accounts, images and quotas.

mod chaos;
mod coordinator;
mod departure;
mod environment;
mod events;
mod socket;
mod supervisor;

use super::process::{StopSignals, find_ports};
use crate::console::log_line;
use crate::election::lease::Release;
use crate::election::{LauncherCampaign, Verdict};
use crate::preemption::{NoticeListener, NoticeSource, PreemptionEvent};
use crate::timeouts::Timeouts;
use chaos::Chaos;
use dunlin::comm::time::{Clock, sleep};
use dunlin::{Error, Result};
use dunlin_report::format::plural;
use events::EventRelay;
use socket::LauncherSocket;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;
use supervisor::{RunStatus, Supervisor};

/// The interval at which child processes are polled. A launcher runs for days, and 10 ms would take 2% of a core.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The launcher for one machine of a spot run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SpotLauncher {
    command: Vec<String>,
    /// The number of workers on this machine. `None` selects one per GPU, or one per CPU core.
    pub workers: Option<usize>,
    /// The address of the leader to join.
    pub join: Option<String>,
    /// The address at which this machine runs the leader.
    pub listen: Option<String>,
    /// The URL of the service that elects the leader. See [`Coordinator::parse`](crate::cluster::Coordinator::parse).
    pub coordinator: Option<String>,
    /// With a coordinator, the IP address or host name at which other machines reach this one.
    pub advertise_address: Option<String>,
    /// The file that contains the shared secret.
    pub token_file: Option<PathBuf>,
    /// Whether to disable TLS between machines.
    pub insecure: bool,
    /// The source of preemption notices.
    pub notice: Option<NoticeSource>,
    /// The shell command to run for each cluster event.
    pub on_event: Option<String>,
    /// The time by which the run should finish, in seconds from now.
    pub deadline: Option<f64>,
    /// The CSV file of spot prices for cost optimization.
    pub price_file: Option<String>,
    /// The maximum number of on-demand machines to request.
    pub on_demand: u32,
    /// The hourly price of an on-demand machine.
    pub on_demand_price: Option<f64>,
    /// The name of this machine in the ledger and in events.
    pub name: Option<String>,
    /// The availability zone of this machine.
    pub zone: Option<String>,
    /// Whether this machine is an on-demand instance.
    pub non_preemptible: bool,
    /// The trace for fault injection, as `TRACE@SPEED`.
    pub chaos: Option<String>,
    /// The time between an injected notice and the kill, in seconds.
    pub grace: f64,
    /// The random seed for fault injection.
    pub seed: u64,
}

impl SpotLauncher {
    /// Creates a launcher with default options. `command` is a program that calls `dunlin.spot.train`, or
    /// `train` and its flags.
    pub fn new(command: Vec<String>) -> SpotLauncher {
        SpotLauncher {
            command,
            workers: None,
            join: None,
            listen: None,
            coordinator: None,
            advertise_address: None,
            token_file: None,
            insecure: false,
            notice: None,
            on_event: None,
            deadline: None,
            price_file: None,
            on_demand: 0,
            on_demand_price: None,
            name: None,
            zone: None,
            non_preemptible: false,
            chaos: None,
            grace: 0.0,
            seed: 0,
        }
    }

    /// Supervises the processes until they exit, and returns the exit code.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the options are invalid, [`Error::Io`] if a process cannot be started, and
    /// [`Error::Interrupted`] if this machine left a run that is incomplete and does not continue elsewhere.
    pub fn run(&self) -> Result<i32> {
        self.with_default_coordinator()?.supervise()
    }

    fn supervise(&self) -> Result<i32> {
        let workers = self.worker_count()?;
        if !(0.0..=3600.0).contains(&self.grace) {
            return Err(Error::Usage(format!(
                "invalid value '{}' for --grace: expected 0 to 3600 seconds",
                self.grace
            )));
        }
        let mut chaos =
            self.chaos.as_deref().map(|trace| Chaos::read(trace, workers, self.seed)).transpose()?;
        let StopSignals { terminated, interrupted } = StopSignals::install()?;
        let listener = self.notice.as_ref().map(NoticeListener::start).transpose()?;
        let timeouts = Timeouts::from_env()?;
        let relay = EventRelay { hook: self.on_event.clone(), hook_timeout: timeouts.hook };
        let socket = LauncherSocket::bind()?;
        let target_workers = chaos.as_ref().map_or(workers, |chaos| chaos.target_workers(0.0));
        let rendezvous = self.rendezvous_address()?;
        let elector = self.enter_election(timeouts)?;
        if let Some(verdict) = elector.as_ref().and_then(|elector| elector.take_verdict()) {
            return self.apply_verdict(verdict);
        }
        let mut supervisor = Supervisor::new(
            self,
            rendezvous.clone(),
            (target_workers, workers),
            &socket,
            timeouts.child_exit_grace,
        )?;
        // The workers of `dunlin train` query the coordinator themselves.
        let mut campaign = (elector.clone().filter(|_| !self.is_built_in_model()))
            .map(|elector| LauncherCampaign::start(elector, &rendezvous))
            .transpose()?;
        let clock = Clock::start();
        let now = || clock.now().seconds();
        supervisor.scale_up_to(target_workers)?;
        // The time at which draining began, and whether a stop was requested.
        let (mut draining_since, mut is_stopping) = (None::<f64>, false);
        let mut verdict = None::<Verdict>;
        let code = loop {
            if self.coordinator.is_some()
                && terminated.swap(false, Ordering::Relaxed)
                && draining_since.is_none()
            {
                log_line("dunlin: leaving the run, which will continue if it has other machines");
                draining_since = Some(now());
                supervisor.drain(None);
            }
            if let (Some(campaign), Some(elector), None) = (&mut campaign, &elector, &verdict) {
                // A draining machine ignores leader changes, which matter to it only if its preemption notice
                // is withdrawn.
                let is_leaving = draining_since.is_some() || is_stopping;
                campaign.pause(is_leaving);
                if socket.take_leader_request() {
                    campaign.report_leader_lost();
                }
                verdict = elector.take_verdict();
                if verdict.is_some() {
                    campaign.stop();
                    supervisor.apply_election(false)?;
                    supervisor.drain(None);
                } else if !is_leaving && let Some((address, is_local)) = campaign.poll_leader() {
                    socket.publish(|status| status.leader = Some(address.into()));
                    let which = if is_local { "this" } else { "another" };
                    relay.emit("elected", &format!("{which} machine leads, at {address}"));
                    supervisor.apply_election(is_local)?;
                }
            }
            let is_ctrl_c = interrupted.swap(false, Ordering::Relaxed);
            let is_terminated = self.coordinator.is_none() && terminated.swap(false, Ordering::Relaxed);
            // Ctrl-C may follow a SIGTERM that a finished program was spared.
            if (is_ctrl_c || is_terminated) && (!is_stopping || socket.finish_event().is_some()) {
                is_stopping = true;
                supervisor.stop(is_ctrl_c);
            }
            while let Some(event) = listener.as_ref().and_then(NoticeListener::next) {
                match event {
                    PreemptionEvent::Preemption { seconds_left, reason } => {
                        let when = seconds_left
                            .map_or(String::new(), |seconds_left| format!(" within {seconds_left:.0} s"));
                        relay.emit("taken", &format!("this machine will be preempted{when}: {reason}"));
                        draining_since = Some(now());
                        supervisor.drain(seconds_left);
                    }
                    PreemptionEvent::AtRisk { reason } => relay.emit(
                        "at_risk",
                        &format!("this machine is at elevated risk of preemption: {reason}"),
                    ),
                    PreemptionEvent::Withdrawn => {
                        relay.emit("withdrawn", "the preemption notice was withdrawn");
                        draining_since = None;
                        supervisor.cancel_drain();
                        supervisor.scale_up_to(workers)?;
                    }
                }
            }
            let is_leaving = draining_since.is_some() || is_stopping || verdict.is_some();
            let was_awaiting = supervisor.awaits_election();
            let status = supervisor.poll(now(), is_leaving)?;
            if supervisor.awaits_election() && !was_awaiting {
                campaign.iter_mut().for_each(LauncherCampaign::forget_leader);
                elector.iter().for_each(|elector| elector.abandon());
            }
            for event in socket.take_events() {
                supervisor.handle_event(&event);
                relay.forward(&event);
            }
            if let RunStatus::Exited(code) = status {
                break code;
            }
            if is_leaving && supervisor.have_all_exited() {
                if let Some(since) = draining_since.filter(|_| !is_stopping) {
                    let seconds = now() - since;
                    relay.emit("left", &format!("all local workers exited {seconds:.1} s after the notice"));
                }
                break 0;
            }
            if let (Some(chaos), false) = (&mut chaos, is_leaving || supervisor.has_ended()) {
                let target_workers = chaos.target_workers(now()).max(supervisor.min_workers());
                while supervisor.worker_count() > target_workers {
                    supervisor.preempt_worker(chaos, self.grace, now())?;
                }
                supervisor.scale_up_to(target_workers)?;
            }
            sleep(POLL_INTERVAL);
        };
        if let Some(verdict) = verdict {
            return self.apply_verdict(verdict);
        }
        let has_finished = socket.finish_event().is_some() && code == 0;
        let was_leader = elector.as_ref().is_some_and(|elector| elector.is_leader());
        if let (Some(mut campaign), Some(elector)) = (campaign, &elector) {
            campaign.stop();
            elector.release(match draining_since {
                _ if has_finished => Release::Finished,
                Some(_) if !is_stopping => Release::Resigned,
                _ => Release::Stopped,
            });
        }
        if code != 0 || has_finished {
            return Ok(code);
        }
        if draining_since.is_some() || is_stopping {
            departure::check_run_continues(elector.as_deref(), self.join.as_deref(), timeouts.lease)?;
        } else if let Some(elector) = elector.filter(|_| !was_leader && socket.is_result_awaited()) {
            let is_signaled = || [&terminated, &interrupted].iter().any(|flag| flag.load(Ordering::Relaxed));
            departure::await_script_end(&elector, timeouts, is_signaled)?;
        }
        Ok(code)
    }

    /// Returns the number of workers to run on this machine.
    fn worker_count(&self) -> Result<usize> {
        let Some(workers) = self.workers else {
            let gpus = supervisor::gpus().len();
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            let workers = if gpus > 0 { gpus } else { cores };
            let device = if gpus > 0 { "GPU" } else { "CPU core" };
            log_line(&format!("dunlin: {}, one per {device}", plural(workers, "worker")));
            return Ok(workers);
        };
        let allows_zero_workers =
            self.listen.is_some() && self.coordinator.is_none() && !self.is_built_in_model();
        let minimum = usize::from(!allows_zero_workers);
        if !(minimum..=1000).contains(&workers) {
            return Err(Error::Usage(format!(
                "invalid value '{workers}' for --workers: expected auto or {minimum} to 1000"
            )));
        }
        Ok(workers)
    }

    /// Returns the rendezvous address. With a coordinator, it is the address to use if this machine becomes
    /// the leader.
    fn rendezvous_address(&self) -> Result<String> {
        match self.join.as_ref().or(self.listen.as_ref()) {
            Some(address) => {
                let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
                if port.is_none_or(|port| port == 0) {
                    return Err(Error::Usage(format!(
                        "invalid address '{address}': expected HOST:PORT with a port from 1 to 65535"
                    )));
                }
                Ok(address.clone())
            }
            None => match self.coordinator()? {
                Some(coordinator) => coordinator.local_address(),
                None => find_ports().map(|[port]| format!("127.0.0.1:{port}")),
            },
        }
    }
}
