//! The log of a search, from which it is resumed. The first line describes the search, and each further line is a trial.

use super::Trial;
use crate::run_dir::{TRIALS, check_no_foreign_files, contains_run};
use dunlin::checkpoint::try_last;
use dunlin::run::Run;
use dunlin::{Error, Result};
use dunlin_store::{EventFile, RunReader, Store};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::path::Path;

const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Header {
    format: u32,
    /// The options that determine the result of a trial, by the names under which differences are reported.
    search: Value,
}

/// The trials of earlier attempts, and the file to which new ones are appended if there is a run directory.
#[derive(Debug, Default)]
pub(super) struct TrialLog {
    file: Option<EventFile>,
    earlier: Vec<Trial>,
}

impl TrialLog {
    /// Checks that `run` may start or resume a search in `out`.
    pub(super) fn check(out: &Path, run: &Run) -> Result<()> {
        let has_search = EventFile::exists(&Store::open(out)?, TRIALS)?;
        let is_finished = RunReader::open(out)?.contains("model.json")? && try_last(out)?.is_none();
        let problem = match (has_search, contains_run(out)) {
            (true, _) if is_finished => "a finished search and its model;",
            (true, _) if !run.resume => "a search; continue it with --resume, or",
            (false, true) => "a run;",
            (true, true) => return Ok(()),
            (_, false) => return check_no_foreign_files(out, run),
        };
        Err(Error::Usage(format!(
            "{}: this directory already contains {problem} choose another directory with --out",
            out.display()
        )))
    }

    /// Locks the log of `run` and reads its trials, which must belong to the same `search`.
    pub(super) fn open(run: &Run, search: Value) -> Result<TrialLog> {
        let Some(out) = &run.out else { return Ok(TrialLog::default()) };
        let store = Store::open(out)?;
        let path = store.locate(TRIALS).display().to_string();
        let file = EventFile::open(&store, TRIALS)?.ok_or_else(|| {
            Error::Usage(format!(
                "{path}: another search is writing here; wait for it, or choose another --out"
            ))
        })?;
        let text = EventFile::read(&store, TRIALS)?.unwrap_or_default();
        let mut lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        let Some(header) = lines.next() else {
            file.append(&serde_json::json!(Header { format: FORMAT, search }).to_string())?;
            return Ok(TrialLog { file: Some(file), earlier: Vec::new() });
        };
        let header = serde_json::from_slice::<Header>(header).ok().filter(|header| header.format == FORMAT);
        let header = header.ok_or_else(|| {
            Error::Usage(format!("{path}: this is not a search log of format {FORMAT}; choose another --out"))
        })?;
        let mut options = search.as_object().into_iter().flatten();
        if let Some((option, _)) = options.find(|(option, value)| header.search.get(option) != Some(value)) {
            return Err(Error::Usage(format!(
                "--resume: {option} differs from that of the search in {path}; repeat the original options, or choose \
                 another directory with --out"
            )));
        }
        // A killed process may have left half a line. That trial is repeated.
        let trials = lines.filter_map(|line| serde_json::from_slice::<Trial>(line).ok());
        let earlier = trials.filter(|trial| trial.score.is_some() != trial.error.is_some()).collect();
        Ok(TrialLog { file: Some(file), earlier })
    }

    /// Returns the earlier trial with these settings and this maximum number of epochs.
    pub(super) fn find(&self, settings: &Map<String, Value>, budget: usize) -> Option<Trial> {
        self.earlier.iter().find(|trial| trial.budget == budget && trial.settings == *settings).cloned()
    }

    pub(super) fn append(&self, trial: &Trial) -> Result<()> {
        self.file.iter().try_for_each(|file| file.append(&serde_json::json!(trial).to_string()))
    }
}
