//! Handles exceptions and hangs in user code. The work is retried once, on other workers if there are any. A
//! second failure points to the data or the model rather than to a machine, so it ends the run.

use super::{Leader, Member};
use crate::ledger::Event;
use dunlin_comm::{Error, Result};
use dunlin_spot::Layout;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of sample indices in an error message.
const MAX_LISTED_SAMPLES: usize = 16;

/// Maximum number of lines of a stack in a log message. The innermost frames are kept.
const MAX_STACK_LINES: usize = 40;

/// Seconds for which a worker's stalls at the same position are not logged again. A slow operation may stall
/// in every step.
const STALL_LOG_INTERVAL_S: f64 = 300.0;

/// The failures of user code since the last committed step.
#[derive(Default)]
pub(super) struct Retries {
    /// The host on which each lane failed.
    failed_lanes: BTreeMap<u32, String>,
    /// The workers on which a lane failed.
    suspects: BTreeSet<u64>,
    /// The host of the first worker that was evicted for hanging, and the view at that time.
    hang: Option<(String, u64)>,
    /// Whether a retry has failed.
    is_exhausted: bool,
}

impl Retries {
    /// Forgets the failures after a commit. If the step `is_repeated` after a rollback, the run has yet to pass
    /// the step that hung.
    pub(super) fn reset(&mut self, is_repeated: bool) {
        *self = Retries { hang: self.hang.take().filter(|_| is_repeated), ..Retries::default() };
    }
}

/// A worker's last report that its user code makes no progress.
pub(super) struct Stall {
    stack: String,
    /// The view at the time of the report.
    view: u64,
    logged_at: f64,
    /// The time after which the worker's failure is put down to the stall, or `None` if it has resumed.
    pub(super) fatal_after: Option<f64>,
}

impl Leader {
    /// Returns whether the run failed because a retry did. The full-model replica is then intact.
    pub(crate) fn has_given_up(&self) -> bool {
        self.retries.is_exhausted
    }

    pub(super) fn host_of(&self, id: u64) -> String {
        self.members.get(id).map(|member| member.machine.host.clone()).unwrap_or_default()
    }

    fn give_up(&mut self, text: String) -> Error {
        self.retries.is_exhausted = true;
        Error::Failed { status: 1, text }
    }

    /// Retries the current step after `lane`, which has these `samples`, failed on worker `id`.
    ///
    /// # Errors
    /// Returns an error if the lane has failed before.
    pub(super) fn retry_micro_batch(
        &mut self,
        id: u64,
        (lane, samples): (u32, &[u32]),
        error: &str,
        now: f64,
    ) -> Result<()> {
        let host = self.host_of(id);
        let micro_batch = format!("micro-batch {lane} of step {}", self.steps);
        if let Some(first_host) = self.retries.failed_lanes.insert(lane, host.clone()) {
            let mut listed: Vec<String> =
                samples.iter().take(MAX_LISTED_SAMPLES).map(u32::to_string).collect();
            listed.extend((samples.len() > MAX_LISTED_SAMPLES).then(|| "...".into()));
            return Err(self.give_up(format!(
                "{micro_batch} (samples {}) failed on {first_host}, and again on {host}: {error}",
                listed.join(", ")
            )));
        }
        self.retries.suspects.insert(id);
        let text = format!("retrying {micro_batch}, which failed on {host}: {error}");
        self.events.push(Event::Remark { text });
        self.abort_step(now)
    }

    /// Returns the workers and the layout for the current step. They avoid the hosts on which it has failed,
    /// or at least the workers, as long as one of the `planned` pipelines can be filled without them.
    pub(super) fn avoid_suspects(&self, eligible: Vec<u64>, planned: Layout) -> (Vec<u64>, Layout) {
        let others: Vec<u64> =
            eligible.iter().copied().filter(|id| !self.retries.suspects.contains(id)).collect();
        let is_elsewhere =
            |id: &u64| self.retries.failed_lanes.values().all(|host| *host != self.host_of(*id));
        let elsewhere: Vec<u64> = others.iter().copied().filter(is_elsewhere).collect();
        let workers = [elsewhere, others]
            .into_iter()
            .find(|workers| workers.len() >= planned.stages as usize)
            .unwrap_or(eligible);
        let pipelines = planned.pipelines.min(workers.len() as u32 / planned.stages);
        (workers, Layout::new(pipelines, planned.stages))
    }

    /// Logs that worker `id` has been stuck at `stack` for `seconds`, and will exit after `timeout` seconds.
    pub(super) fn record_stall(&mut self, id: u64, (seconds, timeout): (f64, f64), stack: &str, now: f64) {
        let view = self.view();
        let Some(member) = self.members.get_mut(id) else { return };
        let lines: Vec<&str> = stack.lines().collect();
        let stack = lines[lines.len().saturating_sub(MAX_STACK_LINES)..].join("\n");
        let is_repeat = |last: &Stall| last.stack == stack && now - last.logged_at < STALL_LOG_INTERVAL_S;
        let last_logged = member.stall.take().filter(is_repeat).map(|last| last.logged_at);
        if last_logged.is_none() {
            let eviction = match timeout.is_finite() {
                true => format!(", and will be evicted after {timeout} s (timeout=)"),
                false => String::new(),
            };
            let host = &member.machine.host;
            let text =
                format!("worker {id} ({host}) has made no progress for {seconds:.0} s{eviction}:\n{stack}");
            self.events.push(Event::Remark { text });
        }
        // Allow half of the remaining time for a report that was delayed.
        let fatal_after = Some(now + (timeout - seconds) / 2.0);
        member.stall = Some(Stall { stack, view, logged_at: last_logged.unwrap_or(now), fatal_after });
    }

    /// Records the failure of a worker that hung. Workers that hang at the same time count as one attempt.
    ///
    /// # Errors
    /// Returns an error if the worker was retrying the step after an earlier hang.
    pub(super) fn record_hang(&mut self, member: &Member) -> Result<()> {
        let (Some(Stall { stack, view, .. }), host) = (&member.stall, &member.machine.host) else {
            return Ok(());
        };
        let this_hang = (host.clone(), self.view());
        let (first_host, evicted_in) = self.retries.hang.get_or_insert(this_hang);
        if *view <= *evicted_in {
            return Ok(());
        }
        let text = format!(
            "step {} hung on {first_host}, and again on {host}; fix the code or the data, or raise \
             timeout= if it is only slow:\n{stack}",
            self.steps
        );
        Err(self.give_up(text))
    }
}

impl Member {
    /// Returns whether a failure of this worker at time `now` is due to a hang.
    pub(super) fn has_hung(&self, now: f64) -> bool {
        self.stall.as_ref().and_then(|stall| stall.fatal_after).is_some_and(|time| now >= time)
    }
}
