//! The validation split, which removes some rows, ratings or documents from the training data.
//!
//! The selection depends only on the seed and on each sample's position in the data, never on blocks, lanes
//! or workers. If k of the n remaining samples are still needed, the next one is selected with probability
//! k/n, which selects exactly the requested number (Algorithm S in Knuth, The Art of Computer Programming,
//! volume 2, 3.4.2). The split is stratified by class. Every class, user and item keeps at least one sample
//! in the training data. A model that ignores the labels may have continuous ones, which do not count as classes.

use super::collective::{Assembler, Assignment, Group};
use super::part::Part;
use super::row_builder::sum_of_squares;
use super::selection::{sample_count, select_samples};
use super::stats::ValueStats;
use super::{Block, BlockStore, Contents, Data, Kind, Names, ReadOptions, Scratch, Shape, pair_rows};
use dunlin_error::{Error, Result};
use dunlin_rng::{Stream, stream};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The size and seed of a validation split.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct HoldOut {
    /// The fraction of rows, ratings or documents to hold out, strictly between 0 and 1.
    #[doc(alias = "fraction")]
    pub share: f64,
    /// The seed of the run.
    pub seed: u64,
}

/// Splits training data that were read with these `options` into (training, validation). The validation part
/// has the form of test data.
///
/// # Errors
/// Returns [`Error::Usage`] with the valid range if either part would be too small, or if the training data
/// are pairs.
pub fn hold_out(data: Data, config: HoldOut, options: &ReadOptions) -> Result<(Data, Data)> {
    to_datasets(
        split(Part { data, store: None }, config, options.ignores_labels(), None, Group::single())?,
        options,
    )
}

/// Returns the (training, validation) pairs of a stratified cross-validation, in the form that [`hold_out`] returns.
/// Each row or document is held out in exactly one of the `folds`, unless it is the only one of its class.
///
/// # Errors
/// Returns [`Error::Usage`] for ratings and pairs, or unless there are at least two folds and a row for each.
pub fn split_into_folds(
    data: &Data,
    folds: usize,
    seed: u64,
    options: &ReadOptions,
) -> Result<Vec<(Data, Data)>> {
    let invalid = |problem: &str| Err(Error::Usage(format!("--folds {folds}: {problem}")));
    if data.blocks.iter().any(|block| matches!(block.contents, Contents::Ratings(_) | Contents::Pairs(_))) {
        return invalid("ratings and pairs cannot be cross-validated; remove the option");
    }
    // The class, block and index of each row.
    let mut rows: Vec<(u32, usize, usize)> = Vec::with_capacity(data.shape.rows);
    let is_stratified =
        !(options.ignores_labels() && has_continuous_labels(&data.shape, data.shape.rows / folds.max(1)));
    for (index, block) in data.blocks.iter().enumerate() {
        let classes = if is_stratified { block.classes() } else { &[] };
        rows.extend((0..block.rows()).map(|row| (classes.get(row).copied().unwrap_or(0), index, row)));
    }
    stream(seed, "folds", &[rows.len() as u64]).shuffle(&mut rows);
    rows.sort_by_key(|(class, ..)| *class);
    let rows: Vec<_> = rows.chunk_by(|a, b| a.0 == b.0).filter(|class| class.len() > 1).flatten().collect();
    if !(2..=rows.len()).contains(&folds) {
        let (count, noun) = (rows.len(), data.shape.kind.sample_noun());
        return invalid(&format!("expected at least 2, and at most the {count} {noun} that can be held out"));
    }
    let split_off = |fold: usize| {
        let mut is_held_out: Vec<Vec<bool>> =
            data.blocks.iter().map(|block| vec![false; block.rows()]).collect();
        rows[fold..].iter().step_by(folds).for_each(|(_, block, row)| is_held_out[*block][*row] = true);
        let mut remaining = ValueStats::default();
        for (block, flags) in data.blocks.iter().zip(&is_held_out) {
            remaining.extend(training_targets(block, flags));
        }
        let (part, counts) = (Part { data: data.clone(), store: None }, count_held_out(&is_held_out));
        to_datasets(partition(part, (&is_held_out, &counts), &remaining, None, Group::single())?, options)
    };
    (0..folds).map(split_off).collect()
}

fn to_datasets((training, validation): (Part, Part), options: &ReadOptions) -> Result<(Data, Data)> {
    let validation = Data { names: training.data.names.clone(), ..validation.data };
    Ok((training.data, pair_validation(validation, options)?))
}

pub(crate) fn pair_validation(validation: Data, options: &ReadOptions) -> Result<Data> {
    pair_rows(validation, "--validation", &options.pairing, options.blocks, true)
}

