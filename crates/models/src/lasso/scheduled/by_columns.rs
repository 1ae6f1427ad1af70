//! Scheduled coordinate descent on data partitioned by columns, which suits data with more columns than rows.
//! This is the second partitioning scheme of STRADS (Lee et al. 2014).
//!
//! The residual of all rows is a table that every worker replicates. Only the lane that holds a selected
//! column can compute x̃ᵀ r and the new coefficient, so it also contributes the change to the residual, and a
//! round needs a single reduction. The scheduler also needs the products of pairs of candidate columns, which
//! may be on different lanes. Those columns are sent, and every worker multiplies them locally.
//!
//! A round's message has one part for the selected columns and one for the candidate pairs.
//! `shift`, `sum` and `vector` are the parts of a [`Column`] or a [`ResidualView`]:
//!
//! ```text
//! selected:  x̃ᵀ r of each │ change to the residual: shift, sum, vector
//! pairs:     shift, vector │ shift, vector │ ...   for each column that occurs in a pair
//! ```
//!
//! A vector is sent as row indices and values, or densely if that is shorter.

use super::{ResidualView, coordinate_update};
use crate::lasso::columns::Column;
use crate::lasso::input::PreparedBlock;
use crate::lasso::kernel::dot_f64;
use crate::lasso::{COLUMN_SUMS, Lasso, RESIDUAL_TABLE};
use dunlin::schedule::{Exchange, Pair, Round};
use dunlin::{Block, Params};
use dunlin_math::isa::{Kernel, run_at};

/// The position of the stored-value count among a column's statistics.
const STORED_COUNT: usize = 3;

/// The number of statistics per column: the three in [`COLUMN_SUMS`] and the count of stored values.
pub(in crate::lasso) const COLUMN_STATS: usize = 4;

/// The wire format of a vector of `rows` values that is a linear combination of columns with `stored_count`
/// values in total.
#[derive(Clone, Copy)]
struct VectorEncoding {
    rows: usize,
    stored_count: usize,
}

impl VectorEncoding {
    fn is_dense(self) -> bool {
        self.rows <= 2 * self.stored_count
    }

    fn packed_len(self) -> usize {
        if self.is_dense() { self.rows } else { 2 * self.stored_count }
    }

    /// Adds `factor` times the stored values of `column` to `out`. `offset` is the number of stored values in
    /// the preceding columns.
    fn add(self, column: &Column, factor: f64, offset: usize, out: &mut [f64]) {
        match column {
            Column::Dense(values) => {
                out.iter_mut().zip(*values).for_each(|(out, value)| *out += factor * f64::from(*value));
            }
            Column::Sparse { row_indices, values, .. } if self.is_dense() => {
                for (row, value) in row_indices.iter().zip(*values) {
                    out[*row as usize] += factor * f64::from(*value);
                }
            }
            Column::Sparse { row_indices, values, .. } => {
                let (rows, out) = out.split_at_mut(self.stored_count);
                let entries = rows.iter_mut().zip(out).skip(offset);
                for ((row, out), (row_index, value)) in entries.zip(row_indices.iter().zip(*values)) {
                    (*row, *out) = (f64::from(*row_index), factor * f64::from(*value));
                }
            }
        }
    }

    /// Calls `visit(row, value)` for the entries of a received vector.
    fn for_each_entry(self, packed: &[f64], mut visit: impl FnMut(usize, f64)) {
        if self.is_dense() {
            packed.iter().enumerate().for_each(|(row, value)| visit(row, *value));
            return;
        }
        let (rows, values) = packed.split_at(self.stored_count.min(packed.len()));
        rows.iter().zip(values).for_each(|(row, value)| visit(*row as usize, *value));
    }
}

/// Returns the variables whose columns must be sent: those paired with a different variable, sorted and
/// deduplicated.
fn paired_variables(pairs: &[Pair]) -> Vec<u32> {
    let distinct_pairs = pairs.iter().filter(|(left, right)| left != right);
    let mut variables: Vec<u32> = distinct_pairs.flat_map(|(left, right)| [*left, *right]).collect();
    variables.sort_unstable();
    variables.dedup();
    variables
}

/// Returns the number of stored values in each of the `width` columns of a block.
fn stored_counts(block: &Block, width: usize) -> Vec<f64> {
    let dunlin::data::Contents::Sparse(rows) = &block.contents else {
        return vec![block.rows() as f64; width];
    };
    let mut stored_count = vec![0.0; width];
    rows.columns.iter().for_each(|column| stored_count[*column as usize] += 1.0);
    stored_count
}

