//! Alternating least squares: with the items fixed, each user solves a small linear system, and vice versa.
//!
//! Let x = (q_i, 1) and t = r − mean − b_i for each of the n ratings of user u. The factors and bias
//!
//! ```text
//! (p_u, b_u) = (Σ x xᵀ + λ n D)⁻¹ Σ t x,   D = diag(s, .., s, 1), s = rating scale
//! ```
//!
//! minimize the objective for that user (Zhou, Wilkinson, Schreiber and Pan 2008, weighted λ). Items are
//! solved in the same way. A row's *sums* are Σ x xᵀ, Σ t x and n. A user's sums accumulate in the lane that
//! owns the user while item rows rotate through it. An item's sums rotate with its row, and the lane that
//! adds its last rating solves the system.
//!
//! A *cell* is the part of a block whose items lie in one row block of the item table.

use super::{ITEM_SUMS, ITEMS, Mf, USERS};
use dunlin::data::Ratings;
use dunlin::{Params, Unit};
use dunlin_math::isa;
use dunlin_math::simd::{self, Simd};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::slice::ChunksExact;

/// The number of columns accumulated together.
const CHUNK_LEN: usize = 8;

/// The maximum number of a row's ratings that are accumulated together.
const BATCH_LEN: usize = 32;

/// The number of rows of Σ x xᵀ that are accumulated together.
const TILE_ROWS: usize = 4;

/// The memory layout of one row's sums: the rows of Σ x xᵀ, each starting at the chunk that contains its
/// diagonal, then Σ t x, then the number of ratings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Layout {
    rank: usize,
    bias: bool,
    /// The number of factors plus the bias, rounded up to a multiple of the chunk size.
    padded: usize,
}

impl Layout {
    pub(crate) fn new(rank: usize, bias: bool) -> Layout {
        Layout { rank, bias, padded: (rank + usize::from(bias)).next_multiple_of(CHUNK_LEN) }
    }

    /// Returns the number of factors plus the bias.
    fn unknowns(&self) -> usize {
        self.rank + usize::from(self.bias)
    }

    /// Returns the total length of one row's sums.
    pub(crate) fn width(&self) -> usize {
        self.count_offset() + 1
    }

    /// Returns the offset of the rating count.
    pub(crate) fn count_offset(&self) -> usize {
        self.rhs_offset() + self.padded
    }

    /// Returns the offset of the right-hand side Σ t x.
    #[inline(always)]
    pub(crate) fn rhs_offset(&self) -> usize {
        self.chunk_offset(self.padded / CHUNK_LEN)
    }

    /// Returns the offset of the first row of Σ x xᵀ in the given `chunk` of [`CHUNK_LEN`] rows. The rows of
    /// chunk c have `padded - CHUNK_LEN * c` columns.
    #[inline(always)]
    fn chunk_offset(&self, chunk: usize) -> usize {
        CHUNK_LEN * (chunk * self.padded - CHUNK_LEN * chunk * chunk.saturating_sub(1) / 2)
    }

    /// Returns the offset of element (`i`, `j`) of Σ x xᵀ, for `i` in or after the chunk of `j`.
    pub(crate) fn matrix_offset(&self, i: usize, j: usize) -> usize {
        let chunk = j / CHUNK_LEN;
        self.chunk_offset(chunk) + (j % CHUNK_LEN) * (self.padded - CHUNK_LEN * chunk) + i - CHUNK_LEN * chunk
    }
}

/// The indices of a cell's ratings, grouped by row.
#[derive(Clone, Debug, Default)]
struct RowGroups(Vec<u32>);

impl RowGroups {
    fn group_by(rows: &[u32]) -> RowGroups {
        let mut order: Vec<u32> = (0..rows.len() as u32).collect();
        order.sort_by_key(|index| rows[*index as usize]);
        RowGroups(order)
    }
}

/// A kernel that accumulates the normal equations of the users or items `row_ids`, with the corresponding
/// items or users `fixed_ids` held fixed.
struct Accumulate<'a, Fixed, Sums> {
    layout: Layout,
    ratings: &'a Ratings,
    row_ids: &'a [u32],
    fixed_ids: &'a [u32],
    /// The ratings grouped by `row_ids`.
    order: &'a RowGroups,
    mean: f32,
    /// Returns the factors and bias of a fixed row.
    fixed: Fixed,
    /// Receives each row's sums, once per row.
    add: Sums,
}

impl<'a, Fixed, Sums> Accumulate<'a, Fixed, Sums>
where
    Fixed: Fn(u32) -> &'a [f32],
    Sums: FnMut(u32, &[f32]),
{
    fn run(self) {
        simd::run(isa::level(), self);
    }
}

