//! Evaluation by class block. Per-row statistics accumulate as blocks are visited, and are reduced to sums
//! after the last one.

use super::compact::CompactBlock;
use super::reserve::Reserve;
use super::tile::Tile;
use super::{DsSoftmax, Part};
use crate::kernel::Rows;
use crate::softmax::double_precision;
use dunlin::data::UNKNOWN;
use dunlin::{Block, Params, Sums};
use dunlin_math::isa::{Kernel, run_at};
use dunlin_math::loops::{exp, ln, max_value, sum};
use std::collections::BTreeMap;
use std::ops::Range;

/// Number of statistics per row; see [`AccumulateStatistics::statistics`].
pub(super) const ROW_STATISTICS: usize = 6;

const MAX_MARGIN: usize = 0;
const OTHER_EXP_SUM: usize = 1;
const BEST_CLASS: usize = 2;
const LABEL_MARGIN: usize = 3;
const ENTROPY: usize = 4;
const SHIFT: usize = 5;

/// Returns the statistics of `rows` rows before any class is visited. The initial maximum margin is −10³⁰, so
/// its term vanishes when the first class is added.
pub(super) fn initial_statistics(rows: usize) -> Vec<f32> {
    [-1e30, 0.0, 0.0, 0.0, 0.0, 0.0].repeat(rows)
}

/// If a dual variable p exceeds this value, its single-precision rounding error is about a thousandth of 1 −
/// p or more, so its entropy is computed in double precision.
const NEAR_ONE_PROBABILITY: f32 = 0.999_9;

/// A chunk of 16 classes is not added to the excess if its Σ |a − â| is at most this value, which is less
/// than the rounding error of the dual variables. [`Duals`] defines a and â.
const MIN_EXCESS: f32 = 1e-7;

/// A kernel that adds the classes of one tile to the statistics of every row.
pub(super) struct AccumulateStatistics<'a> {
    pub(super) rows: Rows<'a>,
    pub(super) labels: &'a [u32],
    /// The weights of the classes to add.
    pub(super) tile: &'a Tile,
    /// The first class of the tile.
    pub(super) first_class: usize,
    /// Number of classes in the tile.
    pub(super) classes: usize,
    /// The row of the bias, if there is one.
    pub(super) bias: Option<usize>,
    /// The dual variables of these classes, if there are any.
    pub(super) duals: Option<Duals<'a>>,
    /// The running statistics, of shape (rows, [`ROW_STATISTICS`]). The fields of a row are:
    ///
    /// - the maximum margin
    /// - Σ exp(margin − maximum) over all classes except the best one
    /// - the best class
    /// - the margin of the true class
    /// - the entropy −Σ â ln â of the normalized dual variables (see [`Duals`])
    /// - the *shift* Σ (a − â) × margin, which corrects the lower bound for the normalization
    pub(super) statistics: &'a mut [f32],
}

/// The dual variables a of the resident classes. A row's variables need not sum to 1 over all classes, so the
/// lower bound uses the normalized variables â_i = a_i / Σ_k a_ik.
pub(super) struct Duals<'a> {
    /// The variables in row-major order.
    pub(super) values: &'a [f32],
    /// Number of values per row.
    pub(super) stride: usize,
    /// The offset of the tile's first class within a row.
    pub(super) start: usize,
    /// The reserve and a zeroed accumulator for the *excess* Σ_i (a_i − â_i) x_i, or `None` if all rows are
    /// already normalized.
    pub(super) excess: Option<(&'a Reserve, &'a mut Tile)>,
}

