//! The single writer of a run directory, and the checks that keep a run from overwriting other files.

use super::{CARD, EVENTS, METADATA, RECORD_DIR, RECORD_FILE, TRIALS};
use crate::control::RunControl;
use dunlin::checkpoint::run_metadata::RunMetadata;
use dunlin::run::Run;
use dunlin::{Error, Result, checkpoint};
use dunlin_models::MODELS;
use dunlin_pipeline::ledger;
use dunlin_report::format::file_list;
use dunlin_store::{EventFile, RunReader, RunWriter, Store};
use std::path::Path;

/// The fixed file names that a run writes. Models also export files ending in `.tsv` or `.txt`.
const RUN_FILES: [&str; 7] = [
    "run.json",
    "events.jsonl",
    "model.safetensors",
    "model.json",
    "names.json",
    "evaluation.json",
    "checkpoints",
];

/// Opens the event log in `store` for `run`, whose training data has the given `fingerprint`. Returns the writer that has
/// claimed a new run in a bucket, the log, and whether the directory already held this run. A local log stays locked until it is closed or the process exits.
///
/// An elected leader does not wait for the lock of its predecessor, and a bucket has no locks. In both cases, opening
/// the log deposes its writer, so every check comes first.
///
/// # Errors
/// Returns [`Error::Usage`] if another run uses or used the directory, if the run cannot be resumed, or if it
/// would overwrite unrelated files. Returns [`Error::Io`] if the directory cannot be written.
pub(super) fn acquire(
    store: &Store,
    run: &Run,
    fingerprint: &str,
    control: &RunControl,
) -> Result<(Option<RunWriter>, EventFile, bool)> {
    let (path, is_local) = (store.location(), store.local_dir().is_some());
    let locked = if is_local { lock(store, run, control)? } else { None };
    let reader = RunReader::open(path)?;
    let (has_checkpoint, has_model) =
        (!reader.checkpoints(checkpoint::SERIES)?.is_empty(), reader.contains(CARD)?);
    let has_run = has_checkpoint || has_model || reader.contains(METADATA)?;
    // The events of a run that failed immediately are discarded.
    let events = if has_run { None } else { EventFile::read(store, EVENTS)? }.unwrap_or_default();
    let is_discarded = ends_in_failure(&events);
    locked.iter().filter(|_| is_discarded).try_for_each(EventFile::clear)?;
    let is_used = match (has_run, is_local) {
        (false, _) => !events.is_empty() && !is_discarded,
        (true, true) => store.size(EVENTS)?.is_some_and(|bytes| bytes > 0),
        (true, false) => true, // The first events may not have been uploaded yet.
    };
    match (is_used, run.resume) {
        (false, _) if !control.has_claimed(path) && EventFile::exists(store, TRIALS)? => {
            return Err(Error::Usage(format!(
                "{store}: this directory holds a search of `dunlin tune`; choose another directory with --out"
            )));
        }
        (false, _) => check_no_foreign_files(path, run)?,
        (true, true) if has_checkpoint && locked.is_some() => {} // the checkpoint is validated when it is loaded
        (true, true) => {
            if let Some(previous) = RunMetadata::read(path, MODELS)? {
                check_same_run(&path.join(METADATA), &previous, run, fingerprint)?;
            }
            // If a worker failed while this process was saving, the model belongs to the attempt that is being
            // repeated.
            if has_model && !has_checkpoint && !control.has_claimed(path) {
                return Err(Error::Usage(format!(
                    "cannot resume: the run in {store} has finished and saved its model, but has no checkpoint. To train \
                     further, choose another directory with --out. A run ends with a checkpoint if it starts with \
                     --checkpoint-epochs, or with --resume unless --checkpoint-seconds is 0"
                )));
            }
        }
        (true, false) => {
            let hint = match has_model && !has_checkpoint {
                true => "it has finished, so choose another directory with --out",
                false => "continue it with --resume, or choose another directory with --out",
            };
            return Err(Error::Usage(format!("{store}: this directory already contains a run; {hint}")));
        }
    }
    let mut writer = None;
    if !is_local && !has_run {
        // Another run may have started since the checks, and must not be deposed without them.
        writer = RunWriter::take_over_if_unchanged(&reader, checkpoint::SERIES)?;
        if writer.is_none() {
            return acquire(store, run, fingerprint, control);
        }
    }
    let file = match locked {
        Some(file) => file,
        None => {
            let file = match &writer {
                Some(writer) => EventFile::take_over_as(writer, EVENTS)?,
                None => EventFile::take_over(store, EVENTS)?,
            };
            if is_discarded {
                file.clear()?;
            }
            file
        }
    };
    control.claim_directory(path);
    Ok((writer, file, is_used || has_checkpoint))
}

