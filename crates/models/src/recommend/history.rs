//! Reads the items that each user has already interacted with, so that recommendations can exclude them. They
//! come from a run's training data or from a new file.

use dunlin::checkpoint::run_metadata::RunMetadata;
use dunlin::data::{Batches, Block, Contents, Data, ReadOptions, Reader, hold_out};
use dunlin::model::{Predictor, SavedModel, registry};
use dunlin::run::Run;
use dunlin::{Error, Result};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::Path;

/// Returns an empty set of ratings in the layout of [`training_ratings`].
pub fn no_ratings(saved: &SavedModel) -> Data {
    let contents = Contents::Ratings(Default::default());
    let block = Block { id: 0, first_row: 0, end_row: saved.card.shape.rows, contents };
    Data { blocks: vec![block], ..saved.training_metadata() }
}

/// Reads all training ratings of the run directory `run`, or the ratings in `source` if it is given.
///
/// The result is one block with the model's user and item indices, sorted by user.
///
/// # Errors
/// Returns [`Error::Usage`] if the training data cannot be found or read, or the reader's error if `source`
/// cannot be read.
pub fn training_ratings(run: &Path, saved: &SavedModel, source: Option<&str>) -> Result<Data> {
    let read = |reader: Reader, source: &str| Ok(reader.read(source)?.data);
    read_history(run, saved, source, &no_ratings(saved), &read)
}

/// Reads the ratings of [`training_ratings`] in blocks of users, within the memory budget of `predictor`.
///
/// # Errors
/// Fails like [`training_ratings`].
pub fn seen_batches(run: &Path, predictor: &Predictor, source: Option<&str>) -> Result<Batches> {
    let read =
        |reader: Reader, source: &str| Ok(reader.read_batches(source, predictor.scratch().as_ref())?.0);
    read_history(run, predictor.model(), source, &predictor.metadata_with_user_blocks(), &read)
}

/// Reads the ratings of [`fitted_ratings`] as [`seen_batches`] does. A validation split is reproduced in
/// memory.
///
/// # Errors
/// Fails like [`fitted_ratings`].
pub fn fitted_batches(run: &Path, predictor: &Predictor) -> Result<Batches> {
    match stored_run(run)?.held_out() {
        Some(_) => Ok(fitted_ratings(run, predictor.model())?.into()),
        None => seen_batches(run, predictor, None),
    }
}

/// Ratings in memory or on disk.
trait History {
    fn blocks(&self) -> impl Iterator<Item = Result<Cow<'_, Block>>>;
}

impl History for Data {
    fn blocks(&self) -> impl Iterator<Item = Result<Cow<'_, Block>>> {
        self.blocks.iter().map(|block| Ok(Cow::Borrowed(block)))
    }
}

impl History for Batches {
    fn blocks(&self) -> impl Iterator<Item = Result<Cow<'_, Block>>> {
        (0..self.len()).map(|index| self.load(index))
    }
}

/// Calls `read` with a reader that arranges `source`, or else the training data, like `template`.
fn read_history<T: History>(
    run: &Path,
    saved: &SavedModel,
    source: Option<&str>,
    template: &Data,
    read: &dyn Fn(Reader, &str) -> Result<T>,
) -> Result<T> {
    let read = |source: &str, options: ReadOptions| {
        // Only the (user, item) pairs matter, so the rating column may be absent.
        let options = ReadOptions { any_labels: true, ..options };
        read(Reader::new(&options).for_evaluation(template, saved.schema()), source)
    };
    if let Some(source) = source {
        // Models without a schema may need the training file's options.
        return read(source, saved.evaluation_options())
            .or_else(|error| read(source, saved.card.run.read.clone()).map_err(|_| error));
    }
    let (sources, reused) = history_sources(run)?;
    let ratings = read(&sources.join("\n"), saved.card.run.read.clone())
        .map_err(|error| Error::Usage(format!("the training data {}: {error}", sources.join(", "))))?;
    if let Some(file) = reused {
        check_not_replaced(&file, saved, &ratings)?;
    }
    Ok(ratings)
}

