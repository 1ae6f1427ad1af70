//! The runtime's timeouts, grace periods and polling intervals.
//!
//! Users cannot configure them. Tests of the executable override them through an environment variable, such
//! as `DUNLIN_TEST_TIMEOUTS=settle=0.5,stop_grace=3`, whose keys are the fields of [`Timeouts`].

use dunlin::comm::Hosts;
use dunlin::{Error, Result};
use serde::Deserialize;

/// The environment variable with the overrides.
const OVERRIDES_VARIABLE: &str = "DUNLIN_TEST_TIMEOUTS";

/// A set of durations, all in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Timeouts {
    /// The minimum delay after the first Ctrl-C for another one to abort the process.
    pub(crate) abort_delay: f64,
    /// The time that a run has to stop if training has not started yet.
    pub(crate) startup_grace: f64,
    /// The time that a run has to finish its current step and start a checkpoint. Cloud providers allow 30
    /// seconds in total, or less.
    pub(crate) stop_grace: f64,
    /// The time without new arrivals after which a rendezvous completes with fewer than all ranks.
    pub(crate) settle: f64,
    /// The time after which a rendezvous starts logging its status.
    pub(crate) rendezvous_log_delay: f64,
    /// The time after which a leader that has stopped renewing its lease is replaced. etcd rounds it up to
    /// whole seconds.
    pub(crate) lease: f64,
    /// The interval between lease renewals, which must be below half of `lease`.
    pub(crate) lease_renewal: f64,
    /// The time after which an `--on-event` hook is killed.
    pub(crate) hook: f64,
    /// The time that a launcher's local children have to exit once the run has ended.
    pub(crate) child_exit_grace: f64,
    /// The time for which the other machines of a spot run watch the leader's script after training.
    pub(crate) script_end: f64,
    /// The time that remote ranks have to exit after rank 0.
    pub(crate) remote_exit_grace: f64,
    /// The delay before the first restart of a remote rank.
    pub(crate) restart_backoff: f64,
    /// The initial interval between downloads of remote checkpoints.
    pub(crate) download_interval: f64,
    /// The time without any data after which a command or transfer over SSH fails.
    pub(crate) ssh_stall: f64,
    /// The time that the test worker of `dunlin doctor --notice` has to exit.
    pub(crate) simulated_shutdown: f64,
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        Timeouts {
            abort_delay: 1.0,
            startup_grace: 3.0,
            stop_grace: 7.0,
            settle: Hosts::new(Vec::new()).return_within.as_secs_f64(),
            rendezvous_log_delay: 2.0,
            lease: 5.0,
            lease_renewal: 5.0 / 3.0,
            hook: 30.0,
            child_exit_grace: 10.0,
            script_end: 300.0,
            remote_exit_grace: 5.0,
            restart_backoff: 5.0,
            download_interval: 5.0,
            ssh_stall: 120.0,
            simulated_shutdown: 5.0,
        }
    }
}

impl Timeouts {
    /// Returns the defaults, with any overrides from the environment.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if an override is invalid.
    pub(crate) fn from_env() -> Result<Timeouts> {
        Timeouts::parse(&std::env::var(OVERRIDES_VARIABLE).unwrap_or_default())
    }

    fn parse(overrides: &str) -> Result<Timeouts> {
        let invalid = |reason: String| Error::Usage(format!("{OVERRIDES_VARIABLE}: {reason}"));
        let mut fields = serde_json::Map::new();
        for entry in overrides.split_terminator(',') {
            let (name, value) = entry.split_once('=').unwrap_or((entry, ""));
            let Some(seconds) = value.parse::<f64>().ok().filter(|value| *value > 0.0 && *value < 1e6) else {
                return Err(invalid(format!(
                    "invalid entry '{entry}'; expected NAME=SECONDS, above 0 and below 1e6"
                )));
            };
            fields.insert(name.into(), seconds.into());
        }
        serde_json::from_value(fields.into()).map_err(|error| invalid(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overrides_replace_only_the_named_defaults() {
        assert_eq!(Timeouts::parse("").unwrap(), Timeouts::default());
        let expected = Timeouts { settle: 0.5, hook: 2.0, ..Timeouts::default() };
        assert_eq!(Timeouts::parse("settle=0.5,hook=2").unwrap(), expected);
        for invalid in ["setle=1", "settle", "settle=0", "settle=nan"] {
            assert!(
                Timeouts::parse(invalid).unwrap_err().to_string().contains(OVERRIDES_VARIABLE),
                "{invalid}"
            );
        }
    }
}
