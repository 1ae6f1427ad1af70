//! The run directory, which holds a run's configuration, events, checkpoints and model. It is local or in a bucket.

mod lock;
pub(crate) mod origin;
mod sharing;

pub(crate) use lock::check_no_foreign_files;
pub(crate) use sharing::check_shared;

use crate::console::log_line;
use crate::control::RunControl;
use crate::loading::{LoadingMode, Manifests};
use crate::output_paths::invalid_out_dir;
use dunlin::checkpoint::run_metadata::RunMetadata;
use dunlin::data::TrainingPairs;
use dunlin::evaluation::RunEvaluation;
use dunlin::run::Run;
use dunlin::run::event::Event;
use dunlin::table::Params;
use dunlin::table::io::write_atomically;
use dunlin::train::Source;
use dunlin::{Error, Result, checkpoint};
use dunlin_os::temp_dir::TempDir;
use dunlin_report::format::{file_list, plural};
use dunlin_store::{EventFile, RunWriter, Staged, Store};
use std::path::{Path, PathBuf};

/// The log of a search, which will train its best candidate in the directory.
pub(crate) const TRIALS: &str = "trials.jsonl";
/// The directory with the record of a job on remote hosts, whose download will replace the run.
pub(crate) const RECORD_DIR: &str = ".dunlin-job";
/// The name of that record.
pub(crate) const RECORD_FILE: &str = "job.json";
const EVENTS: &str = "events.jsonl";
const METADATA: &str = "run.json";
/// The main file of the model, which is installed last.
const CARD: &str = "model.json";

/// An open run directory. Only rank 0 has one.
pub(crate) struct RunDir {
    writer: RunWriter,
    run: Run,
    /// The fingerprint of the training data.
    fingerprint: String,
    training_pairs: Option<TrainingPairs>,
    test_files: usize,
    /// The input files, if the run has a coordinator.
    manifests: Option<Manifests>,
    events: EventFile,
    /// The model that is being saved.
    model: Option<ModelDraft>,
    /// Its evaluation on the held-out data.
    pub(crate) evaluation: Option<RunEvaluation>,
    /// Whether training has started. A run that is rejected earlier writes nothing.
    has_started: bool,
    has_metadata: bool,
    /// Whether the directory already contained a run.
    had_previous_run: bool,
    /// The number of evaluations so far.
    evaluations: usize,
    checkpoints: usize,
    write_error_logged: bool,
}

/// The files of a model before they are committed.
struct ModelDraft {
    staged: Staged,
    /// The directory in which the files are written before they are uploaded, if the run is in a bucket.
    spool: Option<TempDir>,
}

impl ModelDraft {
    fn new(writer: &RunWriter) -> Result<ModelDraft> {
        let spool = writer.store().local_dir().is_none().then(|| TempDir::new("model")).transpose()?;
        Ok(ModelDraft { staged: writer.stage_files(CARD)?, spool })
    }

    fn dir(&self) -> &Path {
        self.spool.as_ref().map_or(self.staged.store().location(), TempDir::path)
    }

    fn commit(self, writer: &RunWriter) -> Result<()> {
        if let Some(spool) = &self.spool {
            for name in Store::open(spool.path())?.list("")? {
                self.staged.store().upload_file(&name, &spool.path().join(&name))?;
            }
        }
        writer.commit(self.staged)
    }
}

impl RunDir {
    /// Creates the directory, or opens it to resume the run that it contains, and fences its previous leader.
    /// `previous` is the writer of this process's previous attempt.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the directory contains a different run or unrelated files, and an error if it cannot
    /// be written. Without an election, a process that has been deposed does not take the run back.
    pub(crate) fn open(
        path: &Path,
        run: &Run,
        source: &Source,
        control: &RunControl,
        previous: Option<&RunWriter>,
    ) -> Result<RunDir> {
        let (store, fingerprint) = (Store::open(path)?, source.fingerprint().to_string());
        previous.filter(|_| !control.has_election()).map_or(Ok(()), RunWriter::check)?;
        let (writer, events, had_previous_run) = lock::acquire(&store, run, &fingerprint, control)
            .map_err(|error| invalid_out_dir(path, error))?;
        let mode = control.has_election().then(|| control.validation().loading_mode.clone()).flatten();
        let test_files = source.test_files();
        if had_previous_run && test_files > 0 {
            warn_about_lost_test_files(path, run, test_files);
        }
        Ok(RunDir {
            writer: writer.map_or_else(|| RunWriter::take_over(&store, checkpoint::SERIES), Ok)?,
            run: run.clone(),
            fingerprint,
            training_pairs: source.training_pairs(),
            test_files,
            manifests: mode.and_then(LoadingMode::into_manifests),
            events,
            model: None,
            evaluation: None,
            has_started: false,
            has_metadata: false,
            had_previous_run,
            evaluations: 0,
            checkpoints: 0,
            write_error_logged: false,
        })
    }

    pub(crate) fn writer(&self) -> &RunWriter {
        &self.writer
    }

    /// Returns whether the directory contained a run when it was opened.
    pub(crate) fn had_previous_run(&self) -> bool {
        self.had_previous_run
    }

