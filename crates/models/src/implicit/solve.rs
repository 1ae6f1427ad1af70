//! Kernels for one half of an ALS epoch, which solves for the users with the items fixed, or vice versa.
//! Below, x is a factor row being solved for, y is a fixed factor row, and w = α · count is the weight of
//! their pair.
//!
//! Rows are padded to chunks of [`CHUNK_LEN`] values and processed in panels of up to [`MAX_PANEL_CHUNKS`]
//! chunks, which stay in registers. Sums have a fixed order and multiply-adds are fused, so results are
//! bitwise identical on all instruction sets.

use super::penalty::Penalty;
use super::rows::{CHUNK_LEN, Chunk, CountLists, PaddedRows};
use dunlin_math::simd::{Kernel, Simd};

/// The maximum number of chunks in a panel.
const MAX_PANEL_CHUNKS: usize = 4;

/// Calls `$function::<C>` for a panel of C chunks.
macro_rules! dispatch_panel_width {
    ($count:expr, $function:ident($($argument:expr),*)) => {
        match $count {
            1 => $function::<S, 1>($($argument),*),
            2 => $function::<S, 2>($($argument),*),
            3 => $function::<S, 3>($($argument),*),
            _ => $function::<S, MAX_PANEL_CHUNKS>($($argument),*),
        }
    };
}

/// Sets `out[n]` to the dot product of `x` with row `ids[n]` of `rows`, for every n.
#[inline(always)]
fn dot_rows<S: Simd>(simd: S, rows: &PaddedRows, ids: &[u32], x: &[Chunk], out: &mut [f32]) {
    let mut start = 0;
    for panel in x.chunks(MAX_PANEL_CHUNKS) {
        dispatch_panel_width!(panel.len(), dot_rows_panel(simd, rows, start, ids, panel, out));
        start += MAX_PANEL_CHUNKS;
    }
}

/// Computes the dot products over C chunks starting at `start`. The first panel overwrites `out`, and later
/// panels add to it.
#[inline(always)]
fn dot_rows_panel<S: Simd, const C: usize>(
    simd: S,
    rows: &PaddedRows,
    start: usize,
    ids: &[u32],
    panel: &[Chunk],
    out: &mut [f32],
) {
    let Some(panel) = panel.first_chunk::<C>() else { return };
    let mut x = [simd.splat(0.0); C];
    for c in 0..C {
        x[c] = simd.floats(&panel[c]);
    }
    for (id, out) in ids.iter().zip(out) {
        let Some(row) = rows.row(*id as usize)[start..].first_chunk::<C>() else { return };
        let mut sum = simd.splat(0.0);
        for c in 0..C {
            sum = simd.fma(simd.floats(&row[c]), x[c], sum);
        }
        let partial_sum = if start == 0 { 0.0 } else { *out };
        *out = partial_sum + simd.total(sum);
    }
}

/// Returns left · right.
#[inline(always)]
fn dot<S: Simd>(simd: S, left: &[Chunk], right: &[Chunk]) -> f32 {
    let mut sum = simd.splat(0.0);
    for (left, right) in left.iter().zip(right) {
        sum = simd.fma(simd.floats(left), simd.floats(right), sum);
    }
    simd.total(sum)
}

/// Adds `weights[n]` times row `ids[n]` of `rows` to `out`, for every n.
#[inline(always)]
fn add_weighted_rows<S: Simd>(simd: S, rows: &PaddedRows, ids: &[u32], weights: &[f32], out: &mut [Chunk]) {
    let mut start = 0;
    for panel in out.chunks_mut(MAX_PANEL_CHUNKS) {
        dispatch_panel_width!(panel.len(), add_weighted_panel(simd, rows, start, ids, weights, panel));
        start += MAX_PANEL_CHUNKS;
    }
}

