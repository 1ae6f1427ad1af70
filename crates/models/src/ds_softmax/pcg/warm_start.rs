//! The first laps of `solver=dual-pcg`: dual ascent in which the absent classes act as one fixed class.
//!
//! As in `ds_softmax/dual.rs`, the iterate is V_k = C Σ_i r_ik x_i, where the residual r_ik is the one-hot label
//! minus the dual variable. Each row also remembers its *mass* Σ exp(V_k·x) for every tile of classes, as of the
//! tile's last visit. A visit normalizes the resident classes against the remembered mass of all others, and moves
//! their dual variables toward the resulting probabilities. No mass has to pass through a reserve, so progress per
//! lap is close to that of one lane.
//!
//! The iterate oscillates as a class block passes from lane to lane, so the weights are its mean over the lap.
//! Stale masses also let all classes drift by a common vector, which differs between data blocks and would grow
//! from lap to lap. Each data block therefore records the mean of the class vectors as it left them, and between laps
//! rescales its masses to what they would be without that mean.
//!
//! The method has no convergence guarantee, so it runs for [`LAPS`] laps only. Conjugate gradients then start from
//! the multiple of its result that has the lowest objective, which may be 0.

use super::kernels::{VECTOR, tiles};
use super::{DIRECTION, update_lap_sums};
use crate::ds_softmax::tile::Tile;
use crate::ds_softmax::{DsSoftmax, Local, Part, WEIGHTS};
use crate::kernel::Rows;
use dunlin::table::prefetch;
use dunlin::{Block, Params, Unit};
use dunlin_math::isa::{Kernel, run_at};
use dunlin_math::loops::{accumulate, exp, sum};
use std::ops::Range;

/// Number of laps of dual ascent. On normalized text, the objective is then within about 0.05% of the optimum.
pub(in crate::ds_softmax) const LAPS: usize = 4;

/// Rows are shuffled in runs of this length, which converges as fast as a full shuffle and keeps reads sequential.
const RUN_LENGTH: usize = 16;
/// The share of a row's old mass that a visit keeps, which damps the oscillation. The first lap keeps nothing.
const MASS_MEMORY: f32 = 0.5;
/// Margins are clamped to this magnitude, so that masses can be stored without a logarithm.
const MAX_MARGIN: f32 = 30.0;
/// Rescaled masses stay between this value and its inverse.
const MIN_MASS: f32 = 1e-16;
/// The fraction of a row's total mass below which the mass of the absent classes is lost to rounding.
const MIN_ABSENT_SHARE: f32 = 1e-6;

/// Returns the approximate bytes of state per row.
pub(super) fn bytes_per_row(classes: usize, lanes: usize) -> usize {
    let tiles = 2 * lanes + classes / super::kernels::CLASSES_PER_TILE;
    size_of::<u16>() * (classes + lanes * VECTOR) + size_of::<f32>() * tiles
}

/// Returns `value` limited to the range from `low` to `high`. Unlike `f32::clamp`, it compiles to two instructions.
#[inline(always)]
fn clamp(value: f32, low: f32, high: f32) -> f32 {
    let value = if value < low { low } else { value };
    if value > high { high } else { value }
}

/// A kernel that takes one dual step for each row on a tile of classes.
struct DualPass<'a> {
    rows: Rows<'a>,
    labels: &'a [u32],
    /// The first row of each run, in the order of the visit.
    runs: &'a [usize],
    /// ‖x‖² of each row.
    squares: &'a [f32],
    classes: Range<usize>,
    tile: &'a mut Tile,
    bias: Option<usize>,
    c: f32,
    /// The share of the old masses to keep.
    memory: f32,
    /// The residuals in bfloat16, of shape (rows, tile width). The iterate is updated with the rounded values.
    residuals: &'a mut [u16],
    /// Each row's mass in this tile, and in all tiles.
    masses: &'a mut [f32],
    totals: &'a mut [f32],
}

impl Kernel for DualPass<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let DualPass {
            mut rows,
            labels,
            runs,
            squares,
            classes,
            tile,
            bias,
            c,
            memory,
            residuals,
            masses,
            totals,
        } = self;
        let width = tile.width;
        // Loops of run-time length are vectorized more reliably than unrolled ones.
        let mut buffers: [_; 4] = std::array::from_fn(|_| vec![0.0f32; width]);
        let [margins, terms, one_hot, is_class] = &mut buffers;
        let (margins, terms) = (&mut margins[..width], &mut terms[..width]);
        let (one_hot, is_class) = (&mut one_hot[..width], &mut is_class[..width]);
        is_class[..classes.len()].fill(1.0);
        for (index, first) in runs.iter().enumerate() {
            let next_run = runs.get(index + 1).copied().unwrap_or(0);
            for row in *first..labels.len().min(first + RUN_LENGTH) {
                let later = next_run + row - first;
                if later < labels.len() {
                    rows.prefetch(later);
                    (0..width).step_by(32).for_each(|class| prefetch(&residuals[later * width + class..]));
                    [squares, masses, totals].into_iter().for_each(|values| prefetch(&values[later..]));
                }
                let (columns, values) = rows.row(row);
                tile.dot(columns, values, bias, margins);
                for k in 0..width {
                    terms[k] = is_class[k] * exp(clamp(margins[k], -MAX_MARGIN, MAX_MARGIN));
                }
                let absent = (totals[row] - masses[row]).max(MIN_ABSENT_SHARE * totals[row]);
                let (inverse, curvature) = (1.0 / (absent + sum(terms)), c * squares[row]);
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
                    terms[k] = is_class[k] * exp(margin);
                    (margins[k], residuals[k]) = (c * change, (rounded >> 16) as u16);
                }
                if label < classes.len() {
                    one_hot[label] = 0.0;
                }
                masses[row] = memory.mul_add(masses[row], (1.0 - memory) * sum(terms));
                totals[row] = absent + masses[row];
                tile.add_to_all(columns, values, bias, margins);
            }
        }
    }
}

