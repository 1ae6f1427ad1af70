//! A process of `dunlin spot run -- train`. While it is rank 0 it plans, keeps the ledger of all machines, and tells its launcher.

mod duty;
mod roll;

use crate::console::note;
use crate::interrupt;
use dunlin::comm::launch::environment::host_name;
use dunlin::comm::{Cluster, Error, Hosts, Lost, Result};
use dunlin::event::Event as Training;
use dunlin::run::Run;
use dunlin_pipeline::Machine;
use dunlin_pipeline::ledger::{self, Event, HANDED_OVER, LEAD_LOST, Ledger, Line};
use dunlin_pipeline::terms::{Terms, verdict};
use duty::Duty;
use roll::Label;
use serde_json::{Value, json};
use std::env::var;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;

/// Hears what happens on rank 0, from one beginning to the next.
pub(crate) struct Usher {
    hosts: Hosts,
    terms: Terms,
    host: String,
    out: PathBuf,
    /// Where `dunlin spot run` reads what happens.
    news: File,
    duty: Option<Duty>,
    /// Open only while it trains: after that another may be rank 0.
    ledger: Option<Ledger>,
    /// Why training was broken off last, unless all had agreed to.
    loss: Option<String>,
}

impl Usher {
    /// For a process that `dunlin spot run` has started; from now on `cluster` lets nobody in by itself.
    pub(crate) fn new(run: &Run, cluster: &mut Cluster) -> Option<Usher> {
        let Cluster::Hosts(hosts) = cluster else { return None };
        let out = run.out.clone()?;
        let terms = serde_json::from_str(&var("DUNLIN_SPOT_TERMS").ok()?).ok()?;
        let news = File::options().create(true).append(true).open(var("DUNLIN_SPOT_EVENTS").ok()?).ok()?;
        let host = var("DUNLIN_HOST").unwrap_or_else(|_| host_name());
        let machine =
            Machine { host: host.clone(), zone: var("DUNLIN_ZONE").ok(), stays: var("DUNLIN_STAYS").is_ok() };
        hosts.label = json!(Label { machine }).to_string();
        hosts.knocked = hosts.knocked.and(Some(|| ()));
        if hosts.chair.is_some() {
            interrupt::may_hand_over();
        }
        Some(Usher { hosts: hosts.clone(), terms, host, out, news, duty: None, ledger: None, loss: None })
    }

    pub(crate) fn event(&mut self, event: &Training) {
        let events = match (event, &mut self.duty) {
            (Training::Started { run, samples, .. }, _) => self.begin(run, *samples as f64),
            // Of short epochs only the ends are told.
            (Training::Evaluated { epochs, .. } | Training::Checkpoint { epochs, .. }, Some(duty)) => {
                duty.decide(&self.hosts, *epochs as f64)
            }
            (Training::Progress { epochs, .. }, Some(duty)) => duty.decide(&self.hosts, *epochs),
            _ => return,
        };
        events.into_iter().for_each(|event| self.write(event));
    }

    /// Training is broken off, and this process will begin again with those that are there.
    pub(crate) fn pause(&mut self, error: &Error) {
        self.loss = (error.status() != Lost::JOINING).then(|| error.to_string());
        self.ledger = None;
        self.duty.take_if(|_| self.hosts.seats().is_empty()); // another leads
    }

    /// This process leaves a run that goes on.
    pub(crate) fn hand_over(&mut self) {
        let gone =
            |duty: &Duty| Event::Gone { worker: duty.own, handed_over: true, why: "it has left".into() };
        self.close(self.duty.as_ref().map(gone), HANDED_OVER);
    }

    /// The run has come to an end, or was interrupted.
    pub(crate) fn end(&mut self, reason: &str) {
        let deadline = self.duty.as_ref().and_then(|duty| duty.deadline).filter(|_| reason != "interrupted");
        self.close(deadline.map(verdict), reason);
    }

    pub(crate) fn fail(&mut self, error: &Error) {
        self.close(None, &format!("failed: {error}"));
    }

    fn close(&mut self, last: Option<Event>, reason: &str) {
        if self.duty.is_some() && !self.hosts.seats().is_empty() {
            self.ledger = self.ledger.take().or_else(|| Ledger::open(&self.out).ok());
            last.into_iter().for_each(|event| self.write(event));
            self.write(Event::Ended { step: 0, reason: reason.into() });
        }
        self.ledger = None;
    }

    fn begin(&mut self, run: &Run, samples: f64) -> Vec<Event> {
        let lines = self.open().unwrap_or_else(|error| {
            note(&format!("dunlin: warning: training goes on without a ledger: {error}"));
            Vec::new()
        });
        if self.duty.is_none() {
            self.tell(
                &json!({"event": "elected", "text": "this machine leads", "process": std::process::id()}),
            );
            let duty = |terms| Duty::new((run, samples), terms, &self.host, &lines);
            let unpriced = Terms { prices: None, ..self.terms.clone() };
            let warn = |error: &Error| note(&format!("dunlin: warning: planning without prices: {error}"));
            self.duty = duty(&self.terms).inspect_err(warn).or_else(|_| duty(&unpriced)).ok();
        }
        self.duty
            .iter_mut()
            .flat_map(|duty| duty.begin(&self.hosts, run.workers, self.loss.as_deref()))
            .collect()
    }

    /// Opens the ledger; gives its lines to one that takes over.
    fn open(&mut self) -> Result<Vec<Line>> {
        let ledger = self.ledger.insert(Ledger::open(&self.out)?);
        if self.duty.is_some() {
            return Ok(Vec::new());
        }
        let mut lines = ledger::read(&self.out)?.unwrap_or_default().lines;
        let left = left_unsaid(&lines);
        left.iter().try_for_each(|line| ledger.append(line))?;
        left.first().into_iter().for_each(|gone| self.tell(&gone.event.told()));
        lines.extend(left);
        Ok(lines)
    }

    fn write(&mut self, event: Event) {
        let told = event.told();
        if let (Some(text), false) = (told["text"].as_str(), matches!(event, Event::Decided { .. })) {
            // Of who comes and goes the run speaks itself.
            if !matches!(event, Event::Came { .. } | Event::Gone { .. } | Event::Ended { .. }) {
                note(&format!("dunlin: {text}"));
            }
            self.tell(&told);
        }
        if let Some(Err(error)) = self.ledger.as_mut().map(|ledger| ledger.write(event)) {
            note(&format!("dunlin: warning: {error}"));
        }
    }

    fn tell(&mut self, event: &Value) {
        let _ = self.news.write_all(format!("{event}\n").as_bytes()); // training does not depend on it
    }
}

/// That whoever has written the last of `lines` is gone, if it has not come to their end. It is dated as that line: it may be days ago.
fn left_unsaid(lines: &[Line]) -> Vec<Line> {
    let own = lines.rsplit(|line| matches!(line.event, Event::Ended { .. })).next().unwrap_or_default();
    let (Some(Line { event: Event::Came { worker, .. }, .. }), Some(last)) = (own.first(), own.last()) else {
        return Vec::new();
    };
    let gone = Event::Gone { worker: *worker, handed_over: false, why: LEAD_LOST.into() };
    [gone, Event::Ended { step: 0, reason: LEAD_LOST.into() }].map(|event| Line { at: last.at, event }).into()
}
