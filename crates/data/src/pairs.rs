//! Pairs of labeled rows, for metric learning.
//!
//! A pair may join any two rows, but a lane sees only its own blocks. The data are therefore partitioned by
//! pair instead of by row: each block holds its pairs and a copy of every row that they refer to. The set of
//! pairs depends only on the rows, never on blocks, lanes or workers.

use super::partition::partition_by_weight;
use super::shuffle::gather;
use super::{Block, Contents, Data, UNKNOWN, pair_file};
use dunlin_error::{Error, Result};
use dunlin_rng::{Stream, stream};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::path::PathBuf;

/// The rule for pairing labeled rows while reading.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Pairing {
    /// Rows are not paired.
    #[default]
    None,
    /// Training rows are not paired. Each test row is paired with a random test row of its own class and one
    /// of another class ([`PairList::from_classes`]).
    Labels,
    /// Rows 2r and 2r + 1 form a pair, which is similar if their labels are equal. This applies to training
    /// and test data.
    Adjacent,
    /// Training pairs are listed in this file; test rows are paired as with `Labels`.
    File(PathBuf),
}

/// The pairs of a block.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RowPairs {
    /// The distinct rows that the pairs refer to: [`Contents::Sparse`] or [`Contents::Dense`].
    pub rows: Box<Contents>,
    /// The two rows of each pair, as positions in `rows`.
    pub pairs: Vec<[u32; 2]>,
    /// Whether each pair is similar.
    pub similar: Vec<bool>,
}

/// Pairs of zero-based row indices into the whole dataset.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PairList {
    /// The two rows of each pair.
    pub pairs: Vec<[usize; 2]>,
    /// Whether each pair is similar.
    pub similar: Vec<bool>,
}

impl PairList {
    /// Adds a pair.
    pub fn push(&mut self, first: usize, second: usize, similar: bool) {
        self.pairs.push([first, second]);
        self.similar.push(similar);
    }

    /// Pairs each row with a random row of its class and a random row of another class, where these exist.
    /// Rows of unknown class are skipped. Each row has its own random stream, so its pairs are reproducible
    /// and can be computed independently.
    pub fn from_classes(classes: &[u32]) -> PairList {
        let (by_class, mut list) = (ClassIndex::new(classes), PairList::default());
        for position in 0..by_class.len() {
            let row = by_class.row(position);
            let mut rng = stream(0, "test-pairs", &[row as u64]);
            let (positive, negative) =
                (by_class.sample_positive(position, &mut rng), by_class.sample_negative(position, &mut rng));
            positive.into_iter().for_each(|other| list.push(row, other, true));
            negative.into_iter().for_each(|other| list.push(row, other, false));
        }
        list
    }

    /// Pairs rows 2r and 2r + 1. Two rows of unknown class are skipped, because their classes may or may not
    /// be equal.
    fn adjacent(classes: &[u32]) -> PairList {
        let mut list = PairList::default();
        for (pair, &[first, second]) in classes.as_chunks().0.iter().enumerate() {
            if first != UNKNOWN || second != UNKNOWN {
                list.push(2 * pair, 2 * pair + 1, first == second);
            }
        }
        list
    }

    /// Shuffles the pairs deterministically. Pair lists are often sorted, and each lane should get a
    /// representative sample.
    fn shuffled(self) -> PairList {
        let mut order: Vec<usize> = (0..self.pairs.len()).collect();
        stream(0, "mix", &[self.pairs.len() as u64]).shuffle(&mut order);
        PairList {
            pairs: order.iter().map(|position| self.pairs[*position]).collect(),
            similar: order.iter().map(|position| self.similar[*position]).collect(),
        }
    }
}

/// An index of rows sorted by class, for sampling pairs.
#[derive(Clone, Debug)]
pub struct ClassIndex {
    /// The rows with a known class, sorted by class.
    order: Vec<usize>,
    /// For each element of `order`, the range of its class in `order`.
    ranges: Vec<(usize, usize)>,
}

impl ClassIndex {
    /// Indexes the rows whose class is known.
    pub fn new(classes: &[u32]) -> ClassIndex {
        let mut order: Vec<usize> = (0..classes.len()).filter(|row| classes[*row] != UNKNOWN).collect();
        order.sort_by_key(|row| classes[*row]);
        let bounds = |class: u32| {
            let start = order.partition_point(|row| classes[*row] < class);
            (start, order.partition_point(|row| classes[*row] <= class))
        };
        let ranges = order.iter().map(|row| bounds(classes[*row])).collect();
        ClassIndex { order, ranges }
    }

