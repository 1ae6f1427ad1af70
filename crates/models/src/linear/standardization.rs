//! Decides from the statistics of the features whether to standardize them.
//!
//! A solver is chosen from the shape of the data, before these statistics are known. If it cannot standardize,
//! [`ScaleCheck`] makes the same decision during the survey, and warns if the choice was wrong.

use super::plbfgs::Objective;
use super::settings::Standardize;
use crate::kernel::Rows;
use dunlin::algorithm::{StrategyKind, Survey, TrainingContext};
use dunlin::{Block, Error, Result};
use std::collections::BTreeSet;
use std::sync::OnceLock;

/// Data with more numeric features than this, mostly zero, is assumed to be text or images, whose features
/// share one unit.
pub(crate) const MAX_SPARSE_NUMERIC_FEATURES: usize = 256;
/// A variance below this fraction of the mean square is rounding error.
const MIN_RELATIVE_VARIANCE: f64 = 1e-13;

/// The number of numeric features, the sum of their densities, the number of them whose variance is far from 1, and the
/// mean squared norm that they give a row.
pub(crate) type Totals = [f64; 4];

/// The test by which `auto` recognizes TF-IDF vectors that have no more features than a table.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ShortTextRule {
    None,
    /// In version 8 of the rules, rows of unit norm with this mean number of nonzeros are text if nearly all are numeric.
    NumericEntries(f64),
    /// Rows are text if their numeric features have a norm of 1. If the whole rows have it, a large part suffices. In a
    /// table, an indicator would cause that norm.
    NumericNorm {
        has_unit_rows: bool,
    },
}

/// Returns whether rows with this mean `squared_norm` are normalized. Some of them may be empty.
pub(super) fn is_unit_norm(squared_norm: f64) -> bool {
    (0.9..=1.001).contains(&squared_norm)
}

/// The statistics of one feature.
pub(crate) struct FeatureStatistics {
    pub(crate) variance: f64,
    mean_square: f64,
    /// The fraction of rows in which the feature is nonzero.
    density: f64,
    /// False for constant features and for indicators, whose only values are 0 and 1.
    is_numeric: bool,
}

impl FeatureStatistics {
    /// Creates the statistics from weighted sums over the rows: Σ x and Σ x², and the weights of the rows in
    /// which x is nonzero and in which it is neither 0 nor 1.
    pub(crate) fn new(
        moments: [f64; 2],
        [nonzero_weight, non_binary_weight]: [f64; 2],
        total_weight: f64,
    ) -> FeatureStatistics {
        let [mean, mean_square] = moments.map(|sum| sum / total_weight);
        let variance = (mean_square - mean * mean).max(0.0);
        let is_numeric = non_binary_weight > 0.0 && variance > MIN_RELATIVE_VARIANCE * mean_square;
        FeatureStatistics { variance, mean_square, density: nonzero_weight / total_weight, is_numeric }
    }

    /// Adds the feature to the [`Totals`].
    pub(crate) fn add_to(&self, [numeric_count, density_sum, unscaled_count, squared_norm]: &mut Totals) {
        if self.is_numeric {
            *numeric_count += 1.0;
            *density_sum += self.density;
            *unscaled_count += f64::from(!(0.25..=4.0).contains(&self.variance));
            *squared_norm += self.mean_square;
        }
    }

    /// Returns the square of the feature's scale in the penalty.
    pub(crate) fn squared_scale(&self, should_standardize: bool) -> f64 {
        if should_standardize && self.is_numeric { self.variance } else { 1.0 }
    }
}

impl Objective {
    /// Returns whether to standardize, given the totals over all features. `auto` standardizes features that look like
    /// unscaled tabular data.
    pub(crate) fn should_standardize(
        &self,
        [numeric_count, density_sum, unscaled_count, squared_norm]: Totals,
    ) -> bool {
        let is_short_text = match self.short_text_rule {
            ShortTextRule::None => false,
            ShortTextRule::NumericEntries(length) => density_sum > length - 0.5,
            ShortTextRule::NumericNorm { has_unit_rows } => {
                is_unit_norm(squared_norm) || (has_unit_rows && squared_norm > 0.25)
            }
        };
        let has_few_features = numeric_count <= MAX_SPARSE_NUMERIC_FEATURES as f64 && !is_short_text;
        match self.standardize {
            Standardize::Auto => {
                (2.0 * density_sum >= numeric_count || has_few_features) && unscaled_count > 0.0
            }
            choice => choice == Standardize::Always,
        }
    }
}

