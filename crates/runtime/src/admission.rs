//! Decides when joining workers are admitted to the run of a built-in model (`dunlin spot run -- train`).
//!
//! While its process is the leader, the controller decides when to admit joining workers, records all nodes
//! in the ledger and reports events to the launcher. It identifies nodes by the labels in their handshakes.
//!
//! Admitting a worker makes all ranks checkpoint and restart. That is not worthwhile if the lanes (logical
//! workers) would not be spread more evenly afterward, or if the nodes are likely to be preempted soon. The
//! pipeline planner makes this decision, treating the model as a neural network with one layer.

mod members;

use crate::console::log_line;
use crate::control::RunControl;
use dunlin::comm::rendezvous::environment::host_name;
use dunlin::comm::session::Interruption;
use dunlin::comm::time::{Clock, unix_time};
use dunlin::comm::{Cluster, Error, Hosts, RankFailure, Result};
use dunlin::run::Run;
use dunlin::run::event::Event as TrainingEvent;
use dunlin::train::{JOINING, has_training_started};
use dunlin_pipeline::ledger::{self, Event, LEADER_FAILED, LEADER_RESIGNED, Ledger, Line};
use dunlin_pipeline::options::{SpotOptions, deadline_summary};
use dunlin_pipeline::profile::{LayerProfile, ModelProfile};
use dunlin_pipeline::{BackgroundPlanner, ClusterState, LayoutPolicy, Machine, Planner};
use dunlin_spot::Layout;
use members::{Label, MemberList};
use serde_json::{Value, json};
use std::env::var;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The time for which an event waits for a launcher that has been suspended.
const LAUNCHER_TIMEOUT: Duration = Duration::from_secs(1);

/// An observer of the training events on rank 0 that persists across restarts.
pub(crate) struct AdmissionController {
    hosts: Hosts,
    spot_options: SpotOptions,
    host: String,
    out: PathBuf,
    /// The connection to `dunlin spot run`.
    launcher: UnixStream,
    scaler: Option<Scaler>,
    /// The event log of the run's nodes. It is opened only when training starts, because that fences the
    /// previous leader.
    ledger: Option<Ledger>,
    /// The failure that caused the last restart, or `None` if the restart was planned.
    last_failure: Option<String>,
    /// Whether this process has trained in an earlier generation, so that the run was active until it took over.
    is_survivor: bool,
    clocks_per_epoch: usize,
}

impl AdmissionController {
    /// Returns a controller if `dunlin spot run` started this process. `cluster` then stops admitting workers
    /// automatically.
    pub(crate) fn new(run: &Run, cluster: &mut Cluster, control: &RunControl) -> Option<AdmissionController> {
        let Cluster::Hosts(hosts) = cluster else { return None };
        let out = run.out.clone()?;
        let spot_options = serde_json::from_str(&var("DUNLIN_SPOT_TERMS").ok()?).ok()?;
        let launcher = UnixStream::connect(var("DUNLIN_SPOT_SOCKET").ok()?).ok()?;
        launcher.set_write_timeout(Some(LAUNCHER_TIMEOUT)).ok()?;
        let host = var("DUNLIN_HOST").unwrap_or_else(|_| host_name());
        let is_on_demand = var("DUNLIN_STAYS").is_ok();
        let machine = Machine { host: host.clone(), zone: var("DUNLIN_ZONE").ok(), stays: is_on_demand };
        hosts.label = json!(Label { machine }).to_string();
        // Keep accepting join requests, but with a callback that does not restart the run.
        let on_join_request = &mut hosts.knocked;
        *on_join_request = on_join_request.and(Some(|| ()));
        if hosts.has_failover() {
            control.allow_resignation();
        }
        Some(AdmissionController {
            hosts: hosts.clone(),
            spot_options,
            host,
            out,
            launcher,
            scaler: None,
            ledger: None,
            last_failure: None,
            is_survivor: false,
            clocks_per_epoch: 0,
        })
    }

    pub(crate) fn on_event(&mut self, event: &TrainingEvent) {
        // If all machines fail at once, the last entry of the ledger shows how long they trained.
        if let TrainingEvent::Checkpoint { epochs, clock, seconds, .. } = *event {
            self.write_ledger(Event::Saved {
                step: (epochs * self.clocks_per_epoch + clock) as u64,
                seconds,
            });
        }
        let events = match (event, &mut self.scaler) {
            (TrainingEvent::Started { run, samples, clocks_per_epoch, .. }, _) => {
                self.clocks_per_epoch = *clocks_per_epoch;
                self.on_training_started(run, *samples as f64)
            }
            // Short epochs emit no progress events, so also decide after evaluations and checkpoints.
            (
                TrainingEvent::Evaluated { epochs, .. } | TrainingEvent::Checkpoint { epochs, .. },
                Some(scaler),
            ) => scaler.update_plan(&self.hosts, *epochs as f64),
            (TrainingEvent::Progress { epochs, .. }, Some(scaler)) => {
                scaler.update_plan(&self.hosts, *epochs)
            }
            _ => return,
        };
        events.into_iter().for_each(|event| self.record_event(event));
    }