impl Kernel for AccumulateStatistics<'_> {
    type Out = ();

    #[inline(always)]
    fn run(mut self) {
        let mut margins = vec![0.0f32; self.tile.width];
        let mut terms = vec![0.0f32; self.tile.width];
        for (row, statistics) in self.statistics.as_chunks_mut::<ROW_STATISTICS>().0.iter_mut().enumerate() {
            let next_columns = self.rows.stored_columns(row + 1);
            let (columns, values) = self.rows.row(row);
            self.tile.dot(columns, values, self.bias, &mut margins);
            self.tile.prefetch(next_columns);
            if let Some(Duals { values: duals, stride, start, excess }) = &mut self.duals {
                let row_duals = &duals[row * *stride..][..*stride];
                let duals = &row_duals[*start..][..self.classes];
                let correction =
                    excess.as_ref().map_or(0.0, |(reserve, _)| reserve.normalization_correction(row));
                let scale = 1.0 + correction;
                for (term, a) in terms.iter_mut().zip(duals) {
                    let a = scale * a;
                    *term = -a * ln(a.max(1e-30));
                }
                let label = (self.labels[row] as usize).wrapping_sub(self.first_class);
                if excess.is_none() && duals.get(label).is_some_and(|p| *p > NEAR_ONE_PROBABILITY) {
                    terms[label] = double_precision::label_entropy(row_duals, *start + label) as f32;
                }
                statistics[ENTROPY] += sum(&terms[..self.classes]);
                if let Some((_, tile)) = excess {
                    terms.fill(0.0);
                    for (term, a) in terms.iter_mut().zip(duals) {
                        *term = -correction * a;
                    }
                    let shift =
                        terms.iter().zip(&margins).map(|(excess, margin)| excess * margin).sum::<f32>();
                    statistics[SHIFT] += shift;
                    for first in (0..tile.width).step_by(16) {
                        let terms = &terms[first..tile.width.min(first + 16)];
                        if terms.iter().map(|excess| excess.abs()).sum::<f32>() > MIN_EXCESS {
                            tile.add(columns, values, self.bias, terms, first);
                        }
                    }
                }
            }
            margins[self.classes..].fill(f32::NEG_INFINITY);
            let max = max_value(&margins);
            if let Some(margin) =
                margins[..self.classes].get((self.labels[row] as usize).wrapping_sub(self.first_class))
            {
                statistics[LABEL_MARGIN] = *margin;
            }
            accumulate_margins(statistics, max, self.first_class, &margins, &mut terms);
            terms[self.classes..].fill(0.0);
        }
    }
}

/// A kernel that computes the margins of one tile's `classes` for a `range` of rows.
pub(super) struct Scores<'a> {
    pub(super) rows: Rows<'a>,
    pub(super) range: Range<usize>,
    pub(super) tile: &'a Tile,
    pub(super) classes: Range<usize>,
    pub(super) bias: Option<usize>,
    /// The output, with `stride` classes for each row in the range.
    pub(super) scores: &'a mut [f32],
    pub(super) stride: usize,
}

impl Kernel for Scores<'_> {
    type Out = ();

    #[inline(always)]
    fn run(mut self) {
        let mut margins = vec![0.0f32; self.tile.width];
        for (row, scores) in self.range.zip(self.scores.chunks_exact_mut(self.stride)) {
            let (columns, values) = self.rows.row(row);
            self.tile.dot(columns, values, self.bias, &mut margins);
            scores[self.classes.clone()].copy_from_slice(&margins[..self.classes.len()]);
        }
    }
}

/// Adds the `margins` of the classes starting at `first_class` to a row's `statistics`. `max` is the largest
/// of the margins, and `terms` is scratch space.
#[inline(always)]
fn accumulate_margins(
    statistics: &mut [f32],
    max: f32,
    first_class: usize,
    margins: &[f32],
    terms: &mut [f32],
) {
    let new_max = if max > statistics[MAX_MARGIN] { max } else { statistics[MAX_MARGIN] };
    for (term, margin) in terms.iter_mut().zip(margins) {
        *term = exp(margin - new_max);
    }
    // Leave out the term of the maximum, which is 1, so that much smaller terms are not lost to rounding.
    if max > statistics[MAX_MARGIN] {
        let position = margins.iter().position(|margin| *margin == max).unwrap_or(0);
        statistics[BEST_CLASS] = (first_class + position) as f32;
        terms[position] = 0.0;
        statistics[OTHER_EXP_SUM] =
            (1.0 + statistics[OTHER_EXP_SUM]) * exp(statistics[MAX_MARGIN] - new_max) + sum(terms);
    } else {
        statistics[OTHER_EXP_SUM] += sum(terms);
    }
    statistics[MAX_MARGIN] = new_max;
}