/// Returns a view of the residual table for data with `rows` rows.
pub(in crate::lasso) fn residual(params: &Params, rows: usize) -> ResidualView<'_> {
    let (unshifted, scalars) = params.table::<f64>(RESIDUAL_TABLE).flat().split_at(rows);
    ResidualView { unshifted, shift: scalars[0], sum: scalars[1] }
}

/// Counts the stored values of a lane's columns, which start at `first`, in the first round of `begin`.
pub(in crate::lasso) fn count_stored_values(block: &Block, first: usize, width: usize, params: &mut Params) {
    let mut column_sums = params.table_mut::<f64>(COLUMN_SUMS);
    for (column, stored_count) in (first..).zip(stored_counts(block, width)) {
        column_sums.row_mut(column)[STORED_COUNT] += stored_count;
    }
}

/// Initializes the residual for zero coefficients. One lane calls this in the second round of `begin`.
pub(in crate::lasso) fn init_residual(target: &[f64], params: &mut Params) {
    let mut table = params.table_mut::<f64>(RESIDUAL_TABLE);
    let flat = table.flat_mut();
    flat.iter_mut().zip(target).for_each(|(residual, target)| *residual += target);
    flat[target.len() + 1] += target.iter().sum::<f64>();
}

impl Lasso {
    fn encoding(&self, variables: &[u32], params: &Params) -> VectorEncoding {
        let column_sums = params.table::<f64>(COLUMN_SUMS);
        let stored_count =
            |variable: &u32| (column_sums.row(*variable as usize)[STORED_COUNT] as usize).min(self.rows);
        VectorEncoding { rows: self.rows, stored_count: variables.iter().map(stored_count).sum() }
    }

    /// Adds x̃ᵀ r and the resulting change to the residual, for the selected columns that this lane holds.
    pub(super) fn push_columns(
        &self,
        variables: &[u32],
        block: &Block,
        params: &Params,
        prepared_block: &PreparedBlock,
        out: &mut [f64],
    ) {
        let (range, penalty) = (self.column_range(block.id as usize), self.current_penalty(params));
        let residual = residual(params, self.rows);
        let (products, change) = out.split_at_mut(variables.len().min(out.len()));
        let [shift, sum, vector @ ..] = change else { return };
        let (encoding, mut offset) = (self.encoding(variables, params), 0);
        for (variable, product) in variables.iter().zip(products) {
            let index = *variable as usize;
            if range.contains(&index) {
                let column = prepared_block.columns.column((index - range.start) as u32);
                *product += residual.product(&column);
                let [old, new] = coordinate_update(self, penalty, params, index, *product);
                if new != old {
                    encoding.add(&column, old - new, offset, vector);
                    *shift += (new - old) * column.shift();
                    *sum -= (new - old) * column.centered_sum(self.rows);
                }
            }
            offset += self.encoding(&[*variable], params).stored_count;
        }
    }

    /// Packs the columns that `pairs` need and that this lane holds.
    pub(super) fn pack_columns(
        &self,
        pairs: &[Pair],
        block: &Block,
        params: &Params,
        prepared_block: &PreparedBlock,
        mut out: &mut [f64],
    ) {
        let range = self.column_range(block.id as usize);
        for variable in paired_variables(pairs) {
            let encoding = self.encoding(&[variable], params);
            let (record, rest) = out.split_at_mut((1 + encoding.packed_len()).min(out.len()));
            out = rest;
            if let (true, [shift, vector @ ..]) = (range.contains(&(variable as usize)), record) {
                let column = prepared_block.columns.column((variable as usize - range.start) as u32);
                *shift += column.shift();
                encoding.add(&column, 1.0, 0, vector);
            }
        }
    }
}

/// A column received from another lane.
struct ReceivedColumn<'a> {
    encoding: VectorEncoding,
    packed: &'a [f64],
    shift: f64,
    /// The sum of its stored values.
    sum: f64,
}

/// The encoding of the data that lanes exchange in a round.
pub(super) struct ColumnExchange(pub(super) Lasso);