    /// Records that training was aborted and will restart with the current members.
    pub(crate) fn record_restart(&mut self, interruption: &Interruption) {
        let failure = interruption.failure().filter(|failure| failure.status == RankFailure::GONE);
        self.last_failure = failure.map(RankFailure::to_string);
        self.is_survivor = has_training_started();
        if self.hosts.members().is_empty() {
            (self.scaler, self.ledger) = (None, None); // another process is the leader now
        }
    }

    /// Records that this process leaves while the run continues.
    pub(crate) fn record_drain(&mut self) {
        let worker = self.scaler.as_ref().and_then(|scaler| scaler.members.leader());
        let departure =
            worker.map(|worker| Event::Gone { worker, handed_over: true, why: "it has left".into() });
        self.close_ledger(departure, LEADER_RESIGNED);
    }

    /// Records that the run finished or was interrupted.
    pub(crate) fn record_end(&mut self, reason: &str) {
        let deadline =
            self.scaler.as_ref().and_then(|scaler| scaler.deadline).filter(|_| reason != "interrupted");
        self.close_ledger(deadline.map(deadline_summary), reason);
    }

    pub(crate) fn record_failure(&mut self, error: &Error) {
        self.close_ledger(None, &format!("failed: {error}"));
    }

    fn close_ledger(&mut self, final_event: Option<Event>, reason: &str) {
        if self.scaler.is_some() && !self.hosts.members().is_empty() {
            final_event.into_iter().for_each(|event| self.record_event(event));
            self.record_event(Event::Ended { step: 0, reason: reason.into() });
        }
        self.ledger = None;
    }

    fn on_training_started(&mut self, run: &Run, samples: f64) -> Vec<Event> {
        let lines = self.open_ledger().unwrap_or_else(|error| {
            log_line(&format!("dunlin: warning: training continues without a ledger: {error}"));
            Vec::new()
        });
        if self.scaler.is_none() {
            self.notify_launcher(
                &json!({"event": "elected", "text": "this machine leads", "process": std::process::id()}),
            );
            let new_scaler = |spot_options| {
                let members = MemberList::continuing(&lines, self.is_survivor);
                Scaler::new(run, samples, spot_options, &self.host, &lines, members)
            };
            let without_prices = SpotOptions { prices: None, ..self.spot_options.clone() };
            let warn =
                |error: &Error| log_line(&format!("dunlin: warning: planning without prices: {error}"));
            self.scaler = new_scaler(&self.spot_options)
                .inspect_err(warn)
                .or_else(|_| new_scaler(&without_prices))
                .ok();
        }
        self.scaler
            .iter_mut()
            .flat_map(|scaler| scaler.start_attempt(&self.hosts, run.workers, self.last_failure.as_deref()))
            .collect()
    }

    /// Opens the ledger. Returns its existing entries if this process is taking over as the leader.
    fn open_ledger(&mut self) -> Result<Vec<Line>> {
        self.ledger = None; // uploads its remaining lines
        let ledger = self.ledger.insert(Ledger::take_over(&self.out)?);
        if self.scaler.is_some() {
            return Ok(Vec::new());
        }
        let mut lines = ledger::read(&self.out)?.unwrap_or_default().lines;
        let missing_entries = missing_end_entries(&lines, self.is_survivor.then(unix_time));
        missing_entries.iter().try_for_each(|line| ledger.append(line))?;
        missing_entries
            .first()
            .into_iter()
            .for_each(|departure| self.notify_launcher(&departure.event.to_json()));
        lines.extend(missing_entries);
        Ok(lines)
    }

    fn record_event(&mut self, event: Event) {
        let message = event.to_json();
        if let (Some(text), false) = (message["text"].as_str(), matches!(event, Event::Decided { .. })) {
            // The training job already logs joins, departures and the end of the run.
            if !matches!(event, Event::Came { .. } | Event::Gone { .. } | Event::Ended { .. }) {
                log_line(&format!("dunlin: {text}"));
            }
            self.notify_launcher(&message);
        }
        self.write_ledger(event);
    }

    fn write_ledger(&mut self, event: Event) {
        if let Some(Err(error)) = self.ledger.as_mut().map(|ledger| ledger.write(event)) {
            log_line(&format!("dunlin: warning: {error}"));
        }
    }

    fn notify_launcher(&mut self, event: &Value) {
        let _ = self.launcher.write_all(format!("{event}\n").as_bytes()); // training does not depend on the launcher
    }
}