/// Runs [`add_weighted_rows`] on C chunks starting at `start`.
#[inline(always)]
fn add_weighted_panel<S: Simd, const C: usize>(
    simd: S,
    rows: &PaddedRows,
    start: usize,
    ids: &[u32],
    weights: &[f32],
    out: &mut [Chunk],
) {
    let Some(out) = out.first_chunk_mut::<C>() else { return };
    let mut sums = [simd.splat(0.0); C];
    for c in 0..C {
        sums[c] = simd.floats(&out[c]);
    }
    for (id, weight) in ids.iter().zip(weights) {
        let Some(row) = rows.row(*id as usize)[start..].first_chunk::<C>() else { return };
        let weight = simd.splat(*weight);
        for c in 0..C {
            sums[c] = simd.fma(weight, simd.floats(&row[c]), sums[c]);
        }
    }
    for c in 0..C {
        simd.store(sums[c], &mut out[c]);
    }
}

/// The kind of sum to compute over the observed pairs of a row x.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum SumKind {
    /// Their contribution to the residual of the linear system, Σ (1 + w − w x·y) y.
    Residual,
    /// Their contribution to the product of the system matrix with x, Σ w (x·y) y.
    Product,
}

/// A kernel that passes r and the sum that `kind` selects to `out`, for each row r of `unknowns` that has counts. They
/// are in row `first` + r of `lists`. The sum includes the penalty of those pairs, and [`ItemStep`] adds that of the row.
pub(super) struct PartialSums<'a, Out> {
    pub(super) lists: &'a CountLists,
    pub(super) first: usize,
    pub(super) unknowns: &'a [Chunk],
    pub(super) fixed: &'a PaddedRows,
    pub(super) kind: SumKind,
    pub(super) penalty: Penalty,
    pub(super) out: Out,
}

impl<Out: FnMut(usize, &[f32])> Kernel for PartialSums<'_, Out> {
    type Out = ();

    #[inline(always)]
    fn run<S: Simd>(mut self, simd: S) {
        let (mut scratch, mut sums) = (Vec::new(), vec![[0.0; CHUNK_LEN]; self.fixed.chunks]);
        for (row, x) in self.unknowns.chunks_exact(self.fixed.chunks).enumerate() {
            let lists = self.lists.row(self.first + row);
            if lists.0.is_empty() {
                continue;
            }
            sums.fill([0.0; CHUNK_LEN]);
            add_partial_sum(simd, self.kind, lists, x, self.fixed, &mut scratch, &mut sums);
            if self.penalty.per_pair > 0.0 {
                let sign = if self.kind == SumKind::Residual { -1.0 } else { 1.0 };
                let penalty = sign * self.penalty.per_pair * lists.0.len() as f32;
                zip_apply(&mut sums, x, |sum, x| penalty.mul_add(x, sum));
            }
            (self.out)(row, sums.as_flattened());
        }
    }
}

#[inline(always)]
fn add_partial_sum<S: Simd>(
    simd: S,
    kind: SumKind,
    (ids, weights): (&[u32], &[f32]),
    x: &[Chunk],
    fixed: &PaddedRows,
    scratch: &mut Vec<f32>,
    sums: &mut [Chunk],
) {
    scratch.resize(ids.len(), 0.0);
    dot_rows(simd, fixed, ids, x, scratch);
    for (product, weight) in scratch.iter_mut().zip(weights) {
        *product = match kind {
            SumKind::Residual => 1.0 + weight - weight * *product,
            SumKind::Product => weight * *product,
        };
    }
    add_weighted_rows(simd, fixed, ids, scratch, sums);
}

/// A kernel that improves the first `count` rows x of `unknowns` by `steps` conjugate-gradient steps on the system
///
/// ```text
/// (G + Σ w y yᵀ + λ I) x = Σ (1 + w) y
/// ```
///
/// The sums are over the observed pairs of x. `gram` is G, the Gram matrix of all rows of `fixed`.
pub(super) struct SolveRows<'a> {
    pub(super) lists: &'a CountLists,
    pub(super) unknowns: &'a mut PaddedRows,
    pub(super) count: usize,
    pub(super) fixed: &'a PaddedRows,
    pub(super) gram: &'a PaddedRows,
    pub(super) penalty: Penalty,
    pub(super) steps: usize,
}

