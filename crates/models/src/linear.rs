//! Code shared by the linear classifiers (`softmax`, `ds-softmax`, `logistic` and `svm`): common settings and
//! solvers, validation of settings and data, metrics, and the `weights.tsv` export.

pub(crate) mod cholesky;
pub(crate) mod log_loss;
pub(crate) mod losses;
pub(crate) mod panel;
pub(crate) mod pass;
pub(crate) mod pcg;
pub(crate) mod plbfgs;
pub(crate) mod preconditioned;
pub(crate) mod quasi_newton;
pub(crate) mod selection;
pub(crate) mod settings;
pub(crate) mod standardization;
#[cfg(test)]
pub(crate) mod testing;

use crate::details::setting;
use crate::kernel::Rows;
use dunlin::algorithm::Plan;
use dunlin::algorithm::metadata::Setting;
use dunlin::algorithm::warm_start::WarmStart;
use dunlin::data::{Block, Contents, Kind, Names, UNKNOWN};
use dunlin::{Error, Result, Shape, Sums, Table, TableSpec};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The `c` setting, validated by [`check`].
pub(crate) const C: Setting = setting(
    "c",
    "auto, or above 0, at most 1e9",
    "weight C of the loss (summed over rows) relative to the penalty; auto: 1, with tabular data \
     standardized",
)
.before("1.0");

/// The `bias` setting, for models whose `Config` has a [`Bias`].
pub(crate) const INTERCEPT: Setting = setting(
    "bias",
    "auto, free, true or false",
    "adds an intercept: free is unpenalized (solver=pcg, plbfgs or newton), true is penalized like a weight; auto: free if the \
     solver supports it, else true",
)
.before("false");

/// The kind of intercept that a linear model fits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "Value")]
pub enum Bias {
    /// `auto`: unpenalized if the solver supports that, otherwise penalized. The weight table has a row for
    /// the intercept in both cases, so the layout of a stored model does not depend on the solver.
    Auto,
    /// `free`: an unpenalized intercept.
    #[doc(alias = "Unpenalized")]
    Free,
    /// `true`: a penalized intercept, fitted as the weight of a constant column of ones.
    #[doc(alias = "Penalized")]
    Costly,
    /// `false`: no intercept.
    None,
}

impl Bias {
    /// Returns whether the intercept is unpenalized when the solver supports that. Shifting a feature by a
    /// constant then does not change the fit.
    pub(crate) fn may_be_unpenalized(self) -> bool {
        matches!(self, Bias::Auto | Bias::Free)
    }

    /// Returns whether the model has an intercept.
    pub(crate) fn is_enabled(self) -> bool {
        self != Bias::None
    }

    /// Resolves `Auto`, given whether the solver supports an unpenalized intercept. `model` prefixes the
    /// error message.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if an unpenalized intercept is requested but not supported.
    pub(crate) fn resolve(self, model: &str, supports_unpenalized: bool) -> Result<Bias> {
        match self {
            Bias::Auto if supports_unpenalized => Ok(Bias::Free),
            Bias::Auto => Ok(Bias::Costly),
            Bias::Free if !supports_unpenalized => Err(Error::Usage(format!(
                "{model}: bias = free needs solver = newton (l2 only) or plbfgs; allowed: auto, true or false"
            ))),
            _ => Ok(self),
        }
    }
}

impl From<bool> for Bias {
    fn from(is_enabled: bool) -> Bias {
        if is_enabled { Bias::Costly } else { Bias::None }
    }
}

impl TryFrom<Value> for Bias {
    type Error = String;

    fn try_from(value: Value) -> std::result::Result<Bias, String> {
        match &value {
            Value::Bool(is_enabled) => Ok((*is_enabled).into()),
            Value::String(name) if name == "auto" => Ok(Bias::Auto),
            Value::String(name) if name == "free" => Ok(Bias::Free),
            _ => Err(format!("{value}; allowed: auto, free, true or false")),
        }
    }
}

impl From<Bias> for Value {
    fn from(bias: Bias) -> Value {
        match bias {
            Bias::Auto => "auto".into(),
            Bias::Free => "free".into(),
            Bias::Costly => true.into(),
            Bias::None => false.into(),
        }
    }
}