impl ColumnExchange {
    /// Applies the change to the residual, summed over all lanes.
    fn apply_change(&self, selected: &[u32], change: &[f64], params: &mut Params) {
        let [shift, sum, vector @ ..] = change else { return };
        let encoding = self.0.encoding(selected, params);
        let mut table = params.table_mut::<f64>(RESIDUAL_TABLE);
        let (unshifted, scalars) = table.flat_mut().split_at_mut(self.0.rows);
        encoding.for_each_entry(vector, |row, value| {
            if let Some(residual) = unshifted.get_mut(row) {
                *residual += value;
            }
        });
        (scalars[0], scalars[1]) = (scalars[0] + shift, scalars[1] + sum);
    }

    /// Returns the dot products of `pairs`, computed from the received columns.
    fn products(&self, pairs: &[Pair], mut buffer: &[f64], params: &Params) -> Vec<f64> {
        let variables = paired_variables(pairs);
        let mut columns = Vec::with_capacity(variables.len());
        for variable in &variables {
            let encoding = self.0.encoding(&[*variable], params);
            let (record, rest) = buffer.split_at((1 + encoding.packed_len()).min(buffer.len()));
            buffer = rest;
            let (shift, vector) = record.split_first().unwrap_or((&0.0, &[]));
            let mut sum = 0.0;
            encoding.for_each_entry(vector, |_, value| sum += value);
            columns.push(ReceivedColumn { encoding, packed: vector, shift: *shift, sum });
        }
        let mut out = vec![0.0; pairs.len()];
        let position = |variable| variables.partition_point(|other| *other < variable);
        let norm_squared = |variable: u32| {
            let factor = self.0.scale(params, variable as usize).factor;
            params.table::<f64>(COLUMN_SUMS).row(variable as usize)[1] * factor * factor
        };
        let mut distinct_pairs = Vec::with_capacity(pairs.len());
        for (index, (left, right)) in pairs.iter().enumerate() {
            match left == right {
                true => out[index] = norm_squared(*left),
                false => distinct_pairs.push((position(*left), position(*right), index)),
            }
        }
        run_at(
            self.0.isa,
            Products { columns: &columns, pairs: &distinct_pairs, rows: self.0.rows, out: &mut out },
        );
        out
    }
}

impl Exchange for ColumnExchange {
    /// Returns the lengths of the two parts of a round's message.
    fn numbers(&self, round: &Round, params: &Params) -> [usize; 2] {
        let selected_len = match round.picks.len() {
            0 => 0,
            count => count + 2 + self.0.encoding(&round.picks, params).packed_len(),
        };
        let record_len = |variable: u32| 1 + self.0.encoding(&[variable], params).packed_len();
        [selected_len, paired_variables(&round.pairs).into_iter().map(record_len).sum()]
    }

    fn receive(&self, round: &Round, sums: &[f64], params: &mut Params) -> Vec<f64> {
        let [selected_len, _] = self.numbers(round, params);
        let (selected_part, columns) = sums.split_at(selected_len.min(sums.len()));
        let (products, change) = selected_part.split_at(round.picks.len().min(selected_part.len()));
        self.apply_change(&round.picks, change, params);
        let mut out = products.to_vec();
        out.extend(self.products(&round.pairs, columns, params));
        out
    }
}

/// A kernel that computes x̃_iᵀ x̃_j for each (i, j, position in `out`). Pairs with the same i should be
/// adjacent.
struct Products<'a> {
    columns: &'a [ReceivedColumn<'a>],
    pairs: &'a [(usize, usize, usize)],
    rows: usize,
    out: &'a mut [f64],
}

impl Kernel for Products<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let mut dense_left = vec![0.0; self.rows];
        for pairs in self.pairs.chunk_by(|(one, ..), (other, ..)| one == other) {
            let left = &self.columns[pairs[0].0];
            left.encoding.for_each_entry(left.packed, |row, value| {
                if let Some(dense_left) = dense_left.get_mut(row) {
                    *dense_left += value;
                }
            });
            for (_, right, index) in pairs {
                let right = &self.columns[*right];
                let uncentered = match right.encoding.is_dense() {
                    true => dot_f64(&dense_left, right.packed),
                    false => {
                        let mut sum = 0.0;
                        let dense_left = &dense_left;
                        right.encoding.for_each_entry(right.packed, |row, value| {
                            sum += value * dense_left.get(row).copied().unwrap_or(0.0);
                        });
                        sum
                    }
                };
                let (a, b) = (left.shift, right.shift);
                self.out[*index] = uncentered - a * right.sum - b * left.sum + self.rows as f64 * a * b;
            }
            dense_left.fill(0.0);
        }
    }
}

#[cfg(test)]
mod tests;
