//! The first ring passes of `solver=dual-pcg`: dual ascent in which the absent (non-resident) classes act as
//! one fixed class.
//!
//! As in `ds_softmax/dual.rs`, the iterate is V_k = C Σ_i r_ik x_i, where the residual r_ik is the one-hot
//! label minus the dual variable. Each row also caches its *mass* Σ exp(V_k·x) for every tile of classes, as
//! of the tile's last visit. A visit normalizes the resident classes against the cached mass of all others,
//! and moves their dual variables toward the resulting probabilities. Unlike in `solver=dual`, probability
//! moves directly between class blocks, so progress per ring pass is close to that of one lane.
//!
//! The iterate oscillates as a class block passes from lane to lane, so the weights are its mean over the
//! ring pass. Stale masses also let all classes drift by a common vector, which differs between data blocks
//! and would grow with every ring pass. Each data block therefore records the mean of the class vectors at
//! the end of its visits, and between ring passes rescales its masses to what they would be without that
//! mean.
//!
//! The method has no convergence guarantee, so it runs for [`WARM_START_PASSES`] ring passes only. Conjugate
//! gradients then start from the multiple of its result that has the lowest objective, which may be 0.

use super::kernels::{SIMD_WIDTH, tiles};
use super::{DIRECTION, update_ring_pass_sums};
use crate::ds_softmax::tile::Tile;
use crate::ds_softmax::{DsSoftmax, Local, Part, WEIGHTS};
use crate::kernel::Rows;
use dunlin::table::prefetch;
use dunlin::{Block, Params, Unit};
use dunlin_math::isa::{Kernel, run_at};
use dunlin_math::loops::{accumulate, exp, sum};
use std::ops::Range;

/// Number of ring passes of dual ascent. On normalized text, the objective is then within about 0.05% of the
/// optimum.
pub(in crate::ds_softmax) const WARM_START_PASSES: usize = 4;

/// Rows are shuffled in chunks of this length, which converges as fast as a full shuffle and keeps reads
/// sequential.
const SHUFFLE_CHUNK_ROWS: usize = 16;
/// The decay of the exponential moving average of a row's mass, which damps the oscillation. The first ring
/// pass uses a decay of 0.
const MASS_EMA_DECAY: f32 = 0.5;
/// Margins are clamped to this magnitude, so that masses can be stored without a logarithm.
const MAX_MARGIN: f32 = 30.0;
/// Rescaled masses stay between this value and its inverse.
const MIN_MASS: f32 = 1e-16;
/// The fraction of a row's total mass below which the mass of the absent classes is lost to rounding.
const MIN_ABSENT_FRACTION: f32 = 1e-6;

/// Returns the approximate bytes of state per row.
pub(super) fn bytes_per_row(classes: usize, lanes: usize) -> usize {
    let tiles = 2 * lanes + classes / super::kernels::CLASSES_PER_TILE;
    size_of::<u16>() * (classes + lanes * SIMD_WIDTH) + size_of::<f32>() * tiles
}

/// Returns `value` limited to the range from `low` to `high`. Unlike `f32::clamp`, it compiles to two
/// instructions.
#[inline(always)]
fn clamp(value: f32, low: f32, high: f32) -> f32 {
    let value = if value < low { low } else { value };
    if value > high { high } else { value }
}

/// A kernel that takes one dual step for each row on a tile of classes.
struct DualPass<'a> {
    rows: Rows<'a>,
    labels: &'a [u32],
    /// The first row of each chunk, in the order of the visit.
    chunk_starts: &'a [usize],
    /// ‖x‖² of each row.
    squared_norms: &'a [f32],
    classes: Range<usize>,
    tile: &'a mut Tile,
    bias: Option<usize>,
    c: f32,
    /// The decay of the exponential moving average of the masses.
    ema_decay: f32,
    /// The residuals in bfloat16, of shape (rows, tile width). The iterate is updated with the rounded
    /// values.
    residuals: &'a mut [u16],
    /// Each row's mass in this tile, and in all tiles.
    masses: &'a mut [f32],
    total_masses: &'a mut [f32],
}