impl Kernel for SolveRows<'_> {
    type Out = ();

    #[inline(always)]
    fn run<S: Simd>(self, simd: S) {
        let gram_rows: Vec<u32> = (0..self.gram.count() as u32).collect();
        let (chunks, mut scratch) = (self.unknowns.chunks, Vec::new());
        let [mut residual, mut direction, mut product] = [(); 3].map(|()| vec![[0.0f32; CHUNK_LEN]; chunks]);
        for row in 0..self.count {
            let lists = self.lists.row(row);
            let x = self.unknowns.row_mut(row);
            if lists.0.is_empty() {
                x.fill([0.0; CHUNK_LEN]);
                continue;
            }
            let penalty = self.penalty.of_row(lists.0.len());
            residual.fill([0.0; CHUNK_LEN]);
            add_partial_sum(simd, SumKind::Residual, lists, x, self.fixed, &mut scratch, &mut residual);
            product.fill([0.0; CHUNK_LEN]);
            add_weighted_rows(simd, self.gram, &gram_rows, x.as_flattened(), &mut product);
            zip_apply(&mut residual, &product, |residual, product| residual - product);
            zip_apply(&mut residual, x, |residual, x| residual - penalty * x);
            direction.copy_from_slice(&residual);
            let mut squared_residual = dot(simd, &residual, &residual);
            for _ in 0..self.steps {
                product.fill([0.0; CHUNK_LEN]);
                add_partial_sum(
                    simd,
                    SumKind::Product,
                    lists,
                    &direction,
                    self.fixed,
                    &mut scratch,
                    &mut product,
                );
                add_weighted_rows(simd, self.gram, &gram_rows, direction.as_flattened(), &mut product);
                zip_apply(&mut product, &direction, |product, direction| penalty.mul_add(direction, product));
                let Some(next_squared_residual) =
                    cg_step(simd, x, &mut residual, &mut direction, &product, squared_residual)
                else {
                    break;
                };
                squared_residual = next_squared_residual;
            }
        }
    }
}

/// Takes one conjugate-gradient step from x. `product` is the system matrix times `direction`, and
/// `squared_residual` is the squared norm of `residual`. Returns the new squared norm, or `None` if x has
/// converged. After an overflow, x is NaN, so that the run fails instead of leaving it untrained.
#[inline(always)]
fn cg_step<S: Simd>(
    simd: S,
    x: &mut [Chunk],
    residual: &mut [Chunk],
    direction: &mut [Chunk],
    product: &[Chunk],
    squared_residual: f32,
) -> Option<f32> {
    let curvature = dot(simd, direction, product);
    if !(squared_residual + curvature).is_finite() {
        x[0][0] = f32::NAN;
        return None;
    }
    if !(squared_residual > 1e-20 && curvature > 0.0) {
        return None;
    }
    let step_size = squared_residual / curvature;
    zip_apply(x, direction, |x, direction| step_size.mul_add(direction, x));
    zip_apply(residual, product, |residual, product| (-step_size).mul_add(product, residual));
    let next_squared_residual = dot(simd, residual, residual);
    let beta = next_squared_residual / squared_residual;
    zip_apply(direction, residual, |direction, residual| beta.mul_add(direction, residual));
    Some(next_squared_residual)
}

#[inline(always)]
fn zip_apply(target: &mut [Chunk], operand: &[Chunk], op: impl Fn(f32, f32) -> f32) {
    for (target, operand) in target.iter_mut().zip(operand) {
        for i in 0..CHUNK_LEN {
            target[i] = op(target[i], operand[i]);
        }
    }
}

