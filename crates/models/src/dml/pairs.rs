//! Forms the similar and dissimilar pairs of rows within a data block, and computes the difference of a
//! pair's rows.

use dunlin::algorithm::Unit;
use dunlin::data::{ClassIndex, Contents, DenseRows, PairList, RowPairs, SparseRows};
use dunlin::rng::{Stream, stream};
use dunlin::{Block, Shape};
use serde::{Deserialize, Serialize};

/// The source of the training pairs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PairSource {
    /// Sampled at random within each block, half similar and half dissimilar.
    Labels,
    /// Rows 2r and 2r + 1 form a pair, which is similar if their labels are equal.
    Adjacent,
}

/// The pairs of a block, in random order. The last `held_out` pairs are not used for training.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Pairs {
    /// The two row indices of each pair, relative to the block.
    pub rows: Vec<[u32; 2]>,
    /// Whether each pair is similar.
    pub similar: Vec<bool>,
    /// The number of trailing pairs that are held out for early stopping.
    pub held_out: usize,
}

impl Pairs {
    /// Returns the number of training pairs.
    pub fn train_count(&self) -> usize {
        self.rows.len() - self.held_out
    }

    fn push(&mut self, a: usize, b: usize, similar: bool) {
        self.rows.push([a as u32, b as u32]);
        self.similar.push(similar);
    }

    /// Builds the pairs of a block from its explicit `list`. The dataset has `total` pairs, and `first` is
    /// the index of this block's first pair among them.
    ///
    /// The given `fraction` of all pairs is held out at even intervals, independently of block boundaries.
    /// The reader has already shuffled the pairs.
    pub(super) fn from_list(list: &RowPairs, first: usize, total: usize, fraction: f64, seed: u64) -> Pairs {
        let offset = stream(seed, "dml-held-out", &[]).below(total.max(1));
        let is_held_out = |position: usize| {
            let index = (first + position + offset) % total.max(1);
            (fraction * (index + 1) as f64).floor() > (fraction * index as f64).floor()
        };
        let (held_out_indices, mut order): (Vec<usize>, Vec<usize>) =
            (0..list.pairs.len()).partition(|position| is_held_out(*position));
        order.extend(&held_out_indices);
        Pairs {
            rows: order.iter().map(|position| list.pairs[*position]).collect(),
            similar: order.iter().map(|position| list.similar[*position]).collect(),
            held_out: held_out_indices.len(),
        }
    }

    /// Returns the evaluation pairs of a test block: its explicit pairs, or else pairs formed among its own
    /// rows.
    pub(super) fn for_test_block(block: &Block) -> Pairs {
        if let Contents::Pairs(list) = &block.contents {
            return Pairs { rows: list.pairs.clone(), similar: list.similar.clone(), held_out: 0 };
        }
        let list = PairList::from_classes(Rows::of(block).map_or(&[], |rows| rows.classes()));
        let rows = list.pairs.iter().map(|pair| pair.map(|row| row as u32)).collect();
        Pairs { rows, similar: list.similar, held_out: 0 }
    }

    /// Samples `count` pairs of labeled rows, alternating between similar and dissimilar. Skips impossible
    /// draws, which occur if there is only one class or no class has two rows.
    pub(super) fn sample(rows: &Rows, count: usize, rng: &mut Stream) -> Pairs {
        let by_class = ClassIndex::new(rows.classes());
        let pairable: Vec<usize> =
            (0..by_class.len()).filter(|anchor| by_class.has_positive(*anchor)).collect();
        let mut pairs = Pairs::default();
        for draw in 0..count {
            let similar = draw % 2 == 0;
            let anchor = match if similar { pairable.len() } else { by_class.len() } {
                0 => continue,
                choices if similar => pairable[rng.below(choices)],
                choices => rng.below(choices),
            };
            let partner = if similar {
                by_class.sample_positive(anchor, rng)
            } else {
                by_class.sample_negative(anchor, rng)
            };
            if let Some(partner) = partner {
                pairs.push(by_class.row(anchor), partner, similar);
            }
        }
        pairs
    }