    /// Returns the number of indexed rows.
    pub fn len(&self) -> usize {
        self.order.len()
    }

    /// Returns whether no row is indexed.
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// Returns the row at `position`, which must be below [`ClassIndex::len`].
    pub fn row(&self, position: usize) -> usize {
        self.order[position]
    }

    /// Returns whether the row at `position` has a *positive*: another row with the same class.
    pub fn has_positive(&self, position: usize) -> bool {
        let (start, end) = self.ranges[position];
        end - start > 1
    }

    /// Samples another row with the same class as the row at `position`. Returns `None` if there is none.
    pub fn sample_positive(&self, position: usize, rng: &mut Stream) -> Option<usize> {
        let (start, end) = self.ranges[position];
        let other = self.has_positive(position).then(|| start + rng.below(end - start - 1))?;
        Some(self.order[other + usize::from(other >= position)])
    }

    /// Samples a *negative*: a row with a different class than the row at `position`. Returns `None` if there
    /// is only one class.
    pub fn sample_negative(&self, position: usize, rng: &mut Stream) -> Option<usize> {
        let (start, end) = self.ranges[position];
        let others = self.order.len() - (end - start);
        let other = (others > 0).then(|| rng.below(others))?;
        Some(self.order[if other < start { other } else { other + end - start }])
    }
}

/// Pairs the rows of `data`, which were read from `source`, according to `pairing`. Data other than labeled
/// rows are returned unchanged. In the shape of paired training data, each pair counts as two rows and one
/// sample.
///
/// # Errors
/// Returns [`Error::Data`] if the pair file is invalid, if adjacent pairing gets an odd number of rows, or if
/// no pair can be formed from the test rows, and [`Error::Usage`] if the test rows have weights.
pub fn pair_rows(data: Data, source: &str, pairing: &Pairing, blocks: usize, is_test: bool) -> Result<Data> {
    let Some(classes) = row_classes(&data) else { return Ok(data) };
    let list = match (pairing, is_test) {
        (Pairing::None, _) | (Pairing::Labels, false) => return Ok(data),
        (Pairing::Adjacent, _) if classes.len() % 2 == 1 => {
            let rows = classes.len();
            return Err(Error::Data(format!(
                "{source}: {rows} rows; source=adjacent pairs consecutive rows and requires an even \
                 number of them"
            )));
        }
        (Pairing::Adjacent, _) => PairList::adjacent(&classes),
        (Pairing::File(path), false) => pair_file::read(path, classes.len())?,
        (Pairing::Labels | Pairing::File(_), true) => PairList::from_classes(&classes),
    };
    if list.pairs.is_empty() {
        return Err(Error::Data(format!(
            "{source}: no pair can be made of its {} rows; their labels must be among those of the training data",
            classes.len()
        )));
    }
    // The shape of training data keeps its total weight, for which the model gives an error.
    if is_test && data.blocks.iter().any(|block| !block.weights().is_empty()) {
        return Err(Error::Usage(format!(
            "{source}: the rows have weights, but an evaluation on pairs does not support sample weights; remove them"
        )));
    }
    let list = if is_test { list } else { list.shuffled() };
    let blocks = build_pair_blocks(&data.blocks, &list, blocks);
    let mut shape = data.shape;
    if !is_test {
        (shape.rows, shape.samples) = (2 * list.pairs.len(), list.pairs.len());
        shape.entries = blocks.iter().map(Block::entries).sum();
    }
    Ok(Data { shape, names: data.names, blocks })
}

/// Returns the class of every row, or `None` if the data are not labeled rows.
fn row_classes(data: &Data) -> Option<Vec<u32>> {
    let mut classes = Vec::new();
    for block in &data.blocks {
        match &block.contents {
            Contents::Sparse(rows) => classes.extend_from_slice(&rows.classes),
            Contents::Dense(rows) => classes.extend_from_slice(&rows.classes),
            Contents::Pairs(_) | Contents::Ratings(_) | Contents::Documents(_) => return None,
        }
    }
    Some(classes)
}