/// A kernel that updates the items once `sums` holds the contributions of all lanes. The first clock
/// (`is_first_clock`) computes residuals and search directions, and later clocks take one step each. `gram`
/// is the users' Gram matrix. Only the items that have a row in `residual` are updated.
pub(super) struct ItemStep<'a> {
    pub(super) is_first_clock: bool,
    pub(super) gram: &'a PaddedRows,
    pub(super) penalty: Penalty,
    pub(super) x: &'a mut [Chunk],
    pub(super) residual: &'a mut PaddedRows,
    pub(super) direction: &'a mut PaddedRows,
    pub(super) sums: &'a mut PaddedRows,
}

impl Kernel for ItemStep<'_> {
    type Out = ();

    #[inline(always)]
    fn run<S: Simd>(self, simd: S) {
        let gram_rows: Vec<u32> = (0..self.gram.count() as u32).collect();
        let penalty = self.penalty.per_row;
        for (item, x) in self.x.chunks_exact_mut(self.gram.chunks).enumerate().take(self.residual.count()) {
            let (residual, direction) = (self.residual.row_mut(item), self.direction.row_mut(item));
            let product = self.sums.row_mut(item);
            if self.is_first_clock {
                // An item without counts has a zero right-hand side, so it converges to 0.
                direction.fill([0.0; CHUNK_LEN]);
                add_weighted_rows(simd, self.gram, &gram_rows, x.as_flattened(), direction);
                zip_apply(direction, x, |direction, x| penalty.mul_add(x, direction));
                zip_apply(product, direction, |sums, direction| sums - direction);
                residual.copy_from_slice(product);
                direction.copy_from_slice(product);
            } else {
                add_weighted_rows(simd, self.gram, &gram_rows, direction.as_flattened(), product);
                zip_apply(product, direction, |product, direction| penalty.mul_add(direction, product));
                cg_step(simd, x, residual, direction, product, dot(simd, residual, residual));
            }
        }
    }
}

/// A kernel that computes Σ (1 + w) ([w > 0] − x·y)² over all users x and items y. It evaluates xᵀ G x with
/// `gram` = Σ y yᵀ, as if no pair were observed, and then corrects for the observed pairs. It also adds
/// |x|² and |y|², weighted by `pair_penalties`, for each of those.
pub(super) struct WeightedLoss<'a> {
    pub(super) lists: &'a CountLists,
    pub(super) users: &'a PaddedRows,
    pub(super) items: &'a PaddedRows,
    pub(super) gram: &'a PaddedRows,
    pub(super) pair_penalties: [f32; 2],
}

impl Kernel for WeightedLoss<'_> {
    type Out = f64;

    #[inline(always)]
    fn run<S: Simd>(self, simd: S) -> f64 {
        let gram_rows: Vec<u32> = (0..self.gram.count() as u32).collect();
        let (mut scores, mut product, mut total) =
            (Vec::new(), vec![[0.0; CHUNK_LEN]; self.users.chunks], 0.0);
        for user in 0..self.users.count() {
            let (x, (ids, weights)) = (self.users.row(user), self.lists.row(user));
            product.fill([0.0; CHUNK_LEN]);
            add_weighted_rows(simd, self.gram, &gram_rows, x.as_flattened(), &mut product);
            total += f64::from(dot(simd, x, &product));
            scores.resize(ids.len(), 0.0);
            dot_rows(simd, self.items, ids, x, &mut scores);
            for (score, weight) in scores.iter().zip(weights) {
                total += f64::from((1.0 + weight) * (1.0 - score) * (1.0 - score) - score * score);
            }
            let [user_penalty, item_penalty] = self.pair_penalties;
            if user_penalty + item_penalty > 0.0 {
                let user_term = user_penalty * dot(simd, x, x);
                for item in ids {
                    let y = self.items.row(*item as usize);
                    total += f64::from(user_term + item_penalty * dot(simd, y, y));
                }
            }
        }
        total
    }
}