/// Returns the four sums of [`FeatureStatistics::new`] for `count` features of all lanes. `position` maps a column to
/// the index of its sums, and columns that map to `count` or more are skipped.
///
/// # Errors
/// Returns an error if a block cannot be read or a rank fails.
pub(crate) fn survey_sums(
    data: &mut Survey,
    count: usize,
    position: impl Fn(usize) -> usize,
) -> Result<Vec<[f64; 4]>> {
    let add = |sums: &mut Vec<[f64; 4]>, block: &Block| {
        let Some((mut rows, labels)) = Rows::new(block) else { return };
        for row in 0..labels.len() {
            let weight = f64::from(rows.weight(row));
            let (columns, values) = rows.row(row);
            for (column, value) in columns.iter().zip(values).filter(|(_, value)| **value != 0.0) {
                let Some(sums) = sums.get_mut(position(*column as usize)) else { continue };
                let x = f64::from(*value);
                let terms = [x, x * x, 1.0, f64::from(x != 1.0)];
                sums.iter_mut().zip(terms).for_each(|(sum, term)| *sum += weight * term);
            }
        }
    };
    let merge = |sums: &mut Vec<[f64; 4]>, others: Vec<[f64; 4]>| {
        sums.as_flattened_mut().iter_mut().zip(others.as_flattened()).for_each(|(sum, other)| *sum += other);
    };
    let sums = data.reduce(vec![[0.0; 4]; count], add, merge)?;
    if sums.len() != count {
        return Err(Error::Damaged("another rank sent feature statistics of the wrong size".into()));
    }
    Ok(sums)
}

/// Returns the columns that have a value other than 0 and 1, or `None` if there are more than `limit`.
fn survey_non_binary_columns(data: &mut Survey, limit: usize) -> Result<Option<BTreeSet<u32>>> {
    let exceeds_limit = |found: &BTreeSet<u32>| found.len() > limit;
    let add = |found: &mut BTreeSet<u32>, block: &Block| {
        let Some((mut rows, labels)) = Rows::new(block) else { return };
        for row in 0..labels.len() {
            if exceeds_limit(found) {
                break;
            }
            let (columns, values) = rows.row(row);
            let entries = columns.iter().zip(values).filter(|(_, value)| **value != 0.0 && **value != 1.0);
            found.extend(entries.map(|(column, _)| column));
        }
    };
    let found =
        data.all_reduce_until(BTreeSet::new(), exceeds_limit, add, |found, others| found.extend(others))?;
    Ok((!exceeds_limit(&found)).then_some(found))
}

/// Warns if `auto` has chosen a solver that cannot standardize the features, although they need it.
#[derive(Clone, Debug)]
pub(crate) struct ScaleCheck {
    objective: Objective,
    strategy: StrategyKind,
    columns: usize,
    total_weight: f64,
    /// Data with more numeric features is never standardized, so the survey of text or images ends after a few rows.
    max_numeric_features: usize,
    needs_standardization: OnceLock<bool>,
}

impl ScaleCheck {
    /// Returns the check for a solver that cannot standardize, or `None` if the user has decided on standardization.
    pub(crate) fn new(objective: Objective, context: &TrainingContext) -> Option<ScaleCheck> {
        let shape = context.shape;
        let nonzeros_per_row = shape.entries.div_ceil(shape.rows.max(1));
        (objective.standardize == Standardize::Auto).then(|| ScaleCheck {
            objective,
            strategy: context.strategy,
            columns: shape.columns,
            total_weight: shape.mean_weight() * shape.rows as f64,
            max_numeric_features: MAX_SPARSE_NUMERIC_FEATURES.max(2 * nonzeros_per_row),
            needs_standardization: OnceLock::new(),
        })
    }

    /// Measures the features of all lanes.
    ///
    /// # Errors
    /// Returns an error if a block cannot be read or a rank fails.
    pub(crate) fn survey(&self, data: &mut Survey) -> Result<()> {
        let columns = survey_non_binary_columns(data, self.max_numeric_features)?;
        let Some(columns) = columns.filter(|columns| !columns.is_empty()) else { return Ok(()) };
        let mut positions = vec![usize::MAX; self.columns];
        for (position, column) in columns.iter().enumerate() {
            if let Some(entry) = positions.get_mut(*column as usize) {
                *entry = position;
            }
        }
        let position = |column: usize| positions.get(column).copied().unwrap_or(usize::MAX);
        let mut totals = Totals::default();
        for [sum, squares, nonzeros, non_binary] in survey_sums(data, columns.len(), position)? {
            FeatureStatistics::new([sum, squares], [nonzeros, non_binary], self.total_weight)
                .add_to(&mut totals);
        }
        self.needs_standardization.get_or_init(|| self.objective.should_standardize(totals));
        Ok(())
    }

    /// Returns the warning, if the survey has found features that need standardization.
    pub(crate) fn warning(&self) -> Option<String> {
        let (cause, fix) = match self.strategy {
            StrategyKind::AllReduce | StrategyKind::Bsp | StrategyKind::Rotation => {
                ("the solver for data of this shape".into(), "add --set standardise=true")
            }
            other => (format!("--strategy {}", other.name()), "use --strategy allreduce"),
        };
        (self.needs_standardization.get() == Some(&true)).then(|| {
            format!(
                "{cause} does not standardize the features, whose scales differ from 1, so the model may be much \
                 worse; {fix}, or confirm with --set standardise=false"
            )
        })
    }
}
