//! The passes of conjugate gradients over the rows of a data block.

use super::line_search::{LineSamples, TRIAL_STEPS};
use super::preconditioner::{Sample, offer};
use super::{DIRECTION, GRADIENT, MOMENTS, update_class_state};
use crate::ds_softmax::compact::CompactBlock;
use crate::ds_softmax::tile::Tile;
use crate::ds_softmax::{DsSoftmax, WEIGHTS};
use crate::kernel::Rows;
use bytemuck::{Pod, Zeroable};
use dunlin::{Block, Params};
use dunlin_math::isa::{Kernel, run_at};
use dunlin_math::loops::{exp, ln, sum};
use std::mem::replace;
use std::ops::Range;

/// Number of classes processed together. Fewer would read every row more often, and more would overflow the
/// fast caches.
pub(super) const CLASSES_PER_TILE: usize = 64;

/// Number of classes in a vector. Tiles are padded to a multiple of it, because leftover classes are slow.
pub(super) const SIMD_WIDTH: usize = 8;

/// Smaller probabilities count as 0, because their products could be subnormal numbers, which are slow.
const MIN_PROBABILITY: f32 = 1e-25;

/// A row's softmax sums at each trial step. The true class is kept apart from the other classes, so that 1
/// minus its probability stays accurate when that difference is tiny.
#[repr(C)]
#[derive(Clone, Copy, Pod, Zeroable)]
pub(super) struct RowState {
    /// The maximum margin of the other classes. [`RowState::finish`] replaces it with the log-sum-exp of all
    /// margins.
    max_margins: [f32; TRIAL_STEPS],
    /// Σ exp(margin − maximum) over the other classes, which is their total probability after
    /// [`RowState::finish`].
    exp_sums: [f32; TRIAL_STEPS],
    /// Σ exp(margin − maximum) d·x over the other classes, where d is a class's search direction.
    derivative_sums: [f32; TRIAL_STEPS],
    /// The margin w·x of the true class, and its derivative d·x along the search direction.
    true_class: [f32; 2],
}

impl RowState {
    /// The state before any class is added.
    pub(super) const EMPTY: RowState = RowState {
        max_margins: [f32::MIN; TRIAL_STEPS],
        exp_sums: [0.0; TRIAL_STEPS],
        derivative_sums: [0.0; TRIAL_STEPS],
        true_class: [0.0; 2],
    };

    /// Returns the finished state for equal probabilities of `classes` classes.
    pub(super) fn at_zero_weights(classes: usize) -> RowState {
        let classes = classes as f32;
        let log_sum_exps = [ln(classes); TRIAL_STEPS];
        RowState {
            max_margins: log_sum_exps,
            exp_sums: [1.0 - 1.0 / classes; TRIAL_STEPS],
            ..RowState::EMPTY
        }
    }

    /// Adds classes with the given `margins` w·x and their derivatives d·x. A margin of `f32::MIN` with a
    /// derivative of 0 marks an absent class: its terms vanish as soon as any other class is added. `terms`
    /// is scratch space, and must be longer than `margins`.
    ///
    /// The trial steps are the SIMD lanes, so the cost stays proportional to the classes even if a lane has few.
    #[inline(always)]
    fn add(
        &mut self,
        steps: [f32; TRIAL_STEPS],
        margins: &[f32],
        margin_derivatives: &[f32],
        terms: &mut [[f32; TRIAL_STEPS]],
    ) {
        // The last element rescales the earlier sums to the new maximum.
        let (count, mut max_margins) = (margins.len(), self.max_margins);
        let (terms, margin_derivatives) = (&mut terms[..=count], &margin_derivatives[..count]);
        terms[count] = max_margins;
        for class in 0..count {
            for trial in 0..TRIAL_STEPS {
                let margin = steps[trial].mul_add(margin_derivatives[class], margins[class]);
                max_margins[trial] = if margin > max_margins[trial] { margin } else { max_margins[trial] };
                terms[class][trial] = margin;
            }
        }
        self.max_margins = max_margins;
        for terms in terms.iter_mut() {
            terms.iter_mut().zip(max_margins).for_each(|(term, max)| *term -= max);
        }
        for term in terms.as_flattened_mut() {
            *term = exp_or_zero(*term);
        }
        let mut partial_sums = [[[0.0; TRIAL_STEPS]; SIMD_WIDTH]; 2];
        for class in 0..count {
            for trial in 0..TRIAL_STEPS {
                partial_sums[0][class % SIMD_WIDTH][trial] += terms[class][trial];
                partial_sums[1][class % SIMD_WIDTH][trial] += terms[class][trial] * margin_derivatives[class];
            }
        }
        for (trial, factor) in terms[count].into_iter().enumerate() {
            for (total, sums) in
                [&mut self.exp_sums, &mut self.derivative_sums].into_iter().zip(&partial_sums)
            {
                total[trial] = factor * total[trial]
                    + sum(&std::array::from_fn::<_, SIMD_WIDTH, _>(|index| sums[index][trial]));
            }
        }
    }

