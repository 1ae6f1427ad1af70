//! The signature of a built-in model's run, for comparison between hosts.

use super::input_files::checksum_of_input;
use crate::election::Signature;
use dunlin::Result;
use dunlin::data::{object_versions, source_files};
use dunlin::run::{Run, model_settings};
use dunlin::util::location::{is_remote, is_stdin_or_builtin};
use serde_json::json;
use std::path::Path;

impl Signature {
    /// Returns the signature of the flags, without reading any file.
    pub(super) fn from_flags(run: &Run) -> Signature {
        let mut signature = Signature::new("train");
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
            ("--from", json!(run.parent().map(|parent| parent.xxh3))),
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
        for (name, value) in model_settings(&run.settings).as_object().into_iter().flatten() {
            signature.insert(&format!("--set {name}"), value);
        }
        signature
    }

    /// Returns the signature of the flags, the run directory, and the input files or the versions of the input objects.
    /// Inputs that this host lacks are omitted, and so are local directories and patterns, of which hosts may hold
    /// different parts. Both are checked when the data is loaded.
    pub(super) fn with_data(run: &Run) -> Signature {
        let mut signature = Signature::from_flags(run);
        // Hosts may mount the shared disk at different paths.
        let directory = run.out.as_ref().map(|out| match out.to_string_lossy() {
            url if is_remote(&url) => url.trim_end_matches('/').to_owned(),
            _ => out.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        });
        signature.insert("--out", &json!(directory));
        for (name, source) in [("the training data", Some(&run.train)), ("the test data", run.test.as_ref())]
        {
            let objects = source.and_then(|source| object_versions(source).ok()).unwrap_or_default();
            if !objects.is_empty() {
                signature.insert(name, &json!(objects));
            }
            let source = source.filter(|source| names_files(source));
            let Some(Ok(files)) = source.map(|source| source_files(source, &run.read)) else { continue };
            if let Ok(checksums) =
                files.iter().map(|file| checksum_of_input(file)).collect::<Result<Vec<_>>>()
            {
                signature.insert(name, &json!(checksums));
            }
        }
        signature
    }
}

/// Returns whether `source` names only files on this host, whose contents a signature includes.
pub(super) fn names_files(source: &str) -> bool {
    source.lines().all(|line| Path::new(line).is_file())
}

/// Lists the options that determine the model and differ between two runs, if there are any.
pub fn differing_options(run: &Run, other: &Run) -> Option<String> {
    Signature::from_flags(run).differences(&Signature::from_flags(other))
}