/// Locks the event log of a local directory. Returns `None` if it is locked and `run` may depose its writer.
fn lock(store: &Store, run: &Run, control: &RunControl) -> Result<Option<EventFile>> {
    if store.location().join(RECORD_DIR).join(RECORD_FILE).exists() {
        return Err(Error::Usage(format!(
            "{store}: a job on remote hosts uses this directory; end it with `dunlin job stop` and `dunlin job fetch`, or \
             abandon it by deleting {RECORD_DIR} there"
        )));
    }
    if store.size(EVENTS)?.is_none() {
        check_no_foreign_files(store.location(), run)?; // check before creating anything
    }
    match EventFile::open(store, EVENTS)? {
        None if !(run.resume && control.has_election()) => Err(Error::Usage(format!(
            "{store}: another run is writing here; wait for it to finish, or choose another directory with --out"
        ))),
        file => Ok(file),
    }
}

/// Returns whether the log ends with a failure event, which shows that a run wrote it and is no longer
/// active.
fn ends_in_failure(events: &[u8]) -> bool {
    let last = events.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    serde_json::from_slice::<serde_json::Value>(last).is_ok_and(|event| event["event"] == "failed")
}

/// Fails if a directory without a run contains a pipeline's run, or files that a run would overwrite.
pub(crate) fn check_no_foreign_files(path: &Path, run: &Run) -> Result<()> {
    if run.resume && checkpoint::try_last(path)?.is_some() {
        return Ok(()); // a run whose event log was lost
    }
    dunlin::model::registry::check_not_registry(path)?;
    let store = Store::open(path)?;
    // Built-in models have a ledger too, but without this event.
    let ledger = ledger::read(path)?.unwrap_or_default();
    if ledger.lines.iter().any(|line| matches!(line.event, ledger::Event::Begun { .. })) {
        return Err(Error::Usage(format!(
            "{store}: this directory holds a run of `dunlin.spot.train`; choose another directory with --out"
        )));
    }
    let mut names = store.list("")?;
    names.retain(|name| {
        RUN_FILES.contains(&name.as_str()) || name.ends_with(".tsv") || name.ends_with(".txt")
    });
    if store.size(EVENTS)? == Some(0) {
        names.retain(|name| name != EVENTS); // left by a rejected run
    }
    let listing = match &names[..] {
        [] => return Ok(()),
        [name] => name.clone(),
        [first, last] => format!("{first} and {last}"),
        [first, second, third] => format!("{first}, {second} and {third}"),
        [first, second, third, more @ ..] => format!("{first}, {second}, {third} and {} more", more.len()),
    };
    Err(Error::Usage(format!(
        "--out {}: {listing} would be overwritten but no run wrote them; choose another directory or move \
         them (a run writes .tsv and .txt files and {})",
        path.display(),
        RUN_FILES.join(", ")
    )))
}

/// Fails if `run` differs from the configuration `previous`, which was read from `file_name`.
fn check_same_run(file_name: &Path, previous: &RunMetadata, run: &Run, fingerprint: &str) -> Result<()> {
    let (file_name, saved_fingerprint, previous) = (file_name.display(), &previous.data, &previous.run);
    if let Some((option, current, saved)) = run.first_difference(previous) {
        return Err(Error::Usage(format!(
            "cannot resume: this run has {option} {current}, but {file_name} has {saved}; use the same value, or \
             choose another directory with --out"
        )));
    }
    // Earlier releases recorded only the path of the data, not its fingerprint.
    let is_same =
        saved_fingerprint.as_ref().map_or(previous.train == run.train, |saved| saved == fingerprint);
    if is_same {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "cannot resume: the training data read from {} differs from that recorded in {file_name} ({}); use the \
         same data and options, or choose another directory with --out",
        file_list(&run.train),
        file_list(&previous.train)
    )))
}