impl DsSoftmax {
    /// Runs dual ascent on the unit's rows and the resident classes, and adds the unit's share of the iterate to
    /// the weights. `opens` and `closes` tell whether these are the first and the last rows of the lap.
    ///
    /// [`Local::offsets`] holds each row's total mass, followed by the sum of the class vectors visited in this lap.
    pub(super) fn warm_start_visit(
        &self,
        unit: &Unit,
        lap: usize,
        [opens, closes]: [bool; 2],
        params: &mut Params,
        local: &mut Local,
    ) {
        let count = local.squares.len();
        match (lap, unit.visit) {
            (0, 0) => {
                local.offsets = [vec![self.classes as f32; count], vec![0.0; self.width()]].concat();
                local.parts = vec![Part::default(); unit.visits];
            }
            (_, 0) => self.center_masses(unit.block, local),
            _ => {}
        }
        let mut runs: Vec<usize> = (0..count).step_by(RUN_LENGTH).collect();
        Unit { epoch: lap, ..*unit }.rng("ds-softmax order").shuffle(&mut runs);
        let (resident, part) = (params.table::<f32>(WEIGHTS).range(), &mut local.parts[unit.row_block]);
        if lap == 0 {
            part.duals = vec![0.0; count * resident.len().next_multiple_of(VECTOR) / 2];
            part.log_mass =
                tiles(params).flat_map(|tile| std::iter::repeat_n(tile.len() as f32, count)).collect();
        }
        let (totals, class_sum) = local.offsets.split_at_mut(count);
        for (classes, masses) in tiles(params).zip(part.log_mass.chunks_exact_mut(count)) {
            let Some((rows, labels)) = Rows::new(unit.block) else { return };
            let mut table = params.table_mut::<f32>(DIRECTION);
            let (stride, offset, length) = (table.stride(), classes.start - resident.start, classes.len());
            let iterate = &mut table.flat_mut()[offset * stride..];
            let mut tile = Tile::new(self.width(), length.next_multiple_of(VECTOR));
            tile.gather(iterate, stride, length, 0);
            let pass = DualPass {
                rows,
                labels,
                runs: &runs,
                squares: &local.squares,
                classes,
                tile: &mut tile,
                bias: self.bias(),
                c: self.config.c as f32,
                memory: if lap == 0 { 0.0 } else { MASS_MEMORY },
                residuals: &mut bytemuck::cast_slice_mut(&mut part.duals)[offset * count..],
                masses,
                totals,
            };
            run_at(self.isa, pass);
            tile.scatter(iterate, stride, length, 0, 1.0);
        }

        let [mut weights, iterate] = params.tables_mut::<f32, 2>([WEIGHTS, DIRECTION]);
        let (share, mut total) = (count as f32 / self.rows as f32, vec![0.0; self.width()]);
        for class in resident {
            let weights = weights.row_mut(class);
            if opens {
                weights.fill(0.0);
            }
            weights.iter_mut().zip(iterate.row(class)).for_each(|(weight, value)| *weight += share * value);
            accumulate(class_sum, iterate.row(class));
            if closes {
                accumulate(&mut total, weights);
            }
        }
        if closes {
            update_lap_sums(params, lap, |_, sums| {
                sums.iter_mut().zip(total).for_each(|(sum, term)| *sum += f64::from(term));
            });
        }
    }

    /// Rescales the masses of the rows of `block` as if the class vectors of the previous lap had zero mean, and
    /// clears their sum.
    fn center_masses(&self, block: &Block, local: &mut Local) {
        let Some((mut rows, labels)) = Rows::new(block) else { return };
        let class_sum = &local.offsets[labels.len()..];
        let factor = |row: usize| {
            let (columns, values) = rows.row(row);
            let terms = columns.iter().zip(values).map(|(column, value)| class_sum[*column as usize] * value);
            let margin = terms.sum::<f32>() + self.bias().map_or(0.0, |bias| class_sum[bias]);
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
