//! What rank 0 plans. All have to save and begin again for newcomers, which does not pay if the lanes are dealt no better with them, or if
//! machines are not likely to stay. The planner of networks decides, as for one with a single layer.

use super::roll::Roll;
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

/// After so many seconds whoever waits is let in all the same: it would give up after an hour.
const LONGEST_WAIT_S: f64 = 1800.0;

/// A speed is taken over at least so many seconds, with all the evaluating and saving in them.
const TIMED_S: f64 = 0.5;

pub(super) struct Duty {
    /// The number of this worker, which is the first to come.
    pub(super) own: u64,
    /// In seconds since 1970.
    pub(super) deadline: Option<f64>,
    adviser: Adviser,
    roll: Roll,
    clock: Clock,
    workers: u32,
    /// Samples of an epoch, and epochs at most.
    course: (f64, f64),
    /// When the speed was taken last, and after how many epochs.
    trained: Option<(f64, f64)>,
    /// When nobody waited last.
    calm: f64,
}

impl Duty {
    /// Of a process on `host` that leads a `run` on so many `samples` from now on, whose ledger has these `lines`.
    ///
    /// # Errors
    /// Those of the prices.
    pub(super) fn new(
        (run, samples): (&Run, f64),
        terms: &Terms,
        host: &str,
        lines: &[Line],
    ) -> Result<Duty> {
        // How long a lane takes is measured soon; until then only proportions count.
        let layer = Timed { forward_ms: 100.0, parameters: 1.0, bytes: 4.0, ..Timed::default() };
        let survey = Survey {
            name: run.model.clone(),
            batch: run.lanes as u32,
            lanes: run.lanes as u32,
            hidden: 1,
            memory_gib: 1.0,
            // Plans keep some intervals free before a deadline, which must not be all the time that there is.
            interval_s: terms
                .deadline
                .map_or(60.0, |at| ((at - terms.started) / 60.0).round().clamp(1.0, 60.0)),
            stages: Some(1),
            layers: vec![layer],
        };
        let last = last_worker(lines);
        Ok(Duty {
            own: last + 1,
            deadline: terms.due(lines),
            adviser: terms.adviser(Planner::new(survey)?, host, run.out.as_deref(), lines)?,
            roll: Roll::after(last),
            clock: Clock::start(),
            workers: 1,
            course: (samples, run.stop.epochs as f64),
            trained: None,
            calm: 0.0,
        })
    }

    /// Training begins on so many `workers` of `hosts`, perhaps after a `loss`. Gives what there is to tell.
    pub(super) fn begin(&mut self, hosts: &Hosts, workers: usize, loss: Option<&str>) -> Vec<Event> {
        let now = self.clock.now().seconds();
        (self.workers, self.calm) = (workers as u32, now);
        self.trained.take().into_iter().for_each(|(then, _)| self.adviser.paused(now - then));
        [self.roll.call(&hosts.seats(), loss), self.adviser.events()].concat()
    }

    /// So many `epochs` are done: lets in those that wait if that pays. Gives what there is to tell.
    pub(super) fn decide(&mut self, hosts: &Hosts, epochs: f64) -> Vec<Event> {
        let (now, layout) = (self.clock.now().seconds(), Layout::new(self.workers, 1));
        let (then, before) = *self.trained.get_or_insert((now, epochs));
        if now - then < TIMED_S || epochs <= before {
            return Vec::new();
        }
        self.trained = Some((now, epochs));
        self.adviser.measure(layout, self.course.0 * (epochs - before), now - then);
        let seats = hosts.seats();
        let events = self.roll.call(&seats, None);
        let (there, waiting) = (self.roll.present(), self.roll.waiting());
        let samples = self.course.0 * (self.course.1 - epochs).max(0.0);
        let (wanted, _) = self.adviser.choose(&Situation { there, layout, samples, now });
        if waiting == 0 || seats.len() - waiting >= hosts.size() {
            self.calm = now;
        } else if wanted.machines() > self.workers || now - self.calm > LONGEST_WAIT_S {
            JOINING.store(true, Ordering::Relaxed);
        }
        [events, self.adviser.events()].concat()
    }
}
