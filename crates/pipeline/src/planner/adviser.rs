//! Stands between the planner, which takes its time, and whoever leads, who has none.

use super::{FIRST_PAUSE_MS, Planner};
use crate::lead::Choose;
use crate::ledger::Event;
use dunlin_comm::Result;
use dunlin_spot::pipeline::{Settings, stages};
use dunlin_spot::{Interval, Layout};
use std::ops::Range;
use std::sync::mpsc::{Receiver, TryRecvError, channel};

/// An answer of the planner, and what it was asked.
pub(super) type Answer = (u32, Layout, Result<(Layout, String)>);

/// Has a [`Planner`] think aside, and says what is to be done meanwhile.
pub struct Adviser {
    planner: Planner,
    bytes: Vec<f64>,
    /// The interval at hand: when it began, and what has come in it.
    since: f64,
    interval: Interval,
    machines: u32,
    pub(super) thinking: Option<Receiver<Answer>>,
    /// Whether something has changed since it was asked last.
    is_news: bool,
    wish: Option<(u32, Layout, String)>,
    /// Of the layout at hand: samples and seconds.
    trained: (Layout, f64, f64),
    /// How long a change of layout takes: the newer the more it counts.
    pause_s: f64,
    events: Vec<Event>,
}

impl Adviser {
    /// For layers that have learned so many `bytes` each.
    pub fn new(planner: Planner, bytes: Vec<f64>) -> Adviser {
        Adviser {
            planner,
            bytes,
            since: 0.0,
            interval: Interval { before: 0, added: 0, removed: 0 },
            machines: 0,
            thinking: None,
            is_news: true,
            wish: None,
            trained: (Layout::IDLE, 0.0, 0.0),
            pause_s: FIRST_PAUSE_MS / 1e3,
            events: Vec::new(),
        }
    }

    /// Counts who comes and goes, and closes intervals that are over.
    fn count(&mut self, machines: u32, now: f64) {
        while now - self.since >= self.planner.interval_s {
            let interval = self.interval;
            self.planner.see(interval);
            let Interval { before, added, removed } = interval;
            self.events.push(Event::Seen { before, added, removed });
            self.interval = Interval { before: interval.after(), added: 0, removed: 0 };
            self.since += self.planner.interval_s;
            self.is_news = true;
        }
        self.interval.added += machines.saturating_sub(self.machines);
        self.interval.removed += self.machines.saturating_sub(machines);
        self.is_news |= machines != self.machines;
        self.machines = machines;
    }

    /// Takes in what the planner has thought of, and has it think again if there is news.
    pub(super) fn think(&mut self, machines: u32, current: Layout) {
        if let Some(thinking) = &self.thinking {
            match thinking.try_recv() {
                Err(TryRecvError::Empty) => return,
                Err(TryRecvError::Disconnected) => {}
                Ok((machines, from, Ok((to, why)))) => {
                    let text = (from.to_string(), to.to_string());
                    self.events.push(Event::Decided { machines, from: text.0, to: text.1, why: why.clone() });
                    self.wish = Some((machines, to, why));
                }
                Ok((.., Err(error))) => {
                    self.events.push(Event::Remark { text: format!("planning: {error}") })
                }
            }
            self.thinking = None;
        }
        if !std::mem::take(&mut self.is_news) || current.is_idle() {
            return;
        }
        let (layout, samples, seconds) = self.trained;
        if layout == current && seconds > 0.0 {
            let (samples_per_second, pause_seconds) = (samples / seconds, self.pause_s);
            self.planner.measure(layout, samples_per_second, pause_seconds);
            self.events.push(Event::Measured {
                layout: layout.to_string(),
                samples_per_second,
                pause_seconds,
            });
        }
        let (answer, thinking) = channel();
        let mut planner = self.planner.clone();
        let work = move || {
            let decision = planner.decide(machines, current);
            let _ = answer.send((machines, current, decision)); // the run may be over
        };
        if std::thread::Builder::new().name("dunlin-planner".into()).spawn(work).is_ok() {
            self.events.push(Event::Asked { machines, from: current.to_string() });
            self.thinking = Some(thinking);
        }
    }
}

impl Choose for Adviser {
    fn choose(&mut self, machines: u32, current: Layout, now: f64) -> (Layout, String) {
        self.count(machines, now);
        self.think(machines, current);
        match &self.wish {
            Some((asked, layout, why)) if *asked == machines => (*layout, why.clone()),
            _ if current.is_idle() => {
                let best = self.planner.best(machines);
                let why = match best.is_idle() {
                    true => format!("no layout fits on {machines} machines"),
                    false => format!("the fastest on {machines} machines"),
                };
                (best, why)
            }
            _ if current.machines() <= machines => (current, "it goes on".into()),
            _ => (self.planner.shrunk(current, machines), format!("{machines} left")),
        }
    }

    fn cut(&self, count: u32) -> Vec<(Range<u32>, bool)> {
        let stages = stages(self.planner.table(), &Settings::default(), count).unwrap_or_default();
        stages.into_iter().map(|(layers, lean)| (layers.start as u32..layers.end as u32, lean)).collect()
    }

    fn bytes(&self) -> &[f64] {
        &self.bytes
    }

    fn measure(&mut self, layout: Layout, samples: u32, seconds: f64) {
        if self.trained.0 != layout {
            self.trained = (layout, 0.0, 0.0);
        }
        self.trained.1 += f64::from(samples);
        self.trained.2 += seconds;
    }

    fn paused(&mut self, seconds: f64) {
        self.pause_s = 0.7 * self.pause_s + 0.3 * seconds;
    }

    fn events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}
