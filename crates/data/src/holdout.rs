//! The validation split, which removes some rows, ratings or documents from the training data.
//!
//! The selection depends only on the seed and on each sample's position in the data, never on blocks, lanes
//! or workers. If k of the n remaining samples are still needed, the next one is selected with probability
//! k/n, which selects exactly the requested number (Algorithm S in Knuth, The Art of Computer Programming,
//! volume 2, 3.4.2). The split is stratified by class. Every class, user and item keeps at least one sample
//! in the training data.

use super::row_builder::sum_of_squares;
use super::shuffle::gather;
use super::{
    Block, BlockStore, Contents, Data, Documents, Kind, Ratings, ReadOptions, Scratch, Shape, pair_rows,
};
use dunlin_error::{Error, Result};
use dunlin_rng::{Stream, stream};

/// The size and seed of a validation split.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct HoldOut {
    /// The fraction of rows, ratings or documents to hold out, strictly between 0 and 1.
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
    let mut sampler = Sampler::new(&data.shape, config)?;
    data.blocks.iter().for_each(|block| sampler.count(block));
    sampler.apportion();
    let Data { shape, names, blocks } = data;
    let (mut parts, mut training, mut validation) = (<[SplitStats; 2]>::default(), Vec::new(), Vec::new());
    for block in blocks {
        let [training_rows, validation_rows] = sampler.split(&block)?;
        training.extend(parts[0].next(&block, &training_rows));
        validation.extend(parts[1].next(&block, &validation_rows));
    }
    let shape = training_shape(parts, shape, config)?;
    let validation = Data { shape: shape.clone(), names: names.clone(), blocks: validation };
    let validation = pair_rows(validation, "--validation", &options.pairing, options.blocks, true)?;
    Ok((Data { shape, names, blocks: training }, validation))
}

/// Applies [`hold_out`] to blocks on disk, with an identical result.
///
/// # Errors
/// Returns the errors of [`hold_out`], and [`Error::Io`] or [`Error::Damaged`] if a scratch file fails.
pub fn hold_out_on_disk(
    (metadata, store): (Data, BlockStore),
    config: HoldOut,
    scratch: &Scratch,
) -> Result<((Data, BlockStore), BlockStore)> {
    let (mut sampler, mut spare) = (Sampler::new(&metadata.shape, config)?, None);
    for index in 0..store.len() {
        let block = store.load(index, spare.take())?;
        sampler.count(&block);
        spare = Some(block.contents);
    }
    sampler.apportion();
    let (mut parts, mut training, mut validation) =
        (<[SplitStats; 2]>::default(), BlockStore::new(scratch)?, BlockStore::new(scratch)?);
    for index in 0..store.len() {
        let block = store.load(index, spare.take())?;
        let [training_rows, validation_rows] = sampler.split(&block)?;
        parts[0].next(&block, &training_rows).map_or(Ok(()), |block| training.push(&block))?;
        parts[1].next(&block, &validation_rows).map_or(Ok(()), |block| validation.push(&block))?;
        spare = Some(block.contents);
    }
    let shape = training_shape(parts, metadata.shape, config)?;
    let blocks = (0..training.len()).map(|index| training.stub(index).clone()).collect();
    Ok(((Data { shape, names: metadata.names, blocks }, training), validation))
}

/// Returns the plural noun for the samples of this kind of data.
fn sample_noun(kind: Kind) -> &'static str {
    match kind {
        Kind::Labelled => "rows",
        Kind::Ratings => "ratings",
        Kind::Documents => "documents",
    }
}

/// Returns the number of rows, ratings or documents in a block.
fn samples(block: &Block) -> usize {
    match &block.contents {
        Contents::Ratings(ratings) => ratings.ratings.len(),
        _ => block.rows(),
    }
}

