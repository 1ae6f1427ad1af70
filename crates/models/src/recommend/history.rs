//! Reads the items that each user has already interacted with, so that recommendations can exclude them. They
//! come from a run's training data or from a new file. Training data must still have the pairs that the run read.

use super::streamed::seen_items;
use dunlin::checkpoint::run_metadata::RunMetadata;
use dunlin::data::distributed::Group;
use dunlin::data::{
    Batches, Block, Contents, Data, Notes, PairChecksum, PairHasher, ReadOptions, Reader, Schema,
    locate_source, oldest_first,
};
use dunlin::model::{Predictor, SavedModel};
use dunlin::run::RatingsOrigin;
use dunlin::{Error, Result};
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
    read_in_memory(run, saved, source, Appended::Accept)
}

/// Reads the ratings of [`training_ratings`] in blocks of users, within the memory budget of `predictor`. Also returns
/// the notes on `source`. Each rank of `group` may get only its local blocks.
///
/// # Errors
/// Fails like [`training_ratings`].
pub fn seen_batches(
    run: &Path,
    predictor: &Predictor,
    source: Option<&str>,
    group: Group,
) -> Result<(Batches, Notes)> {
    read_batches(run, predictor, source, Appended::Accept, group)
}

/// Returns the items that each of some new `users` has in `source`, and the notes on it.
///
/// # Errors
/// Returns the reader's error if `source` cannot be read.
pub fn seen_by_new_users(
    run: &Path,
    predictor: &Predictor,
    users: &[String],
    source: &str,
) -> Result<(Vec<Vec<u32>>, Notes)> {
    // The known users remain in the template, because they show the order of the columns.
    let mut template = predictor.metadata_with_user_blocks();
    let known = template.names.find_rows(users.iter().map(String::as_str));
    let mut add = |user: &String| {
        template.names.rows.push(user.clone());
        template.names.rows.len() as u32 - 1
    };
    let indices: Vec<u32> =
        known.into_iter().zip(users).map(|(index, user)| index.unwrap_or_else(|| add(user))).collect();
    template.shape.rows = template.names.rows.len();
    if let Some(last) = template.blocks.last_mut() {
        last.end_row = template.shape.rows;
    }
    let (ratings, notes) = read_history(
        run,
        predictor.model(),
        Some(source),
        &template,
        Some(predictor),
        Appended::Accept,
        Group::single(),
    )?;
    Ok((seen_items(&ratings, &indices)?, notes))
}

fn read_in_memory(run: &Path, saved: &SavedModel, source: Option<&str>, appended: Appended) -> Result<Data> {
    let template = no_ratings(saved);
    let (ratings, _) = read_history(run, saved, source, &template, None, appended, Group::single())?;
    Ok(Data { blocks: vec![ratings.load(0)?.into_owned()], ..template })
}

fn read_batches(
    run: &Path,
    predictor: &Predictor,
    source: Option<&str>,
    appended: Appended,
    group: Group,
) -> Result<(Batches, Notes)> {
    read_history(
        run,
        predictor.model(),
        source,
        &predictor.metadata_with_user_blocks(),
        Some(predictor),
        appended,
        group,
    )
}

/// Works like [`training_ratings`] for an evaluation, which needs exactly the pairs that the run read.
///
/// # Errors
/// Fails like [`training_ratings`]. Also returns [`Error::Usage`] if ratings were appended.
pub fn original_ratings(run: &Path, saved: &SavedModel) -> Result<Data> {
    read_in_memory(run, saved, None, Appended::Reject)
}

/// Reads the ratings of [`original_ratings`] as [`seen_batches`] does.
///
/// # Errors
/// Fails like [`original_ratings`].
pub fn original_batches(run: &Path, predictor: &Predictor, group: Group) -> Result<Batches> {
    Ok(read_batches(run, predictor, None, Appended::Reject, group)?.0)
}

/// The treatment of ratings that were added to the training data after training.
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
    /// The options and the schema for reading `source`. Generations may differ in format and in the order of the columns.
    options: ReadOptions,
    schema: Schema,
    /// The checksum of its pairs. Earlier releases stored none.
    pairs: Option<PairChecksum>,
}

impl Generation {
    /// Describes `source`, which an earlier run has read with `origin`.
    fn new(source: &str, origin: RatingsOrigin) -> Generation {
        let source = locate_source(source, origin.working_directory.as_deref());
        Generation { source, options: origin.options, schema: origin.schema, pairs: origin.pairs }
    }
}