/// Applies [`hold_out`] to blocks on disk, with an identical result for models that use the labels.
///
/// # Errors
/// Returns the errors of [`hold_out`], and [`Error::Io`] or [`Error::Damaged`] if a scratch file fails.
pub fn hold_out_on_disk(
    (metadata, store): (Data, BlockStore),
    config: HoldOut,
    scratch: &Scratch,
) -> Result<((Data, BlockStore), BlockStore)> {
    let (training, validation) =
        split(Part { data: metadata, store: Some(store) }, config, false, Some(scratch), Group::single())?;
    Ok((training.into_stored()?, validation.into_stored()?.1))
}

/// Splits `part` into (training, validation). Only the training part has names. All ranks must call this.
pub(crate) fn split(
    part: Part,
    config: HoldOut,
    ignores_labels: bool,
    scratch: Option<&Scratch>,
    group: Group,
) -> Result<(Part, Part)> {
    let sampler = Sampler::new(&part.data.shape, config, ignores_labels)?;
    let (is_held_out, SelectionState { targets, .. }) = select(&part, sampler, config.seed, group)?;
    let counts = group.concat(count_held_out(&is_held_out))?;
    if counts.iter().all(|count| *count == 0) {
        let (fraction, noun) = (config.share, part.data.shape.kind.sample_noun());
        return Err(Error::Usage(format!(
            "--validation {fraction}: none of the {noun} can be held out, because each is the only one of \
             its class, user or item"
        )));
    }
    partition(part, (&is_held_out, &counts), &targets, scratch, group)
}

fn count_held_out(is_held_out: &[Vec<bool>]) -> Vec<usize> {
    is_held_out.iter().map(|flags| flags.iter().filter(|flag| **flag).count()).collect()
}

/// Splits `part` into (training, validation), given the flags of the local blocks, the counts of all blocks and the
/// `targets` that remain in the training data.
fn partition(
    mut part: Part,
    (is_held_out, held_out_counts): (&[Vec<bool>], &[usize]),
    targets: &ValueStats,
    scratch: Option<&Scratch>,
    group: Group,
) -> Result<(Part, Part)> {
    let (stubs, shape) = (part.stubs(), part.data.shape.clone());
    let local = group.local_blocks(stubs.len());
    let (names, mut stats) = (std::mem::take(&mut part.data.names), Vec::new());
    // The training part is built last, so that it can free the original blocks.
    let mut build = |is_validation: bool, names: Names| {
        let (ranges, ids) = renumber(&stubs, held_out_counts, is_validation);
        stats = vec![BlockStats::default(); ranges.len()];
        Part::build((shape.clone(), names), scratch, |store| {
            let mut on_block = |block: Block| {
                stats[block.id as usize] = BlockStats::of(&block);
                store(block)
            };
            let mut assembler =
                Assembler::for_ranges(group, (ranges, &stubs[0].contents), scratch, &mut on_block)?;
            for (index, flags) in local.clone().zip(is_held_out) {
                let Some(id) = ids[index] else { continue };
                let positions: Vec<usize> =
                    (0..flags.len()).filter(|position| flags[*position] == is_validation).collect();
                let contents = match is_validation {
                    true => select_samples(&*part.block(index)?, &positions),
                    false => select_samples(&part.take_block(index)?, &positions),
                };
                assembler.add_block(id, contents)?;
            }
            assembler.finish()
        })
    };
    let (mut validation, mut training) = (build(true, Names::default())?, build(false, names)?);
    let stats = group.concat(stats[group.local_blocks(stats.len())].to_vec())?;
    let total = stats.into_iter().fold(BlockStats::default(), BlockStats::add);
    let (min_target, max_target) = targets.range();
    training.data.shape = Shape {
        rows: training.data.blocks.last().map_or(0, |block| block.end_row),
        entries: total.entries,
        samples: total.samples,
        mean_target: targets.mean(),
        min_target,
        max_target,
        mean_square: total.squares / total.samples.max(1) as f64,
        total_weight: total.weight,
        ..shape
    };
    validation.data.shape = training.data.shape.clone();
    Ok((training, validation))
}

/// The state of the selection as it passes from block to block.
#[derive(Serialize, Deserialize)]
struct SelectionState {
    sampler: Sampler,
    /// The number of samples visited so far. Each has consumed one random number.
    visited: usize,
    /// The targets or ratings that remain in the training data.
    targets: ValueStats,
}

