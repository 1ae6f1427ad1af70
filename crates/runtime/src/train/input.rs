//! Loads the training, validation and test data of a run.

mod in_memory;

pub(crate) use in_memory::{InMemory, match_parent};

use super::partitioned::InputFiles;
use super::progress::Spinner;
use crate::console::log_line;
use crate::output_paths::invalid_out_dir;
use dunlin::checkpoint::{self, run_metadata::RunMetadata};
use dunlin::data::distributed::{Backup, Dataset, Group, Inputs, Report};
use dunlin::data::{DetectedFormat, Kind, Notes, Reader, Scratch, Shape, TrainingPairs};
use dunlin::loading::load_on_threads;
use dunlin::model::Parent;
use dunlin::run::Run;
use dunlin::run::memory::scratch_folder;
use dunlin::train::Source;
use dunlin::util::location::is_stream;
use dunlin::{Error, Result};
use dunlin_report::format::{file_list, plural};
use std::path::Path;

/// Returns the data as earlier releases read it, and a warning for the user, if only that has the fingerprint
/// `expected` of a resumed run. `current` is the data under the current rules, unless they reject it.
pub fn legacy_fallback(
    expected: &str,
    current: Option<&Source>,
    read_legacy: impl FnOnce() -> Option<Source>,
) -> Option<(Source, &'static str)> {
    if expected.is_empty() || current.is_some_and(|source| source.fingerprint() == expected) {
        return None;
    }
    let warning = "an earlier release started this run and inferred different column types or classes; the run \
                   keeps them. Train a new model to use the corrected ones";
    read_legacy().filter(|source| source.fingerprint() == expected).map(|source| (source, warning))
}

/// Loads all data of `run` into this process.
///
/// If `log_warnings` is set, warnings about unusable data go to standard error. If `log_format` is set, so
/// does the detected format of the training data, which only one rank needs to log.
///
/// # Errors
/// Returns an error if the data cannot be read or parsed.
pub fn load_source(run: &Run, log_warnings: bool, log_format: bool) -> Result<Source> {
    let resumed = resumed_fingerprint(run);
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(run.workers);
    Loader { run, resumed: resumed.as_deref(), log_warnings, log_format, keeps_backup: false }
        .load_all(threads)
}

/// Returns the fingerprint of the training data of the run that is being resumed. It is empty for a run of a
/// release that stored it only in checkpoints.
pub(super) fn resumed_fingerprint(run: &Run) -> Option<String> {
    let out = run.out.as_deref().filter(|_| run.resume)?;
    let stored_fingerprint =
        RunMetadata::read(out, dunlin_models::MODELS).ok().flatten().and_then(|metadata| metadata.data);
    stored_fingerprint.or_else(|| checkpoint::last(out).map(|_| String::new()))
}

/// The options for loading the data of a run.
#[derive(Clone, Copy)]
pub(super) struct Loader<'a> {
    pub(super) run: &'a Run,
    /// The data fingerprint of the run that is being resumed, as [`resumed_fingerprint`] returns it on rank
    /// 0.
    pub(super) resumed: Option<&'a str>,
    /// Whether to log warnings about unusable data.
    pub(super) log_warnings: bool,
    /// Whether to log the detected format of the training data.
    pub(super) log_format: bool,
    /// Whether to keep copies of the blocks for recovery.
    pub(super) keeps_backup: bool,
}

/// A function that reads a dataset with the given reader, into the given directory or into memory.
type ReadDataset<'a> = &'a dyn Fn(Reader, Option<&Scratch>) -> Result<(Dataset, Report)>;

