//! Loads the data of a run that starts from a parent model (`--from`).
//!
//! Matching needs all names and rewrites blocks, so every process reads all the data into memory, on one thread.

use super::{Loader, log_data_warnings, log_validation_size};
use crate::console::log_line;
use dunlin::data::{Data, LoadedData, Reader, describe_data, hold_out};
use dunlin::model::{Parent, SavedModel};
use dunlin::run::Run;
use dunlin::train::Source;
use dunlin::{Error, Result};
use dunlin_report::format::file_list;

/// Reads the data of the run, extended with the users, columns and classes that only the parent `saved` has.
pub(super) fn load(loader: Loader, saved: SavedModel) -> Result<Source> {
    let (run, reader) = (loader.run, Reader::new(&loader.run.read));
    let LoadedData { data: mut train, mut notes, schema, .. } = reader.read(&run.train)?;
    let (description, full_shape, mut validation) =
        (describe_data(&train, &notes), train.shape.clone(), None);
    if let Some(split) = run.held_out() {
        let (rest, held_out) = hold_out(train, split, &run.read)?;
        (train, validation) = (rest, Some(held_out));
    }
    if loader.log_format {
        log_line(&format!("dunlin: {}: {description}", file_list(&run.train)));
        log_validation_size(&full_shape, &train.shape);
    }
    let parent = Parent::extend(saved, run, &mut train, validation.as_mut())?;
    if loader.log_format {
        log_line(&format!("dunlin: starting from the parent model; {}", parent.summary()));
    }
    if let Some(warning) = parent.warning() {
        notes.understood.remarks.push(warning.into());
        if loader.log_warnings {
            log_line(&format!("dunlin: warning: {warning}"));
        }
    }
    let read_test = |source: &str| {
        let test = reader.for_evaluation(&train, &schema).read(source)?;
        if loader.log_warnings {
            log_data_warnings(source, &test.notes);
        }
        Result::Ok(test.data)
    };
    let test = run.test.as_deref().map(read_test).transpose()?;
    let source = Source::new(train, test).with_detected_format(notes.understood).with_schema(schema);
    let source = source.with_parent(Some(parent));
    match validation {
        Some(validation) => source.validated_on(validation),
        None => Ok(source),
    }
}

/// Attaches the parent `saved` to data that was extended for it and then packed ([`Source::pack`]).
pub(super) fn attach(packed: Source, run: &Run, saved: SavedModel) -> Result<Source> {
    let mut metadata =
        Data { shape: packed.shape().clone(), names: packed.names().clone(), blocks: Vec::new() };
    let parent = Parent::extend(saved, run, &mut metadata, None)?;
    match (&metadata.shape, &metadata.names) == (packed.shape(), packed.names()) {
        true => Ok(packed.with_parent(Some(parent))),
        false => {
            Err(Error::Usage(format!("--from: {} was split into blocks without this parent", run.train)))
        }
    }
}