    /// Normalizes the state once all classes are added, and adds `c` times the row's loss to `line`.
    pub(super) fn finish(&mut self, steps: [f32; TRIAL_STEPS], c: f64, line: &mut LineSamples) {
        let [margin, margin_derivative] = self.true_class.map(f64::from);
        for (trial, step) in steps.into_iter().enumerate() {
            let (score, exp_sum) =
                (margin + f64::from(step) * margin_derivative, f64::from(self.exp_sums[trial]));
            let log_odds = f64::from(self.max_margins[trial]) + libm::log(exp_sum) - score;
            let exp_neg_abs = libm::exp(-log_odds.abs());
            let loss = log_odds.max(0.0) + libm::log1p(exp_neg_abs);
            let other_probability = if log_odds > 0.0 { 1.0 } else { exp_neg_abs } / (1.0 + exp_neg_abs);
            line.values[trial] += c * loss;
            line.slopes[trial] += c
                * other_probability
                * (f64::from(self.derivative_sums[trial]) / exp_sum - margin_derivative);
            self.max_margins[trial] = (score + loss) as f32;
            self.exp_sums[trial] =
                if other_probability < f64::from(MIN_PROBABILITY) { 0.0 } else { other_probability as f32 };
        }
    }
}

/// Returns exp(`log_probability`), or 0 below [`MIN_PROBABILITY`].
#[inline(always)]
fn exp_or_zero(log_probability: f32) -> f32 {
    let value = exp(log_probability);
    if value < MIN_PROBABILITY { 0.0 } else { value }
}

/// The rows of a block together with a tile of classes.
struct Visit<'a> {
    rows: Rows<'a>,
    labels: &'a [u32],
    classes: Range<usize>,
    /// The weights of `classes`. In a search pass, the tile also holds their search directions, after the
    /// weights.
    tile: &'a Tile,
    /// The row of the bias, if there is one.
    bias: Option<usize>,
}

/// A kernel that adds the classes of a visit to the state of every row.
struct TrialScores<'a> {
    visit: Visit<'a>,
    steps: [f32; TRIAL_STEPS],
    states: &'a mut [RowState],
}

impl Kernel for TrialScores<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let Visit { mut rows, labels, classes, tile, bias } = self.visit;
        let (mut scores, count, padded_classes) = (vec![0.0; tile.width], classes.len(), tile.width / 2);
        let mut terms = vec![[0.0; TRIAL_STEPS]; count + 1];
        for (row, (state, label)) in self.states.iter_mut().zip(labels).enumerate() {
            let next_columns = rows.stored_columns(row + 1);
            let (columns, values) = rows.row(row);
            tile.dot(columns, values, bias, &mut scores);
            tile.prefetch(next_columns);
            let label = (*label as usize).wrapping_sub(classes.start);
            let (margins, margin_derivatives) = scores.split_at_mut(padded_classes);
            if label < count {
                state.true_class =
                    [replace(&mut margins[label], f32::MIN), replace(&mut margin_derivatives[label], 0.0)];
            }
            state.add(self.steps, &margins[..count], margin_derivatives, &mut terms);
        }
    }
}

/// A kernel that accumulates the gradient and the curvature h = p (1 − p) of the loss, without the factor C.
/// It returns Σ h for each class.
struct Gradient<'a> {
    visit: Visit<'a>,
    /// The index of the step that was taken.
    trial: usize,
    states: &'a [RowState],
    /// Receives the gradient of each class, followed by Σ h x of each class.
    sums: &'a mut Tile,
    /// Receives Σ h x².
    squares: &'a mut Tile,
    /// The data block, and the samples that receive some of its rows.
    block: &'a Block,
    samples: &'a mut [Sample],
}