/// Returns, for each sample of each local block, whether it is held out.
fn select(
    part: &Part,
    mut sampler: Sampler,
    seed: u64,
    group: Group,
) -> Result<(Vec<Vec<bool>>, SelectionState)> {
    let (shape, count) = (&part.data.shape, part.data.blocks.len());
    let local = group.local_blocks(count);
    if part.data.blocks.iter().any(|block| matches!(block.contents, Contents::Pairs(_))) {
        return Err(Error::Usage(
            "--validation: the training data are pairs, which may share rows; use --set held_out=0.1 to hold out \
             pairs, or --test to evaluate on other rows"
                .into(),
        ));
    }
    for index in local.clone() {
        sampler.count(&*part.block(index)?);
    }
    let mut sampler = group.all_reduce(sampler, Sampler::add_counts)?;
    sampler.apportion();
    let total = if shape.kind == Kind::Ratings { shape.samples } else { shape.rows };
    let (mut rng, mut random_draws, mut is_held_out) =
        (stream(seed, "validation", &[total as u64]), 0, Vec::new());
    let start = SelectionState { sampler, visited: 0, targets: ValueStats::default() };
    let end = Assignment::of_blocks(group, count).fold(start, |position, state| {
        for _ in random_draws..state.visited {
            rng.unit();
        }
        let block = part.block(local.start + position)?;
        let flags = state.sampler.select(&block, &mut rng);
        state.targets.extend(training_targets(&block, &flags));
        state.visited += flags.len();
        random_draws = state.visited;
        is_held_out.push(flags);
        Ok(())
    })?;
    Ok((is_held_out, end))
}

/// Returns the row ranges of the validation or the training blocks, and the new index of each original block.
/// Ratings stay in the block of their user. Other rows are renumbered, and an empty selection yields no block.
fn renumber(
    stubs: &[Block],
    held_out_counts: &[usize],
    is_validation: bool,
) -> (Vec<Range<usize>>, Vec<Option<usize>>) {
    let mut ranges: Vec<Range<usize>> = Vec::new();
    let ids = stubs.iter().zip(held_out_counts).map(|(block, held_out)| {
        let start = ranges.last().map_or(0, |rows| rows.end);
        ranges.push(
            match (
                &block.contents,
                if is_validation { *held_out } else { block.rows().saturating_sub(*held_out) },
            ) {
                (Contents::Ratings(_), _) => block.first_row..block.end_row,
                (_, 0) => return None,
                (_, rows) => start..start + rows,
            },
        );
        Some(ranges.len() - 1)
    });
    let ids = ids.collect();
    (ranges, ids)
}

/// Returns the targets or ratings of a block that are not held out.
fn training_targets(block: &Block, is_held_out: &[bool]) -> impl Iterator<Item = f32> {
    let targets = match &block.contents {
        Contents::Ratings(ratings) => &ratings.ratings,
        _ => block.targets(),
    };
    targets.iter().zip(is_held_out).filter(|(_, is_held_out)| !**is_held_out).map(|(target, _)| *target)
}

/// Returns whether there are too many distinct labels for a stratified selection of `quota` rows.
fn has_continuous_labels(shape: &Shape, quota: usize) -> bool {
    const PLAUSIBLE_CLASSES: usize = 50;
    shape.classes.len() > quota.max(PLAUSIBLE_CLASSES).min(shape.rows.saturating_sub(quota))
}

/// The state of the stratified selection sampling.
#[derive(Serialize, Deserialize)]
struct Sampler {
    /// The total number of samples to select.
    quota: usize,
    /// For each class, the number of samples not yet visited and how many of them to select. Data without
    /// classes have a single entry.
    strata: Vec<[usize; 2]>,
    /// The number of training samples left in each group. For labeled rows, the first list is indexed by
    /// class and the second is empty. For ratings, the lists are indexed by user and by item.
    group_sizes: [Vec<u32>; 2],
}

impl Sampler {
    fn new(shape: &Shape, HoldOut { share: fraction, .. }: HoldOut, ignores_labels: bool) -> Result<Sampler> {
        let total = if shape.kind == Kind::Ratings { shape.samples } else { shape.rows };
        let quota = (fraction * total as f64).round() as usize;
        let classes =
            if ignores_labels && has_continuous_labels(shape, quota) { 0 } else { shape.classes.len() };
        let groups = if shape.kind == Kind::Ratings { [shape.rows, shape.columns] } else { [classes, 0] };
        let min_training = classes.max(1);
        if quota == 0 || quota + min_training > total {
            let noun = shape.kind.sample_noun();
            let problem = match quota {
                0 => "nothing would be held out".to_string(),
                _ if classes > 1 => {
                    format!(
                        "only {} would be left to train on, for {classes} classes",
                        total - quota.min(total)
                    )
                }
                _ => "nothing would be left to train on".to_string(),
            };
            // Round the valid range inward to thousandths.
            let (low, high) =
                (1000usize.div_ceil(total.max(1)), 1000 * total.saturating_sub(min_training) / total.max(1));
            let allowed = match low <= high {
                true => format!("use a fraction from {} to {}", low as f64 / 1000.0, high as f64 / 1000.0),
                false => "the dataset is too small for a validation split".to_string(),
            };
            return Err(Error::Usage(format!(
                "--validation {fraction}: with {total} {noun}, {problem}; {allowed}"
            )));
        }
        Ok(Sampler {
            quota,
            strata: vec![[0; 2]; classes.max(1)],
            group_sizes: groups.map(|groups| vec![0; groups]),
        })
    }