impl Loader<'_> {
    /// Loads all data into this process, on up to `threads` threads.
    pub(super) fn load_all(self, threads: usize) -> Result<Source> {
        let run = self.run;
        let parent = Parent::load_model(run, dunlin_models::MODELS)?;
        if let Some(packed) = Source::packed(Path::new(&run.train))? {
            let conflicts = [("--test", run.test.is_some()), ("--memory", run.memory.is_some())];
            return match conflicts.iter().find(|(_, is_given)| *is_given) {
                None => {
                    let parent = parent.map(|saved| match_parent(&packed, run, saved)).transpose()?;
                    Ok(packed.with_parent(parent))
                }
                Some((flag, _)) => {
                    let message = "this file is already split into blocks for a run; remove the flag";
                    Err(Error::Usage(format!("{flag} with {}: {message}", run.train)))
                }
            };
        }
        if parent.is_some() {
            return InMemory::read(self, parent)?.into_source();
        }
        let unsplit_inputs = (Inputs::Source(&run.train), run.test.as_deref().map(Inputs::Source));
        let files = if threads > 1 { InputFiles::list_for_threads(run, threads)? } else { None };
        self.load(Group::single(), &|reader, scratch| match &files {
            None => Dataset::load(reader, unsplit_inputs, run.held_out(), scratch, Group::single()),
            Some(files) => load_on_threads(threads, &|group| {
                Dataset::load(reader, files.inputs(), run.held_out(), scratch, group)
            }),
        })
    }

    /// Loads this rank's part of the `files`. All ranks of `group` must call this.
    pub(super) fn load_part(self, files: &InputFiles, group: Group) -> Result<Source> {
        self.load(group, &|reader, scratch| {
            Dataset::load(reader, files.inputs(), self.run.held_out(), scratch, group)
        })
    }

    /// Rebuilds this rank's part from the backups of the `previous` sources, if they cover all blocks. All ranks of
    /// `group` must call this.
    pub(super) fn restore_part(self, previous: Option<&Source>, group: Group) -> Result<Option<Source>> {
        let scratch = self.scratch()?;
        let Some((dataset, fingerprint)) = Source::restore(previous, scratch.as_ref(), group)? else {
            return Ok(None);
        };
        Loader { resumed: Some(&fingerprint), ..self }.to_source(dataset, scratch.as_ref(), group).map(Some)
    }

    /// Loads the data. If it differs from that of the resumed run, tries the inference rules of earlier releases.
    fn load(self, group: Group, read: ReadDataset) -> Result<Source> {
        let (run, scratch) = (self.run, self.scratch()?);
        let _spinner = self.spinner();
        let reader = Reader::new(&run.read).with_memory_budget(run.memory);
        let source = read(reader, scratch.as_ref()).and_then(|(dataset, report)| {
            self.log_training_data(
                (&report.description, &dataset.format),
                &report.full_shape,
                &dataset.train.data.shape,
            );
            self.log_test_warnings(&report.test_notes);
            self.to_source(dataset, scratch.as_ref(), group)
        });
        let can_read_again = !run.train.lines().chain(run.test.as_deref()).any(is_stream);
        let Some(expected) = self.resumed.filter(|_| can_read_again) else { return source };
        if source.as_ref().is_err_and(|error| error.status() != Error::Data(String::new()).status()) {
            return source;
        }
        let read_legacy = || {
            let (dataset, _) = read(reader.with_legacy_rules(), scratch.as_ref()).ok()?;
            self.to_source(dataset, scratch.as_ref(), group).ok()
        };
        let Some((legacy, warning)) = legacy_fallback(expected, source.as_ref().ok(), read_legacy) else {
            return source;
        };
        if self.log_warnings {
            log_line(&format!("dunlin: warning: {warning}"));
        }
        Ok(legacy)
    }

    fn to_source(self, dataset: Dataset, scratch: Option<&Scratch>, group: Group) -> Result<Source> {
        let keeps_backup = self.keeps_backup && group.size() > 1;
        let backup = keeps_backup
            .then(|| Backup::create(&dataset, &Scratch::new(&scratch_folder()), group))
            .transpose()?;
        // Order logs store the fingerprint in the format that all releases use.
        let has_order_log = self.run.log_order.is_some() || self.run.replay.is_some();
        let earlier_fingerprint = self.resumed.or(has_order_log.then_some(""));
        let pairs = TrainingPairs::of_dataset(&dataset, group)?;
        let source = Source::from_dataset(dataset, earlier_fingerprint, scratch, group)?;
        Ok(source.with_backup(backup).with_training_pairs(pairs))
    }

    /// Returns the directory for data that stays on disk, which is the run directory if there is a local one.
    fn scratch(self) -> Result<Option<Scratch>> {
        let out = self.run.out.as_ref().filter(|out| !dunlin_store::is_url(&out.to_string_lossy()));
        match (out, self.run.memory) {
            (_, None) => Ok(None),
            (None, Some(_)) => Ok(Some(Scratch::new(&scratch_folder()))),
            (Some(out), Some(_)) => {
                let created = std::fs::create_dir_all(out)
                    .map_err(Error::io(format!("cannot create {}", out.display())));
                created.map(|()| Some(Scratch::new(out))).map_err(|error| invalid_out_dir(out, error))
            }
        }
    }

    fn spinner(self) -> Option<Spinner> {
        self.log_format.then(|| Spinner::start(format!("loading {}", file_list(&self.run.train))))
    }

    /// Logs the `description` and the warnings in `format`.
    fn log_training_data(
        self,
        (description, format): (&str, &DetectedFormat),
        full_shape: &Shape,
        remaining: &Shape,
    ) {
        if self.log_format {
            log_line(&format!("dunlin: {}: {description}", file_list(&self.run.train)));
            log_validation_size(full_shape, remaining);
        }
        if self.log_warnings || self.log_format {
            log_warnings(&self.run.train, &format.remarks);
        }
    }

    fn log_test_warnings(self, notes: &Notes) {
        if let Some(test) = self.run.test.as_ref().filter(|_| self.log_warnings) {
            log_data_warnings(test, notes);
        }
    }
}

/// Logs the size of the validation split, given the shapes before and after it was held out.
fn log_validation_size(full_shape: &Shape, remaining: &Shape) {
    let (noun, count) = match full_shape.kind {
        Kind::Labelled => ("row", full_shape.rows - remaining.rows),
        Kind::Documents => ("document", full_shape.rows - remaining.rows),
        Kind::Ratings => ("rating", full_shape.samples - remaining.samples),
    };
    if count > 0 {
        log_line(&format!("dunlin: held out for validation: {}", plural(count, noun)));
    }
}

/// Logs the warnings from reading `test`, such as values that do not occur in the training data.
pub fn log_data_warnings(test: &str, notes: &Notes) {
    log_warnings(test, &notes.warnings());
}

fn log_warnings(files: &str, warnings: &[String]) {
    warnings.iter().for_each(|warning| log_line(&format!("dunlin: {}: {warning}", file_list(files))));
}