/// Reads `source`, or else the training data, into the blocks of `template`, within the limits of any `predictor`.
/// Only `source` has notes, because training has reported those of its data.
fn read_history(
    run: &Path,
    saved: &SavedModel,
    source: Option<&str>,
    template: &Data,
    predictor: Option<&Predictor>,
    appended: Appended,
    group: Group,
) -> Result<(Batches, Notes)> {
    let read = |source: &str, options: &ReadOptions, schema: &Schema, template: &Data, group: Group| {
        // Only the (user, item) pairs matter, so the rating column may be absent.
        let options = ReadOptions { any_labels: true, ..options.clone() };
        let reader = Reader::new(&options).for_evaluation(template, schema);
        match predictor {
            Some(predictor) => predictor.read_share(reader, source, group),
            None => reader.read_batches(source, None),
        }
    };
    if let Some(source) = source {
        return match read(source, &saved.evaluation_options(), saved.schema(), template, group) {
            // Models without a schema may need the training file's options. Only these errors occur on all ranks.
            Err(error @ (Error::Data(_) | Error::Usage(_))) => {
                read(source, &saved.card.run.read, saved.schema(), template, group).map_err(|_| error)
            }
            result => result,
        };
    }
    let generations = generations(run, saved)?;
    let hasher = PairHasher::new(&saved.card.shape, &saved.names);
    let (mut parts, mut sources, mut files, mut reused) =
        (Vec::new(), BTreeSet::new(), BTreeSet::new(), None);
    // The newest generation that read a source has its current format.
    for Generation { source, options, schema, .. } in generations.iter().rev() {
        reused = reused.or(source.lines().find(|file| files.contains(file)));
        if !sources.insert(source) {
            continue;
        }
        let read_training_data = |files: &str, template: &Data, group: Group| match read(
            files, options, schema, template, group,
        ) {
            Ok((ratings, _)) => Ok(ratings),
            Err(error @ Error::Comm(_)) => Err(error),
            Err(error) => {
                Err(Error::Usage(format!("the training data {}: {error}", source.replace('\n', ", "))))
            }
        };
        let ratings = read_training_data(source, template, group)?;
        let actual = checksum(&ratings, &hasher, group)?;
        let readers = generations.iter().filter(|generation| generation.source == *source);
        let mut changed: Vec<_> =
            readers.filter_map(|generation| generation.pairs).filter(|pairs| *pairs != actual).collect();
        if !changed.is_empty() && appended == Appended::Reject {
            return Err(changed_error(source, "evaluation needs exactly the original user-item pairs"));
        }
        // New files, such as another day in every partition, are adjacent only in the order of their age.
        let by_age = std::iter::once_with(|| oldest_first(source)).flatten();
        let mut file_orders = std::iter::once(source.clone()).chain(by_age);
        while !changed.is_empty() {
            let files = file_orders.next().ok_or_else(|| changed_error(source, ALLOWED_CHANGES))?;
            // With a template that has no blocks, the ratings stay in file order.
            let ordered_ratings = read_training_data(&files, &saved.training_metadata(), Group::single())?;
            for original in std::mem::take(&mut changed) {
                if !is_one_insertion(&ordered_ratings, &hasher, original, actual)? {
                    changed.push(original);
                }
            }
        }
        if !source.lines().all(|file| files.contains(file)) {
            parts.push(ratings);
        }
        files.extend(source.lines());
    }
    parts.reverse();
    let ratings = Batches::merge_ratings(parts, predictor.and_then(Predictor::scratch).as_ref())?;
    if let Some(file) = reused.filter(|_| generations.iter().any(|generation| generation.pairs.is_none())) {
        check_not_replaced(file, saved, &ratings, group)?;
    }
    Ok((ratings, Notes::default()))
}

fn checksum(ratings: &Batches, hasher: &PairHasher, group: Group) -> Result<PairChecksum> {
    let local = group.local_blocks(ratings.len()).map(|index| Ok(hasher.checksum(&*ratings.load(index)?)));
    group.all_reduce(local.sum::<Result<PairChecksum>>()?, |sum, other| *sum = *sum + other)
}

