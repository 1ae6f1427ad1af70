use super::roll::MemberList;
use dunlin::comm::time::Clock;
use dunlin::comm::{Hosts, Result};
use dunlin::run::Run;
use dunlin::train::JOINING;
use dunlin_pipeline::ledger::{Event, Line, last_worker};
use dunlin_pipeline::survey::{Survey, Timed};
use dunlin_pipeline::terms::Terms;
use dunlin_pipeline::{Adviser, Choose, Planner, Situation};
use dunlin_spot::Layout;
use std::sync::atomic::Ordering;

/// The time after which a pending worker is admitted regardless of the plan, in seconds. The worker itself
/// gives up after an hour.
const MAX_PENDING_SECONDS: f64 = 1800.0;

/// The minimum window for measuring throughput, in seconds. The window includes evaluations and checkpoints.
const MIN_MEASUREMENT_SECONDS: f64 = 0.5;

pub(super) struct Scaler {
    /// The ledger ID of this worker, which is the first to join.
    pub(super) own: u64,
    /// The deadline as a Unix timestamp.
    pub(super) deadline: Option<f64>,
    adviser: Adviser,
    members: MemberList,
    clock: Clock,
    workers: u32,
    /// The number of samples per epoch and the maximum number of epochs.
    workload: (f64, f64),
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
    pub(super) fn new(
        (run, samples): (&Run, f64),
        terms: &Terms,
        host: &str,
        lines: &[Line],
    ) -> Result<Scaler> {
        // The real time per lane is measured soon. Until then only ratios matter.
        let layer = Timed { forward_ms: 100.0, parameters: 1.0, bytes: 4.0, ..Timed::default() };
        let survey = Survey {
            name: run.model.clone(),
            batch: run.lanes as u32,
            lanes: run.lanes as u32,
            hidden: 1,
            memory_gib: 1.0,
            // Plans reserve a few intervals before the deadline, which must not use up all the available
            // time.
            interval_s: terms
                .deadline
                .map_or(60.0, |at| ((at - terms.started) / 60.0).round().clamp(1.0, 60.0)),
            stages: Some(1),
            layers: vec![layer],
        };
        let last = last_worker(lines);
        Ok(Scaler {
            own: last + 1,
            deadline: terms.due(lines),
            adviser: terms.adviser(Planner::new(survey)?, host, run.out.as_deref(), lines)?,
            members: MemberList::after(last),
            clock: Clock::start(),
            workers: 1,
            workload: (samples, run.stop.epochs as f64),
            last_measurement: None,
            pending_since: 0.0,
        })
    }

    /// Records that training starts with `workers` workers, possibly after a failure. Returns the ledger
    /// events.
    pub(super) fn begin(&mut self, hosts: &Hosts, workers: usize, failure: Option<&str>) -> Vec<Event> {
        let now = self.clock.now().seconds();
        (self.workers, self.pending_since) = (workers as u32, now);
        self.last_measurement
            .take()
            .into_iter()
            .for_each(|(last_time, _)| self.adviser.paused(now - last_time));
        [self.members.update(&hosts.seats(), failure), self.adviser.events()].concat()
    }

    /// Updates the plan after `epochs` epochs and admits pending workers if that is worthwhile. Returns the
    /// ledger events.
    pub(super) fn decide(&mut self, hosts: &Hosts, epochs: f64) -> Vec<Event> {
        let (now, layout) = (self.clock.now().seconds(), Layout::new(self.workers, 1));
        let (last_time, last_epochs) = *self.last_measurement.get_or_insert((now, epochs));
        if now - last_time < MIN_MEASUREMENT_SECONDS || epochs <= last_epochs {
            return Vec::new();
        }
        self.last_measurement = Some((now, epochs));
        self.adviser.measure(layout, self.workload.0 * (epochs - last_epochs), now - last_time);
        let seats = hosts.seats();
        let events = self.members.update(&seats, None);
        let (there, waiting) = (self.members.present(), self.members.waiting());
        let samples = self.workload.0 * (self.workload.1 - epochs).max(0.0);
        let (wanted, _) = self.adviser.choose(&Situation { there, layout, samples, now });
        if waiting == 0 || seats.len() - waiting >= hosts.size() {
            self.pending_since = now;
        } else if wanted.machines() > self.workers || now - self.pending_since > MAX_PENDING_SECONDS {
            JOINING.store(true, Ordering::Relaxed);
        }
        [events, self.adviser.events()].concat()
    }
}
