//! Reads the items that each user has already interacted with, so that recommendations can exclude them. They
//! come from a run's training data or from a new file. Training data must still start with the pairs that the run read.

use dunlin::checkpoint::run_metadata::RunMetadata;
use dunlin::data::{Batches, Block, Contents, Data, PairChecksum, PairHasher, ReadOptions, Reader, hold_out};
use dunlin::model::{Predictor, SavedModel, registry};
use dunlin::{Error, Result};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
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
/// Returns [`Error::Usage`] if the training data cannot be found or read or has changed, or the reader's error if `source`
/// cannot be read.
pub fn training_ratings(run: &Path, saved: &SavedModel, source: Option<&str>) -> Result<Data> {
    let read = |reader: Reader, source: &str| Ok(reader.read(source)?.data);
    read_history(run, saved, source, &no_ratings(saved), &read, Appended::Accept)
}

/// Reads the ratings of [`training_ratings`] in blocks of users, within the memory budget of `predictor`.
///
/// # Errors
/// Fails like [`training_ratings`].
pub fn seen_batches(run: &Path, predictor: &Predictor, source: Option<&str>) -> Result<Batches> {
    read_batches(run, predictor, source, Appended::Accept)
}

fn read_batches(
    run: &Path,
    predictor: &Predictor,
    source: Option<&str>,
    appended: Appended,
) -> Result<Batches> {
    let read =
        |reader: Reader, source: &str| Ok(reader.read_batches(source, predictor.scratch().as_ref())?.0);
    read_history(run, predictor.model(), source, &predictor.metadata_with_user_blocks(), &read, appended)
}

/// Reads the ratings of [`fitted_ratings`] as [`seen_batches`] does. A validation split is reproduced in
/// memory.
///
/// # Errors
/// Fails like [`fitted_ratings`].
pub fn fitted_batches(run: &Path, predictor: &Predictor) -> Result<Batches> {
    match stored_run(run)?.run.held_out() {
        Some(_) => Ok(fitted_ratings(run, predictor.model())?.into()),
        None => read_batches(run, predictor, None, Appended::Reject),
    }
}

/// The treatment of ratings that were appended to the training data after training.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Appended {
    /// They count as seen.
    Accept,
    /// They are an error, because they would change an evaluation.
    Reject,
}

/// The training data of a run or of one of its ancestors.
struct Generation {
    source: String,
    /// The checksum of its pairs. Earlier releases stored none.
    pairs: Option<PairChecksum>,
}

/// Ratings in memory or on disk.
trait History {
    fn blocks(&self) -> impl Iterator<Item = Result<Cow<'_, Block>>>;

    /// Returns the checksum of the first `limit` pairs.
    fn checksum(&self, hasher: &PairHasher, limit: usize) -> Result<PairChecksum> {
        self.blocks().try_fold(PairChecksum::default(), |total, block| {
            Ok(total + hasher.checksum(&*block?, limit - total.count))
        })
    }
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
    appended: Appended,
) -> Result<T> {
    let read = |source: &str, options: ReadOptions, template: &Data| {
        // Only the (user, item) pairs matter, so the rating column may be absent.
        let options = ReadOptions { any_labels: true, ..options };
        read(Reader::new(&options).for_evaluation(template, saved.schema()), source)
    };
    if let Some(source) = source {
        // Models without a schema may need the training file's options.
        return read(source, saved.evaluation_options(), template)
            .or_else(|error| read(source, saved.card.run.read.clone(), template).map_err(|_| error));
    }
    let read = |source: &str, template: &Data| {
        read(source, saved.card.run.read.clone(), template).map_err(|error| {
            Error::Usage(format!("the training data {}: {error}", source.replace('\n', ", ")))
        })
    };
    let generations = generations(run)?;
    let (files, reused) = distinct_files(&generations);
    let ratings = read(&files.join("\n"), template)?;
    let hasher = PairHasher::new(&saved.card.shape, &saved.names);
    let add = |total: PairChecksum, generation: &Generation| Some(total + generation.pairs?);
    match (generations.iter().try_fold(PairChecksum::default(), add), reused) {
        (Some(expected), _) if ratings.checksum(&hasher, usize::MAX)? == expected => return Ok(ratings),
        (None, Some(file)) => check_not_replaced(file, saved, &ratings)?,
        _ => {}
    }
    let checked = generations.iter().filter(|generation| generation.pairs.is_some());
    for source in checked.map(|generation| &generation.source).collect::<BTreeSet<_>>() {
        // With a template that has no blocks, the ratings stay in file order.
        let in_file_order = read(source, &saved.training_metadata())?;
        let readers = generations.iter().filter(|generation| generation.source == *source);
        for expected in readers.filter_map(|generation| generation.pairs) {
            let limit = if appended == Appended::Accept { expected.count } else { usize::MAX };
            if in_file_order.checksum(&hasher, limit)? != expected {
                return Err(changed_error(source));
            }
        }
    }
    Ok(ratings)
}