/// Returns whether `ratings`, whose checksum is `actual`, are the `original` pairs with consecutive pairs inserted in one
/// place. Appending to any file of a dataset has that effect, and so does adding a file.
fn is_one_insertion(
    ratings: &Batches,
    hasher: &PairHasher,
    original: PairChecksum,
    actual: PairChecksum,
) -> Result<bool> {
    let Some(inserted) = actual.count.checked_sub(original.count) else { return Ok(false) };
    // The checksums of the first 0, 1, 2, ... pairs.
    let prefixes = || {
        let pairs = (0..ratings.len()).flat_map(|index| match ratings.load(index) {
            Ok(block) => hasher.pair_checksums(&block).map(Ok).collect::<Vec<Result<PairChecksum>>>(),
            Err(error) => vec![Err(error)],
        });
        let mut total = PairChecksum::default();
        std::iter::once(Ok(total)).chain(pairs).map(move |pair| -> Result<PairChecksum> {
            total = total + pair?;
            Ok(total)
        })
    };
    let mut ends = prefixes();
    ends.by_ref().take(inserted).try_for_each(|end| end.map(drop))?;
    for (start, end) in prefixes().zip(ends) {
        // The pairs between the two prefixes have the checksum `end - start`.
        if actual + start? == original + end? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the training data of the run in `directory`. A model that can be updated with only the new ratings has also
/// seen the data of its ancestors (`--from`), which come first.
fn generations(directory: &Path, saved: &SavedModel) -> Result<Vec<Generation>> {
    let RunMetadata { run, pairs, working_directory, .. } = stored_run(directory, saved)?;
    let has_full_history = crate::find(&run.model)?.details.measures_beside;
    let mut generations = Vec::new();
    if let Some(parent) = run.parent().filter(|_| !has_full_history) {
        let mut origins = parent.origins.into_iter();
        for source in &parent.training_data {
            let origin = origins.next().flatten();
            let origin = origin.unwrap_or_else(|| RatingsOrigin::new(saved.evaluation_options(), None, None));
            generations.push(Generation::new(source, origin));
        }
    }
    if !generations.iter().all(|generation| is_from_files(&generation.source)) {
        let text = "the location of the training data of a parent model is unknown";
        return Err(Error::Usage(format!("{}: {text}", directory.display())));
    }
    let mut origin = RatingsOrigin::new(saved.card.run.read.clone(), pairs, working_directory);
    origin.schema = saved.schema().clone();
    generations.push(Generation::new(&run.train, origin));
    Ok(generations)
}

/// The changes that [`is_one_insertion`] accepts, for messages.
const ALLOWED_CHANGES: &str = "its user-item pairs must remain, and new ones must be in one place, such as the end of one file, or in newer local files";

fn changed_error(source: &str, rule: &str) -> Error {
    Error::Usage(format!(
        "the training data {} has changed since the model or one of its ancestors was trained on it ({rule}), or \
         this host has only some of its files",
        source.replace('\n', ", ")
    ))
}

/// Checks that `history` has every user and item of the model. Without checksums, this is the only sign of whether a
/// reused `file` has grown since a parent model read it, or was replaced.
fn check_not_replaced(file: &str, saved: &SavedModel, history: &Batches, group: Group) -> Result<()> {
    let [mut users, mut items] =
        [saved.card.shape.rows, saved.card.shape.columns].map(|count| vec![false; count]);
    for index in group.local_blocks(history.len()) {
        let Contents::Ratings(ratings) = &history.load(index)?.contents else { continue };
        for (is_rated, indices) in [(&mut users, &ratings.users), (&mut items, &ratings.items)] {
            for index in indices {
                is_rated.get_mut(*index as usize).into_iter().for_each(|is_rated| *is_rated = true);
            }
        }
    }
    let merge = |all: &mut Vec<bool>, other: Vec<bool>| {
        all.iter_mut().zip(other).for_each(|(all, other)| *all |= other)
    };
    if group.all_reduce([users, items].concat(), merge)?.contains(&false) {
        Err(changed_error(file, ALLOWED_CHANGES))
    } else {
        Ok(())
    }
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
fn stored_run(directory: &Path, saved: &SavedModel) -> Result<RunMetadata> {
    let metadata = saved.read_beside(directory, |directory| RunMetadata::read(directory, &[]))?;
    metadata.filter(|metadata| is_from_files(&metadata.run.train)).ok_or_else(|| {
        Error::Usage(format!("{}: the location of its training data is unknown", directory.display()))
    })
}

fn is_from_files(train: &str) -> bool {
    !["", "-"].contains(&train)
}