/// The `tolerance` setting, validated by [`check`].
pub(crate) const TOLERANCE: Setting = setting(
    "tolerance",
    "above 0, below 1",
    "training has converged when relative_gap is at most this value",
);

/// Validates the settings and data requirements common to all linear models. `model` prefixes the error
/// message.
///
/// # Errors
/// Returns [`Error::Usage`] if `c` or `tolerance` is out of range or the data has no class labels, and
/// [`Error::Data`] if there are fewer than two classes.
pub(crate) fn check(model: &str, c: f64, tolerance: f64, shape: &Shape) -> Result<()> {
    let usage_error = |text: String| Err(Error::Usage(format!("{model}: {text}")));
    if !(c > 0.0 && c <= 1e9) {
        return usage_error(format!("c = {c}; allowed: above 0, at most 1e9"));
    }
    if !(tolerance > 0.0 && tolerance < 1.0) {
        return usage_error(format!("tolerance = {tolerance}; allowed: above 0, below 1"));
    }
    let Shape { kind, classes, .. } = shape;
    if *kind != Kind::Labelled {
        return usage_error(format!(
            "cannot train on data of kind {kind:?}; expected rows with class labels (Labelled)"
        ));
    }
    if classes.len() < 2 {
        return Err(Error::Data(format!(
            "{model}: the only label is {classes:?}; at least two classes are needed"
        )));
    }
    Ok(())
}

/// The `class_weight` setting. The data reader multiplies it into the row weights.
pub(crate) const CLASS_WEIGHT: Setting = setting(
    "class_weight",
    "none, balanced or a=2,b=1",
    "weight of each class's training rows, multiplied by any row weight; balanced gives every class the \
     same total weight",
);

/// Adds the weighted counts `rows` (all rows), `known` (rows whose class occurs in the training data) and
/// `correct` (rows for which `is_correct(row)` holds) to `sums`.
pub(crate) fn add_accuracy_counts(block: &Block, is_correct: impl Fn(usize) -> bool, sums: &mut Sums) {
    let [mut rows, mut known_class_rows, mut correct_rows] = [0.0; 3];
    for (row, class) in block.classes().iter().enumerate() {
        let weight = block.weight(row);
        rows += weight;
        known_class_rows += if *class == UNKNOWN { 0.0 } else { weight };
        correct_rows += if is_correct(row) { weight } else { 0.0 };
    }
    sums.add("rows", rows);
    sums.add("known", known_class_rows);
    sums.add("correct", correct_rows);
}

/// Returns the plan of dual ascent. For each of `rows` rows, it keeps a norm and as many values as a row of `weights` has.
pub(crate) fn dual_plan(weights: TableSpec, rows: usize) -> Plan {
    Plan {
        local_bytes: (rows * (size_of::<f32>() + weights.bytes_per_row())) as f64,
        ..Plan::new(vec![weights])
    }
}

/// Returns the sum `name` divided by the number of rows, or 0 if there are no rows.
pub(crate) fn mean_per_row(sums: &Sums, name: &str) -> f64 {
    let rows = sums.get("rows");
    if rows > 0.0 { sums.get(name) / rows } else { 0.0 }
}

/// Returns `total / count` as the metric `name`, or `None` if `count` is 0. Reporting 0 instead would be
/// misleading, because it is often the best possible value.
pub(crate) fn mean_metric(name: &'static str, total: f64, count: f64) -> Option<(&'static str, f64)> {
    (count > 0.0).then(|| (name, total / count))
}

/// Returns the test metrics, computed from the sums `rows`, `known` (class seen in training), `correct` and
/// `loss`. Metrics without any rows to average over are omitted, and
/// `test_unseen_labels` is present only if such rows exist.
pub(crate) fn test_metrics(test: &Sums) -> Vec<(&'static str, f64)> {
    let [rows, known_class_rows, correct_rows] = ["rows", "known", "correct"].map(|name| test.get(name));
    let metrics = [
        mean_metric("test_accuracy", correct_rows, rows),
        mean_metric("test_log_loss", test.get("loss"), known_class_rows),
        (rows > known_class_rows).then_some(("test_unseen_labels", rows - known_class_rows)),
    ];
    metrics.into_iter().flatten().collect()
}

