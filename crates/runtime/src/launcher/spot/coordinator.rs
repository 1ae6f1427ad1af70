//! The launcher's choice of a coordinator, and the job that it enters in the election.

use super::SpotLauncher;
use crate::console::log_line;
use crate::control::RunControl;
use crate::election::{ADVERTISE_VARIABLE, Coordinator, Elector, Signature, Verdict};
use crate::launcher::process::flag_value;
use crate::timeouts::Timeouts;
use dunlin::comm::rendezvous::hosts::DEFAULT_HEARTBEAT_TIMEOUT;
use dunlin::table::io::checksum;
use dunlin::{Error, Result};
use serde_json::json;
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

/// Returns the signature of a command that runs a program. Directories are left out because they may differ
/// between hosts, and Python scripts are compared by content.
fn program_signature(command: &[String]) -> Signature {
    let file_name = |argument: &String| argument.trim_end_matches('/').rsplit('/').next().map(String::from);
    let scripts = command.iter().filter(|argument| argument.ends_with(".py"));
    let checksums: Vec<_> =
        scripts.map(|script| std::fs::read(script).ok().map(|text| checksum(&text))).collect();
    let mut signature = Signature::new("a program");
    signature
        .insert("the program's arguments", &json!(command.iter().skip(1).map(file_name).collect::<Vec<_>>()));
    signature.insert("the script", &json!(checksums));
    signature
}