impl<'a, Fixed, Sums> simd::Kernel for Accumulate<'a, Fixed, Sums>
where
    Fixed: Fn(u32) -> &'a [f32],
    Sums: FnMut(u32, &[f32]),
{
    type Out = ();

    #[inline(always)]
    fn run<S: Simd>(mut self, simd: S) {
        let layout = self.layout;
        // Each x is followed by a chunk that starts with its target. A vector may also extend into that chunk.
        let stride = layout.padded + CHUNK_LEN;
        let (mut batch, mut sums) = (vec![0.0; BATCH_LEN * stride], vec![0.0; layout.width()]);
        if layout.bias {
            batch.chunks_exact_mut(stride).for_each(|x| x[layout.rank] = 1.0);
        }
        for group in self.order.0.chunk_by(|a, b| self.row_ids[*a as usize] == self.row_ids[*b as usize]) {
            sums.fill(0.0);
            for indices in group.chunks(BATCH_LEN) {
                for (x, index) in batch.chunks_exact_mut(stride).zip(indices) {
                    let row = (self.fixed)(self.fixed_ids[*index as usize]);
                    x[..layout.rank].copy_from_slice(&row[..layout.rank]);
                    let bias = if layout.bias { row[layout.rank] } else { 0.0 };
                    x[layout.padded] = self.ratings.ratings[*index as usize] - self.mean - bias;
                }
                let batch = batch[..indices.len() * stride].chunks_exact(stride);
                for row in (0..layout.unknowns()).step_by(TILE_ROWS) {
                    let columns = row - row % CHUNK_LEN..layout.padded;
                    let sums = &mut sums[layout.matrix_offset(columns.start, row)..];
                    add_products::<S, TILE_ROWS>(simd, sums, &batch, row, columns);
                }
                add_products::<S, 1>(
                    simd,
                    &mut sums[layout.rhs_offset()..],
                    &batch,
                    layout.padded,
                    0..layout.padded,
                );
            }
            sums[layout.count_offset()] = group.len() as f32;
            (self.add)(self.row_ids[group[0] as usize], &sums);
        }
    }
}

/// Adds `x[first + r] * x[columns]` to row r of `sums`, for `R` rows and each x in `batch`. The sums stay in registers
/// for the whole batch. Fusing the multiplication would change the results of stored runs.
#[inline(always)]
fn add_products<S: Simd, const R: usize>(
    simd: S,
    sums: &mut [f32],
    batch: &ChunksExact<f32>,
    first: usize,
    columns: Range<usize>,
) {
    let (sums, width) = (sums.as_chunks_mut::<CHUNK_LEN>().0, columns.len() / CHUNK_LEN);
    for low in (0..width).step_by(2) {
        // A vector holds two chunks. If the last has only one, its high half is stored first and then overwritten.
        let high = (low + 1).min(width - 1);
        let (mut tile, mut lanes) = ([simd.splat(0.0); R], [0.0; 2 * CHUNK_LEN]);
        for row in 0..R {
            lanes[..CHUNK_LEN].copy_from_slice(&sums[row * width + low]);
            lanes[CHUNK_LEN..].copy_from_slice(&sums[row * width + high]);
            tile[row] = simd.floats(&lanes);
        }
        for x in batch.clone() {
            let (factors, values) = (&x[first..][..R], &x[columns.start + low * CHUNK_LEN..]);
            let values = simd.floats(&values.as_chunks().0[0]);
            for row in 0..R {
                tile[row] = simd.add(tile[row], simd.mul(simd.splat(factors[row]), values));
            }
        }
        for row in 0..R {
            simd.store(tile[row], &mut lanes);
            sums[row * width + high].copy_from_slice(&lanes[CHUNK_LEN..]);
            sums[row * width + low].copy_from_slice(&lanes[..CHUNK_LEN]);
        }
    }
}

/// Solves the normal equations in `sums` into `row`.
///
/// `penalties` are the penalties λ s for factors and λ for biases. Without a penalty, directions that the
/// ratings do not determine are set to 0.
pub(crate) fn solve(layout: Layout, sums: &[f32], penalties: [f64; 2], row: &mut [f32]) {
    let size = layout.unknowns();
    let ridges = penalties.map(|weight| weight * f64::from(sums[layout.count_offset()]));
    // The Cholesky factor by columns. Its diagonal stores reciprocals. The right-hand side is an additional row, so
    // that the factorization includes the forward substitution.
    let stride = size + CHUNK_LEN;
    let mut factor = vec![0.0f64; size * stride];
    for j in 0..size {
        let (earlier, column) = factor[..(j + 1) * stride].split_at_mut(j * stride);
        let earlier = earlier.chunks_exact(stride);
        for start in (j..=size).step_by(CHUNK_LEN) {
            column[start..][..CHUNK_LEN].copy_from_slice(&row_products(earlier.clone(), start, j));
        }
        let entries = &sums[layout.matrix_offset(j, j)..][..size - j];
        let pivot = f64::from(entries[0]) - column[j] + ridges[usize::from(j == layout.rank)];
        let scale = if pivot > 1e-6 * f64::from(entries[0]) { pivot.sqrt().recip() } else { 0.0 };
        column[j] = scale;
        for (value, entry) in column[j + 1..].iter_mut().zip(&entries[1..]) {
            *value = (f64::from(*entry) - *value) * scale;
        }
        column[size] = (f64::from(sums[layout.rhs_offset() + j]) - column[size]) * scale;
    }
    let mut x = vec![0.0f64; size];
    for (i, column) in factor.chunks_exact(stride).enumerate().rev() {
        let products = column[i + 1..].iter().zip(&x[i + 1..]).map(|(value, x)| value * x);
        x[i] = (column[size] - products.sum::<f64>()) * column[i];
    }
    row[..size].iter_mut().zip(&x).for_each(|(value, x)| *value = *x as f32);
}

