//! Reading what a run trains on and tests on, and telling what was understood of it.

use crate::console::{note, plural};
use crate::places::no_folder;
use dunlin::data::{Data, Kind, Loaded, Notes, Reader, Scratch, Shape, hold_out, hold_out_on_disk, told};
use dunlin::earlier::Described;
use dunlin::run::Run;
use dunlin::train::Source;
use dunlin::{Error, Result};
use std::path::Path;

/// Reads what `run` trains on and tests on. If it `says` anything, what could not be used is told on standard error, and
/// if it `tells` more, how the training data were understood: one rank is enough for that.
pub(crate) fn read_source(run: &Run, (says, tells): (bool, bool)) -> Result<Source> {
    if let Some(packed) = Source::packed(Path::new(&run.train))? {
        let given = [("--test", run.test.is_some()), ("--memory", run.memory.is_some())];
        return match given.iter().find(|(_, is_given)| *is_given) {
            None => Ok(packed),
            Some((flag, _)) => {
                let text = "its blocks were made for a run before; leave this out";
                Err(Error::Usage(format!("{flag} with {}: {text}", run.train)))
            }
        };
    }
    let read = if run.memory.is_some() { source_on_disk } else { source_in_memory };
    let reader = Reader::new(&run.read);
    let source = read(run, reader, (says, tells));
    let Some(expected) = resumed_fingerprint(run) else { return source };
    let matches =
        |source: &Result<Source>| source.as_ref().is_ok_and(|source| source.fingerprint() == expected);
    if matches(&source) || run.train.lines().chain(run.test.as_deref()).any(is_stream) {
        return source;
    }
    let legacy = read(run, reader.with_legacy_rules(), (false, false));
    if !matches(&legacy) {
        return source;
    }
    if says {
        note(
            "dunlin: warning: an earlier release started this run and inferred different column types or classes; the run keeps them. \
             Train a new model to use the corrected ones",
        );
    }
    legacy
}

/// Returns the fingerprint of the training data of the run that is being resumed.
fn resumed_fingerprint(run: &Run) -> Option<String> {
    let out = run.out.as_deref().filter(|_| run.resume)?;
    Described::read(out, dunlin_models::MODELS).ok()??.data
}

fn is_stream(source: &str) -> bool {
    source == "-" || std::fs::metadata(source).is_ok_and(|found| !found.is_file() && !found.is_dir())
}

fn source_in_memory(run: &Run, reader: Reader, (says, tells): (bool, bool)) -> Result<Source> {
    let Loaded { data: train, notes, schema, .. } = reader.read(&run.train)?;
    if tells {
        note(&format!("dunlin: {}: {}", in_line(&run.train), told(&train, &notes)));
    }
    let all = train.shape.clone();
    let (train, validation) = match run.held_out() {
        None => (train, None),
        Some(how) => hold_out(train, how, &run.read).map(|(train, held)| (train, Some(held)))?,
    };
    if tells {
        tell_held_out(&all, &train.shape);
    }
    let test: Option<Data> = match &run.test {
        None => None,
        Some(test) => {
            let Loaded { data, notes, .. } = reader.for_evaluation(&train, &schema).read(test)?;
            if says {
                tell(test, &notes);
            }
            Some(data)
        }
    };
    let source = Source::new(train, test).read_as(notes.understood).with_schema(schema);
    match validation {
        Some(held) => source.validated_on(held),
        None => Ok(source),
    }
}

/// Says how much of data of shape `all` was held out, if `rest` is not all.
fn tell_held_out(all: &Shape, rest: &Shape) {
    let (noun, count) = match all.kind {
        Kind::Labelled => ("row", all.rows - rest.rows),
        Kind::Documents => ("document", all.rows - rest.rows),
        Kind::Ratings => ("rating", all.samples - rest.samples),
    };
    if count > 0 {
        note(&format!("dunlin: held out for validation: {}", plural(count, noun)));
    }
}

/// The names of several files in one line.
pub(crate) fn in_line(source: &str) -> String {
    source.replace('\n', ", ")
}

/// Tells what of `test` the training data have nothing like.
pub(crate) fn tell(test: &str, notes: &Notes) {
    notes.warnings().iter().for_each(|warning| note(&format!("dunlin: {}: {warning}", in_line(test))));
}

/// The same for data that stay on disk: in the run folder if there is one.
fn source_on_disk(run: &Run, reader: Reader, (says, tells): (bool, bool)) -> Result<Source> {
    let folder = match &run.out {
        None => dunlin::memory::scratch_folder(),
        Some(out) => {
            let made =
                std::fs::create_dir_all(out).map_err(Error::io(format!("cannot create {}", out.display())));
            made.map_err(|error| no_folder(out, error))?;
            out.clone()
        }
    };
    let scratch = Scratch::new(&folder);
    let (Loaded { data: train, notes, schema, .. }, blocks) = reader.read_to_disk(&run.train, &scratch)?;
    if tells {
        note(&format!("dunlin: {}: {}", in_line(&run.train), told(&train, &notes)));
    }
    let all = train.shape.clone();
    let ((train, blocks), validation) = match run.held_out() {
        None => ((train, blocks), None),
        Some(how) => {
            hold_out_on_disk((train, blocks), how, &scratch).map(|(rest, held)| (rest, Some(held)))?
        }
    };
    if tells {
        tell_held_out(&all, &train.shape);
    }
    let test = match &run.test {
        None => None,
        Some(test) => {
            let (Loaded { data, notes, .. }, blocks) =
                reader.for_evaluation(&train, &schema).read_to_disk(test, &scratch)?;
            if says {
                tell(test, &notes);
            }
            Some((data, blocks))
        }
    };
    let source =
        Source::on_disk((train, blocks), test, &scratch)?.read_as(notes.understood).with_schema(schema);
    match validation {
        Some(held) => source.validated_on_disk(held),
        None => Ok(source),
    }
}