/// The state of the stratified selection sampling.
struct Sampler {
    rng: Stream,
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
    fn new(shape: &Shape, HoldOut { share, seed }: HoldOut) -> Result<Sampler> {
        let (total, groups) = match shape.kind {
            Kind::Ratings => (shape.samples, [shape.rows, shape.columns]),
            Kind::Labelled => (shape.rows, [shape.classes.len().max(1), 0]),
            Kind::Documents => (shape.rows, [0, 0]),
        };
        let quota = (share * total as f64).round() as usize;
        let min_training = if shape.kind == Kind::Labelled { groups[0] } else { 1 };
        if quota == 0 || quota + min_training > total {
            let (noun, classes) = (sample_noun(shape.kind), shape.classes.len());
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
                "--validation {share}: with {total} {noun}, {problem}; {allowed}"
            )));
        }
        let rng = stream(seed, "validation", &[total as u64]);
        Ok(Sampler {
            rng,
            quota,
            strata: vec![[0; 2]; shape.classes.len().max(1)],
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
        for index in 0..samples(block) {
            self.group_sizes(block, index).into_iter().flatten().for_each(|size| *size += 1);
            let class = self.class(block, index);
            self.strata[class][0] += 1;
        }
    }

    /// Returns the index of a sample's stratum.
    fn class(&self, block: &Block, index: usize) -> usize {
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

    /// Returns the positions of a block's training samples and of its validation samples.
    fn split(&mut self, block: &Block) -> Result<[Vec<usize>; 2]> {
        if let Contents::Pairs(_) = block.contents {
            return Err(Error::Usage(
                "--validation: the training data are pairs, which may share rows; use --set \
                 held_out=0.1 to hold out pairs, or --test to evaluate on other rows"
                    .into(),
            ));
        }
        let mut positions = [Vec::new(), Vec::new()];
        for index in 0..samples(block) {
            let class = self.class(block, index);
            let [remaining, quota] = &mut self.strata[class];
            let is_drawn = self.rng.unit() * (*remaining as f64) < *quota as f64;
            *remaining -= 1;
            *quota -= usize::from(is_drawn);
            let mut group_sizes = self.group_sizes(block, index);
            let is_held = is_drawn && group_sizes.iter().flatten().all(|size| **size > 1);
            if is_held {
                group_sizes.iter_mut().flatten().for_each(|size| **size -= 1);
            }
            positions[usize::from(is_held)].push(index);
        }
        Ok(positions)
    }
}

/// The running statistics of the training part or the validation part.
#[derive(Default)]
struct SplitStats {
    blocks: u32,
    rows: usize,
    entries: usize,
    samples: usize,
    /// The count, sum, minimum and maximum of the targets or ratings.
    targets: (usize, f64, f32, f32),
    squares: f64,
    /// The sum of the row weights, if there are any.
    weight: f64,
}

impl SplitStats {
    /// Builds the next block from the samples of `block` at `positions`. Ratings stay in the block of their
    /// user. Other rows are renumbered, and an empty selection yields no block.
    fn next(&mut self, block: &Block, positions: &[usize]) -> Option<Block> {
        let (id, first_row, end_row) = match block.contents {
            Contents::Ratings(_) => (block.id, block.first_row, block.end_row),
            _ if positions.is_empty() => return None,
            _ => (self.blocks, self.rows, self.rows + positions.len()),
        };
        let next = Block { id, first_row, end_row, contents: select_samples(block, positions) };
        (self.blocks, self.rows) = (id + 1, end_row);
        self.entries += next.entries();
        self.samples += next.samples();
        let (targets_or_ratings, values) = match &next.contents {
            Contents::Ratings(ratings) => (&ratings.ratings[..], &ratings.ratings[..]),
            Contents::Sparse(rows) => (&rows.targets[..], &rows.values[..]),
            Contents::Dense(rows) => (&rows.targets[..], &rows.values[..]),
            Contents::Documents(_) | Contents::Pairs(_) => (&[][..], &[][..]),
        };
        self.squares += sum_of_squares(values);
        self.weight += next.weights().iter().map(|weight| f64::from(*weight)).sum::<f64>();
        for target in targets_or_ratings {
            let (count, sum, min, max) = match self.targets {
                (0, ..) => (0, 0.0, *target, *target),
                targets => targets,
            };
            self.targets = (count + 1, sum + f64::from(*target), min.min(*target), max.max(*target));
        }
        Some(next)
    }
}

/// Returns the shape of the training part after all blocks have been split. `shape` is that of the original
/// data.
fn training_shape([training, validation]: [SplitStats; 2], shape: Shape, config: HoldOut) -> Result<Shape> {
    if validation.samples == 0 {
        let (share, noun) = (config.share, sample_noun(shape.kind));
        return Err(Error::Usage(format!(
            "--validation {share}: none of the {noun} can be held out, because each is the only one of \
             its class, user or item"
        )));
    }
    let (count, sum, min_target, max_target) = training.targets;
    Ok(Shape {
        rows: training.rows,
        entries: training.entries,
        samples: training.samples,
        mean_target: sum / count.max(1) as f64,
        min_target,
        max_target,
        mean_square: training.squares / training.samples.max(1) as f64,
        total_weight: training.weight,
        ..shape
    })
}

/// Copies the samples of `block` at `positions`.
fn select_samples(block: &Block, positions: &[usize]) -> Contents {
    match &block.contents {
        Contents::Ratings(ratings) => Contents::Ratings(Ratings {
            users: positions.iter().map(|index| ratings.users[*index]).collect(),
            items: positions.iter().map(|index| ratings.items[*index]).collect(),
            ratings: positions.iter().map(|index| ratings.ratings[*index]).collect(),
        }),
        Contents::Documents(documents) => {
            let mut selected = Documents { offsets: vec![0], ..Documents::default() };
            for index in positions {
                let entries = documents.offsets[*index] as usize..documents.offsets[*index + 1] as usize;
                selected.words.extend_from_slice(&documents.words[entries.clone()]);
                selected.counts.extend_from_slice(&documents.counts[entries]);
                selected.offsets.push(selected.words.len() as u32);
            }
            Contents::Documents(selected)
        }
        _ => {
            let rows: Vec<(usize, usize)> = positions.iter().map(|index| (0, *index)).collect();
            gather(std::slice::from_ref(block), &rows)
        }
    }
}

#[cfg(test)]
mod tests;
