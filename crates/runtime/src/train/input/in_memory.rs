//! Reads all data of a run into memory on one thread, in file order and with complete names.
//!
//! Matching the data with a parent model (`--from`) needs all names and rewrites blocks, and a search splits the data
//! itself. Both must happen before the shuffle with which the distributed loader ends.

use super::Loader;
use crate::console::log_line;
use dunlin::data::{
    Data, DetectedFormat, Kind, LoadedData, Reader, Schema, TrainingPairs, describe_format, hold_out,
};
use dunlin::model::{Parent, SavedModel};
use dunlin::run::Run;
use dunlin::train::Source;
use dunlin::{Error, Result};

/// The data of a run, before it is shuffled.
#[derive(Debug)]
pub(crate) struct InMemory {
    pub(crate) train: Data,
    pub(crate) test: Option<Data>,
    pub(crate) test_files: usize,
    pub(crate) validation: Option<Data>,
    pub(crate) schema: Schema,
    pub(crate) format: DetectedFormat,
    pub(crate) parent: Option<Parent>,
}

impl InMemory {
    /// Reads the data of a `run` without a parent, and logs its warnings. `log_format` is as for
    /// [`load_source`](super::load_source).
    pub(crate) fn load(run: &Run, log_format: bool) -> Result<InMemory> {
        InMemory::read(
            Loader { run, resumed: None, log_warnings: true, log_format, keeps_backup: false },
            None,
        )
    }

    /// Reads the data, extended with the users, columns and classes that only the `parent` has.
    pub(super) fn read(loader: Loader, parent: Option<SavedModel>) -> Result<InMemory> {
        let (run, reader, _spinner) = (loader.run, Reader::new(&loader.run.read), loader.spinner());
        let training_reader =
            parent.as_ref().map_or(reader, |parent| reader.with_parent(&parent.names, parent.schema()));
        let LoadedData { data: mut train, notes, schema, .. } = training_reader.read(&run.train)?;
        let (description, full_shape) = (describe_format(&train, &notes.understood), train.shape.clone());
        let (mut validation, mut format) = (None, notes.understood);
        if let Some(split) = run.held_out() {
            let (rest, held_out) = hold_out(train, split, &run.read)?;
            (train, validation) = (rest, Some(held_out));
        }
        loader.log_training_data((&description, &format), &full_shape, &train.shape);
        let parent =
            parent.map(|saved| Parent::extend(saved, run, &mut train, validation.as_mut())).transpose()?;
        if let Some(parent) = parent.as_ref().filter(|_| loader.log_format) {
            log_line(&format!("dunlin: starting from the parent model; {}", parent.summary()));
        }
        for warning in parent.iter().flat_map(Parent::warnings) {
            format.remarks.push(warning.into());
            if loader.log_warnings {
                log_line(&format!("dunlin: warning: {warning}"));
            }
        }
        // Test ratings need no copy of the names.
        let reader = if train.shape.kind == Kind::Ratings { reader.with_compact_names() } else { reader };
        let test = run.test.as_deref().map(|source| reader.for_evaluation(&train, &schema).read(source));
        let test = test.transpose()?.inspect(|test| loader.log_test_warnings(&test.notes));
        let (test, test_files) = test.map_or((None, 0), |test| (Some(test.data), test.file_count));
        Ok(InMemory { train, test, test_files, validation, schema, format, parent })
    }

    /// Shuffles the training data, and combines everything in a source.
    pub(crate) fn into_source(self) -> Result<Source> {
        let pairs = TrainingPairs::of(&self.train, self.validation.as_ref());
        let source = Source::new(self.train, self.test)
            .with_test_files(self.test_files)
            .with_detected_format(self.format);
        let source = source.with_schema(self.schema).with_parent(self.parent).with_training_pairs(pairs);
        match self.validation {
            Some(validation) => source.validated_on(validation),
            None => Ok(source),
        }
    }
}

/// Matches the parent `saved` with a `source` that already has all of its users, columns and classes, such as data that
/// was extended for it and then packed ([`Source::pack`]).
pub(crate) fn match_parent(source: &Source, run: &Run, saved: SavedModel) -> Result<Parent> {
    let mut metadata =
        Data { shape: source.shape().clone(), names: source.names().clone(), blocks: Vec::new() };
    let parent = Parent::extend(saved, run, &mut metadata, None)?;
    match (&metadata.shape, &metadata.names) == (source.shape(), source.names()) {
        true => Ok(parent),
        false => {
            Err(Error::Usage(format!("--from: {} was split into blocks without this parent", run.train)))
        }
    }
}
