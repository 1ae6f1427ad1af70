//! Admission control for `dunlin spot run -- train`.
//!
//! While its process is the leader, the controller decides when to admit joining workers, records all nodes
//! in the ledger and reports events to the launcher. It identifies nodes by the labels in their handshakes.
//!
//! Admitting a worker makes all ranks checkpoint and restart. That is not worthwhile if the lanes would be no
//! better balanced or if the nodes are likely to be preempted soon. The pipeline planner makes this decision,
//! treating the model as a neural network with one layer.

mod roll;
mod scaler;

use crate::console::log_line;
use crate::signals;
use dunlin::comm::launch::environment::host_name;
use dunlin::comm::{Cluster, Error, Hosts, Lost, Result};
use dunlin::event::Event as TrainingEvent;
use dunlin::run::Run;
use dunlin_pipeline::Machine;
use dunlin_pipeline::ledger::{self, Event, HANDED_OVER, LEAD_LOST, Ledger, Line};
use dunlin_pipeline::terms::{Terms, verdict};
use roll::Label;
use scaler::Scaler;
use serde_json::{Value, json};
use std::env::var;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;

/// An observer of the training events on rank 0 that persists across restarts.
pub(crate) struct AdmissionController {
    hosts: Hosts,
    terms: Terms,
    host: String,
    out: PathBuf,
    /// The event file that `dunlin spot run` reads.
    launcher_events: File,
    scaler: Option<Scaler>,
    /// Open only during training, because another process may become the leader afterward.
    ledger: Option<Ledger>,
    /// The failure that caused the last restart, or `None` if the restart was planned.
    last_failure: Option<String>,
}

impl AdmissionController {
    /// Returns a controller if `dunlin spot run` started this process. `cluster` then stops admitting workers
    /// automatically.
    pub(crate) fn new(run: &Run, cluster: &mut Cluster) -> Option<AdmissionController> {
        let Cluster::Hosts(hosts) = cluster else { return None };
        let out = run.out.clone()?;
        let terms = serde_json::from_str(&var("DUNLIN_SPOT_TERMS").ok()?).ok()?;
        let launcher_events =
            File::options().create(true).append(true).open(var("DUNLIN_SPOT_EVENTS").ok()?).ok()?;
        let host = var("DUNLIN_HOST").unwrap_or_else(|_| host_name());
        let machine =
            Machine { host: host.clone(), zone: var("DUNLIN_ZONE").ok(), stays: var("DUNLIN_STAYS").is_ok() };
        hosts.label = json!(Label { machine }).to_string();
        hosts.knocked = hosts.knocked.and(Some(|| ()));
        if hosts.chair.is_some() {
            signals::enable_failover();
        }
        Some(AdmissionController {
            hosts: hosts.clone(),
            terms,
            host,
            out,
            launcher_events,
            scaler: None,
            ledger: None,
            last_failure: None,
        })
    }

    pub(crate) fn event(&mut self, event: &TrainingEvent) {
        let events = match (event, &mut self.scaler) {
            (TrainingEvent::Started { run, samples, .. }, _) => self.begin(run, *samples as f64),
            // Short epochs emit no progress events, so also decide at their ends.
            (
                TrainingEvent::Evaluated { epochs, .. } | TrainingEvent::Checkpoint { epochs, .. },
                Some(scaler),
            ) => scaler.decide(&self.hosts, *epochs as f64),
            (TrainingEvent::Progress { epochs, .. }, Some(scaler)) => scaler.decide(&self.hosts, *epochs),
            _ => return,
        };
        events.into_iter().for_each(|event| self.write(event));
    }

    /// Records that training was aborted and will restart with the current members.
    pub(crate) fn pause(&mut self, error: &Error) {
        self.last_failure = (error.status() != Lost::JOINING).then(|| error.to_string());
        self.ledger = None;
        self.scaler.take_if(|_| self.hosts.seats().is_empty()); // another process is the leader now
    }

    /// Records that this process leaves while the run continues.
    pub(crate) fn hand_over(&mut self) {
        let gone = |scaler: &Scaler| Event::Gone {
            worker: scaler.own,
            handed_over: true,
            why: "it has left".into(),
        };
        self.close(self.scaler.as_ref().map(gone), HANDED_OVER);
    }

