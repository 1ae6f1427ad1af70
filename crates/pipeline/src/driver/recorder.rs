//! Writes the ledger (the event log) and `profile.json` (the measured throughput and costs) to the run
//! directory, and restores what earlier leaders recorded there.

use super::{LeaderConfig, RunHooks};
use crate::background::BackgroundTask;
use crate::checkpoint::write_atomic;
use crate::ledger::{self, Event, LEADER_RESIGNED, Ledger, Line};
use crate::planner::Planner;
use dunlin_comm::time::{Clock, sleep, unix_time};
use dunlin_comm::{Error, Result};
use std::path::{Path, PathBuf};
use std::time::Duration;
use twox_hash::XxHash3_64;

/// Seconds to wait for a failed leader's lock on the ledger to be released. It equals the time that workers
/// wait for a leader, and must exceed the 90 seconds for which NFS keeps the lock of a failed host.
const LOCK_TIMEOUT_S: f64 = 600.0;

pub(super) struct Recorder {
    ledger: Option<(Ledger, PathBuf)>,
    /// A copy of the planner that observes the same events as the planner that makes the decisions. It is
    /// used only to write the profile.
    planner: Planner,
    pending_write: BackgroundTask<Result<Planner>>,
    /// Whether the profile has changed since the last write started.
    is_dirty: bool,
    /// The highest worker ID and the number of committed steps before this leader started.
    pub(super) prior: (u64, u64),
    /// The run ID, which is the same under every leader.
    pub(super) run: u64,
    /// The deadline as a Unix time.
    pub(super) deadline: Option<f64>,
    /// Whether another leader finished the run while this one was starting.
    pub(super) is_finished: bool,
}

impl Recorder {
    /// Opens the ledger and also returns its existing lines.
    ///
    /// # Errors
    /// Returns an error if the ledger cannot be opened or read.
    pub(super) fn open(
        config: &LeaderConfig,
        planner: &Planner,
        hooks: &mut dyn RunHooks,
    ) -> Result<(Recorder, Vec<Line>)> {
        let name = config.terms.name.as_ref();
        let mut recorder = Recorder {
            ledger: None,
            planner: planner.clone(),
            pending_write: BackgroundTask::new(),
            is_dirty: false,
            prior: (0, 0),
            run: name.map_or(unix_time().to_bits(), |name| XxHash3_64::oneshot(name.as_bytes())),
            deadline: config.terms.deadline,
            is_finished: false,
        };
        let Some(run_dir) = &config.out else { return Ok((recorder, Vec::new())) };
        let ledger = if name.is_some() { open_when_unlocked(run_dir, hooks) } else { Ledger::open(run_dir) }?;
        recorder.ledger = Some((ledger, run_dir.clone()));
        let lines = ledger::read(run_dir)?.unwrap_or_default().lines;
        (recorder.deadline, recorder.prior.0) =
            (config.terms.effective_deadline(&lines), ledger::last_worker(&lines));
        let (started, mut has_ended) = (config.terms.started, false);
        for Line { at, event } in &lines {
            match *event {
                Event::Begun { run, .. } if name.is_none() => recorder.run = run,
                Event::Step { step, .. } => recorder.prior.1 = step + 1,
                Event::Ended { ref reason, .. } if reason != LEADER_RESIGNED => {
                    has_ended = name.is_some() && *at > started && !reason.starts_with("failed");
                }
                Event::Saved { .. } => recorder.is_finished = std::mem::take(&mut has_ended),
                _ => {}
            }
        }
        Ok((recorder, lines))
    }

    /// Reports an event to the hooks, appends it to the ledger and updates the profile.
    pub(super) fn write(&mut self, hooks: &mut dyn RunHooks, event: Event) -> Result<()> {
        hooks.tell(&event);
        let Some((ledger, run_dir)) = &mut self.ledger else { return Ok(()) };
        self.planner.observe(&event);
        self.is_dirty |= matches!(
            event,
            Event::Begun { .. } | Event::Priced { .. } | Event::Wired { .. } | Event::Measured { .. }
        );
        ledger.write(event)?;
        if let Some(copy) = self.pending_write.take() {
            self.planner.adopt_estimates(copy?);
        }
        if !self.pending_write.is_busy() && std::mem::take(&mut self.is_dirty) {
            let (mut planner, run_dir) = (self.planner.clone(), run_dir.clone());
            self.pending_write.start(move || write_profile(&mut planner, &run_dir).map(|()| planner));
        }
        Ok(())
    }
}

/// Brings the profile up to date before the ledger's lock is released.
impl Drop for Recorder {
    fn drop(&mut self) {
        self.pending_write.finish();
        if let (Some((_, run_dir)), true) = (&self.ledger, self.is_dirty) {
            let _ = write_profile(&mut self.planner, run_dir); // The previous profile is an adequate fallback.
        }
    }
}

fn write_profile(planner: &mut Planner, run_dir: &Path) -> Result<()> {
    planner.estimate()?;
    write_atomic(&run_dir.join("profile.json"), planner.profile().as_bytes())
}

/// Opens the ledger once the previous leader has released its lock.
fn open_when_unlocked(run_dir: &Path, hooks: &mut dyn RunHooks) -> Result<Ledger> {
    let (clock, mut has_logged) = (Clock::start(), false);
    loop {
        match Ledger::open(run_dir) {
            Err(Error::Failed { text, .. })
                if clock.now().seconds() < LOCK_TIMEOUT_S && hooks.wish()?.is_none() =>
            {
                if !std::mem::replace(&mut has_logged, true) {
                    hooks.tell(&Event::Remark {
                        text: format!("{text}; waiting up to {LOCK_TIMEOUT_S} s for it to exit"),
                    });
                }
                sleep(Duration::from_millis(200));
            }
            opened => return opened,
        }
    }
}
