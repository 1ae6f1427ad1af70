//! Digests of everything that determines a run's result, for comparison between hosts.

use super::input_files::checksum_of_input;
use dunlin::data::source_files;
use dunlin::run::Run;
use dunlin::table::io::checksum;
use dunlin::util::location::{is_remote, is_stdin_or_builtin};
use dunlin::{Error, Result};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;

/// A digest for each option, keyed by the name that error messages use.
pub(crate) struct Signature(BTreeMap<String, String>);

impl Signature {
    /// Returns the signature of the flags, without reading any file.
    pub(super) fn from_flags(run: &Run) -> Signature {
        let mut signature = Signature(BTreeMap::new());
        // Files are compared by content, since their paths may differ between hosts. URLs do not.
        let host_independent_name = |source: &String| {
            if is_stdin_or_builtin(source) || source.lines().all(is_remote) {
                source.clone()
            } else {
                String::new()
            }
        };
        for (name, value) in [
            ("the model", json!(run.model)),
            ("--train", json!(host_independent_name(&run.train))),
            ("--test", json!(run.test.as_ref().map(host_independent_name))),
            ("the data options", json!(run.read)),
            ("--validation", json!(run.validation)),
            ("--lanes", json!(run.lanes)),
            ("--seed", json!(run.seed)),
            ("--strategy", json!(run.strategy)),
            ("--transfer", json!(run.transfer)),
            ("--clocks-per-epoch", json!(run.clocks_per_epoch)),
            ("--eval-every", json!(run.eval_every)),
            ("--epochs", json!(run.stop.epochs)),
            ("--until", json!(run.stop.until)),
            ("--seconds", json!(run.stop.seconds)),
            ("--patience", json!(run.patience)),
            ("--keep", json!(run.keep)),
        ] {
            signature.insert(name, &value);
        }
        for (name, value) in run.settings.as_object().into_iter().flatten() {
            signature.insert(&format!("--set {name}"), value);
        }
        signature
    }

    /// Returns the signature of the flags, the run directory and the input files. Inputs that this host lacks
    /// are omitted, and so are directories and patterns, of which hosts may hold different parts. Both are checked
    /// when the data is loaded.
    pub(crate) fn with_data(run: &Run) -> Signature {
        let mut signature = Signature::from_flags(run);
        // Hosts may mount the shared disk at different paths.
        let directory = run.out.as_ref().map(|out| out.file_name().unwrap_or_default().to_string_lossy());
        signature.insert("--out", &json!(directory));
        for (name, source) in [("the training data", Some(&run.train)), ("the test data", run.test.as_ref())]
        {
            let source = source.filter(|source| source.lines().all(|line| Path::new(line).is_file()));
            let Some(Ok(files)) = source.map(|source| source_files(source, &run.read)) else { continue };
            if let Ok(checksums) =
                files.iter().map(|file| checksum_of_input(file)).collect::<Result<Vec<_>>>()
            {
                signature.insert(name, &json!(checksums));
            }
        }
        signature
    }

    fn insert(&mut self, name: &str, value: &Value) {
        self.0.insert(name.into(), checksum(value.to_string().as_bytes()));
    }

    pub(crate) fn encode(&self) -> String {
        json!(self.0).to_string()
    }

    /// Lists the options that both signatures have with different values, if there are any.
    pub(super) fn differences(&self, other: &Signature) -> Option<String> {
        let differs = |name: &&str| other.0.get(*name).is_some_and(|digest| *digest != self.0[*name]);
        let names: Vec<&str> = self.0.keys().map(String::as_str).filter(differs).collect();
        (!names.is_empty()).then(|| names.join(", "))
    }

    /// Fails if this worker's signature differs from that of the `active` run, which the worker would then
    /// change by becoming its leader.
    pub(super) fn check(&self, active: &Signature) -> Result<()> {
        let Some(names) = self.differences(active) else { return Ok(()) };
        Err(Error::Usage(format!(
            "this worker differs from the active run in {names}; with --coordinator any worker can become the leader, so use the \
             same command and files on every host, or name a separate run with etcd://HOST:PORT/NAME"
        )))
    }

    /// Runs [`Signature::check`] against the output of [`Signature::encode`].
    pub(crate) fn check_encoded(&self, active: &str) -> Result<()> {
        let invalid = |error| Error::Damaged(format!("the run's signature in etcd is invalid: {error}"));
        self.check(&Signature(serde_json::from_str(active).map_err(invalid)?))
    }
}
