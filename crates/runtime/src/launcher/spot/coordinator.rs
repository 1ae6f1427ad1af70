//! The launcher's choice of a coordinator, and the job that it enters in the election.

use super::SpotLauncher;
use crate::console::log_line;
use crate::control::RunControl;
use crate::election::{ADVERTISE_VARIABLE, Coordinator, Elector, Signature, Verdict};
use crate::launcher::arguments::flag_value;
use crate::timeouts::Timeouts;
use dunlin::comm::rendezvous::hosts::DEFAULT_HEARTBEAT_TIMEOUT;
use dunlin::table::io::checksum;
use dunlin::{Error, Result};
use serde_json::json;
use std::path::Path;
use std::sync::Arc;

impl SpotLauncher {
    /// Returns this launcher with the bucket of `train --out URL` as its coordinator, unless the user has
    /// said how the machines find each other.
    pub(super) fn with_default_coordinator(&self) -> Result<SpotLauncher> {
        let mut launcher = self.clone();
        let is_unset = self.coordinator.is_none() && self.listen.is_none() && self.join.is_none();
        if is_unset && self.is_built_in_model() {
            launcher.coordinator = flag_value(&self.command, "--out").filter(|out| dunlin_store::is_url(out));
            // Without a token, only this machine can take part.
            let is_private = self.token()?.is_empty() && !self.insecure;
            if launcher.coordinator.is_some() && is_private && std::env::var_os(ADVERTISE_VARIABLE).is_none()
            {
                launcher.advertise_address.get_or_insert("127.0.0.1".into());
            }
        }
        if launcher.coordinator.is_none() && self.advertise_address.is_some() {
            return Err(Error::Usage(
                "--advertise-address requires --coordinator; without one, use --listen".into(),
            ));
        }
        Ok(launcher)
    }

    /// Returns the coordinator. A run without an explicit name is identified by its command.
    pub(super) fn coordinator(&self) -> Result<Option<Coordinator>> {
        let Some(url) = &self.coordinator else { return Ok(None) };
        Ok(Some(Coordinator::parse(url, &self.command.join(" "))?.advertise(self.advertise_address.clone())))
    }

    /// Contacts the coordinator, if there is one. With `train`, the launcher only observes the election, and
    /// its workers compare their options with those of the run.
    pub(super) fn enter_election(&self, timeouts: Timeouts) -> Result<Option<Arc<Elector>>> {
        let Some(coordinator) = self.coordinator()? else { return Ok(None) };
        let is_candidate = !self.is_built_in_model();
        let signature = if is_candidate { program_signature(&self.command) } else { Signature::new("train") };
        coordinator
            .enter(signature, DEFAULT_HEARTBEAT_TIMEOUT, is_candidate, &RunControl::new(timeouts))
            .map(Some)
    }

    /// Returns the exit code of a machine that will never find a leader.
    pub(super) fn apply_verdict(&self, verdict: Verdict) -> Result<i32> {
        let Verdict::Rejected(error) = verdict else {
            self.coordinator()?.iter().for_each(|coordinator| log_line(&coordinator.finished_message()));
            return Ok(0);
        };
        Err(error)
    }
}

/// Returns the signature of a command that runs a program. Python scripts are compared by content.
fn program_signature(command: &[String]) -> Signature {
    let (working_dir, home) = (std::env::current_dir().ok(), std::env::home_dir());
    let arguments = command
        .iter()
        .skip(1)
        .map(|argument| portable_argument(argument, working_dir.as_deref(), home.as_deref()));
    let scripts = command.iter().filter(|argument| argument.ends_with(".py"));
    let checksums: Vec<_> =
        scripts.map(|script| std::fs::read(script).ok().map(|text| checksum(&text))).collect();
    let mut signature = Signature::new("a program");
    signature.insert("the program's arguments", &json!(arguments.collect::<Vec<_>>()));
    signature.insert("the script", &json!(checksums));
    signature
}

/// Returns an argument without the parts that may differ between hosts: the directory of a script, the working directory
/// and the home directory. Other directories may select the data or the output, so they distinguish jobs.
fn portable_argument(argument: &str, working_dir: Option<&Path>, home: Option<&Path>) -> String {
    if argument.ends_with(".py") {
        return argument.rsplit('/').next().unwrap_or(argument).into();
    }
    let start = if argument.starts_with('/') { 0 } else { argument.find('=').map_or(0, |index| index + 1) };
    let (name, value) = argument.split_at(start);
    let below = |directory: Option<&Path>| Path::new(value).strip_prefix(directory?).ok();
    match (below(working_dir).or(below(Some(Path::new(".")))), below(home)) {
        (Some(path), _) => format!("{name}{}", path.display()),
        (None, Some(path)) => format!("{name}~/{}", path.display()),
        (None, None) => argument.trim_end_matches('/').into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_directories_of_a_host_are_left_out_of_an_argument() {
        for (argument, expected) in [
            ("/opt/code/train.py", "train.py"),
            ("--out=/home/me/job/seed1/run/", "--out=seed1/run"),
            ("./seed1/run", "seed1/run"),
            ("/home/me/data/fold=1/x", "~/data/fold=1/x"),
            ("s3://bucket/seed1/run/", "s3://bucket/seed1/run"),
            ("/data/fold1/x", "/data/fold1/x"),
        ] {
            assert_eq!(
                portable_argument(argument, Some("/home/me/job".as_ref()), Some("/home/me".as_ref())),
                expected
            );
        }
    }
}
