//! The run directory, which holds a run's configuration, events, checkpoints and model.

mod lock;

pub(crate) use lock::check_no_foreign_files;

use crate::console::log_line;
use crate::control::RunControl;
use dunlin::checkpoint::run_metadata::RunMetadata;
use dunlin::run::Run;
use dunlin::run::event::Event;
use dunlin::table::Params;
use dunlin::table::io::write_atomically;
use dunlin::train::Source;
use dunlin::{Error, Result, checkpoint};
use std::fs::File;
use std::io::{BufWriter, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// An open run directory. Only rank 0 has one.
pub(crate) struct RunDir {
    path: PathBuf,
    run: Run,
    /// The fingerprint of the training data.
    fingerprint: String,
    /// The event log. Its file lock excludes other writers while it is open.
    events: BufWriter<File>,
    /// Whether training has started. A run that is rejected earlier writes nothing.
    has_started: bool,
    /// Whether the directory already contained a run.
    had_previous_run: bool,
    /// The number of evaluations so far.
    evaluations: usize,
    checkpoints: usize,
    write_error_logged: bool,
}

impl RunDir {
    /// Creates the directory, or opens it to resume the run that it contains.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the directory contains a different run or unrelated files, and
    /// [`Error::Io`] if it cannot be written.
    pub(crate) fn open(path: &Path, run: &Run, source: &Source, control: &RunControl) -> Result<RunDir> {
        let fingerprint = source.fingerprint().to_string();
        let file = lock::acquire(path, run, &fingerprint, control)?;
        let had_previous_run = file.metadata().is_ok_and(|events| events.len() > 0) || checkpoint::any(path);
        Ok(RunDir {
            path: path.into(),
            run: run.clone(),
            fingerprint,
            events: BufWriter::new(file),
            has_started: false,
            had_previous_run,
            evaluations: 0,
            checkpoints: 0,
            write_error_logged: false,
        })
    }

    /// Appends an event. The start event also writes `run.json`, which marks the directory as used.
    pub(crate) fn record_event(&mut self, event: &Event) {
        self.has_started |= matches!(event, Event::Started { .. });
        self.evaluations += usize::from(matches!(event, Event::Evaluated { .. }));
        self.checkpoints += usize::from(matches!(event, Event::Checkpoint { .. }));
        if !self.has_started {
            return;
        }
        // Write `run.json` first, so that a reader who sees the start event can also read the configuration.
        let is_start = matches!(event, Event::Started { .. });
        let metadata_written = if is_start { self.write_metadata() } else { Ok(()) };
        let line = serde_json::to_string(event).unwrap_or_default();
        let context = || format!("cannot write {}", self.path.join("events.jsonl").display());
        let write_result = writeln!(self.events, "{line}").and_then(|()| self.events.flush());
        let write_result = metadata_written.and(write_result.map_err(Error::io(context())));
        if let (Err(error), false) = (write_result, self.write_error_logged) {
            self.write_error_logged = true; // a logging failure must not stop training; warn once
            log_line(&format!("dunlin: warning: {error}; training continues"));
        }
    }

    /// Records that the run ended with `error`. If it was rejected or diverged right away, the directory is
    /// released for a corrected run.
    pub(crate) fn record_failure(&mut self, error: &Error) {
        // Status 2 is invalid input and status 5 is divergence, which is detected by the second evaluation at
        // the latest.
        let failed_immediately =
            matches!(error.status(), 2 | 5) && self.evaluations <= 2 && self.checkpoints == 0;
        if !self.has_started || self.had_previous_run || !failed_immediately || self.check_exists().is_err() {
            return;
        }
        self.has_started = false;
        // Keep the events for diagnosis until the next run starts here.
        let _ = std::fs::remove_file(self.path.join("run.json")); // the next run reports any leftover file
    }

    /// Checks that the directory still exists. Writes to a deleted file succeed, so the run would otherwise
    /// lose its output silently.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the directory was deleted, moved or replaced.
    pub(crate) fn check_exists(&self) -> Result<()> {
        let events = self.path.join("events.jsonl");
        let deleted_error = || {
            let text = "it was deleted or moved during the run";
            Err(std::io::Error::new(ErrorKind::NotFound, text))
        };
        let result = match (std::fs::metadata(&events), self.events.get_ref().metadata()) {
            (Ok(on_disk), Ok(opened)) if (on_disk.dev(), on_disk.ino()) == (opened.dev(), opened.ino()) => {
                Ok(())
            }
            (Err(error), _) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => deleted_error(),
        };
        result.map_err(Error::io(format!("cannot continue writing {}", events.display())))
    }

    fn write_metadata(&self) -> Result<()> {
        let metadata = RunMetadata::new(&self.run, &self.fingerprint);
        let json = serde_json::to_vec_pretty(&metadata).map_err(|error| Error::Damaged(error.to_string()))?;
        write_atomically(&self.path.join("run.json"), &json)
    }

    /// Saves the model, and its human-readable files if `exports` is set.
    pub(crate) fn save_model(
        &mut self,
        params: Option<&Params>,
        source: &Source,
        exports: bool,
    ) -> Result<()> {
        dunlin_models::find(&self.run.model)?.save_with_exports(
            &self.path,
            &self.run,
            (source.shape(), source.compact_names(), source.schema()),
            params,
            exports && (params.is_some() || !self.run.has_memory_limit()),
        )
    }
}

/// Returns whether the directory `out` contains a run.
pub(crate) fn contains_run(out: &Path) -> bool {
    ["events.jsonl", "run.json", "model.json", "checkpoints"].iter().any(|name| out.join(name).exists())
}
