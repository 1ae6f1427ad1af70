//! What a network is given: rows of a block with every value stored, in units that suit it.

use dunlin::data::Rows;
use dunlin::{Block, Table};

/// What is taken from each column, and what it is multiplied by then, so that numbers are of about 1, as networks want them, whatever their
/// unit. The mean is taken from a column and it is divided by its standard deviation; one that is mostly 0, such as a word or a pixel at
/// the margin, keeps its 0 and is divided by the usual size of its other values. Pixels of an image have one scale together.
#[derive(Debug)]
pub(super) struct Scale {
    pub(super) origins: Vec<f32>,
    pub(super) factors: Vec<f32>,
    /// Of each column: values that are not 0, their sum, and that of their squares, by the weights of rows.
    seen: Vec<[f64; 3]>,
    rows: f64,
}

impl Scale {
    pub(super) fn new(columns: usize) -> Scale {
        Scale {
            origins: vec![0.0; columns],
            factors: vec![1.0; columns],
            seen: vec![[0.0; 3]; columns],
            rows: 0.0,
        }
    }

    /// Looks at the rows of a block.
    pub(super) fn add(&mut self, block: &Block) {
        let Some(rows) = Rows::of(block) else { return };
        for row in 0..rows.count() {
            let weight = block.weight(row);
            self.rows += weight;
            rows.each(row, |column, value| {
                let Some([count, sum, squares]) = self.seen.get_mut(column).filter(|_| value != 0.0) else {
                    return;
                };
                let value = f64::from(value);
                (*count, *sum) = (*count + weight, *sum + weight * value);
                *squares += weight * (value * value);
            });
        }
    }

    /// All rows have been looked at; `is_image` if their columns are pixels.
    pub(super) fn finish(&mut self, is_image: bool) {
        let seen = std::mem::take(&mut self.seen);
        let columns = self.origins.iter_mut().zip(&mut self.factors);
        if is_image {
            let all = seen.iter().fold([0.0; 3], |all, one| std::array::from_fn(|at| all[at] + one[at]));
            let scale = standard(all, self.rows * seen.len() as f64);
            columns.for_each(|(origin, factor)| (*origin, *factor) = scale);
            return;
        }
        for ((origin, factor), [count, sum, squares]) in columns.zip(seen) {
            (*origin, *factor) = match 2.0 * count < self.rows {
                true if count > 0.0 => (0.0, (count / squares).sqrt() as f32),
                true => (0.0, 0.0),
                false => standard([count, sum, squares], self.rows),
            };
        }
    }
}

/// Mean, and 1 / standard deviation, of `rows` values with these sums.
fn standard([_, sum, squares]: [f64; 3], rows: f64) -> (f32, f32) {
    let mean = sum / rows;
    let variance = squares / rows - mean * mean;
    // What is always the same says nothing, and would say too much of the first row that differs.
    (mean as f32, if variance > 1e-12 * mean * mean { (1.0 / variance.sqrt()) as f32 } else { 0.0 })
}

/// The rows of a block, and how they are scaled.
pub(super) struct Input<'a> {
    rows: Option<Rows<'a>>,
    origins: &'a [f32],
    factors: &'a [f32],
    /// What a 0 becomes.
    nothing: Vec<f32>,
}

impl<'a> Input<'a> {
    /// `scale` has the origins, then the factors.
    pub(super) fn new(block: &'a Block, scale: Table<'a, f32>, columns: usize) -> Input<'a> {
        let (origins, factors) = (&scale.row(0)[..columns], &scale.row(1)[..columns]);
        let nothing = origins.iter().zip(factors).map(|(origin, factor)| (0.0 - origin) * factor).collect();
        Input { rows: Rows::of(block), origins, factors, nothing }
    }

    /// Sets `to` to (rows, columns). Columns that training had not are left out.
    pub(super) fn fill(&self, to: &mut Vec<f32>, rows: impl Iterator<Item = usize>) {
        to.clear();
        let Some(block) = &self.rows else { return };
        for row in rows {
            let start = to.len();
            to.extend_from_slice(&self.nothing);
            let numbers = &mut to[start..];
            block.each(row, |column, value| {
                if let Some(number) = numbers.get_mut(column) {
                    *number = (value - self.origins[column]) * self.factors[column];
                }
            });
        }
    }
}
