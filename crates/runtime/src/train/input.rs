//! Loads the training, validation and test data of a run.

use crate::console::log_line;
use crate::output_paths::invalid_out_dir;
use dunlin::checkpoint::run_metadata::RunMetadata;
use dunlin::data::{
    Data, Kind, Loaded, Notes, Reader, Scratch, Shape, describe_data, hold_out, hold_out_on_disk,
};
use dunlin::run::Run;
use dunlin::train::Source;
use dunlin::{Error, Result};
use dunlin_report::format::{file_list, plural};
use std::path::Path;

/// Loads the data of `run`.
///
/// If `log_warnings` is set, warnings about unusable data go to standard error. If `log_format` is set, so
/// does the detected format of the training data, which only one rank needs to log.
///
/// # Errors
/// Returns an error if the data cannot be read or parsed.
pub fn load_source(run: &Run, log_warnings: bool, log_format: bool) -> Result<Source> {
    if let Some(packed) = Source::packed(Path::new(&run.train))? {
        let conflicts = [("--test", run.test.is_some()), ("--memory", run.memory.is_some())];
        return match conflicts.iter().find(|(_, is_given)| *is_given) {
            None => Ok(packed),
            Some((flag, _)) => {
                let text = "this file is already split into blocks for a run; remove the flag";
                Err(Error::Usage(format!("{flag} with {}: {text}", run.train)))
            }
        };
    }
    let read = if run.memory.is_some() { source_on_disk } else { source_in_memory };
    let reader = Reader::new(&run.read);
    let source = read(run, reader, log_warnings, log_format);
    let Some(expected) = resumed_fingerprint(run) else { return source };
    let has_expected_fingerprint =
        |source: &Result<Source>| source.as_ref().is_ok_and(|source| source.fingerprint() == expected);
    if has_expected_fingerprint(&source) || run.train.lines().chain(run.test.as_deref()).any(is_stream) {
        return source;
    }
    let legacy = read(run, reader.with_legacy_rules(), false, false);
    if !has_expected_fingerprint(&legacy) {
        return source;
    }
    if log_warnings {
        log_line(
            "dunlin: warning: an earlier release started this run and inferred different column types or classes; the run keeps them. \
             Train a new model to use the corrected ones",
        );
    }
    legacy
}

/// Returns the fingerprint of the training data of the run that is being resumed.
fn resumed_fingerprint(run: &Run) -> Option<String> {
    let out = run.out.as_deref().filter(|_| run.resume)?;
    RunMetadata::read(out, dunlin_models::MODELS).ok()??.data
}

fn is_stream(source: &str) -> bool {
    source == "-" || std::fs::metadata(source).is_ok_and(|found| !found.is_file() && !found.is_dir())
}

fn source_in_memory(run: &Run, reader: Reader, log_warnings: bool, log_format: bool) -> Result<Source> {
    let Loaded { data: train, notes, schema, .. } = reader.read(&run.train)?;
    if log_format {
        log_line(&format!("dunlin: {}: {}", file_list(&run.train), describe_data(&train, &notes)));
    }
    let full_shape = train.shape.clone();
    let (train, validation) = match run.held_out() {
        None => (train, None),
        Some(split) => hold_out(train, split, &run.read).map(|(train, held_out)| (train, Some(held_out)))?,
    };
    if log_format {
        log_validation_size(&full_shape, &train.shape);
    }
    let test: Option<Data> = match &run.test {
        None => None,
        Some(test) => {
            let Loaded { data, notes, .. } = reader.for_evaluation(&train, &schema).read(test)?;
            if log_warnings {
                log_data_warnings(test, &notes);
            }
            Some(data)
        }
    };
    let source = Source::new(train, test).read_as(notes.understood).with_schema(schema);
    match validation {
        Some(held_out) => source.validated_on(held_out),
        None => Ok(source),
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
    notes.warnings().iter().for_each(|warning| log_line(&format!("dunlin: {}: {warning}", file_list(test))));
}

/// Loads data that stays on disk, in the run directory if there is one.
fn source_on_disk(run: &Run, reader: Reader, log_warnings: bool, log_format: bool) -> Result<Source> {
    let directory = match &run.out {
        None => dunlin::run::memory::scratch_folder(),
        Some(out) => {
            let created =
                std::fs::create_dir_all(out).map_err(Error::io(format!("cannot create {}", out.display())));
            created.map_err(|error| invalid_out_dir(out, error))?;
            out.clone()
        }
    };
    let scratch = Scratch::new(&directory);
    let (Loaded { data: train, notes, schema, .. }, blocks) = reader.read_to_disk(&run.train, &scratch)?;
    if log_format {
        log_line(&format!("dunlin: {}: {}", file_list(&run.train), describe_data(&train, &notes)));
    }
    let full_shape = train.shape.clone();
    let ((train, blocks), validation) = match run.held_out() {
        None => ((train, blocks), None),
        Some(split) => hold_out_on_disk((train, blocks), split, &scratch)
            .map(|(remaining, held_out)| (remaining, Some(held_out)))?,
    };
    if log_format {
        log_validation_size(&full_shape, &train.shape);
    }
    let test = match &run.test {
        None => None,
        Some(test) => {
            let (Loaded { data, notes, .. }, blocks) =
                reader.for_evaluation(&train, &schema).read_to_disk(test, &scratch)?;
            if log_warnings {
                log_data_warnings(test, &notes);
            }
            Some((data, blocks))
        }
    };
    let source =
        Source::on_disk((train, blocks), test, &scratch)?.read_as(notes.understood).with_schema(schema);
    match validation {
        Some(held_out) => source.validated_on_disk(held_out),
        None => Ok(source),
    }
}