/// Validates the rows of a block. `model` prefixes the error message.
///
/// # Errors
/// Returns [`Error::Data`] if the block has no labeled rows, or if a row has a class or column index out of
/// range or a value that is not finite.
pub(crate) fn check_rows(model: &str, block: &Block, features: usize, classes: usize) -> Result<()> {
    let location = format!("{model}: block {} (rows {}..{})", block.id, block.first_row, block.end_row);
    let Some((mut rows, labels)) = Rows::new(block) else {
        return Err(Error::Data(format!("{location} contains no labeled rows")));
    };
    // Unlike the searches below, these loops are vectorized.
    let (is_in_range, values) = match &block.contents {
        Contents::Sparse(rows) => (
            rows.columns.iter().fold(true, |all, column| all & ((*column as usize) < features)),
            &rows.values[..],
        ),
        Contents::Dense(rows) => (rows.width <= features, &rows.values[..]),
        _ => (false, &[][..]),
    };
    let are_entries_valid = is_in_range && values.iter().fold(true, |all, value| all & value.is_finite());
    for (row, class) in labels.iter().enumerate() {
        let location = || format!("{model}: row {}", block.first_row + row);
        if *class as usize >= classes {
            return Err(Error::Data(format!(
                "{}: class {class} of {classes} is out of range (indices start at 0)",
                location()
            )));
        }
        if are_entries_valid {
            continue;
        }
        let (columns, values) = rows.row(row);
        if let Some(column) = columns.iter().find(|column| **column as usize >= features) {
            return Err(Error::Data(format!(
                "{}: column {column} of {features} is out of range (indices start at 0)",
                location()
            )));
        }
        if let Some(value) = values.iter().find(|value| !value.is_finite()) {
            return Err(Error::Data(format!(
                "{}: value {value} is not finite; remove or replace it",
                location()
            )));
        }
    }
    Ok(())
}

/// Returns the metric `relative_gap`. It is negative if the estimated lower bound `dual` exceeds the objective `primal`.
pub(crate) fn relative_gap(primal: f64, dual: f64) -> f64 {
    (primal - dual) / primal.abs().max(f64::MIN_POSITIVE)
}

/// The maximum amount by which rounding makes a relative gap negative.
const GAP_ROUNDING_ERROR: f64 = 1e-4;