    /// Shuffles the pairs and holds out the last `fraction` of them.
    pub(super) fn shuffled(self, fraction: f64, rng: &mut Stream) -> Pairs {
        let mut order: Vec<usize> = (0..self.rows.len()).collect();
        rng.shuffle(&mut order);
        Pairs {
            rows: order.iter().map(|index| self.rows[*index]).collect(),
            similar: order.iter().map(|index| self.similar[*index]).collect(),
            held_out: (fraction * order.len() as f64) as usize,
        }
    }
}

/// Returns a block's proportional share of `total` pairs.
pub(super) fn block_share(total: usize, block: &Block, shape: &Shape) -> usize {
    (total as f64 * block.rows() as f64 / shape.rows.max(1) as f64).round() as usize
}

/// Returns the order in which this epoch visits `count` pairs.
pub(super) fn epoch_order(unit: &Unit, count: usize) -> Vec<u32> {
    let mut order: Vec<u32> = (0..count as u32).collect();
    unit.rng("dml-order").shuffle(&mut order);
    order
}

/// The labeled rows of a block.
#[derive(Clone, Copy)]
pub(super) enum Rows<'a> {
    Sparse(&'a SparseRows),
    Dense(&'a DenseRows),
}

impl<'a> Rows<'a> {
    pub(super) fn of(block: &'a Block) -> Option<Rows<'a>> {
        let contents = match &block.contents {
            Contents::Pairs(pairs) => &pairs.rows,
            rows => rows,
        };
        match contents {
            Contents::Sparse(rows) => Some(Rows::Sparse(rows)),
            Contents::Dense(rows) => Some(Rows::Dense(rows)),
            _ => None,
        }
    }

    pub(super) fn classes(&self) -> &'a [u32] {
        match self {
            Rows::Sparse(rows) => &rows.classes,
            Rows::Dense(rows) => &rows.classes,
        }
    }

    /// Returns the stored columns and values of a row. The column list of a dense row is empty.
    fn stored_entries(&self, row: usize) -> (&'a [u32], &'a [f32]) {
        match self {
            Rows::Sparse(rows) => {
                let range = rows.offsets[row] as usize..rows.offsets[row + 1] as usize;
                (&rows.columns[range.clone()], &rows.values[range])
            }
            Rows::Dense(rows) => (&[], &rows.values[row * rows.width..][..rows.width]),
        }
    }

    /// Calls `visit(column, value)` for the stored values of a row, in column order.
    pub(super) fn for_each_value(&self, row: usize, mut visit: impl FnMut(usize, f32)) {
        let (columns, values) = self.stored_entries(row);
        match self {
            Rows::Sparse(_) => columns.iter().zip(values).for_each(|(c, value)| visit(*c as usize, *value)),
            Rows::Dense(_) => values.iter().enumerate().for_each(|(c, value)| visit(c, *value)),
        }
    }

    /// Calls `visit(column, a − b)` for the columns that row a or row b stores, in column order.
    pub(super) fn difference(&self, [a, b]: [u32; 2], mut visit: impl FnMut(usize, f32)) {
        let ((columns, a), (other_columns, b)) =
            (self.stored_entries(a as usize), self.stored_entries(b as usize));
        if let Rows::Dense(_) = self {
            return a.iter().zip(b).enumerate().for_each(|(c, (a, b))| visit(c, a - b));
        }
        let (mut i, mut j) = (0, 0);
        while i < columns.len() || j < other_columns.len() {
            let column_a = columns.get(i).copied().unwrap_or(u32::MAX);
            let column_b = other_columns.get(j).copied().unwrap_or(u32::MAX);
            let mut value = 0.0;
            if column_a <= column_b {
                value += a[i];
                i += 1;
            }
            if column_b <= column_a {
                value -= b[j];
                j += 1;
            }
            visit(column_a.min(column_b) as usize, value);
        }
    }
}