impl Kernel for DualPass<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let DualPass {
            mut rows,
            labels,
            chunk_starts,
            squared_norms,
            classes,
            tile,
            bias,
            c,
            ema_decay,
            residuals,
            masses,
            total_masses,
        } = self;
        let width = tile.width;
        // Loops of run-time length are vectorized more reliably than unrolled ones.
        let mut buffers: [_; 4] = std::array::from_fn(|_| vec![0.0f32; width]);
        let [margins, terms, one_hot, class_mask] = &mut buffers;
        let (margins, terms) = (&mut margins[..width], &mut terms[..width]);
        let (one_hot, class_mask) = (&mut one_hot[..width], &mut class_mask[..width]);
        class_mask[..classes.len()].fill(1.0);
        for (index, first_row) in chunk_starts.iter().enumerate() {
            let next_chunk = chunk_starts.get(index + 1).copied().unwrap_or(0);
            for row in *first_row..labels.len().min(first_row + SHUFFLE_CHUNK_ROWS) {
                let upcoming_row = next_chunk + row - first_row;
                if upcoming_row < labels.len() {
                    rows.prefetch(upcoming_row);
                    (0..width)
                        .step_by(32)
                        .for_each(|class| prefetch(&residuals[upcoming_row * width + class..]));
                    [squared_norms, masses, total_masses]
                        .into_iter()
                        .for_each(|values| prefetch(&values[upcoming_row..]));
                }
                let (columns, values) = rows.row(row);
                tile.dot(columns, values, bias, margins);
                for k in 0..width {
                    terms[k] = class_mask[k] * exp(clamp(margins[k], -MAX_MARGIN, MAX_MARGIN));
                }
                let absent_mass =
                    (total_masses[row] - masses[row]).max(MIN_ABSENT_FRACTION * total_masses[row]);
                let (inverse, curvature) = (1.0 / (absent_mass + sum(terms)), c * squared_norms[row]);
                let label = (labels[row] as usize).wrapping_sub(classes.start);
                if label < classes.len() {
                    one_hot[label] = 1.0;
                }
                let residuals = &mut residuals[row * width..][..width];
                for k in 0..width {
                    let old = f32::from_bits(u32::from(residuals[k]) << 16);
                    let (dual, target) = (one_hot[k] - old, terms[k] * inverse);
                    // A Newton step with the largest p (1 − p) between the two values cannot overshoot.
                    let p = if dual < target { clamp(0.5, dual, target) } else { clamp(0.5, target, dual) };
                    let new = old + (dual - target) / curvature.mul_add(p * (1.0 - p), 1.0);
                    let rounded = new.to_bits().wrapping_add(0x8000) & 0xffff_0000;
                    let change = f32::from_bits(rounded) - old;
                    let margin = clamp(curvature.mul_add(change, margins[k]), -MAX_MARGIN, MAX_MARGIN);
                    terms[k] = class_mask[k] * exp(margin);
                    (margins[k], residuals[k]) = (c * change, (rounded >> 16) as u16);
                }
                if label < classes.len() {
                    one_hot[label] = 0.0;
                }
                masses[row] = ema_decay.mul_add(masses[row], (1.0 - ema_decay) * sum(terms));
                total_masses[row] = absent_mass + masses[row];
                tile.add_to_all(columns, values, bias, margins);
            }
        }
    }
}