    /// Records that the run finished or was interrupted.
    pub(crate) fn end(&mut self, reason: &str) {
        let deadline =
            self.scaler.as_ref().and_then(|scaler| scaler.deadline).filter(|_| reason != "interrupted");
        self.close(deadline.map(verdict), reason);
    }

    pub(crate) fn fail(&mut self, error: &Error) {
        self.close(None, &format!("failed: {error}"));
    }

    fn close(&mut self, last: Option<Event>, reason: &str) {
        if self.scaler.is_some() && !self.hosts.seats().is_empty() {
            self.ledger = self.ledger.take().or_else(|| Ledger::open(&self.out).ok());
            last.into_iter().for_each(|event| self.write(event));
            self.write(Event::Ended { step: 0, reason: reason.into() });
        }
        self.ledger = None;
    }

    fn begin(&mut self, run: &Run, samples: f64) -> Vec<Event> {
        let lines = self.open().unwrap_or_else(|error| {
            log_line(&format!("dunlin: warning: training continues without a ledger: {error}"));
            Vec::new()
        });
        if self.scaler.is_none() {
            self.notify_launcher(
                &json!({"event": "elected", "text": "this machine leads", "process": std::process::id()}),
            );
            let scaler = |terms| Scaler::new((run, samples), terms, &self.host, &lines);
            let unpriced = Terms { prices: None, ..self.terms.clone() };
            let warn =
                |error: &Error| log_line(&format!("dunlin: warning: planning without prices: {error}"));
            self.scaler = scaler(&self.terms).inspect_err(warn).or_else(|_| scaler(&unpriced)).ok();
        }
        self.scaler
            .iter_mut()
            .flat_map(|scaler| scaler.begin(&self.hosts, run.workers, self.last_failure.as_deref()))
            .collect()
    }

    /// Opens the ledger. Returns its existing entries if this process is taking over as the leader.
    fn open(&mut self) -> Result<Vec<Line>> {
        let ledger = self.ledger.insert(Ledger::open(&self.out)?);
        if self.scaler.is_some() {
            return Ok(Vec::new());
        }
        let mut lines = ledger::read(&self.out)?.unwrap_or_default().lines;
        let missing = missing_end_entries(&lines);
        missing.iter().try_for_each(|line| ledger.append(line))?;
        missing.first().into_iter().for_each(|gone| self.notify_launcher(&gone.event.told()));
        lines.extend(missing);
        Ok(lines)
    }

    fn write(&mut self, event: Event) {
        let message = event.told();
        if let (Some(text), false) = (message["text"].as_str(), matches!(event, Event::Decided { .. })) {
            // The training job already logs joins, departures and the end of the run.
            if !matches!(event, Event::Came { .. } | Event::Gone { .. } | Event::Ended { .. }) {
                log_line(&format!("dunlin: {text}"));
            }
            self.notify_launcher(&message);
        }
        if let Some(Err(error)) = self.ledger.as_mut().map(|ledger| ledger.write(event)) {
            log_line(&format!("dunlin: warning: {error}"));
        }
    }

    fn notify_launcher(&mut self, event: &Value) {
        let _ = self.launcher_events.write_all(format!("{event}\n").as_bytes()); // training does not depend on the launcher
    }
}

/// Returns the entries that record the failure of the previous leader, if it never wrote an end entry. They
/// reuse the timestamp of its last entry, which may be days old.
fn missing_end_entries(lines: &[Line]) -> Vec<Line> {
    let own = lines.rsplit(|line| matches!(line.event, Event::Ended { .. })).next().unwrap_or_default();
    let (Some(Line { event: Event::Came { worker, .. }, .. }), Some(last)) = (own.first(), own.last()) else {
        return Vec::new();
    };
    let gone = Event::Gone { worker: *worker, handed_over: false, why: LEAD_LOST.into() };
    [gone, Event::Ended { step: 0, reason: LEAD_LOST.into() }].map(|event| Line { at: last.at, event }).into()
}
