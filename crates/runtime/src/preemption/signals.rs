//! Schedulers that announce termination with a signal: Kubernetes and Slurm. Neither reports its grace
//! period.
//!
//! Kubernetes sends `SIGTERM` to the container's first process, and `SIGKILL` after
//! `terminationGracePeriodSeconds` (30 by default):
//! <https://kubernetes.io/docs/concepts/workloads/pods/pod-termination/>
//!
//! Slurm sends `SIGTERM` when a job is preempted or reaches its time limit, and `SIGKILL` after `GraceTime`
//! or `KillWait`. `sbatch --signal=USR1@120` requests an earlier `SIGUSR1`, which is sent on preemption only
//! if the cluster is configured for it: <https://slurm.schedmd.com/preempt.html>,
//! <https://slurm.schedmd.com/sbatch.html>

use super::client::PollError;
use super::{Poller, Preemption, Provider, Status};
use dunlin::{Error, Result};
use signal_hook::consts::{SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;
use std::time::Duration;

pub(super) const KUBERNETES: Provider = Provider {
    name: "kubernetes",
    address: None,
    notice_seconds: 30.0,
    poll_interval: POLL_INTERVAL,
    hint: "",
    new_poller: |_| subscribe(&[SIGTERM], "Kubernetes is terminating this pod"),
};

pub(super) const SLURM: Provider = Provider {
    name: "slurm",
    address: None,
    notice_seconds: 30.0,
    poll_interval: POLL_INTERVAL,
    hint: "",
    new_poller: |_| subscribe(&[SIGTERM, SIGUSR1], "Slurm is terminating this job"),
};

/// The time between checks for pending signals. It is short because the check is cheap.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct SignalPoller {
    signals: Signals,
    reason: &'static str,
    received: bool,
}

fn subscribe(signals: &[i32], reason: &'static str) -> Result<Box<dyn Poller>> {
    let signals = Signals::new(signals).map_err(Error::io("cannot install signal handlers"))?;
    Ok(Box::new(SignalPoller { signals, reason, received: false }))
}

impl Poller for SignalPoller {
    fn poll(&mut self) -> std::result::Result<Status, PollError> {
        self.received |= self.signals.pending().count() > 0;
        let preemption = self.received.then(|| Preemption { time: None, reason: self.reason.into() });
        Ok(Status { preemption, risk_reason: None })
    }
}