impl DsSoftmax {
    /// Runs dual ascent on the unit's rows and the resident classes, and adds the unit's fraction of the
    /// iterate to the weights. `is_first_unit` indicates whether these are the first rows of the ring pass.
    ///
    /// [`Local::offsets`] holds each row's total mass, followed by the sum of the class vectors visited in
    /// this ring pass.
    pub(super) fn warm_start_visit(
        &self,
        unit: &Unit,
        ring_pass: usize,
        is_first_unit: bool,
        params: &mut Params,
        local: &mut Local,
    ) {
        let row_count = local.squares.len();
        match (ring_pass, unit.visit) {
            (0, 0) => {
                local.offsets = [vec![self.classes as f32; row_count], vec![0.0; self.width()]].concat();
                local.parts = vec![Part::default(); unit.visits];
            }
            (_, 0) => self.center_masses(unit.block, local),
            _ => {}
        }
        let mut chunk_starts: Vec<usize> = (0..row_count).step_by(SHUFFLE_CHUNK_ROWS).collect();
        Unit { epoch: ring_pass, ..*unit }.rng("ds-softmax order").shuffle(&mut chunk_starts);
        let (resident_classes, part) =
            (params.table::<f32>(WEIGHTS).range(), &mut local.parts[unit.row_block]);
        if ring_pass == 0 {
            part.duals = vec![0.0; row_count * resident_classes.len().next_multiple_of(SIMD_WIDTH) / 2];
            part.log_mass =
                tiles(params).flat_map(|tile| std::iter::repeat_n(tile.len() as f32, row_count)).collect();
        }
        let (total_masses, class_sum) = local.offsets.split_at_mut(row_count);
        let block = self.compact(unit.block, params);
        for (classes, masses) in tiles(params).zip(part.log_mass.chunks_exact_mut(row_count)) {
            let Some((rows, labels)) = block.rows() else { return };
            let mut table = params.table_mut::<f32>(DIRECTION);
            let (stride, offset, length) =
                (table.stride(), classes.start - resident_classes.start, classes.len());
            let iterate = &mut table.flat_mut()[offset * stride..];
            let mut tile = block.zeroed_tile(length.next_multiple_of(SIMD_WIDTH));
            tile.gather(iterate, stride, length, 0);
            let pass = DualPass {
                rows,
                labels,
                chunk_starts: &chunk_starts,
                squared_norms: &local.squares,
                classes,
                tile: &mut tile,
                bias: block.bias,
                c: self.config.c as f32,
                ema_decay: if ring_pass == 0 { 0.0 } else { MASS_EMA_DECAY },
                residuals: &mut bytemuck::cast_slice_mut(&mut part.duals)[offset * row_count..],
                masses,
                total_masses,
            };
            run_at(self.isa, pass);
            tile.scatter(iterate, stride, length, 0, 1.0);
        }

        let [mut weights, iterate] = params.tables_mut::<f32, 2>([WEIGHTS, DIRECTION]);
        let row_fraction = row_count as f32 / self.rows as f32;
        for class in resident_classes {
            let weights = weights.row_mut(class);
            if is_first_unit {
                weights.fill(0.0);
            }
            weights
                .iter_mut()
                .zip(iterate.row(class))
                .for_each(|(weight, value)| *weight += row_fraction * value);
            accumulate(class_sum, iterate.row(class));
        }
    }

    /// Adds the weights of the resident classes to the sums of `ring_pass`, from which the rescaling pass centers them.
    pub(super) fn add_weight_sums(&self, params: &mut Params, ring_pass: usize) {
        let (weights, mut total) = (params.table::<f32>(WEIGHTS), vec![0.0; self.width()]);
        weights.range().for_each(|class| accumulate(&mut total, weights.row(class)));
        update_ring_pass_sums(params, ring_pass, |_, sums| {
            sums.iter_mut().zip(total).for_each(|(sum, term)| *sum += f64::from(term));
        });
    }

    /// Rescales the masses of the rows of `block` as if the class vectors of the previous ring pass had zero
    /// mean, and clears their sum.
    fn center_masses(&self, block: &Block, local: &mut Local) {
        let Some((mut rows, labels)) = Rows::new(block) else { return };
        let class_sum = &local.offsets[labels.len()..];
        let factor = |row: usize| {
            let (columns, values) = rows.row(row);
            let terms = columns.iter().zip(values).map(|(column, value)| class_sum[*column as usize] * value);
            let margin = terms.sum::<f32>() + self.bias_index().map_or(0.0, |bias| class_sum[bias]);
            libm::expf(clamp(-margin / self.classes as f32, -MAX_MARGIN, MAX_MARGIN))
        };
        let factors: Vec<f32> = (0..labels.len()).map(factor).collect();
        local.offsets.fill(0.0);
        for masses in local.parts.iter_mut().flat_map(|part| part.log_mass.chunks_exact_mut(factors.len())) {
            for (mass, factor) in masses.iter_mut().zip(&factors) {
                *mass = clamp(*mass * factor, MIN_MASS, 1.0 / MIN_MASS);
            }
            accumulate(&mut local.offsets, masses);
        }
    }
}
