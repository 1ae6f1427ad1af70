//! The single-writer lock of a run directory, and the checks that keep a run from overwriting other files.

use crate::console::log_line;
use crate::control::RunControl;
use dunlin::checkpoint::run_metadata::RunMetadata;
use dunlin::run::Run;
use dunlin::{Error, Result, checkpoint};
use dunlin_models::MODELS;
use dunlin_report::format::file_list;
use std::fs::{File, OpenOptions};
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

/// The fixed file names that a run writes. Models also export files ending in `.tsv` or `.txt`.
const RUN_FILES: [&str; 6] =
    ["run.json", "events.jsonl", "model.safetensors", "model.json", "names.json", "checkpoints"];

/// Opens and locks the event log in `path` for `run`, whose training data has the given `fingerprint`. The
/// lock lasts until the file is closed or the process exits.
///
/// # Errors
/// Returns [`Error::Usage`] if another run uses or used the directory, if the run cannot be resumed, or if it
/// would overwrite unrelated files. Returns [`Error::Io`] if the directory cannot be written.
pub(super) fn acquire(path: &Path, run: &Run, fingerprint: &str, control: &RunControl) -> Result<File> {
    let events = path.join("events.jsonl");
    if !events.exists() {
        check_no_foreign_files(path, run)?; // check before creating anything
    }
    let file = open(path, &events)?;
    lock(&file, path, run.resume && run.cluster == "join", control)?;
    // With the lock held, no other run can change the directory.
    let mut has_events = file.metadata().is_ok_and(|events| events.len() > 0);
    let has_run =
        ["run.json", "model.json"].iter().any(|name| path.join(name).exists()) || checkpoint::any(path);
    if has_events && !has_run && ends_in_failure(&events) {
        // Discard the events of a run that failed immediately.
        file.set_len(0).map_err(Error::io(format!("cannot write {}", events.display())))?;
        has_events = false;
    }
    match (has_events, run.resume) {
        (false, _) => check_no_foreign_files(path, run)?,
        (true, true) if checkpoint::any(path) => {} // the checkpoint is validated when it is loaded
        (true, true) => check_can_restart(path, run, fingerprint, control)?,
        (true, false) => {
            let has_ended = path.join("model.json").exists();
            let hint = match has_ended && !checkpoint::any(path) {
                true => "it has finished, so choose another directory with --out",
                false => "continue it with --resume, or choose another directory with --out",
            };
            let text = format!("{}: this directory already contains a run; {hint}", path.display());
            return Err(Error::Usage(text));
        }
    }
    control.claim_directory(path);
    Ok(file)
}

/// Creates the directory `path` and opens the file `events` in it.
fn open(path: &Path, events: &Path) -> Result<File> {
    let mut attempts = 0;
    loop {
        std::fs::create_dir_all(path).map_err(Error::io(format!("cannot create {}", path.display())))?;
        attempts += 1;
        match OpenOptions::new().create(true).append(true).open(events) {
            // Retry, because a concurrent run may have just created the directory as a check and removed it
            // again.
            Err(error) if error.kind() == ErrorKind::NotFound && attempts < 100 => {}
            file => return file.map_err(Error::io(format!("cannot write {}", events.display()))),
        }
    }
}

/// Returns whether the log ends with a failure event, which shows that a run wrote it and is no longer
/// active.
fn ends_in_failure(events: &Path) -> bool {
    let text = std::fs::read_to_string(events).unwrap_or_default();
    let last = text.lines().last().and_then(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    last.is_some_and(|event| event["event"] == "failed")
}

/// Locks `file` in the run directory `path`. After a failover, waits for the previous leader to release it.
fn lock(file: &File, path: &Path, is_failover: bool, control: &RunControl) -> Result<()> {
    let timeout = Duration::from_secs_f64(control.timeouts.stale_lock);
    let mut has_logged = false;
    let should_keep_waiting = |waited: Duration| {
        if is_failover && waited.as_secs() >= 1 && !std::mem::replace(&mut has_logged, true) {
            log_line(&format!(
                "dunlin: waiting up to {} s for the previous leader to release its lock on {}",
                timeout.as_secs(),
                path.display()
            ));
        }
        is_failover && waited < timeout && !control.stop_requested()
    };
    if dunlin_os::fs::lock(file, should_keep_waiting)
        .map_err(Error::io(format!("cannot lock {}", path.display())))?
    {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "{}: another run is writing here; wait for it to finish, or choose another directory with --out",
        path.display()
    )))
}

/// Fails if a directory without a run contains files that a run would overwrite.
pub(crate) fn check_no_foreign_files(path: &Path, run: &Run) -> Result<()> {
    if run.resume && checkpoint::any(path) {
        return Ok(()); // a run whose event log was lost
    }
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries
        .filter(|entry| {
            let is_empty = || entry.metadata().is_ok_and(|file| file.len() == 0);
            entry.file_name() != "events.jsonl" || !is_empty() // left by a rejected run
        })
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .filter(|name| RUN_FILES.contains(&name.as_str()) || name.ends_with(".tsv") || name.ends_with(".txt"))
        .collect();
    names.sort_unstable();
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

/// Checks that a run without a checkpoint can restart from scratch: it must be the same run and must not
/// overwrite a saved model.
fn check_can_restart(path: &Path, run: &Run, fingerprint: &str, control: &RunControl) -> Result<()> {
    if let Some(previous) = RunMetadata::read(path, MODELS)? {
        check_same_run(&path.join("run.json"), &previous, run, fingerprint)?;
    }
    // If a worker failed while this process was saving, the model belongs to the attempt that is being
    // repeated.
    if !path.join("model.json").exists() || control.has_claimed(path) {
        return Ok(()); // `model.json` is the last file written when saving a model
    }
    Err(Error::Usage(format!(
        "--resume: the run in {} has finished and saved its model, but has no checkpoint. To train \
         further, choose another directory with --out and enable checkpoints with --checkpoint-epochs",
        path.display()
    )))
}

/// Fails if `run` differs from the configuration `previous`, which was read from `file_name`.
fn check_same_run(file_name: &Path, previous: &RunMetadata, run: &Run, fingerprint: &str) -> Result<()> {
    let (file_name, saved_fingerprint, previous) = (file_name.display(), &previous.data, &previous.run);
    if let Some((option, current, saved)) = run.first_difference(previous) {
        return Err(Error::Usage(format!(
            "--resume: {option} of this run is {current}, but {file_name} has {saved}; use the same value, or \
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
        "--resume: the training data read from {} differs from that recorded in {file_name} ({}); use the \
         same data and options, or choose another directory with --out",
        file_list(&run.train),
        file_list(&previous.train)
    )))
}