/// Returns the training files of the run in `directory`, and a file that several generations have read, if any. A model
/// that can be updated with only the new ratings has also seen the files of its ancestors (`--from`), which come first.
fn history_sources(directory: &Path) -> Result<(Vec<String>, Option<String>)> {
    let run = stored_run(directory)?;
    let has_full_history = crate::find(&run.model)?.details.measures_beside;
    let ancestors = run.parent().filter(|_| !has_full_history).map(|parent| parent.training_data);
    let (mut sources, mut reused) = (Vec::<String>::new(), None);
    for train in ancestors.iter().flatten().chain([&run.train]) {
        if !is_from_files(train) {
            let text = "the location of the training data of a parent model is unknown";
            return Err(Error::Usage(format!("{}: {text}", directory.display())));
        }
        let (listed, unlisted): (Vec<String>, Vec<String>) =
            train.lines().map(String::from).partition(|file| sources.contains(file));
        sources.extend(unlisted);
        reused = reused.or(listed.into_iter().next());
    }
    Ok((sources, reused))
}

/// Checks that `history` has every user and item of the model. This shows whether a reused `file` has grown since a
/// parent model read it, or was replaced.
fn check_not_replaced(file: &str, saved: &SavedModel, history: &impl History) -> Result<()> {
    let [mut users, mut items] =
        [saved.card.shape.rows, saved.card.shape.columns].map(|count| vec![false; count]);
    for block in history.blocks() {
        let Contents::Ratings(ratings) = &block?.contents else { continue };
        for (is_rated, indices) in [(&mut users, &ratings.users), (&mut items, &ratings.items)] {
            for index in indices {
                is_rated.get_mut(*index as usize).into_iter().for_each(|is_rated| *is_rated = true);
            }
        }
    }
    match users.contains(&false) || items.contains(&false) {
        true => Err(Error::Usage(format!(
            "the training data {file} no longer has the ratings that a parent model read from it"
        ))),
        false => Ok(()),
    }
}

/// Reads the ratings that the model was fitted to: [`training_ratings`] without those held out for
/// validation.
///
/// # Errors
/// Fails like [`training_ratings`]. Also returns [`Error::Usage`] if the data has changed, so that the split
/// cannot be reproduced.
pub fn fitted_ratings(run: &Path, saved: &SavedModel) -> Result<Data> {
    let (mut ratings, run) = (training_ratings(run, saved, None)?, stored_run(run)?);
    let Some(split) = run.held_out() else { return Ok(ratings) };
    ratings.shape.samples = ratings.blocks.iter().map(Block::samples).sum();
    let (fitted, _) = hold_out(ratings, split, &run.read)?;
    if fitted.shape.samples != saved.card.shape.samples {
        return Err(Error::Usage(format!(
            "the training data {} have changed, so the validation split cannot be reproduced",
            run.train.replace('\n', ", ")
        )));
    }
    Ok(fitted)
}

/// Groups the ratings of new users by name, as (item index in `saved`, rating). Also returns the number of
/// ratings that were skipped because the model does not know their item.
pub fn ratings_by_user(
    saved: &SavedModel,
    data: &Data,
    is_implicit: bool,
) -> (BTreeMap<String, Vec<(u32, f32)>>, u64) {
    let mut unknown_items = 0;
    let Data { names, blocks, .. } = data;
    let items = saved.names.find_columns(names.columns.iter().map(String::as_str));
    let mut by_user: BTreeMap<String, Vec<(u32, f32)>> = BTreeMap::new();
    for block in blocks {
        let Contents::Ratings(ratings) = &block.contents else { continue };
        for ((user, item), value) in ratings.users.iter().zip(&ratings.items).zip(&ratings.ratings) {
            let user_ratings = by_user.entry(names.rows[*user as usize].clone()).or_default();
            let Some(item) = items[*item as usize] else {
                unknown_items += 1;
                continue;
            };
            match user_ratings.iter_mut().find(|(other, _)| *other == item) {
                // Implicit feedback counts are summed. For repeated ratings, the last one wins.
                Some((_, stored)) => *stored = if is_implicit { *stored + value } else { *value },
                None => user_ratings.push((item, *value)),
            }
        }
    }
    (by_user, unknown_items)
}

/// Returns the stored options of a run that was trained from files. Its model settings are not migrated.
fn stored_run(directory: &Path) -> Result<Run> {
    let run = RunMetadata::read(&registry::resolve(directory)?, &[])?.map(|metadata| metadata.run);
    run.filter(|run| is_from_files(&run.train)).ok_or_else(|| {
        Error::Usage(format!("{}: the location of its training data is unknown", directory.display()))
    })
}

fn is_from_files(train: &str) -> bool {
    !["", "-"].contains(&train)
}
