//! May a run write into a folder? If nobody else does, and nothing would be lost that is not its own.

use crate::console::note;
use crate::interrupt;
use crate::source::in_line;
use dunlin::comm::time::{Clock, sleep};
use dunlin::earlier::Described;
use dunlin::run::Run;
use dunlin::{Error, Result, checkpoint};
use dunlin_models::MODELS;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

/// What a run writes under fixed names. What models write for people ends in .tsv or .txt.
const WRITTEN: [&str; 6] =
    ["run.json", "events.jsonl", "model.safetensors", "model.json", "names.json", "checkpoints"];

/// "No locks available", of a network file system without a lock server; the library has no name for it.
const ENOLCK: i32 = 37;

/// How long the lock may outlast a rank 0 whose machine is gone, seconds. A lease of NFS lasts 90.
const LOCKED_S: f64 = 120.0;

/// The run directory that this process claimed first. It claims the directory again when it recovers from a failure.
static OWN_DIRECTORY: OnceLock<PathBuf> = OnceLock::new();

/// Opens the record of events in the run folder `path` for `run` on training data with fingerprint `data`. As long as
/// it is open, no other run gets it; the system ends that also for a process that is killed.
///
/// # Errors
/// [`Error::Usage`] if another run is at work there or was, if that of `run` cannot be gone on with, or if there are
/// files that it would write over; [`Error::Io`].
pub(super) fn claim(path: &Path, run: &Run, data: &str) -> Result<File> {
    let events = path.join("events.jsonl");
    if !events.exists() {
        refuse_strangers(path, run)?; // before anything is made there
    }
    let file = open(path, &events)?;
    if run.resume && run.cluster == "join" {
        outwait(&file, path);
    }
    lock(&file, path)?;
    // From here on nobody else changes what is there.
    let mut is_begun = file.metadata().is_ok_and(|events| events.len() > 0);
    let has_run =
        ["run.json", "model.json"].iter().any(|name| path.join(name).exists()) || checkpoint::any(path);
    if is_begun && !has_run && ends_in_failure(&events) {
        // What is left of a run that was for nothing.
        file.set_len(0).map_err(Error::io(format!("cannot write {}", events.display())))?;
        is_begun = false;
    }
    match (is_begun, run.resume) {
        (false, _) => refuse_strangers(path, run)?,
        (true, true) if checkpoint::any(path) => {} // it says of what run it is, and is compared when it is read
        (true, true) => refuse_to_begin_again(path, run, data)?,
        (true, false) => {
            let has_ended = path.join("model.json").exists();
            let way_on = match has_ended && !checkpoint::any(path) {
                true => "it has ended; name another folder by --out",
                false => "go on with it by --resume, or name another by --out",
            };
            let text = format!("{}: there is a run in this folder; {way_on}", path.display());
            return Err(Error::Usage(text));
        }
    }
    OWN_DIRECTORY.get_or_init(|| path.into());
    Ok(file)
}

/// Makes the folder `path` and opens the file `events` in it.
fn open(path: &Path, events: &Path) -> Result<File> {
    let mut tries = 0;
    loop {
        std::fs::create_dir_all(path).map_err(Error::io(format!("cannot create {}", path.display())))?;
        tries += 1;
        match OpenOptions::new().create(true).append(true).open(events) {
            // Another run has just found out whether the folder can be made, and taken it away again.
            Err(error) if error.kind() == ErrorKind::NotFound && tries < 100 => {}
            file => return file.map_err(Error::io(format!("cannot write {}", events.display()))),
        }
    }
}

/// True if the last event in the file is that a run failed: it is ours, and no run goes on.
fn ends_in_failure(events: &Path) -> bool {
    let text = std::fs::read_to_string(events).unwrap_or_default();
    let last = text.lines().last().and_then(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    last.is_some_and(|event| event["event"] == "failed")
}

/// Waits a while for the lock of the rank 0 that a coordinator had named before this one.
fn outwait(file: &File, path: &Path) {
    let (clock, mut is_told) = (Clock::start(), false);
    let is_patient = || clock.now().seconds() < LOCKED_S && !interrupt::is_asked();
    while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) && is_patient() {
        if clock.now().seconds() > 1.0 && !std::mem::replace(&mut is_told, true) {
            note(&format!(
                "dunlin: waiting up to {LOCKED_S} s for whoever has led to let go of {}",
                path.display()
            ));
        }
        sleep(Duration::from_millis(100));
    }
}

