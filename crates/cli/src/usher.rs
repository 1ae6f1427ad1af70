//! When newcomers are let into a run of `dunlin spot run -- train`. All have to save and begin again for them, which does not pay if the lanes
//! are dealt no better with them, or if machines are not likely to stay. The planner of networks decides, as for one with a single layer.

use dunlin::comm::time::{Clock, unix_time};
use dunlin::comm::{Cluster, Hosts};
use dunlin::event::Event;
use dunlin::run::Run;
use dunlin::train::JOINING;
use dunlin_pipeline::survey::{Survey, Timed};
use dunlin_pipeline::terms::Terms;
use dunlin_pipeline::{Adviser, Choose, Planner, Present, Situation};
use dunlin_spot::Layout;
use std::fs::File;
use std::io::Write;
use std::sync::atomic::Ordering;

/// After so many seconds whoever waits is let in all the same: it would give up after an hour.
const LONGEST_WAIT_S: f64 = 1800.0;

/// Hears what happens on rank 0, from one beginning to the next.
pub(crate) struct Usher {
    hosts: Hosts,
    adviser: Adviser,
    clock: Clock,
    /// Where `dunlin spot run` reads what is planned.
    news: File,
    workers: u32,
    /// Samples of an epoch, and epochs at most.
    course: (f64, f64),
    /// When it trained last, and when nobody waited last.
    trained: Option<f64>,
    calm: f64,
}

impl Usher {
    /// For a process that `dunlin spot run` has started; from now on `cluster` lets nobody in by itself.
    pub(crate) fn new(run: &Run, cluster: &mut Cluster) -> Option<Usher> {
        let Cluster::Hosts(hosts @ Hosts { knocked: Some(_), .. }) = cluster else { return None };
        let terms: Terms = serde_json::from_str(&std::env::var("DUNLIN_SPOT_TERMS").ok()?).ok()?;
        let news =
            File::options().create(true).append(true).open(std::env::var_os("DUNLIN_SPOT_EVENTS")?).ok()?;
        // How long a lane takes is measured soon; until then only proportions count.
        let layer = Timed { forward_ms: 100.0, parameters: 1.0, bytes: 4.0, ..Timed::default() };
        let survey = Survey {
            name: run.model.clone(),
            batch: run.lanes as u32,
            lanes: run.lanes as u32,
            hidden: 1,
            memory_gib: 1.0,
            interval_s: 60.0,
            stages: Some(1),
            layers: vec![layer],
        };
        let adviser =
            Adviser::new(Planner::new(survey).ok()?, terms.deadline.map(|at| at - unix_time()), None);
        hosts.knocked = Some(|| ());
        let (hosts, clock) = (hosts.clone(), Clock::start());
        Some(Usher { hosts, adviser, clock, news, workers: 1, course: (0.0, 0.0), trained: None, calm: 0.0 })
    }

    pub(crate) fn event(&mut self, event: &Event) {
        let now = self.clock.now().seconds();
        match *event {
            Event::Started { ref run, samples, .. } => {
                (self.workers, self.calm) = (run.workers as u32, now);
                self.course = (samples as f64, run.stop.epochs as f64);
                self.trained.take().into_iter().for_each(|then| self.adviser.paused(now - then));
            }
            Event::Progress { epochs, samples_per_second, .. } => {
                // The first after a beginning counts what was done before it too.
                if self.trained.replace(now).is_some() && samples_per_second > 0.0 {
                    self.adviser.measure(Layout::new(self.workers, 1), samples_per_second, 1.0);
                }
                self.decide(epochs, now);
            }
            _ => {}
        }
    }

    fn decide(&mut self, epochs: f64, now: f64) {
        let waiting = self.hosts.callers() as u64;
        let there = (0..u64::from(self.workers) + waiting).map(|id| (id, Present::default())).collect();
        let samples = self.course.0 * (self.course.1 - epochs).max(0.0);
        let (layout, _) =
            self.adviser.choose(&Situation { there, layout: Layout::new(self.workers, 1), samples, now });
        if waiting == 0 {
            self.calm = now;
        } else if layout.machines() > self.workers || now - self.calm > LONGEST_WAIT_S {
            JOINING.store(true, Ordering::Relaxed);
        }
        for event in self.adviser.events() {
            let _ = self.news.write_all(format!("{}\n", event.told()).as_bytes()); // training does not depend on it
        }
    }
}