    /// Returns the counts of training samples left for a sample's class, or for its user and item.
    fn group_sizes(&mut self, block: &Block, index: usize) -> [Option<&mut u32>; 2] {
        let [first, second] = &mut self.group_sizes;
        match &block.contents {
            Contents::Ratings(ratings) => {
                [first.get_mut(ratings.users[index] as usize), second.get_mut(ratings.items[index] as usize)]
            }
            _ => [block.classes().get(index).and_then(|class| first.get_mut(*class as usize)), None],
        }
    }

    fn count(&mut self, block: &Block) {
        for index in 0..sample_count(block) {
            self.group_sizes(block, index).into_iter().flatten().for_each(|size| *size += 1);
            let stratum = self.stratum(block, index);
            self.strata[stratum][0] += 1;
        }
    }

    /// Adds the counts of another rank's blocks.
    fn add_counts(&mut self, other: Sampler) {
        self.strata.iter_mut().zip(other.strata).for_each(|([count, _], [others, _])| *count += others);
        for (sizes, others) in self.group_sizes.iter_mut().zip(other.group_sizes) {
            sizes.iter_mut().zip(others).for_each(|(size, others)| *size += others);
        }
    }

    /// Returns the index of a sample's stratum.
    fn stratum(&self, block: &Block, index: usize) -> usize {
        block.classes().get(index).map_or(0, |class| (*class as usize).min(self.strata.len() - 1))
    }

    /// Apportions the samples to select among the classes by the largest remainder method. Call this after
    /// counting all blocks.
    fn apportion(&mut self) {
        let total = self.strata.iter().map(|[count, _]| count).sum::<usize>().max(1);
        let mut remainders: Vec<(usize, usize)> = Vec::new();
        for (class, [count, quota]) in self.strata.iter_mut().enumerate() {
            let exact = *count as u128 * self.quota as u128;
            *quota = (exact / total as u128) as usize;
            remainders.push(((exact % total as u128) as usize, class));
        }
        let shortfall = self.quota - self.strata.iter().map(|[_, quota]| quota).sum::<usize>();
        remainders.sort_by_key(|(remainder, class)| (std::cmp::Reverse(*remainder), *class));
        remainders.iter().take(shortfall).for_each(|(_, class)| self.strata[*class][1] += 1);
    }

    /// Returns, for each sample of a block, whether it is held out.
    fn select(&mut self, block: &Block, rng: &mut Stream) -> Vec<bool> {
        let mut flags = Vec::with_capacity(sample_count(block));
        for index in 0..sample_count(block) {
            let stratum = self.stratum(block, index);
            let [remaining, quota] = &mut self.strata[stratum];
            let is_drawn = rng.unit() * (*remaining as f64) < *quota as f64;
            *remaining -= 1;
            *quota -= usize::from(is_drawn);
            let mut group_sizes = self.group_sizes(block, index);
            let is_held_out = is_drawn && group_sizes.iter().flatten().all(|size| **size > 1);
            if is_held_out {
                group_sizes.iter_mut().flatten().for_each(|size| **size -= 1);
            }
            flags.push(is_held_out);
        }
        flags
    }
}

/// The contribution of a block, or of several, to the [`Shape`].
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct BlockStats {
    entries: usize,
    samples: usize,
    squares: f64,
    /// The sum of the row weights, if there are any.
    weight: f64,
}

impl BlockStats {
    fn of(block: &Block) -> BlockStats {
        let values = match &block.contents {
            Contents::Ratings(ratings) => &ratings.ratings[..],
            Contents::Sparse(rows) => &rows.values,
            Contents::Dense(rows) => &rows.values,
            Contents::Documents(_) | Contents::Pairs(_) => &[],
        };
        let weight = block.weights().iter().map(|weight| f64::from(*weight)).sum();
        BlockStats {
            entries: block.entries(),
            samples: block.samples(),
            squares: sum_of_squares(values),
            weight,
        }
    }

    fn add(self, other: BlockStats) -> BlockStats {
        BlockStats {
            entries: self.entries + other.entries,
            samples: self.samples + other.samples,
            squares: self.squares + other.squares,
            weight: self.weight + other.weight,
        }
    }
}

#[cfg(test)]
mod tests;