/// Returns the dot products of `row` with each of the rows from `first` on, in the matrix with these `columns`.
#[inline(never)] // Inlined, it may not be vectorized.
fn row_products(columns: ChunksExact<f64>, first: usize, row: usize) -> [f64; CHUNK_LEN] {
    let mut sums = [-0.0; CHUNK_LEN];
    for column in columns {
        let (values, factor) = (&column[first..][..CHUNK_LEN], column[row]);
        for i in 0..CHUNK_LEN {
            sums[i] += values[i] * factor;
        }
    }
    sums
}

/// Per-block state of the solvers. Nothing in it is saved.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct AlsState {
    /// Sums of the block's users, accumulated during an epoch. Empty between epochs.
    #[serde(skip)]
    user_sums: Vec<f32>,
    /// Each cell's ratings grouped by user and by item, cached unless the data is on disk.
    #[serde(skip)]
    orders: Vec<[Option<RowGroups>; 2]>,
    /// For SGD: an epoch, and the result of `FrequentUsers::steps` in it.
    #[serde(skip)]
    pub(super) user_steps: Option<(usize, Vec<super::kernel::Step>)>,
}

impl Mf {
    /// Returns the penalty weights of squared factors and squared biases.
    fn penalties(&self) -> [f64; 2] {
        [self.config.regularisation * f64::from(self.unit), self.config.regularisation]
    }

    /// Counts the ratings of a cell's items, and completes their initialization.
    pub(super) fn als_begin(&self, ratings: &Ratings, params: &mut Params) {
        let [mut sums, mut items] = params.tables_mut::<f32, 2>([ITEM_SUMS, ITEMS]);
        let total_column = self.layout().width();
        for item in ratings.items.iter().map(|item| *item as usize) {
            sums.row_mut(item)[total_column] += 1.0;
            if let Some(min) = self.min_first_factor {
                let factor = &mut items.row_mut(item)[0];
                *factor = factor.max(min);
            }
        }
    }

    /// Processes a cell for its users in even epochs, and for its items in odd ones.
    pub(super) fn als_step(&self, unit: &Unit, ratings: &Ratings, params: &mut Params, state: &mut AlsState) {
        let (table, ids) =
            if unit.epoch.is_multiple_of(2) { (USERS, &ratings.users) } else { (ITEMS, &ratings.items) };
        state.orders.resize(state.orders.len().max(unit.row_block + 1), [None, None]);
        let cached = &mut state.orders[unit.row_block][table];
        let order = cached.take().unwrap_or_else(|| RowGroups::group_by(ids));
        match table {
            USERS => self.solve_users(unit, ratings, params, &order, &mut state.user_sums),
            _ => self.solve_items(ratings, params, &order),
        }
        *cached = self.is_in_memory.then_some(order);
    }

    /// Adds a cell's ratings to its users' sums, and solves for the users on the epoch's last visit. A block with only one
    /// cell needs no stored sums.
    fn solve_users(
        &self,
        unit: &Unit,
        ratings: &Ratings,
        params: &mut Params,
        order: &RowGroups,
        sums: &mut Vec<f32>,
    ) {
        let (layout, first) = (self.layout(), unit.block.first_row);
        let (width, is_only_cell) = (layout.width(), unit.visits == 1);
        sums.resize(if is_only_cell { 0 } else { width * (unit.block.end_row - first) }, 0.0);
        let [mut users, items] = params.tables_mut::<f32, 2>([USERS, ITEMS]);
        let accumulate = Accumulate {
            layout,
            ratings,
            row_ids: &ratings.users,
            fixed_ids: &ratings.items,
            order,
            mean: self.mean,
            fixed: |item: u32| items.row(item as usize),
            add: |user: u32, partial_sums: &[f32]| {
                if is_only_cell {
                    return solve(layout, partial_sums, self.penalties(), users.row_mut(user as usize));
                }
                let user_sums = &mut sums[width * (user as usize - first)..][..width];
                user_sums.iter_mut().zip(partial_sums).for_each(|(sum, value)| *sum += value);
            },
        };
        accumulate.run();
        if !unit.is_last_visit() {
            return;
        }
        for (user, sums) in
            sums.chunks_exact(width).enumerate().filter(|(_, sums)| sums[layout.count_offset()] > 0.0)
        {
            solve(layout, sums, self.penalties(), users.row_mut(first + user));
        }
        sums.clear();
    }

