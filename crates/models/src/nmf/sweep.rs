//! The subproblem that updates both W and H. For each row w of W or of Hᵀ, it minimizes
//!
//! ```text
//! ½ wᵀG w − bᵀw + l1 Σ w + ½ l2 ‖w‖²    over w ≥ 0
//! ```
//!
//! For the weights, G = H Hᵀ and b = H x for a data row x. For the components, G = WᵀW and b = Wᵀx for a
//! feature column x. Rows are processed [`TILE_ROWS`] at a time, transposed so that a vector holds the same
//! component of several rows. This avoids horizontal sums and hides the latency of each row's updates.

use super::Solver;
use dunlin_math::isa::{self, Kernel, run_at};

/// The number of rows processed together, which is enough to keep the multipliers busy.
const TILE_ROWS: usize = 64;

/// The parts of the subproblem that all rows share.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subproblem<'a> {
    /// The Gram matrix G, of shape (rank, rank).
    pub(super) gram: &'a [f32],
    pub(super) rank: usize,
    pub(super) solver: Solver,
    pub(super) sweeps: usize,
    pub(super) l1: f32,
    pub(super) l2: f32,
}

/// Improves the rows of `solution`, which are `stride` apart. `linear_terms` holds their vectors b,
/// `linear_stride` apart.
pub(super) fn sweep(
    subproblem: &Subproblem,
    linear_terms: &[f32],
    linear_stride: usize,
    solution: &mut [f32],
    stride: usize,
) {
    run_at(isa::level(), Sweep { subproblem, linear_terms, linear_stride, solution, stride });
}

struct Sweep<'a> {
    subproblem: &'a Subproblem<'a>,
    linear_terms: &'a [f32],
    linear_stride: usize,
    solution: &'a mut [f32],
    stride: usize,
}

impl Kernel for Sweep<'_> {
    type Out = ();
    #[inline(always)]
    fn run(self) {
        let rank = self.subproblem.rank;
        let mut linear_terms = vec![[0.0f32; TILE_ROWS]; rank];
        let mut tile = vec![[0.0f32; TILE_ROWS]; rank];
        let mut next_tile = vec![[0.0f32; TILE_ROWS]; rank];
        let rows = self
            .linear_terms
            .chunks(TILE_ROWS * self.linear_stride)
            .zip(self.solution.chunks_mut(TILE_ROWS * self.stride));
        for (linear_rows, solution) in rows {
            transpose(linear_rows, self.linear_stride, &mut linear_terms);
            transpose(solution, self.stride, &mut tile);
            for _ in 0..self.subproblem.sweeps {
                match self.subproblem.solver {
                    Solver::Hals => hals(self.subproblem, &linear_terms, &mut tile),
                    Solver::Multiplicative => {
                        multiplicative(self.subproblem, &linear_terms, &tile, &mut next_tile);
                        std::mem::swap(&mut tile, &mut next_tile);
                    }
                }
            }
            for (lane, row) in solution.chunks_exact_mut(self.stride).enumerate() {
                for (value, tile) in row.iter_mut().zip(&tile) {
                    *value = tile[lane];
                }
            }
        }
    }
}

/// Transposes `rows` into `out`, filling missing rows with zeros.
#[inline(always)]
fn transpose(rows: &[f32], stride: usize, out: &mut [[f32; TILE_ROWS]]) {
    if rows.len() < TILE_ROWS * stride {
        out.fill([0.0; TILE_ROWS]);
    }
    for (lane, row) in rows.chunks_exact(stride).enumerate().take(TILE_ROWS) {
        for (out, value) in out.iter_mut().zip(row) {
            out[lane] = *value;
        }
    }
}

/// Applies this update for each k in turn, or sets w_k to 0 if the denominator is 0:
///
/// ```text
/// w_k ← max(0, (b_k − l1 − Σ_{j≠k} G_kj w_j) / (G_kk + l2))
/// ```
#[inline(always)]
fn hals(subproblem: &Subproblem, linear_terms: &[[f32; TILE_ROWS]], tile: &mut [[f32; TILE_ROWS]]) {
    for (k, gram) in subproblem.gram.chunks_exact(subproblem.rank).enumerate() {
        let curvature = gram[k] + subproblem.l2;
        if curvature <= 0.0 {
            tile[k] = [0.0; TILE_ROWS];
            continue;
        }
        let mut sums = linear_terms[k];
        for sum in &mut sums {
            *sum -= subproblem.l1;
        }
        let (before, after) = tile.split_at(k);
        subtract_products(&gram[..k], before, &mut sums);
        subtract_products(&gram[k + 1..], &after[1..], &mut sums);
        let inverse = 1.0 / curvature;
        for lane in 0..TILE_ROWS {
            tile[k][lane] = (sums[lane] * inverse).max(0.0);
        }
    }
}

/// Subtracts Σ_j G_j w_j from `sums`.
#[inline(always)]
fn subtract_products(gram: &[f32], tile: &[[f32; TILE_ROWS]], sums: &mut [f32; TILE_ROWS]) {
    let mut local_sums = *sums;
    for (gram, tile) in gram.iter().zip(tile) {
        for lane in 0..TILE_ROWS {
            local_sums[lane] = (-gram).mul_add(tile[lane], local_sums[lane]);
        }
    }
    *sums = local_sums;
}

/// Applies w_k ← w_k b_k / (Σ_j G_kj w_j + l2 w_k + l1) to all k at once. A component that is 0 stays 0.
#[inline(always)]
fn multiplicative(
    subproblem: &Subproblem,
    linear_terms: &[[f32; TILE_ROWS]],
    tile: &[[f32; TILE_ROWS]],
    next_tile: &mut [[f32; TILE_ROWS]],
) {
    for (k, gram) in subproblem.gram.chunks_exact(subproblem.rank).enumerate() {
        let mut sums = [0.0f32; TILE_ROWS];
        for lane in 0..TILE_ROWS {
            sums[lane] = -subproblem.l1 - subproblem.l2 * tile[k][lane];
        }
        subtract_products(gram, tile, &mut sums);
        for lane in 0..TILE_ROWS {
            // The sums are the negated denominators. Tighter limits would shrink the factors of data with small values.
            let divisor = (-sums[lane]).max(f32::MIN_POSITIVE);
            next_tile[k][lane] = tile[k][lane] * (linear_terms[k][lane].max(0.0) / divisor).min(f32::MAX);
        }
    }
}