/// Partitions the pairs into blocks and copies the rows that each block refers to.
fn build_pair_blocks(rows: &[Block], list: &PairList, blocks: usize) -> Vec<Block> {
    let locate = |row: usize| {
        let index = rows.partition_point(|block| block.end_row <= row);
        (index, row - rows[index].first_row)
    };
    let entries = |row: usize| {
        let (block, row) = locate(row);
        match &rows[block].contents {
            Contents::Sparse(rows) => u64::from(rows.offsets[row + 1] - rows.offsets[row]),
            Contents::Dense(rows) => rows.width as u64,
            _ => 0,
        }
    };
    let weights: Vec<u64> =
        list.pairs.iter().map(|[first, second]| entries(*first) + entries(*second)).collect();
    let build_block = |(id, range): (usize, std::ops::Range<usize>)| {
        let (mut positions, mut selected) = (HashMap::new(), Vec::new());
        let mut position = |row: usize| {
            *positions.entry(row).or_insert_with(|| {
                selected.push(locate(row));
                selected.len() as u32 - 1
            })
        };
        let pairs = list.pairs[range.clone()].iter().map(|pair| pair.map(&mut position)).collect();
        let similar = list.similar[range.clone()].to_vec();
        let contents = Contents::Pairs(RowPairs { rows: Box::new(gather(rows, &selected)), pairs, similar });
        Block { id: id as u32, first_row: 2 * range.start, end_row: 2 * range.end, contents }
    };
    partition_by_weight(&weights, blocks).into_iter().enumerate().map(build_block).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ReadOptions, read};

    /// Formats every pair as (first row, second row, similar).
    fn format_pairs(data: &Data) -> Vec<(String, String, bool)> {
        let row = |rows: &Contents, position: u32| match rows {
            Contents::Dense(rows) => {
                format!("{:?}", &rows.values[position as usize * rows.width..][..rows.width])
            }
            Contents::Sparse(rows) => {
                let range =
                    rows.offsets[position as usize] as usize..rows.offsets[position as usize + 1] as usize;
                format!("{:?} {:?}", &rows.columns[range.clone()], &rows.values[range])
            }
            _ => unreachable!("labelled"),
        };
        let mut all = Vec::new();
        for block in &data.blocks {
            let Contents::Pairs(list) = &block.contents else { unreachable!("pairs") };
            assert_eq!((block.rows(), block.samples()), (2 * list.pairs.len(), list.pairs.len()));
            for ([a, b], similar) in list.pairs.iter().zip(&list.similar) {
                all.push((row(&list.rows, *a), row(&list.rows, *b), *similar));
            }
        }
        all
    }

    #[test]
    fn pairs_are_independent_of_the_number_of_blocks() {
        for source in ["sample:digits-test", "synth:softmax?n=300&columns=50&nonzeros=5&classes=4&seed=2"] {
            let training_data = read(source, &ReadOptions::default(), None).unwrap();
            let read_pairs = |pairing: &Pairing, blocks, is_test| {
                let options = ReadOptions { blocks, ..ReadOptions::default() };
                pair_rows(
                    read(source, &options, Some(&training_data)).unwrap(),
                    source,
                    pairing,
                    blocks,
                    is_test,
                )
            };
            for (pairing, is_test) in [(Pairing::Labels, true), (Pairing::Adjacent, false)] {
                if is_test || training_data.shape.rows.is_multiple_of(2) {
                    let [one, many] = [1, 23].map(|blocks| read_pairs(&pairing, blocks, is_test).unwrap());
                    assert_eq!((one.blocks.len(), many.blocks.len()), (1, 23));
                    assert_eq!(format_pairs(&one), format_pairs(&many), "{source} {pairing:?}");
                } else {
                    let error = read_pairs(&pairing, 3, is_test).unwrap_err().to_string();
                    assert!(error.contains("359 rows") && error.contains("even number"), "{error}");
                }
            }
        }
    }

    #[test]
    fn every_row_has_a_partner_of_its_class_and_one_of_another() {
        let classes = [2, 0, UNKNOWN, 1, 0, 2, 2, 5];
        let list = PairList::from_classes(&classes);
        for (row, class) in classes.iter().enumerate() {
            let partners = |similar: bool| {
                let pairs = list.pairs.iter().zip(&list.similar);
                let mut partners = pairs
                    .filter(|(pair, is_similar)| pair[0] == row && **is_similar == similar)
                    .map(|(pair, _)| pair[1]);
                (partners.next(), partners.next())
            };
            let is_singleton = [UNKNOWN, 1, 5].contains(class);
            match partners(true) {
                (Some(other), None) => assert!(other != row && classes[other] == *class),
                result => assert!(is_singleton && result == (None, None), "{row}: {result:?}"),
            }
            match partners(false) {
                (Some(other), None) => assert!(classes[other] != *class && classes[other] != UNKNOWN),
                result => assert!(*class == UNKNOWN && result == (None, None), "{row}: {result:?}"),
            }
        }
        assert_eq!(
            PairList::adjacent(&[1, 1, 0, 1, UNKNOWN, UNKNOWN, 3, UNKNOWN]).similar,
            [true, false, false]
        );
    }
}
