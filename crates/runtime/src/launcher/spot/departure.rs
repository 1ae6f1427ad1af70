//! Decides whether a machine that has left a run may report success.
//!
//! Schedulers take exit code 0 for a completed job. A machine therefore reports it only if the run has
//! finished, or if the run's leader still accepts connections after every local process has exited. By
//! induction, the last machine to leave an incomplete run reports an interruption.

use crate::election::candidate::Status;
use crate::election::{Elector, LauncherCampaign};
use dunlin::comm::rendezvous::hosts::probe;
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
        Some(Some(Status::Leader(leader))) => {
            probe(LauncherCampaign::liveness_address(&leader.address)).is_ok()
        }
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
