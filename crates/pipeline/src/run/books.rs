//! The ledger and the profile of a run with a folder, and what they say of those who led before.

use super::{Setup, Watch};
use crate::aside::Aside;
use crate::ledger::{self, Event, HANDED_OVER, Ledger, Line};
use crate::planner::Planner;
use crate::saved::replace;
use dunlin_comm::time::{Clock, sleep, unix_time};
use dunlin_comm::{Error, Result};
use std::path::{Path, PathBuf};
use std::time::Duration;
use twox_hash::XxHash3_64;

/// How long the ledger may stay locked by a lead whose machine is gone, seconds: as long as workers wait. A lease of NFS lasts 90.
const LOCKED_S: f64 = 600.0;

pub(super) struct Books {
    ledger: Option<(Ledger, PathBuf)>,
    /// Hears all that the one that decides does, for the profile.
    planner: Planner,
    writing: Aside<Result<Planner>>,
    /// It has heard more than is written, or being written.
    has_news: bool,
    /// Workers that had come, and steps that counted, before this process led.
    pub(super) before: (u64, u64),
    /// Tells the run from others: the same whoever leads it.
    pub(super) run: u64,
    /// When it is to be done, in seconds since 1970.
    pub(super) deadline: Option<f64>,
    /// Another machine has led it to its end while this one was starting.
    pub(super) is_over: bool,
}

impl Books {
    /// Also gives the lines so far.
    ///
    /// # Errors
    /// Those of the ledger.
    pub(super) fn open(
        setup: &Setup,
        planner: &Planner,
        watch: &mut dyn Watch,
    ) -> Result<(Books, Vec<Line>)> {
        let name = setup.terms.name.as_ref();
        let mut books = Books {
            ledger: None,
            planner: planner.clone(),
            writing: Aside::new(),
            has_news: false,
            before: (0, 0),
            run: name.map_or(unix_time().to_bits(), |name| XxHash3_64::oneshot(name.as_bytes())),
            deadline: setup.terms.deadline,
            is_over: false,
        };
        let Some(out) = &setup.out else { return Ok((books, Vec::new())) };
        let ledger = if name.is_some() { take_over(out, watch) } else { Ledger::open(out) }?;
        books.ledger = Some((ledger, out.clone()));
        let lines = ledger::read(out)?.unwrap_or_default().lines;
        (books.deadline, books.before.0) = (setup.terms.due(&lines), ledger::last_worker(&lines));
        let (started, mut has_ended) = (setup.terms.started, false);
        for Line { at, event } in &lines {
            match *event {
                Event::Begun { run, .. } if name.is_none() => books.run = run,
                Event::Step { step, .. } => books.before.1 = step + 1,
                Event::Ended { ref reason, .. } if reason != HANDED_OVER => {
                    has_ended = name.is_some() && *at > started && !reason.starts_with("failed");
                }
                Event::Saved { .. } => books.is_over = std::mem::take(&mut has_ended),
                _ => {}
            }
        }
        Ok((books, lines))
    }

    /// Writes down an event, and what it says of the network.
    pub(super) fn write(&mut self, watch: &mut dyn Watch, event: Event) -> Result<()> {
        watch.tell(&event);
        let Some((ledger, folder)) = &mut self.ledger else { return Ok(()) };
        self.planner.hear(&event);
        self.has_news |= matches!(
            event,
            Event::Begun { .. } | Event::Priced { .. } | Event::Wired { .. } | Event::Measured { .. }
        );
        ledger.write(event)?;
        if let Some(copy) = self.writing.take() {
            self.planner.adopt(copy?);
        }
        if !self.writing.is_busy() && std::mem::take(&mut self.has_news) {
            let (mut planner, folder) = (self.planner.clone(), folder.clone());
            self.writing.start(move || write_profile(&mut planner, &folder).map(|()| planner));
        }
        Ok(())
    }
}

/// The profile is up to date before the ledger is free for another.
impl Drop for Books {
    fn drop(&mut self) {
        self.writing.finish();
        if let (Some((_, folder)), true) = (&self.ledger, self.has_news) {
            let _ = write_profile(&mut self.planner, folder); // the one before is nearly as good
        }
    }
}

fn write_profile(planner: &mut Planner, folder: &Path) -> Result<()> {
    planner.reckon()?;
    replace(&folder.join("profile.json"), planner.profile().as_bytes())
}

/// Opens the ledger once whoever led before has let go of it.
fn take_over(folder: &Path, watch: &mut dyn Watch) -> Result<Ledger> {
    let (clock, mut is_told) = (Clock::start(), false);
    loop {
        match Ledger::open(folder) {
            Err(Error::Failed { text, .. })
                if clock.now().seconds() < LOCKED_S && watch.wish()?.is_none() =>
            {
                if !std::mem::replace(&mut is_told, true) {
                    watch.tell(&Event::Remark {
                        text: format!("{text}; waiting up to {LOCKED_S} s for it to end"),
                    });
                }
                sleep(Duration::from_millis(200));
            }
            opened => return opened,
        }
    }
}
