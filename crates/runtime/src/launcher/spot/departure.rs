//! Decides whether a machine whose processes have exited may report success.
//!
//! Schedulers take exit code 0 for a completed job. A machine therefore reports it only if the run has
//! finished, or if the run's leader still accepts connections after every local process has exited. By
//! induction, the last machine to leave an incomplete run reports an interruption.

use crate::election::candidate::Status;
use crate::election::{Elector, LauncherCampaign};
use crate::timeouts::Timeouts;
use dunlin::comm::rendezvous::hosts::probe;
use dunlin::comm::session::Leader;
use dunlin::comm::time::{Clock, sleep};
use dunlin::{Error, Result};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits up to `timeout` seconds for proof that the run has finished or continues. `elector` or else
/// `joined_address` identifies its leader. With neither, the leader was on this machine, and its own exit
/// code applies.
///
/// # Errors
/// Returns [`Error::Interrupted`] if there is no such proof.
pub(super) fn check_run_continues(
    elector: Option<&Elector>,
    joined_address: Option<&str>,
    timeout: f64,
) -> Result<()> {
    let has_proof = || match elector.map(Elector::observe) {
        None => joined_address.is_none_or(|address| probe(address).is_ok()),
        Some(Some(Status::Leader(leader))) => is_alive(&leader),
        Some(status) => status == Some(Status::Finished),
    };
    let clock = Clock::start();
    while !has_proof() {
        if clock.now().seconds() > timeout {
            return Err(Error::Interrupted(
                "training is incomplete, and no other machine is known to continue it; run the same command \
                 again to resume"
                    .into(),
            ));
        }
        sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Watches the leader's machine while its script saves the trained model, because schedulers may end a job
/// when one machine succeeds.
/// Returns once the script has exited, `should_leave` holds, or `timeouts.script_end` has passed.
///
/// # Errors
/// Returns [`Error::Interrupted`] if the script has failed, or if its machine has and no other has taken over.
pub(super) fn await_script_end(
    elector: &Elector,
    timeouts: Timeouts,
    should_leave: impl Fn() -> bool,
) -> Result<()> {
    let incomplete =
        |cause: &str| Err(Error::Interrupted(format!("{cause}; run the same command again to resume")));
    let (clock, mut since_contact) = (Clock::start(), Clock::start());
    while clock.now().seconds() < timeouts.script_end && !should_leave() {
        match elector.observe() {
            // The leader's machine may already have started the next job.
            Some(Status::Finished | Status::Contested) => break,
            Some(Status::Stopped) => return incomplete("the leader's script has failed or was interrupted"),
            Some(Status::Leader(leader)) if is_alive(&leader) => since_contact = Clock::start(),
            Some(_) if since_contact.now().seconds() > timeouts.lease => {
                return incomplete("the leader's machine failed after training, before its script had ended");
            }
            _ => {}
        }
        sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns whether the launcher on the machine of `leader` accepts connections.
fn is_alive(leader: &Leader) -> bool {
    probe(LauncherCampaign::liveness_address(&leader.address)).is_ok()
}