/// Returns the entries that record the failure of the previous leader, if it never wrote an end entry. Unless
/// a survivor knows the time `failed_at`, they reuse the timestamp of its last entry, which may be days old.
fn missing_end_entries(lines: &[Line], failed_at: Option<f64>) -> Vec<Line> {
    let last_leader_term =
        lines.rsplit(|line| matches!(line.event, Event::Ended { .. })).next().unwrap_or_default();
    let (Some(Line { event: Event::Came { worker, .. }, .. }), Some(last)) =
        (last_leader_term.first(), last_leader_term.last())
    else {
        return Vec::new();
    };
    let departure = Event::Gone { worker: *worker, handed_over: false, why: LEADER_FAILED.into() };
    [departure, Event::Ended { step: 0, reason: LEADER_FAILED.into() }]
        .map(|event| Line { at: failed_at.unwrap_or(last.at), event })
        .into()
}

/// The time after which a pending worker is admitted regardless of the plan, in seconds. The worker itself
/// gives up after an hour.
const MAX_PENDING_SECONDS: f64 = 1800.0;

/// The minimum window for measuring throughput, in seconds. The window includes evaluations and checkpoints.
const MIN_MEASUREMENT_SECONDS: f64 = 0.5;

/// The leader's planner, which decides when admitting pending workers is worthwhile.
struct Scaler {
    /// The deadline as a Unix timestamp.
    deadline: Option<f64>,
    planner: BackgroundPlanner,
    members: MemberList,
    clock: Clock,
    workers: u32,
    samples_per_epoch: f64,
    max_epochs: f64,
    /// The time and the epoch count at the last throughput measurement.
    last_measurement: Option<(f64, f64)>,
    /// The last time at which no worker was waiting to be admitted.
    pending_since: f64,
}

impl Scaler {
    /// Creates the scaler for a new leader on `host`, given the number of samples per epoch and the existing
    /// ledger `lines`.
    ///
    /// # Errors
    /// Returns an error if the price file is invalid.
    fn new(
        run: &Run,
        samples: f64,
        spot_options: &SpotOptions,
        host: &str,
        lines: &[Line],
        members: MemberList,
    ) -> Result<Scaler> {
        // These values are placeholders until the real time per lane is measured. Until then, only the
        // relative speeds of layouts matter.
        let layer =
            LayerProfile { forward_ms: 100.0, parameters: 1.0, bytes: 4.0, ..LayerProfile::default() };
        let profile = ModelProfile {
            name: run.model.clone(),
            batch: run.lanes as u32,
            lanes: run.lanes as u32,
            hidden: 1,
            memory_gib: 1.0,
            // The planner keeps a few intervals before the deadline as a safety margin. Shorten the interval
            // for a near deadline, so that the margin does not use up all the available time.
            interval_s: spot_options
                .deadline
                .map_or(60.0, |deadline| ((deadline - spot_options.started) / 60.0).round().clamp(1.0, 60.0)),
            stages: Some(1),
            layers: vec![layer],
        };
        Ok(Scaler {
            deadline: spot_options.effective_deadline(lines),
            planner: spot_options.background_planner(
                Planner::new(profile)?,
                host,
                run.out.as_deref(),
                lines,
            )?,
            members,
            clock: Clock::start(),
            workers: 1,
            samples_per_epoch: samples,
            max_epochs: run.stop.epochs as f64,
            last_measurement: None,
            pending_since: 0.0,
        })
    }

    /// Records that training starts with `workers` workers, possibly after a failure. Returns the ledger
    /// events.
    fn start_attempt(&mut self, hosts: &Hosts, workers: usize, failure: Option<&str>) -> Vec<Event> {
        let now = self.clock.now().seconds();
        (self.workers, self.pending_since) = (workers as u32, now);
        self.last_measurement
            .take()
            .into_iter()
            .for_each(|(last_time, _)| self.planner.paused(now - last_time));
        [self.members.update(&hosts.members(), failure), self.planner.events()].concat()
    }

    /// Updates the plan after `epochs` epochs and admits pending workers if that is worthwhile. Returns the
    /// ledger events.
    fn update_plan(&mut self, hosts: &Hosts, epochs: f64) -> Vec<Event> {
        let (now, layout) = (self.clock.now().seconds(), Layout::new(self.workers, 1));
        let (last_time, last_epochs) = *self.last_measurement.get_or_insert((now, epochs));
        if now - last_time < MIN_MEASUREMENT_SECONDS || epochs <= last_epochs {
            return Vec::new();
        }
        self.last_measurement = Some((now, epochs));
        self.planner.measure(layout, self.samples_per_epoch * (epochs - last_epochs), now - last_time);
        let current_members = hosts.members();
        let events = self.members.update(&current_members, None);
        let (available_workers, pending_count) =
            (self.members.available_workers(), self.members.pending_count());
        let samples = self.samples_per_epoch * (self.max_epochs - epochs).max(0.0);
        let (planned_layout, _) =
            self.planner.choose(&ClusterState { there: available_workers, layout, samples, now });
        if pending_count == 0 || current_members.len() - pending_count >= hosts.size() {
            self.pending_since = now;
        } else if planned_layout.machines() > self.workers || now - self.pending_since > MAX_PENDING_SECONDS {
            JOINING.store(true, Ordering::Relaxed);
        }
        [events, self.planner.events()].concat()
    }
}