    /// Appends an event, serialized as `line`. The start event also writes `run.json`, which marks the directory as used.
    pub(crate) fn record_event(&mut self, event: &Event, line: &str) {
        self.has_started |= matches!(event, Event::Started { .. });
        self.evaluations += usize::from(matches!(event, Event::Evaluated { .. }));
        self.checkpoints += usize::from(matches!(event, Event::Checkpoint { .. }));
        if !self.has_started {
            return;
        }
        // Write `run.json` first, so that a reader who sees the start event can also read the configuration. After a
        // failure, it is retried whenever the storage is known to work.
        let is_milestone =
            matches!(event, Event::Started { .. } | Event::Checkpoint { .. } | Event::Ended { .. });
        let metadata_written = if is_milestone { self.write_metadata() } else { Ok(()) };
        let appended = self.events.append(line);
        let flushed = if matches!(event, Event::Ended { .. }) { self.events.flush() } else { Ok(()) };
        // A logging failure must not stop training. A deposed leader stops at its next check or commit.
        if let Err(error) = metadata_written.and(appended).and(flushed)
            && !error.is_deposed()
            && self.check().is_ok()
            && !std::mem::replace(&mut self.write_error_logged, true)
        {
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
        if !self.has_started || self.had_previous_run || !failed_immediately || self.check().is_err() {
            return;
        }
        self.has_started = false;
        // Keep the events for diagnosis until the next run starts here.
        let _ = self.writer.remove(METADATA); // the next run reports any leftover file
    }

    /// Checks that this process still writes the directory. This never waits for a bucket.
    ///
    /// # Errors
    /// Returns an error if the directory was deleted or moved, or if another leader has taken over.
    pub(crate) fn check(&self) -> Result<()> {
        self.events.check()
    }

    fn write_metadata(&mut self) -> Result<()> {
        if !self.has_metadata {
            let mut metadata = RunMetadata::new(&self.run, &self.fingerprint);
            metadata.pairs = self.training_pairs;
            metadata.test_files = Some(self.test_files).filter(|count| *count > 1);
            if let Some(Manifests { train, test }) = self.manifests.clone() {
                (metadata.train_manifest, metadata.test_manifest) = (Some(train), test);
            }
            metadata.working_directory =
                self.training_pairs.and_then(|_| std::env::current_dir().ok()?.to_str().map(String::from));
            origin::restore_paths(&mut metadata);
            let json =
                serde_json::to_vec_pretty(&metadata).map_err(|error| Error::Damaged(error.to_string()))?;
            self.writer.put(METADATA, &json)?;
            self.has_metadata = true;
        }
        Ok(())
    }

    /// Returns the local directory to which the tables must be written if [`RunDir::save_model`] gets none.
    pub(crate) fn model_dir(&mut self) -> Result<PathBuf> {
        Ok(self.model.insert(ModelDraft::new(&self.writer)?).dir().into())
    }

    /// Saves the model, and its human-readable files if `exports` is set.
    pub(crate) fn save_model(
        &mut self,
        params: Option<&Params>,
        source: &Source,
        exports: bool,
    ) -> Result<()> {
        let draft = self.model.take().map_or_else(|| ModelDraft::new(&self.writer), Ok)?;
        let model = dunlin_models::find(&self.run.model)?;
        model.save_with_exports(
            draft.dir(),
            &self.run,
            (source.shape(), source.compact_names(), source.schema()),
            params,
            exports,
        )?;
        if let Some(evaluation) = self.evaluation.take() {
            let json = serde_json::to_vec(&evaluation).map_err(|error| Error::Damaged(error.to_string()))?;
            write_atomically(&draft.dir().join(RunEvaluation::FILE), &json)?;
        }
        // A local commit replaces only the files of the draft, whereas a bucket gives each model a directory.
        if let Some(dir) = self.writer.store().local_dir() {
            model
                .outdated_run_files(dir, draft.dir())
                .iter()
                .try_for_each(|name| self.writer.remove(name))?;
        }
        draft.commit(&self.writer)
    }

    /// Returns the error with which the run ends. A new leader removes the files that its predecessor is writing, so an
    /// I/O error may be only the symptom of a takeover.
    pub(crate) fn diagnose(&self, error: Error) -> Error {
        if error.status() != 1 {
            return error;
        }
        self.check().err().filter(Error::is_deposed).unwrap_or(error)
    }
}

/// Warns if a resumed run finds only `count` of its test files, as on fewer hosts. The fingerprint covers only the training data.
fn warn_about_lost_test_files(out: &Path, run: &Run, count: usize) {
    if let (Ok(Some(previous)), Some(test)) = (RunMetadata::read(out, dunlin_models::MODELS), &run.test)
        && previous.run.test == run.test
        && let Some(previous_count) = previous.test_files.filter(|previous_count| *previous_count > count)
    {
        log_line(&format!(
            "dunlin: warning: {} has {}, but had {previous_count} before the resume, so the test metrics may not be comparable",
            file_list(test),
            plural(count, "file")
        ));
    }
}

/// Returns whether the directory `out` contains a run. A directory that cannot be read counts as containing one, so
/// that an outage never makes a run look new.
pub(crate) fn contains_run(out: &Path) -> bool {
    let search = || {
        let store = Store::open(out)?;
        let has_files =
            store.list("")?.iter().any(|name| [METADATA, CARD, "checkpoints"].contains(&name.as_str()));
        Ok::<_, Error>(has_files || EventFile::exists(&store, EVENTS)?)
    };
    search().unwrap_or(true)
}