/// Returns the training data of the run in `directory`. A model that can be updated with only the new ratings has also
/// seen the data of its ancestors (`--from`), which come first.
fn generations(directory: &Path) -> Result<Vec<Generation>> {
    let RunMetadata { run, pairs, .. } = stored_run(directory)?;
    let has_full_history = crate::find(&run.model)?.details.measures_beside;
    let mut generations = Vec::new();
    if let Some(parent) = run.parent().filter(|_| !has_full_history) {
        let checksums = parent.training_pairs.into_iter().chain(std::iter::repeat(None));
        let ancestors = parent.training_data.into_iter().zip(checksums);
        generations.extend(ancestors.map(|(source, pairs)| Generation { source, pairs }));
    }
    if !generations.iter().all(|generation| is_from_files(&generation.source)) {
        let text = "the location of the training data of a parent model is unknown";
        return Err(Error::Usage(format!("{}: {text}", directory.display())));
    }
    generations.push(Generation { source: run.train, pairs: pairs.map(|pairs| pairs.all) });
    Ok(generations)
}

/// Returns the files of all `generations`, and a file that several of them have read, if any.
fn distinct_files(generations: &[Generation]) -> (Vec<&str>, Option<&str>) {
    let (mut files, mut reused) = (Vec::new(), None);
    for generation in generations {
        let (listed, unlisted): (Vec<&str>, Vec<&str>) =
            generation.source.lines().partition(|file| files.contains(file));
        files.extend(unlisted);
        reused = reused.or(listed.first().copied());
    }
    (files, reused)
}

fn changed_error(source: &str) -> Error {
    Error::Usage(format!(
        "the training data {} has changed since the model or one of its ancestors was trained on it",
        source.replace('\n', ", ")
    ))
}

/// Checks that `history` has every user and item of the model. Without checksums, this is the only sign of whether a
/// reused `file` has grown since a parent model read it, or was replaced.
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
    if users.contains(&false) || items.contains(&false) { Err(changed_error(file)) } else { Ok(()) }
}

/// Reads the ratings that the model was fitted to: [`training_ratings`] without those held out for
/// validation.
///
/// # Errors
/// Fails like [`training_ratings`]. Also returns [`Error::Usage`] if ratings were appended, or if the split
/// cannot be reproduced.
pub fn fitted_ratings(run: &Path, saved: &SavedModel) -> Result<Data> {
    let read = |reader: Reader, source: &str| Ok(reader.read(source)?.data);
    let mut ratings = read_history(run, saved, None, &no_ratings(saved), &read, Appended::Reject)?;
    let RunMetadata { run, pairs, .. } = stored_run(run)?;
    let Some(split) = run.held_out() else { return Ok(ratings) };
    ratings.shape.samples = ratings.blocks.iter().map(Block::samples).sum();
    let (fitted, _) = hold_out(ratings, split, &run.read)?;
    // The split depends on the order of the ratings, which the checksum of all pairs does not cover.
    let checksum = fitted.checksum(&PairHasher::new(&saved.card.shape, &saved.names), usize::MAX)?;
    if fitted.shape.samples != saved.card.shape.samples || pairs.is_some_and(|pairs| pairs.fitted != checksum)
    {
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

/// Returns the metadata of a run that was trained from files. Its model settings are not migrated.
fn stored_run(directory: &Path) -> Result<RunMetadata> {
    let metadata = RunMetadata::read(&registry::resolve(directory)?, &[])?;
    metadata.filter(|metadata| is_from_files(&metadata.run.train)).ok_or_else(|| {
        Error::Usage(format!("{}: the location of its training data is unknown", directory.display()))
    })
}

fn is_from_files(train: &str) -> bool {
    !["", "-"].contains(&train)
}