    /// Adds a cell's ratings to its items' sums, and solves for each item whose ratings are now complete.
    fn solve_items(&self, ratings: &Ratings, params: &mut Params, order: &RowGroups) {
        let layout = self.layout();
        let [mut item_sums, mut items, users] = params.tables_mut::<f32, 3>([ITEM_SUMS, ITEMS, USERS]);
        let accumulate = Accumulate {
            layout,
            ratings,
            row_ids: &ratings.items,
            fixed_ids: &ratings.users,
            order,
            mean: self.mean,
            fixed: |user: u32| users.row(user as usize),
            add: |item: u32, partial_sums: &[f32]| {
                let sums = item_sums.row_mut(item as usize);
                sums.iter_mut().zip(partial_sums).for_each(|(sum, value)| *sum += value);
                let (sums, total) = sums.split_at_mut(layout.width());
                if sums[layout.count_offset()] == total[0] {
                    solve(layout, sums, self.penalties(), items.row_mut(item as usize));
                    sums.fill(0.0);
                }
            },
        };
        accumulate.run();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin::rng::stream;

    /// The gradient of Σ (t − x·w)² + λ n |w|² vanishes at the solution.
    #[test]
    fn gradient_vanishes_at_solution() {
        for (rank, bias, ratings) in
            [(1, false, 1), (3, true, 9), (8, true, 40), (20, false, 15), (33, true, 100)]
        {
            let mut rng = stream(rank as u64, "als-test", &[]);
            let size = rank + usize::from(bias);
            let rows: Vec<Vec<f32>> =
                (0..ratings).map(|_| (0..size).map(|_| rng.normal() as f32).collect()).collect();
            let values: Vec<f32> = (0..ratings).map(|_| 3.0 + rng.normal() as f32).collect();
            let row_ids = vec![7u32; ratings];
            let fixed_ids: Vec<u32> = (0..ratings as u32).collect();
            let (layout, order) = (Layout::new(rank, bias), RowGroups::group_by(&row_ids));
            let data = Ratings { users: row_ids.clone(), items: fixed_ids.clone(), ratings: values.clone() };
            let mut sums = Vec::new();
            let fixed = |row: u32| &rows[row as usize][..];
            let (ratings, row_ids, fixed_ids, order) = (&data, &row_ids[..], &fixed_ids[..], &order);
            let add = |row: u32, solution: &[f32]| {
                assert_eq!(row, 7);
                sums = solution.to_vec();
            };
            Accumulate { layout, ratings, row_ids, fixed_ids, order, mean: 2.5, fixed, add }.run();
            assert_eq!(sums[layout.count_offset()], rows.len() as f32);
            let mut solution = vec![0.0; size];
            solve(layout, &sums, [0.3, 0.1], &mut solution);
            for k in 0..size {
                let feature = |row: &[f32], k: usize| if k == rank { 1.0 } else { f64::from(row[k]) };
                let gradient: f64 = rows
                    .iter()
                    .zip(&values)
                    .map(|(row, value)| {
                        let fixed_bias = if bias { row[rank] } else { 0.0 };
                        let predicted: f64 =
                            (0..size).map(|k| feature(row, k) * f64::from(solution[k])).sum();
                        (f64::from(value - 2.5 - fixed_bias) - predicted) * feature(row, k)
                    })
                    .sum();
                let penalty = if k == rank { 0.1 } else { 0.3 } * rows.len() as f64 * f64::from(solution[k]);
                assert!(
                    (gradient - penalty).abs() < 2e-3 * rows.len() as f64,
                    "rank {rank}, {k}: {gradient} {penalty}"
                );
            }
        }
    }

    #[test]
    fn undetermined_directions_are_zero() {
        let layout = Layout::new(2, false);
        let mut sums = vec![0.0; layout.width()];
        sums[layout.matrix_offset(0, 0)] = 4.0;
        sums[layout.rhs_offset()] = 8.0;
        sums[layout.count_offset()] = 1.0;
        let mut row = [9.0, 9.0];
        solve(layout, &sums, [0.0; 2], &mut row);
        assert_eq!(row, [2.0, 0.0]);
    }
}