/// Reduces the statistics after the last class block. Adds the row counts, loss, entropy of the dual
/// variables and per-class counts to `sums`.
pub(super) fn finish_statistics(statistics: &[f32], labels: &[u32], is_test: bool, sums: &mut Sums) {
    let (mut known_class_rows, mut correct_rows, mut loss) = (0usize, 0usize, 0.0f64);
    let (mut entropy, mut shift) = (0.0f64, 0.0f64);
    let mut counts: BTreeMap<u32, [f64; 3]> = BTreeMap::new();
    for (statistics, label) in statistics.as_chunks::<ROW_STATISTICS>().0.iter().zip(labels) {
        // The margins are subtracted first, because their difference is exactly 0 if the true class is the
        // best.
        let log_relative_sum = f64::from(statistics[OTHER_EXP_SUM]).ln_1p();
        let predicted_class = statistics[BEST_CLASS] as u32;
        if *label != UNKNOWN {
            known_class_rows += 1;
            loss +=
                (f64::from(statistics[MAX_MARGIN]) - f64::from(statistics[LABEL_MARGIN])) + log_relative_sum;
            correct_rows += usize::from(predicted_class == *label);
        }
        entropy += f64::from(statistics[ENTROPY]);
        shift += f64::from(statistics[SHIFT]);
        if is_test {
            counts.entry(predicted_class).or_default()[usize::from(predicted_class != *label)] += 1.0;
            if predicted_class != *label && *label != UNKNOWN {
                counts.entry(*label).or_default()[2] += 1.0;
            }
        }
    }
    sums.add("rows", labels.len() as f64);
    sums.add("known", known_class_rows as f64);
    sums.add("correct", correct_rows as f64);
    sums.add("loss", loss);
    sums.add("entropy", entropy);
    sums.add("shift", shift);
    for (class, [true_positives, false_positives, false_negatives]) in counts {
        sums.add_at("hits", class as usize, true_positives);
        sums.add_at("wrong", class as usize, false_positives);
        sums.add_at("missed", class as usize, false_negatives);
    }
}

/// Returns the mean F1 = 2 p r / (p + r), with precision p = TP / (TP + FP) and recall r = TP / (TP + FN),
/// over the classes that occur in the labels or predictions. This matches scikit-learn's
/// `f1_score(average="macro")`. Returns `None` if there are no such classes.
pub(super) fn macro_f1(sums: &Sums, classes: usize) -> Option<f64> {
    let f1 = |class: usize| {
        let [true_positives, false_positives, false_negatives] =
            ["hits", "wrong", "missed"].map(|name| sums.get_at(name, class));
        let (precision, recall) = (
            true_positives / (true_positives + false_positives),
            true_positives / (true_positives + false_negatives),
        );
        let f1 = if true_positives > 0.0 { 2.0 * precision * recall / (precision + recall) } else { 0.0 };
        (true_positives + false_positives + false_negatives > 0.0).then_some(f1)
    };
    let scores: Vec<f64> = (0..classes).filter_map(f1).collect();
    (!scores.is_empty()).then(|| scores.iter().sum::<f64>() / scores.len() as f64)
}

/// Number of classes evaluated together. Fewer would read every row more often, and more would overflow the
/// fast caches.
pub(super) const CLASSES_PER_TILE: usize = 128;

impl DsSoftmax {
    /// Adds the resident classes `first_class..first_class + classes` to the statistics of the rows of
    /// `block`. Returns ‖Σ_i (a_i − â_i) x_i‖² summed over these classes, which measures how far the dual
    /// variables are from being normalized.
    pub(super) fn evaluate_classes(
        &self,
        block: &Block,
        params: &Params,
        (first_class, classes): (usize, usize),
        (part, reserve): (Option<&Part>, Option<&Reserve>),
        statistics: &mut [f32],
    ) -> f64 {
        let block = CompactBlock::new(self, block, classes.min(CLASSES_PER_TILE));
        let mut excess_norm_squared = 0.0;
        for start in (first_class..first_class + classes).step_by(CLASSES_PER_TILE) {
            let Some((rows, labels)) = block.rows() else { return 0.0 };
            let classes = CLASSES_PER_TILE.min(first_class + classes - start);
            let tile = block.weight_tile(params, start..start + classes);
            let part = part.filter(|part| !part.duals.is_empty());
            let mut excess_tile = reserve.map(|_| block.zeroed_tile(classes));
            let duals = part.map(|part| Duals {
                values: &part.duals,
                stride: part.classes,
                start: start - first_class,
                excess: reserve.zip(excess_tile.as_mut()),
            });
            let (bias, statistics) = (block.bias, &mut *statistics);
            run_at(
                self.isa,
                AccumulateStatistics {
                    rows,
                    labels,
                    tile: &tile,
                    first_class: start,
                    classes,
                    bias,
                    duals,
                    statistics,
                },
            );
            let excess = excess_tile.as_ref().map(Tile::flat);
            excess_norm_squared +=
                excess.map_or(0.0, |excess| crate::softmax::lbfgs::dot_f64(self.isa, excess, excess));
        }
        excess_norm_squared
    }
}
