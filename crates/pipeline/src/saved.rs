//! What is on disk of a run: every layer as it was after some step, so that a run goes on though nobody is left who knows of it.
//!
//! `saved/STEPS/` in the run folder has `layer-0`, `layer-1`, ... as the network writes them, `settled`, and `course.json`. It gets its name once it is
//! complete; the last two stay. A damaged checkpoint is skipped and renamed to `damaged-STEPS`.

mod manifest;

use crate::network::{Course, Network};
use dunlin_comm::time::{Clock, unix_time};
use dunlin_comm::{Buffer, Error, Result};
use manifest::Manifest;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

/// Steps, and what was to be known before the last of them.
pub(crate) type Known = (u64, Arc<Buffer>);

fn steps_in(folder: &Path) -> Vec<u64> {
    let entries = std::fs::read_dir(folder.join("saved")).into_iter().flatten().flatten();
    let mut steps: Vec<u64> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    steps.sort_unstable();
    steps
}

/// The verified contents of a checkpoint.
struct Checkpoint {
    course: Course,
    layers: Vec<Buffer>,
    settled: Buffer,
}

enum ReadError {
    /// An older checkpoint may be used instead.
    Damaged(String),
    Fatal(Error),
}

/// Loads the newest intact checkpoint in `folder` into `network`. Returns its progress (zero steps if there is no checkpoint) and a description
/// of each damaged checkpoint that was skipped.
///
/// # Errors
/// Fails if all checkpoints are damaged, or if one is unreadable, has a newer format or belongs to another run.
pub(crate) fn restore(
    folder: &Path,
    course: &Course,
    network: &mut dyn Network,
) -> Result<(Known, Vec<String>)> {
    let (saved, mut skipped) = (folder.join("saved"), Vec::new());
    for steps in steps_in(folder).into_iter().rev() {
        let place = saved.join(steps.to_string());
        match read(&place, steps, network) {
            Ok(checkpoint) => {
                check_same_run(folder, &checkpoint.course, course, steps)?;
                (0..).zip(&checkpoint.layers).try_for_each(|(layer, state)| network.restore(layer, state))?;
                set_aside_newer(folder, steps)?;
                return Ok(((steps, Arc::new(checkpoint.settled)), skipped));
            }
            Err(ReadError::Damaged(reason)) => skipped.push(format!("{}: {reason}", place.display())),
            Err(ReadError::Fatal(error)) => return Err(error),
        }
    }
    if skipped.is_empty() {
        return Ok(Default::default());
    }
    let text = format!(
        "every checkpoint is damaged ({}); restore a backup, or delete {} to train from scratch",
        skipped.join("; "),
        saved.display()
    );
    Err(Error::Failed { status: 2, text })
}

fn read(place: &Path, steps: u64, network: &mut dyn Network) -> std::result::Result<Checkpoint, ReadError> {
    let file = |name: &str| {
        let path = place.join(name);
        std::fs::read(&path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => ReadError::Damaged(format!("{name} is missing")),
            _ => ReadError::Fatal(Error::io(format!("reading {}", path.display()))(error)),
        })
    };
    let bytes = file(manifest::FILE)?;
    if let Some(format) = Manifest::format_of(&bytes).filter(|format| *format > manifest::FORMAT) {
        let text = format!(
            "{}: checkpoint format {format} is newer than the supported format {}; upgrade Dunlin",
            place.display(),
            manifest::FORMAT
        );
        return Err(ReadError::Fatal(Error::Failed { status: 2, text }));
    }
    let manifest = Manifest::parse(&bytes, steps).map_err(ReadError::Damaged)?;
    let verified = |name: &str| {
        let bytes = file(name)?;
        manifest.verify(name, &bytes).map(|()| Buffer::from(&bytes[..])).map_err(ReadError::Damaged)
    };
    let mut layers = Vec::new();
    for name in (0..manifest.course.layers).map(|layer| format!("layer-{layer}")) {
        let state = verified(&name)?;
        if !manifest.has_checksums()
            && let Some(damage) = network.find_damage(state.bytes()).map_err(ReadError::Fatal)?
        {
            return Err(ReadError::Damaged(format!("{name}: {damage}")));
        }
        layers.push(state);
    }
    Ok(Checkpoint { settled: verified("settled")?, layers, course: manifest.course })
}

/// Renames the damaged checkpoints after step `intact`, so that pruning does not keep them in place of intact ones.
fn set_aside_newer(folder: &Path, intact: u64) -> Result<()> {
    for steps in steps_in(folder).into_iter().filter(|steps| *steps > intact) {
        let from = folder.join("saved").join(steps.to_string());
        let to = from.with_file_name(format!("damaged-{steps}"));
        let _ = std::fs::remove_dir_all(&to); // usually absent
        std::fs::rename(&from, to).map_err(Error::io(format!("renaming {}", from.display())))?;
    }
    Ok(())
}

/// Checks that `course` continues the stored run. Only the total number of steps may change.
fn check_same_run(folder: &Path, then: &Course, course: &Course, steps: u64) -> Result<()> {
    if (Course { steps: course.steps, ..then.clone() }) != *course {
        let text = format!(
            "{}: another run is in this folder, with {}; this one has {}. Go on with the same, or name another folder",
            folder.display(),
            words(then),
            words(course)
        );
        return Err(Error::Failed { status: 2, text });
    }
    if steps > course.steps {
        let text = format!(
            "{}: the run in this folder has done {steps} steps, and {} are asked for; name another folder",
            folder.display(),
            course.steps
        );
        return Err(Error::Failed { status: 2, text });
    }
    Ok(())
}

