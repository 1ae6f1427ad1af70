//! Writes the ledger (the event log) and `profile.json` (the measured throughput and costs) to the run
//! directory, and restores what earlier leaders recorded there.

use super::takeover::{RunDirectory, take_over};
use super::{ControlRequest, LeaderConfig, RunHooks};
use crate::background::BackgroundTask;
use crate::history::HISTORY_STEPS;
use crate::ledger::{self, Event, LEADER_RESIGNED, Line};
use crate::planner::Planner;
use dunlin_comm::time::{Clock, sleep, unix_time};
use dunlin_comm::{Error, Result};
use dunlin_store::{Storage, Store};
use std::time::Duration;
use twox_hash::XxHash3_64;

/// Seconds for which training may wait for a ledger that cannot be written.
const FLUSH_TIMEOUT_S: f64 = 600.0;
const FLUSH_RETRY_DELAY: Duration = Duration::from_millis(200);

pub(super) struct Recorder {
    pub(super) directory: Option<RunDirectory>,
    /// Number of steps recorded since the ledger was last flushed.
    unflushed_steps: usize,
    /// Whether the last write to the ledger failed.
    is_failing: bool,
    /// A copy of the planner that observes the same events as the planner that makes the decisions. It is
    /// used only to write the profile.
    planner: Planner,
    pending_write: BackgroundTask<Planner>,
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
    /// Takes over the run directory, and also returns the existing lines of its ledger.
    ///
    /// # Errors
    /// Returns the errors of [`take_over`], or an error if the ledger cannot be read.
    pub(super) fn open(config: &LeaderConfig, planner: &Planner) -> Result<(Recorder, Vec<Line>)> {
        let name = config.terms.name.as_ref();
        let mut recorder = Recorder {
            directory: None,
            unflushed_steps: 0,
            is_failing: false,
            planner: planner.clone(),
            pending_write: BackgroundTask::new("profile"),
            is_dirty: false,
            prior: (0, 0),
            run: name.map_or(unix_time().to_bits(), |name| XxHash3_64::oneshot(name.as_bytes())),
            deadline: config.terms.deadline,
            is_finished: false,
        };
        let Some(run_dir) = &config.out else { return Ok((recorder, Vec::new())) };
        recorder.directory = Some(take_over(run_dir, &config.course, name.map(|_| recorder.run))?);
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

    /// Appends an event to the ledger, reports it to the hooks and updates the profile.
    ///
    /// Training continues while the ledger cannot be written, and waits only if the workers' history would no
    /// longer cover the unwritten steps.
    ///
    /// # Errors
    /// Returns an error if this leader has been deposed, or if that wait fails.
    pub(super) fn write(&mut self, hooks: &mut dyn RunHooks, event: Event) -> Result<()> {
        let Some(RunDirectory { ledger, .. }) = &mut self.directory else {
            hooks.tell(&event);
            return Ok(());
        };
        let mut written = ledger.write(event.clone());
        // Other jobs check the settings in the first event. A deposed leader must not announce the last one.
        if written.is_ok() && matches!(event, Event::Begun { .. } | Event::Ended { .. }) {
            written = self.flush();
        }
        self.tolerate(hooks, written)?;
        hooks.tell(&event);
        self.update_profile(&event);
        self.unflushed_steps += usize::from(matches!(event, Event::Step { .. }));
        if self.unflushed_steps >= HISTORY_STEPS {
            self.wait_for_ledger(hooks)?;
        }
        Ok(())
    }

    /// Writes the lines that the ledger still holds in memory, and only warns if that fails.
    ///
    /// # Errors
    /// Returns an error if this leader has been deposed.
    pub(super) fn finish(&mut self, hooks: &mut dyn RunHooks) -> Result<()> {
        match self.flush() {
            Err(error) if !error.is_deposed() => {
                let text = format!("failed to write the ledger, so its last lines are missing: {error}");
                hooks.tell(&Event::Remark { text });
                Ok(())
            }
            flushed => flushed,
        }
    }

    fn flush(&mut self) -> Result<()> {
        self.directory.iter().try_for_each(|directory| directory.ledger.file().flush())?;
        self.unflushed_steps = 0;
        Ok(())
    }

    /// Logs the first of a series of failed writes, and passes on only the error of a deposed leader.
    fn tolerate(&mut self, hooks: &mut dyn RunHooks, written: Result<()>) -> Result<()> {
        let was_failing = std::mem::replace(&mut self.is_failing, written.is_err());
        match written {
            Err(error) if error.is_deposed() => return Err(error),
            Err(error) if !was_failing => {
                hooks.tell(&Event::Remark {
                    text: format!("failed to write the ledger, will retry: {error}"),
                });
            }
            _ => {}
        }
        Ok(())
    }

    fn wait_for_ledger(&mut self, hooks: &mut dyn RunHooks) -> Result<()> {
        let (clock, mut has_logged) = (Clock::start(), false);
        loop {
            let error = match self.flush() {
                Err(error) if !error.is_deposed() => error,
                flushed => return flushed,
            };
            let must_stop = hooks.wish()?.is_some_and(|request| request != ControlRequest::Stay);
            if must_stop || clock.now().seconds() > FLUSH_TIMEOUT_S {
                self.unflushed_steps = 0; // The events that end the run must not wait again.
                return Err(Error::Body(format!(
                    "{error}; rerun the command to resume from the last checkpoint"
                )));
            }
            if !std::mem::replace(&mut has_logged, true) {
                let text =
                    format!("failed to write the ledger; pausing for up to {FLUSH_TIMEOUT_S} s: {error}");
                hooks.tell(&Event::Remark { text });
            }
            sleep(FLUSH_RETRY_DELAY);
        }
    }

    /// Updates the profile in the background. If that fails, the previous profile is an adequate fallback.
    fn update_profile(&mut self, event: &Event) {
        let Some(RunDirectory { writer, .. }) = &self.directory else { return };
        self.planner.observe(event);
        self.is_dirty |= matches!(
            event,
            Event::Begun { .. } | Event::Priced { .. } | Event::Wired { .. } | Event::Measured { .. }
        );
        if let Some(Ok(copy)) = self.pending_write.take() {
            self.planner.adopt_estimates(copy);
        }
        if !self.pending_write.is_busy() && std::mem::take(&mut self.is_dirty) {
            let (mut planner, store) = (self.planner.clone(), writer.store().clone());
            self.pending_write.start(move || write_profile(&mut planner, &store).map(|()| planner));
        }
    }
}

/// Brings the profile up to date, unless another leader has taken over.
impl Drop for Recorder {
    fn drop(&mut self) {
        let has_failed = matches!(self.pending_write.finish(), Some(Err(_)));
        if let Some(RunDirectory { ledger, writer, .. }) = &self.directory
            && (self.is_dirty || has_failed)
            && ledger.file().check().is_ok()
        {
            let _ = write_profile(&mut self.planner, writer.store());
        }
    }
}

fn write_profile(planner: &mut Planner, store: &Store) -> Result<()> {
    planner.estimate()?;
    Ok(store.put("profile.json", planner.profile().as_bytes())?)
}