/// Returns whether the metric `relative_gap` is at most `tolerance`, or `None` if that metric is absent. A clearly
/// negative gap only shows that the lower bound is wrong, as an estimated one can be.
pub(crate) fn is_within_tolerance(metrics: &[(&'static str, f64)], tolerance: f64) -> Option<bool> {
    let (_, gap) = metrics.iter().find(|(name, _)| *name == "relative_gap")?;
    Some((-tolerance.max(GAP_ROUNDING_ERROR)..=tolerance).contains(gap))
}

/// The number of largest weights, and of smallest weights, that `weights.tsv` lists for each class.
const LISTED_WEIGHTS: usize = 20;

/// Returns the features that [`weights_tsv`] may list.
pub(crate) fn listed_features(weights: Table<f32>) -> Vec<usize> {
    let column =
        |column: usize| (0..weights.rows()).map(|row| weights.row(row)[column]).collect::<Vec<f32>>();
    (0..weights.row(0).len()).flat_map(|index| extreme_indices(&column(index), LISTED_WEIGHTS)).collect()
}

/// Returns the contents of `weights.tsv`: for each (class, table column) pair, the features with the
/// largest and the smallest weights. Row `bias_index` of the table, if any, is the intercept. It is reported
/// for the values in the input file, even if the reader subtracted an origin from the features.
pub(crate) fn weights_tsv(
    shape: &Shape,
    names: &Names,
    weights: Table<f32>,
    bias_index: Option<usize>,
    columns: &[(usize, usize)],
) -> String {
    let feature_name = |row: usize| if Some(row) == bias_index { "(bias)".into() } else { names.column(row) };
    let mut text = String::from("class\tfeature\tweight\n");
    for (class, column) in columns {
        let values: Vec<f32> = (0..weights.rows()).map(|row| weights.row(row)[*column]).collect();
        let class = names.class(shape, *class);
        let offset: f64 =
            names.origins.iter().zip(&values).map(|(origin, value)| origin * f64::from(*value)).sum();
        for row in extreme_indices(&values, LISTED_WEIGHTS) {
            let value = match Some(row) == bias_index && offset != 0.0 {
                true => (f64::from(values[row]) - offset).to_string(),
                false => values[row].to_string(),
            };
            text += &format!("{class}\t{}\t{value}\n", feature_name(row));
        }
        if bias_index.is_none() && offset != 0.0 {
            text += &format!("{class}\t(bias)\t{}\n", -offset);
        }
    }
    text
}

/// Returns the indices of the `n` largest and the `n` smallest of `values`, in descending order of value.
/// Returns all indices if there are at most 2 `n` values.
pub(crate) fn extreme_indices(values: &[f32], n: usize) -> Vec<usize> {
    let descending = |a: &usize, b: &usize| values[*b].total_cmp(&values[*a]).then(a.cmp(b));
    // `indices` holds the extremes so far. Nearly all later values lie between its two halves and are skipped.
    let mut indices: Vec<usize> = (0..values.len().min(2 * n)).collect();
    indices.sort_unstable_by(descending);
    let mut remaining = 2 * n..values.len();
    while n > 0 && !remaining.is_empty() {
        let (high, low) = (values[indices[n - 1]], values[indices[n]]);
        let Some(index) = remaining.find(|index| !(low < values[*index] && values[*index] < high)) else {
            break;
        };
        if descending(&index, &indices[n - 1]).is_lt() || descending(&index, &indices[n]).is_gt() {
            indices.insert(indices.partition_point(|other| descending(other, &index).is_lt()), index);
            indices.remove(n);
        }
    }
    indices
}

/// Returns the minimizer of the parabola that has value `values[0]` and derivative `slope` at 0 and value
/// `values[1]` at `length`, or `None` if it is not finite.
#[inline(always)]
pub(crate) fn parabola_minimizer(values: [f64; 2], slope: f64, length: f64) -> Option<f64> {
    let quadratic = values[1] - values[0] - slope * length;
    let minimizer = -0.5 * slope * length * length / quadratic;
    minimizer.is_finite().then_some(minimizer)
}

/// Returns the dot product, summed in order and without fused multiply-adds, which are function calls outside
/// a kernel.
#[inline]
pub(crate) fn dot(left: &[f64], right: &[f64]) -> f64 {
    left.iter().zip(right).map(|(left, right)| left * right).sum()
}

/// Returns ‖x‖² of each of the first `row_count` rows, including a constant column of ones if `has_bias` is
/// set.
pub(crate) fn squared_norms(rows: &mut Rows, row_count: usize, has_bias: bool) -> Vec<f32> {
    let squared_norm = |row: usize| {
        let (_, values) = rows.row(row);
        let sum_of_squares = values.iter().map(|v| f64::from(*v) * f64::from(*v)).sum::<f64>();
        (sum_of_squares + f64::from(u8::from(has_bias))) as f32
    };
    (0..row_count).map(squared_norm).collect()
}

/// Returns the initial weight of `input` for one class, given the parent's weight of each of its own inputs. The
/// `intercept` absorbs any change in the origins of the features.
pub(crate) fn inherited_weight(
    start: &WarmStart,
    input: usize,
    intercept: Option<usize>,
    parent_weight: impl Fn(usize) -> f64,
) -> f32 {
    let weight = |column: usize| start.column(column).map_or(0.0, &parent_weight);
    if Some(input) != intercept {
        return weight(input) as f32;
    }
    let shifts = start.shifts().iter().map(|(column, shift)| shift * weight(*column));
    (parent_weight(start.shape().columns) + shifts.sum::<f64>()) as f32
}

#[cfg(test)]
mod tests {
    use super::extreme_indices;

    #[test]
    fn extreme_indices_are_both_ends_of_a_stable_sort() {
        let mut rng = dunlin::rng::stream(1, "extreme indices", &[]);
        for _ in 0..500 {
            let (n, distinct) = (rng.below(6), 1 + rng.below(30));
            let values: Vec<f32> = (0..rng.below(40)).map(|_| rng.below(distinct) as f32 - 5.0).collect();
            let mut expected: Vec<usize> = (0..values.len()).collect();
            expected.sort_by(|a, b| values[*b].total_cmp(&values[*a]));
            if values.len() > 2 * n {
                expected.drain(n..values.len() - n);
            }
            assert_eq!(extreme_indices(&values, n), expected, "{values:?}, {n}");
        }
    }
}
