//! The validation data of a search: one split, or the folds of a cross-validation.

use super::Search;
use dunlin::Result;
use dunlin::data::{Block, Contents, Data, HoldOut, hold_out, split_into_folds};
use dunlin::model::Model;
use dunlin::run::Run;
use dunlin::train::Source;

const DEFAULT_FRACTION: f64 = 0.2;
const DEFAULT_FOLDS: usize = 5;
/// The number of [informative rows](informative_rows) from which one split ranks candidates reliably.
const MIN_ROWS_FOR_ONE_SPLIT: usize = 2500;
/// The maximum size of a table that is cross-validated by default. Each fold holds a copy.
const MAX_CROSS_VALIDATED_BYTES: usize = 64 << 20;

/// The way in which trials are scored.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Validation {
    /// On this fraction of the training data.
    Split(f64),
    /// By cross-validation with this number of folds.
    Folds(usize),
}

impl Validation {
    /// Returns the requested validation, or else the default for `data`.
    pub(super) fn choose(search: &Search, model: &Model, data: &Data) -> Validation {
        let has_rows = |block: &Block| matches!(block.contents, Contents::Sparse(_) | Contents::Dense(_));
        let is_small_table = || {
            data.blocks.iter().all(has_rows)
                && data.blocks.iter().map(Block::bytes).sum::<usize>() <= MAX_CROSS_VALIDATED_BYTES
                && informative_rows(model, data) < MIN_ROWS_FOR_ONE_SPLIT
        };
        match (search.validation, search.folds) {
            (Some(fraction), _) => Validation::Split(fraction),
            (_, Some(folds)) => Validation::Folds(folds),
            _ if is_small_table() => Validation::Folds(DEFAULT_FOLDS),
            _ => Validation::Split(DEFAULT_FRACTION),
        }
    }

    pub(super) fn describe(self) -> String {
        match self {
            Validation::Split(fraction) => format!("a validation split of {fraction}"),
            Validation::Folds(folds) => format!("{folds}-fold cross-validation"),
        }
    }

    /// Returns a reusable source for each fold. A single split counts as one fold.
    pub(super) fn sources(self, data: &Data, run: &Run, search: &Search) -> Result<Vec<Source>> {
        let splits = match self {
            Validation::Split(share) => {
                vec![hold_out(data.clone(), HoldOut { share, seed: run.seed }, &run.read)?]
            }
            Validation::Folds(folds) => split_into_folds(data, folds, run.seed, &run.read)?,
        };
        let source = |(training, held_out)| {
            let source = Source::without_fingerprint(training, None).validated_on(held_out)?;
            Ok(source.reusable().stopped_by(&search.stop))
        };
        splits.into_iter().map(source).collect()
    }
}

/// Returns the number of rows. For a classifier, it excludes the most frequent class, because the noise of a score on
/// imbalanced data depends on the rare classes.
fn informative_rows(model: &Model, data: &Data) -> usize {
    let mut counts = vec![0; data.shape.classes.len()];
    if model.details.predicted.is_classification() && counts.len() > 1 {
        for class in data.blocks.iter().flat_map(Block::classes) {
            counts.get_mut(*class as usize).into_iter().for_each(|count| *count += 1);
        }
    }
    data.shape.rows - counts.into_iter().max().unwrap_or(0)
}
