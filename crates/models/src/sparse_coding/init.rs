//! Chooses the rows that become the initial atoms.
//!
//! They are a uniform sample, except that each *outlier*, a row that is far larger than the typical one, gets an atom.
//! Otherwise, a single update would bend all atoms toward that row. It would then fit almost exactly, with a large
//! code, and only the penalty on that code would move the atoms back, very slowly. An outlier's atom is never updated,
//! because the mini-batches without the outlier would pull it away.
//!
//! If the outliers outnumber the atoms and the mini-batches, they are a *population*, which must share its atoms. Only the
//! atoms for a single large value then stay fixed.

use crate::factors::sample_distinct;
use dunlin::algorithm::Survey;
use dunlin::data::Rows;
use dunlin::rng::stream;
use dunlin::{Block, Result};
use serde::{Deserialize, Serialize};

/// The minimum ratio of an outlier's squared norm to the typical one.
const MIN_OUTLIER_RATIO: f64 = 100.0;

/// A row that may be an outlier.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct LargeRow {
    pub(super) row: usize,
    squared_norm: f64,
    /// The column of the largest value. Rows that share it, as with a placeholder such as 99999, need only one atom.
    column: usize,
    largest_value: f32,
    /// Whether its atom is never updated.
    pub(super) is_fixed: bool,
}

impl LargeRow {
    /// Returns whether `atom` was initialized from this row. It was not in a checkpoint of an older release.
    pub(super) fn has_atom(&self, atom: &[f64]) -> bool {
        let expected = f64::from(self.largest_value) / self.squared_norm.sqrt();
        atom.get(self.column).is_some_and(|value| (value - expected).abs() < 1e-6)
    }
}

/// A summary of the norms of the nonzero rows.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Norms {
    count: usize,
    /// The sum of the logarithms of the squared norms. Outliers barely affect the geometric mean.
    log_sum: f64,
    /// The largest rows with distinct columns, in descending order.
    largest: Vec<LargeRow>,
}

impl Norms {
    fn add_block(&mut self, block: &Block, limit: usize) {
        let Some(rows) = Rows::of(block) else { return };
        for row in 0..rows.count() {
            let squared_norm = rows.squared_norm(row);
            if !squared_norm.is_normal() {
                continue;
            }
            self.count += 1;
            self.log_sum += libm::log(squared_norm);
            if self.largest.len() == limit
                && self.largest.last().is_none_or(|last| last.squared_norm >= squared_norm)
            {
                continue;
            }
            let mut large = LargeRow {
                row: block.first_row + row,
                squared_norm,
                column: 0,
                largest_value: 0.0,
                is_fixed: true,
            };
            rows.for_each_entry(row, |column, value| {
                if value.abs() > large.largest_value.abs() {
                    (large.column, large.largest_value) = (column, value);
                }
            });
            self.insert(large, limit);
        }
    }

    fn merge(&mut self, other: Norms, limit: usize) {
        self.count += other.count;
        self.log_sum += other.log_sum;
        other.largest.into_iter().for_each(|row| self.insert(row, limit));
    }

    /// Adds a row to `largest`, unless `limit` rows or one with the same column are at least as large.
    fn insert(&mut self, new: LargeRow, limit: usize) {
        let position = self.largest.partition_point(|row| row.squared_norm >= new.squared_norm);
        if self.largest[..position].iter().all(|row| row.column != new.column) {
            self.largest.retain(|row| row.column != new.column);
            self.largest.insert(position, new);
            self.largest.truncate(limit);
        }
    }
}

/// Returns the norm of a typical nonzero row, and the outliers that get one of the `atoms`, at most half of them. Each has a
/// larger squared norm than an atom's share of typical rows. An epoch has this many `batches`.
pub(super) fn survey_norms(data: &mut Survey, atoms: usize, batches: usize) -> Result<(f64, Vec<LargeRow>)> {
    let limit = atoms / 2;
    let Norms { count, log_sum, mut largest } = data.reduce(
        Norms::default(),
        |norms, block| norms.add_block(block, limit),
        |norms, other| norms.merge(other, limit),
    )?;
    let typical = libm::exp(log_sum / count as f64);
    let threshold = typical * MIN_OUTLIER_RATIO.max(count as f64 / atoms as f64);
    largest.retain(|row| row.squared_norm > threshold);
    if !largest.is_empty() && count_rows_above(data, threshold)? > atoms.max(batches) {
        for row in &mut largest {
            row.is_fixed = 2.0 * f64::from(row.largest_value).powi(2) > row.squared_norm;
        }
    }
    Ok((typical.sqrt(), largest))
}

/// Returns the number of rows whose squared norm exceeds `threshold`.
fn count_rows_above(data: &mut Survey, threshold: f64) -> Result<usize> {
    let count = |rows: Rows| (0..rows.count()).filter(|row| rows.squared_norm(*row) > threshold).count();
    data.reduce(0, |total, block| *total += Rows::of(block).map_or(0, count), |total, other| *total += other)
}

/// Returns the row, out of `rows`, for each of the `atoms`.
pub(super) fn initial_rows(seed: u64, rows: usize, atoms: usize, outliers: &[usize]) -> Vec<usize> {
    let sample = sample_distinct(stream(seed, "sparse-coding rows", &[]), rows, atoms);
    let others = sample.into_iter().filter(|row| !outliers.contains(row));
    outliers.iter().copied().chain(others).take(atoms).collect()
}