fn words(course: &Course) -> String {
    let Course { samples, batch, lanes, layers, seed, .. } = course;
    let seed = seed.map_or("none".into(), |seed| seed.to_string());
    let data = course.data;
    format!(
        "{layers} layers, {samples} samples (of digest {data:x}), {batch} a step in {lanes} micro-batches, seed {seed}"
    )
}

/// Saves now and then, beside the training.
pub(crate) struct Saver {
    folder: PathBuf,
    every_s: f64,
    last: f64,
    /// How many steps were in it.
    steps: Option<u64>,
    writing: Option<JoinHandle<Result<(u64, f64)>>>,
}

impl Saver {
    /// Clears away what others were killed at: there is one lead.
    pub(crate) fn new(folder: &Path, every_s: f64, now: f64) -> Saver {
        for entry in std::fs::read_dir(folder.join("saved")).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with("new-") {
                let _ = std::fs::remove_dir_all(entry.path()); // it takes room, and does no other harm
            }
        }
        Saver { folder: folder.into(), every_s, last: now, steps: None, writing: None }
    }

    /// True if it is time to.
    pub(crate) fn is_due(&self, now: f64) -> bool {
        self.writing.is_none() && now - self.last >= self.every_s
    }

    /// True unless so many steps are on disk already.
    pub(crate) fn is_news(&self, steps: u64) -> bool {
        self.steps != Some(steps)
    }

    /// Has all layers written as they are after the steps that are `known`.
    ///
    /// # Errors
    /// Those of the network.
    pub(crate) fn save(
        &mut self,
        course: &Course,
        known: Known,
        network: &mut dyn Network,
        now: f64,
    ) -> Result<()> {
        (self.last, self.steps) = (now, Some(known.0));
        let states = (0..course.layers).map(|layer| network.state(layer)).collect::<Result<Vec<_>>>()?;
        let (folder, course) = (self.folder.clone(), course.clone());
        let work = move || {
            let clock = Clock::start();
            write(&folder, &course, &known, &states)?;
            Ok((known.0, clock.now().seconds()))
        };
        let writing = std::thread::Builder::new().name("dunlin-saver".into()).spawn(work);
        self.writing = Some(writing.map_err(Error::io("starting a thread that saves"))?);
        Ok(())
    }

    /// What has been written since this was asked last: steps and seconds. Waits for it if it `must`.
    ///
    /// # Errors
    /// What could not be written.
    pub(crate) fn done(&mut self, must: bool) -> Result<Option<(u64, f64)>> {
        let Some(writing) = self.writing.take_if(|writing| must || writing.is_finished()) else {
            return Ok(None);
        };
        writing.join().unwrap_or_else(|_| Err(Error::Body("saving failed".into()))).map(Some)
    }
}

fn write(folder: &Path, course: &Course, known: &Known, states: &[Buffer]) -> Result<()> {
    let fresh = folder.join("saved").join(format!("new-{}", (unix_time() * 1e3) as u64));
    let written = fill(folder, &fresh, course, known, states);
    if written.is_err() {
        let _ = std::fs::remove_dir_all(&fresh); // the disk may be full
    }
    written
}

fn fill(
    folder: &Path,
    fresh: &Path,
    course: &Course,
    (steps, settled): &Known,
    states: &[Buffer],
) -> Result<()> {
    let saved = folder.join("saved");
    let wrong = |path: &Path| Error::io(format!("writing {}", path.display()));
    std::fs::create_dir_all(fresh).map_err(wrong(fresh))?;
    let put = |name: &str, bytes: &[u8]| {
        let path = fresh.join(name);
        let written =
            File::create(&path).and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));
        written.map_err(wrong(&path))
    };
    let mut manifest = Manifest::new(course, *steps);
    let layers = states.iter().enumerate().map(|(layer, state)| (format!("layer-{layer}"), state));
    for (name, contents) in layers.chain([("settled".to_string(), &**settled)]) {
        manifest.add(&name, contents.bytes());
        put(&name, contents.bytes())?;
    }
    put(manifest::FILE, &serde_json::to_vec_pretty(&manifest).unwrap_or_default())?;
    let place = saved.join(steps.to_string());
    let _ = std::fs::remove_dir_all(&place); // the same steps, saved before a lead was lost
    std::fs::rename(fresh, &place).map_err(wrong(&place))?;
    let old = steps_in(folder);
    for steps in &old[..old.len().saturating_sub(2)] {
        let _ = std::fs::remove_dir_all(saved.join(steps.to_string())); // it stays if it must
    }
    Ok(())
}

/// Writes a small file so that whoever reads it meanwhile gets all of the old or all of the new.
///
/// # Errors
/// [`Error::Io`].
pub fn replace(path: &Path, bytes: &[u8]) -> Result<()> {
    let fresh = path.with_added_extension("new");
    let written = std::fs::write(&fresh, bytes).and_then(|()| std::fs::rename(&fresh, path));
    written.map_err(Error::io(format!("writing {}", path.display())))
}