impl Kernel for Gradient<'_> {
    type Out = Vec<f64>;

    #[inline(always)]
    fn run(self) -> Vec<f64> {
        let Visit { mut rows, labels, classes, tile, bias } = self.visit;
        let count = classes.len();
        let (mut margins, mut curvatures) = (vec![0.0; tile.width], vec![0.0; tile.width]);
        let (mut factors, mut totals) = (vec![0.0; self.sums.width], vec![0.0; count]);
        let mut squared_values = Vec::new();
        for (row, (state, label)) in self.states.iter().zip(labels).enumerate() {
            let next_columns = rows.stored_columns(row + 1);
            let (columns, values) = rows.row(row);
            tile.dot(columns, values, bias, &mut margins);
            tile.prefetch(next_columns);
            let (normalizer, other_probability) = (state.max_margins[self.trial], state.exp_sums[self.trial]);
            let (residuals, margins) = (&mut factors[..count], &margins[..count]);
            let h = &mut curvatures[..count];
            for class in 0..count {
                let log_probability = margins[class] - normalizer;
                residuals[class] = exp_or_zero(if log_probability > 0.0 { 0.0 } else { log_probability });
                h[class] = residuals[class] * (1.0 - residuals[class]);
            }
            let label = (*label as usize).wrapping_sub(classes.start);
            if label < count {
                (factors[label], curvatures[label]) =
                    (-other_probability, other_probability * (1.0 - other_probability));
            }
            factors[count..2 * count].copy_from_slice(&curvatures[..count]);
            totals.iter_mut().zip(&curvatures).for_each(|(total, h)| *total += f64::from(*h));
            offer(self.samples, self.block, row, &curvatures);
            squared_values.clear();
            squared_values.extend(values.iter().map(|value| value * value));
            self.sums.add_to_all(columns, values, bias, &factors);
            self.squares.add_to_all(columns, &squared_values, bias, &curvatures);
        }
        totals
    }
}

/// Returns the resident classes, split into tiles.
pub(super) fn tiles(params: &Params) -> impl Iterator<Item = Range<usize>> + use<> {
    let Range { start, end } = params.table::<f32>(WEIGHTS).range();
    (start..end).step_by(CLASSES_PER_TILE).map(move |first| first..end.min(first + CLASSES_PER_TILE))
}

impl DsSoftmax {
    /// Prepares `block` for the [`tiles`] of the resident classes.
    pub(super) fn compact<'a>(&self, block: &'a Block, params: &Params) -> CompactBlock<'a> {
        CompactBlock::new(self, block, tiles(params).next().map_or(0, |classes| classes.len()))
    }

    /// Adds the margins of the resident classes at each of `steps` to the `states` of the rows of `block`.
    pub(super) fn add_trial_scores(
        &self,
        block: &Block,
        params: &Params,
        steps: [f32; TRIAL_STEPS],
        states: &mut [RowState],
    ) {
        let block = self.compact(block, params);
        for classes in tiles(params) {
            let Some((rows, labels)) = block.rows() else { return };
            let padded_classes = classes.len().next_multiple_of(SIMD_WIDTH);
            let mut tile = block.zeroed_tile(2 * padded_classes);
            for (table, offset) in [(WEIGHTS, 0), (DIRECTION, padded_classes)] {
                let table = params.table::<f32>(table);
                let start = (classes.start - table.range().start) * table.stride();
                tile.gather(&table.flat()[start..], table.stride(), classes.len(), offset);
            }
            let visit = Visit { rows, labels, classes, tile: &tile, bias: block.bias };
            run_at(self.isa, TrialScores { visit, steps, states: &mut *states });
        }
    }

    /// Adds the rows of `block` to the gradient and the curvature of the resident classes. The weights must
    /// be those after the trial step with index `trial`.
    pub(super) fn add_gradient(&self, block: &Block, params: &mut Params, trial: usize, states: &[RowState]) {
        let (width, c) = (self.width(), self.config.c);
        let compact = self.compact(block, params);
        for classes in tiles(params) {
            let Some((rows, labels)) = compact.rows() else { return };
            let count = classes.len();
            let tile = compact.weight_tile(params, classes.clone());
            let (mut sums, mut squares) = (compact.zeroed_tile(2 * count), compact.zeroed_tile(count));
            let visit = Visit { rows, labels, classes: classes.clone(), tile: &tile, bias: compact.bias };
            let samples = &mut self.empty_samples(params, classes.clone());
            let kernel =
                Gradient { visit, trial, states, sums: &mut sums, squares: &mut squares, block, samples };
            let totals = run_at(self.isa, kernel);
            self.add_samples(block, params, samples);
            let first_row = classes.start - params.table::<f32>(WEIGHTS).range().start;
            for (source, offset, table, column) in
                [(&sums, 0, GRADIENT, 0), (&sums, count, MOMENTS, 0), (&squares, 0, MOMENTS, width)]
            {
                let mut table = params.table_mut::<f32>(table);
                let stride = table.stride();
                let rows = &mut table.flat_mut()[first_row * stride + column..];
                source.scatter_with(rows, stride, count, offset, |sum, term| *sum += c as f32 * term);
            }
            for (class, total) in classes.zip(totals) {
                update_class_state(params, class, |state| state.curvature += c * total);
            }
        }
    }
}
