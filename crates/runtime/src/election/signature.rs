//! The signature that tells one job from another.

use dunlin::table::io::checksum;
use dunlin::{Error, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// A digest of each option that determines a job's result, keyed by the name that error messages use.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Signature(BTreeMap<String, String>);

impl Signature {
    /// Returns the signature of `command`, without any options.
    pub(crate) fn new(command: &str) -> Signature {
        let mut signature = Signature(BTreeMap::new());
        signature.insert("the command", &command.into());
        signature
    }

    pub(crate) fn insert(&mut self, name: &str, value: &Value) {
        self.0.insert(name.into(), checksum(value.to_string().as_bytes()));
    }

    /// Lists the options that both signatures have with different values, if there are any.
    pub(crate) fn differences(&self, other: &Signature) -> Option<String> {
        let differs = |name: &&str| other.0.get(*name).is_some_and(|digest| *digest != self.0[*name]);
        let names: Vec<&str> = self.0.keys().map(String::as_str).filter(differs).collect();
        (!names.is_empty()).then(|| names.join(", "))
    }

    /// Fails if this worker's signature differs from that of the `active` run, which the worker would then
    /// change by becoming its leader.
    pub(crate) fn check(&self, active: &Signature) -> Result<()> {
        let Some(names) = self.differences(active) else { return Ok(()) };
        Err(Error::Usage(format!(
            "this worker differs from the active run in {names}; with --coordinator any worker can become the \
             leader, so use the same command and files on every host, or end the coordinator's URL with \
             another name to start a separate run"
        )))
    }
}