fn lock(file: &File, path: &Path) -> Result<()> {
    let mut locked = file.try_lock();
    // Whoever looks at a run (`dunlin show`) has the lock for a moment.
    for _ in 0..5 {
        if matches!(locked, Err(TryLockError::WouldBlock)) {
            sleep(Duration::from_millis(10));
            locked = file.try_lock();
        }
    }
    match locked {
        Ok(()) => Ok(()),
        Err(TryLockError::WouldBlock) => Err(Error::Usage(format!(
            "{}: another run is writing here; wait until it has ended, or name another folder by --out",
            path.display()
        ))),
        // A file system without locks: then it is up to the user.
        Err(TryLockError::Error(error))
            if error.kind() == ErrorKind::Unsupported || error.raw_os_error() == Some(ENOLCK) =>
        {
            Ok(())
        }
        Err(TryLockError::Error(error)) => Err(Error::io(format!("cannot lock {}", path.display()))(error)),
    }
}

/// Refuses a folder without a run that has files which one would write over.
fn refuse_strangers(path: &Path, run: &Run) -> Result<()> {
    if run.resume && checkpoint::any(path) {
        return Ok(()); // a run it is, whose record was lost
    }
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries
        .filter(|entry| {
            let is_empty = || entry.metadata().is_ok_and(|file| file.len() == 0);
            entry.file_name() != "events.jsonl" || !is_empty() // of a run that was refused
        })
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .filter(|name| WRITTEN.contains(&name.as_str()) || name.ends_with(".tsv") || name.ends_with(".txt"))
        .collect();
    names.sort_unstable();
    let named = match &names[..] {
        [] => return Ok(()),
        [name] => name.clone(),
        [first, last] => format!("{first} and {last}"),
        [first, second, third] => format!("{first}, {second} and {third}"),
        [first, second, third, more @ ..] => format!("{first}, {second}, {third} and {} more", more.len()),
    };
    Err(Error::Usage(format!(
        "--out {}: {named} would be written over, and there is no run that wrote them; name another folder, or move them \
         away (run folders have .tsv, .txt and {})",
        path.display(),
        WRITTEN.join(", ")
    )))
}

/// Without a checkpoint a run begins again from its start: if it is the same, and no model of it is lost by that.
fn refuse_to_begin_again(path: &Path, run: &Run, data: &str) -> Result<()> {
    if let Some(before) = Described::read(path, MODELS)? {
        refuse_another(&path.join("run.json"), &before, run, data)?;
    }
    // If a worker failed while this process was saving, the model belongs to the attempt that is being repeated.
    if !path.join("model.json").exists() || OWN_DIRECTORY.get().is_some_and(|own| own == path) {
        return Ok(()); // the last file of a model
    }
    Err(Error::Usage(format!(
        "--resume: the run in {} has ended; its model is there. To train further, name another folder by --out, and ask for \
         checkpoints there by --checkpoint-epochs",
        path.display()
    )))
}

/// Refuses `run` unless `before`, as `place` says, was the same.
fn refuse_another(place: &Path, before: &Described, run: &Run, data: &str) -> Result<()> {
    let (place, data_before, before) = (place.display(), &before.data, &before.run);
    if let Some((what, now, then)) = run.first_difference(before) {
        return Err(Error::Usage(format!(
            "--resume: {what} of this run: {now}; {place} says {then}; go on with the same, or name another folder by --out"
        )));
    }
    // Older programs did not write down what the data were, only where.
    let is_same = data_before.as_ref().map_or(before.train == run.train, |before| before == data);
    if is_same {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "--resume: {} and how it is read make other training data than those of {place} ({}); go on with the same, or name \
         another folder by --out",
        in_line(&run.train),
        in_line(&before.train)
    )))
}
