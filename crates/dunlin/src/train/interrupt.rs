//! Handling of stop requests.
//!
//! Once all lanes finish their current clock, the run is checkpointed and only then evaluated. The requester
//! may not be able to wait long: cloud providers preempt an instance about 30 seconds after the preemption
//! notice. A run therefore checkpoints before long clocks and evaluations (`train/checkpointing.rs`), and a
//! signal handler can call [`try_abandon_run`] to abandon a clock that takes too long, losing only that
//! clock.

use super::state::TrainingState;
use crate::checkpoint::{self, Manifest, Position};
use crate::run::Run;
use dunlin_os::sync::lock;
use dunlin_store::RunWriter;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// Set when the user interrupts the process. All ranks then end the run after their current clock.
pub static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// A shareable handle that stops one run after its current clock. [`INTERRUPTED`] stops all runs in the
/// process.
///
/// # Examples
/// ```
/// use dunlin::train::StopToken;
/// let token = StopToken::default();
/// let other = token.clone();
/// std::thread::spawn(move || other.stop()).join().unwrap();
/// assert!(token.is_stopped());
/// ```
#[derive(Clone, Debug, Default)]
pub struct StopToken(Arc<AtomicBool>);

impl StopToken {
    /// Requests that the run stop.
    pub fn stop(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Returns whether a stop was requested for this run or for the whole process.
    pub fn is_stopped(&self) -> bool {
        self.0.load(Ordering::Relaxed) || INTERRUPTED.load(Ordering::Relaxed)
    }
}

/// Set while workers are waiting to join. The run is checkpointed after its current clock and ends on all
/// ranks with [`RankFailure::JOINING`](dunlin_comm::RankFailure::JOINING), so that it can restart with the
/// new workers.
pub static JOINING: AtomicBool = AtomicBool::new(false);

/// The phase of the run in this process.
static PHASE: Mutex<Phase> = Mutex::new(Phase::NotStarted);

enum Phase {
    NotStarted,
    Training(Box<SavedProgress>),
    Finished,
}

/// The state that would remain if the run were abandoned now.
struct SavedProgress {
    run_dir: Option<PathBuf>,
    run_writer: Option<RunWriter>,
    /// Whether periodic checkpoints are enabled, so that the last one is recent.
    has_periodic_checkpoints: bool,
    /// On rank 0: the manifest of the initial checkpoint, which can be written at any time.
    initial_manifest: Option<Manifest>,
    /// The latest complete checkpoint.
    last_checkpoint: Option<Position>,
    /// Whether the final state is already being saved.
    is_saving: bool,
}

fn phase() -> MutexGuard<'static, Phase> {
    lock(&PHASE)
}

/// Returns whether training has started in this process.
pub fn has_training_started() -> bool {
    !matches!(*phase(), Phase::NotStarted)
}

/// Decides whether to abandon a run that has not stopped within a few seconds of the request.
///
/// Returns `None` if the caller should keep waiting, because the run is being saved or has no periodic
/// checkpoints to fall back on. Otherwise returns a message for the user, and the process may exit
/// immediately. If the run has a directory, it then contains a checkpoint to resume from.
pub fn try_abandon_run() -> Option<String> {
    let phase = phase();
    let Phase::Training(progress) = &*phase else { return None };
    let SavedProgress {
        run_dir,
        run_writer,
        has_periodic_checkpoints,
        initial_manifest,
        last_checkpoint,
        is_saving,
    } = &**progress;
    if *is_saving {
        return None;
    }
    let Some(run_dir) = run_dir else {
        return Some("interrupted; nothing was saved because --out is not set".into());
    };
    if !has_periodic_checkpoints {
        return None;
    }
    let Some(initial_manifest) = initial_manifest else {
        let run_dir = run_dir.display();
        return Some(format!(
            "interrupted; abandoned a long-running clock; resume with --out {run_dir} --resume"
        ));
    };
    if last_checkpoint.is_none()
        && let Err(error) = checkpoint::write_start(run_dir, run_writer.clone(), initial_manifest)
    {
        return Some(format!("interrupted; there is no checkpoint: {error}"));
    }
    let position = last_checkpoint.unwrap_or_default().describe();
    let run_dir = run_dir.display();
    Some(format!(
        "interrupted after {position}; abandoned a long-running clock that started later; resume with --out \
         {run_dir} --resume"
    ))
}

/// A guard that publishes the state of a run for [`try_abandon_run`] while it trains.
pub(super) struct InterruptGuard {
    is_registered: bool,
}

impl InterruptGuard {
    /// Registers the run, unless all ranks share one process and this is not rank 0. `checkpoint` is the
    /// position of the latest complete checkpoint.
    pub(super) fn begin(state: &TrainingState, checkpoint: Option<Position>) -> InterruptGuard {
        let (run, rank) = (state.run, state.comm.rank());
        let is_registered = rank == 0 || !state.comm.locality().is_one_process();
        if is_registered {
            let initial_manifest = || {
                Manifest::new(
                    run,
                    &state.source.fingerprint,
                    Position::default(),
                    state.plan.clocks_per_epoch,
                )
            };
            *phase() = Phase::Training(Box::new(SavedProgress {
                run_dir: run.out.clone(),
                run_writer: state.observer.run_writer(),
                has_periodic_checkpoints: writes_periodic_checkpoints(run),
                initial_manifest: (rank == 0).then(initial_manifest),
                last_checkpoint: checkpoint,
                is_saving: false,
            }));
        }
        InterruptGuard { is_registered }
    }

    /// Records that the final state is being saved.
    pub(super) fn mark_saving() {
        if let Phase::Training(progress) = &mut *phase() {
            progress.is_saving = true;
        }
    }

    /// Records that the checkpoint at `position` is complete.
    pub(super) fn record_checkpoint(position: Position) {
        if let Phase::Training(progress) = &mut *phase() {
            progress.last_checkpoint = Some(position);
        }
    }
}

impl Drop for InterruptGuard {
    fn drop(&mut self) {
        if self.is_registered {
            *phase() = Phase::Finished;
        }
    }
}

/// Returns whether `run` writes periodic checkpoints.
fn writes_periodic_checkpoints(run: &Run) -> bool {
    run.out.is_some() && run.checkpoint.seconds.is_some()
}
