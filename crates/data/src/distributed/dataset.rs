//! The training, test and validation data of a run, from input files to shuffled blocks.

use super::{Group, Inputs, Part};
use crate::{
    Data, DetectedFormat, HoldOut, LoadedData, Names, Notes, Reader, Schema, Scratch, Shape, describe_format,
    holdout, shuffle,
};
use dunlin_error::Result;
use std::ops::Range;

/// The description of a loaded dataset and its warnings, for display to the user. It is complete only on rank
/// 0.
#[derive(Debug)]
#[non_exhaustive]
pub struct Report {
    /// A description of the training data; see [`describe_format`].
    pub description: String,
    /// The shape of the training data before the validation data was held out.
    pub full_shape: Shape,
    /// The notes on the test data.
    pub test_notes: Notes,
}

/// One rank's part of the data of a run. Only `train` has names. The names of its one-hot features are stored
/// in `schema` instead; see [`OneHotNames`](crate::OneHotNames).
#[derive(Debug)]
#[non_exhaustive]
pub struct Dataset {
    /// The shuffled training data.
    pub train: Part,
    /// The test data.
    pub test: Option<Part>,
    /// The data that was held out from the training data.
    pub validation: Option<Part>,
    /// The schema of the training data.
    pub schema: Schema,
    /// The detected format of the training data.
    pub format: DetectedFormat,
    /// The [number of files](LoadedData::file_count) of the test data.
    pub test_files: usize,
}

impl Dataset {
    /// Reads the training data, holds out the `validation` data, reads the test data and shuffles the training
    /// data. With a `scratch` directory, the data stays on disk. All ranks of `group` must call this.
    ///
    /// # Errors
    /// Returns the errors of [`Reader::read`] and [`hold_out`](crate::hold_out), or an error if a rank fails.
    pub fn load(
        reader: Reader,
        (train, test): (Inputs, Option<Inputs>),
        validation: Option<HoldOut>,
        scratch: Option<&Scratch>,
        group: Group,
    ) -> Result<(Dataset, Report)> {
        let reader = reader.with_compact_names();
        let (LoadedData { data, notes, schema, .. }, store) = reader.read_part(train, scratch, group)?;
        let (description, full_shape) = (describe_format(&data, &notes.understood), data.shape.clone());
        let mut report = Report { description, full_shape, test_notes: Notes::default() };
        let (mut train, validation) = match validation {
            None => (Part { data, store }, None),
            Some(config) => {
                let ignores_labels = reader.options.ignores_labels() && !reader.legacy_rules;
                let (train, mut held_out) =
                    holdout::split(Part { data, store }, config, ignores_labels, scratch, group)?;
                held_out.data = holdout::pair_validation(held_out.data, reader.options)?;
                (train, Some(held_out))
            }
        };
        let mut test_files = 0;
        let test = test.map(|test| {
            let names = std::mem::take(&mut train.data.names);
            let training_data = Data { shape: train.data.shape.clone(), names, blocks: train.stubs() };
            let (LoadedData { data, notes, file_count, .. }, store) =
                reader.for_evaluation(&training_data, &schema).read_part(test, scratch, group)?;
            train.data.names = training_data.names;
            (report.test_notes, test_files) = (notes, file_count);
            Result::Ok(Part { data: Data { names: Names::default(), ..data }, store })
        });
        let test = test.transpose()?;
        let train = shuffle::shuffle(train, scratch, group)?;
        Ok((Dataset { train, test, validation, schema, format: notes.understood, test_files }, report))
    }

    /// Returns the training, test and validation data.
    pub fn parts(&self) -> [Option<&Part>; 3] {
        [Some(&self.train), self.test.as_ref(), self.validation.as_ref()]
    }

    /// Joins the datasets of all ranks of one process, given in rank order. `blocks_of` has the same meaning as
    /// in [`Transport`](super::Transport). Returns `None` if there are no ranks.
    pub fn join(ranks: Vec<Dataset>, blocks_of: impl Fn(usize, usize) -> Range<usize>) -> Option<Dataset> {
        let (schema, format, test_files) =
            ranks.first().map(|first| (first.schema.clone(), first.format.clone(), first.test_files))?;
        let mut lists = [Vec::new(), Vec::new(), Vec::new()];
        for (rank, Dataset { train, test, validation, .. }) in ranks.into_iter().enumerate() {
            for (list, part) in lists.iter_mut().zip([Some(train), test, validation]) {
                let Some(part) = part else { continue };
                let hosted = blocks_of(rank, part.data.blocks.len());
                list.push((part, hosted));
            }
        }
        let [train, test, validation] = lists.map(Part::join);
        Some(Dataset { train: train?, test, validation, schema, format, test_files })
    }
}
