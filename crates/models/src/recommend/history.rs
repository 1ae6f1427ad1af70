//! The items that each user has already interacted with, reloaded from a run's training data.

use dunlin::checkpoint::run_metadata::RunMetadata;
use dunlin::data::{Block, Contents, Data, ReadOptions, Reader, hold_out};
use dunlin::model::SavedModel;
use dunlin::run::Run;
use dunlin::{Error, Result};
use std::path::Path;

/// Returns an empty set of ratings in the layout of [`training_ratings`].
pub fn no_ratings(saved: &SavedModel) -> Data {
    let contents = Contents::Ratings(Default::default());
    let block = Block { id: 0, first_row: 0, end_row: saved.card.shape.rows, contents };
    Data { blocks: vec![block], ..saved.like() }
}

/// Reads all training ratings of the run directory `run`, or the ratings in `source` if it is given.
///
/// The result is one block with the model's user and item indices, sorted by user.
///
/// # Errors
/// Returns [`Error::Usage`] if the training data cannot be found or read, or the reader's error if `source`
/// cannot be read.
pub fn training_ratings(run: &Path, saved: &SavedModel, source: Option<&str>) -> Result<Data> {
    let template = no_ratings(saved);
    let read = |source: &str, options: ReadOptions| {
        // Only the pairs matter, so the ratings may be absent.
        let options = ReadOptions { any_labels: true, ..options };
        Reader::new(&options).for_evaluation(&template, saved.schema()).read(source).map(|loaded| loaded.data)
    };
    if let Some(source) = source {
        // Models without a schema may need the training file's options.
        return read(source, saved.evaluation_options())
            .or_else(|error| read(source, saved.card.run.read.clone()).map_err(|_| error));
    }
    let source = stored_run(run)?.train;
    read(&source, saved.card.run.read.clone())
        .map_err(|error| Error::Usage(format!("the training data {}: {error}", source.replace('\n', ", "))))
}

/// Reads the ratings that the model was fitted to: [`training_ratings`] without those held out for
/// validation.
///
/// # Errors
/// Fails like [`training_ratings`]. Also returns [`Error::Usage`] if the data has changed, so that the split
/// cannot be reproduced.
pub fn fitted_ratings(run: &Path, saved: &SavedModel) -> Result<Data> {
    let (mut all, run) = (training_ratings(run, saved, None)?, stored_run(run)?);
    let Some(split) = run.held_out() else { return Ok(all) };
    all.shape.samples = all.blocks.iter().map(Block::samples).sum();
    let (fitted, _) = hold_out(all, split, &run.read)?;
    if fitted.shape.samples != saved.card.shape.samples {
        return Err(Error::Usage(format!(
            "the training data {} have changed, so the validation split cannot be reproduced",
            run.train.replace('\n', ", ")
        )));
    }
    Ok(fitted)
}

/// Returns the stored options of a run that was trained from files. Its model settings are not migrated.
fn stored_run(directory: &Path) -> Result<Run> {
    let run = RunMetadata::read(directory, &[])?.map(|metadata| metadata.run);
    run.filter(|run| !["", "-"].contains(&run.train.as_str())).ok_or_else(|| {
        Error::Usage(format!("{}: the location of its training data is unknown", directory.display()))
    })
}
