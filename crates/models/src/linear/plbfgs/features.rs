//! The pass before training: feature statistics determine the penalty's scales and the members of the dense
//! block.

use super::{FEATURES, MOMENTS, Plbfgs, Standardize, State};
use crate::kernel::Rows;
use dunlin::{Block, Params};

/// Data with more numeric features than this, mostly zero, is assumed to be text or images, whose features
/// share one unit.
const MAX_SPARSE_NUMERIC_FEATURES: usize = 256;
/// A variance below this fraction of the mean square is rounding error.
const MIN_RELATIVE_VARIANCE: f64 = 1e-13;

struct Statistics {
    variance: f64,
    /// The fraction of rows in which the feature is nonzero.
    density: f64,
    /// False for constant features and for indicators, whose only values are 0 and 1.
    is_numeric: bool,
}

/// Returns whether the features look like tabular data that has not been standardized.
fn needs_standardizing(features: &[Statistics]) -> bool {
    let numeric = || features.iter().filter(|feature| feature.is_numeric);
    let count = numeric().count();
    let is_dense = 2.0 * numeric().map(|feature| feature.density).sum::<f64>() >= count as f64;
    let is_scaled = numeric().all(|feature| (0.25..=4.0).contains(&feature.variance));
    (is_dense || count <= MAX_SPARSE_NUMERIC_FEATURES) && !is_scaled
}

impl Plbfgs {
    /// Adds the feature statistics of a block to [`MOMENTS`] and [`FEATURES`], which serve as scratch space
    /// until training starts.
    pub(crate) fn begin(&self, block: &Block, params: &mut Params) {
        let Some((mut rows, classes)) = Rows::new(block) else { return };
        let mut state = State::load(params);
        let [mut moments, mut counts] = params.tables_mut::<f64, 2>([MOMENTS, FEATURES]);
        for row in 0..classes.len() {
            let weight = f64::from(rows.weight(row));
            state.total_weight += weight;
            let (columns, values) = rows.row(row);
            for (column, value) in columns.iter().zip(values).filter(|(_, value)| **value != 0.0) {
                let (column, value) = (*column as usize, f64::from(*value));
                let (moments, counts) = (moments.row_mut(column), counts.row_mut(column));
                moments[0] += weight * value;
                moments[1] += weight * value * value;
                counts[0] += weight;
                if value != 1.0 {
                    counts[1] += weight;
                    counts[2] += weight * value.abs().ln();
                }
            }
        }
        state.rows += classes.len() as f64;
        state.store(params);
    }

    /// Replaces the sums of [`Plbfgs::begin`] with the final contents of [`FEATURES`]. Returns the total
    /// variance of the scaled features.
    pub(super) fn initialize_features(&self, total_weight: f64, params: &mut Params) -> f64 {
        let [mut moments, mut table] = params.tables_mut::<f64, 2>([MOMENTS, FEATURES]);
        let statistics = |input: usize| {
            let [mean, square] = [0, 1].map(|power| moments.row(input)[power] / total_weight);
            let variance = (square - mean * mean).max(0.0);
            let is_numeric = table.row(input)[1] > 0.0 && variance > MIN_RELATIVE_VARIANCE * square;
            Statistics { variance, density: table.row(input)[0] / total_weight, is_numeric }
        };
        let features: Vec<Statistics> = (0..self.penalized).map(statistics).collect();
        moments.flat_mut().fill(0.0);
        let standardizes = match self.objective.standardize {
            Standardize::Auto => needs_standardizing(&features),
            choice => choice == Standardize::Always,
        };
        let mut ranking = Vec::with_capacity(features.len());
        for (input, feature) in features.iter().enumerate() {
            let square = if standardizes && feature.is_numeric { feature.variance } else { 1.0 };
            let coefficient = if self.objective.is_l1 { square.sqrt() } else { square };
            let row = table.row_mut(input);
            let geometric_mean = (row[2] / row[0].max(f64::MIN_POSITIVE)).exp();
            row.copy_from_slice(&[coefficient, 0.0, geometric_mean]);
            ranking.push((feature.variance / square, input));
        }
        let total_variance = ranking.iter().map(|(variance, _)| variance).sum();
        // Correlations matter most between the features that the penalty restrains least.
        ranking.sort_by(|left, right| right.0.total_cmp(&left.0));
        ranking.truncate(self.block);
        ranking.sort_by_key(|(_, input)| *input);
        for (position, (_, input)) in ranking.into_iter().enumerate() {
            table.row_mut(input)[1] = (position + 1) as f64;
        }
        total_variance
    }
}
