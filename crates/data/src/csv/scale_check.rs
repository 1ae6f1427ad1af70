//! Warnings about feature scales, for models that do not standardize their inputs.

use crate::options::ScaleSensitivity;

/// The share of the total variance above which a set of columns dominates Euclidean distances.
const DOMINANT_SHARE: f64 = 0.99;
/// The maximum number of columns that a warning names.
const MAX_NAMED_COLUMNS: usize = 3;
/// The minimum sum of squared deviations from the mean that a column needs to affect a regularized model.
/// Below it, with C = 1, the penalty on a weight large enough to change a decision exceeds the reduction in
/// loss.
const MIN_SUM_OF_SQUARES: f64 = 0.5;

/// Returns the population variance of `values`, computed with Welford's algorithm.
pub(super) fn variance(values: impl Iterator<Item = f64>) -> f64 {
    let (mut count, mut mean, mut squares) = (0.0, 0.0, 0.0);
    for value in values {
        count += 1.0;
        let deviation = value - mean;
        mean += deviation / count;
        squares += deviation * (value - mean);
    }
    squares / f64::max(count, 1.0)
}

/// Returns a warning if the scales of `columns`, given as (variance, name), are likely to harm a model
/// trained on `rows` rows.
pub(super) fn warning(
    mut columns: Vec<(f64, String)>,
    sensitivity: ScaleSensitivity,
    rows: f64,
) -> Option<String> {
    columns.retain(|(variance, _)| *variance > 0.0);
    columns.sort_by(|a, b| b.0.total_cmp(&a.0));
    let describe = |columns: &[(f64, String)]| {
        let names: Vec<String> = columns.iter().map(|(_, name)| format!("{name:?}")).collect();
        format!("column{} {}", if names.len() > 1 { "s" } else { "" }, names.join(" and "))
    };
    match sensitivity {
        ScaleSensitivity::NoMatter => None,
        ScaleSensitivity::Distances => {
            let total: f64 = columns.iter().map(|(variance, _)| variance).sum();
            let mut sum = 0.0;
            let largest = columns.iter().take_while(|(variance, _)| {
                let is_needed = sum <= DOMINANT_SHARE * total;
                sum += variance;
                is_needed
            });
            let (dominant, others) = columns.split_at(largest.count());
            (dominant.len() <= MAX_NAMED_COLUMNS && !others.is_empty()).then(|| {
                format!(
                    "the differences in {} are so large that they dominate the distances between rows; \
                     divide each column by its standard deviation",
                    describe(dominant)
                )
            })
        }
        ScaleSensitivity::Weights => {
            let low_variance = columns.partition_point(|(variance, _)| rows * variance >= MIN_SUM_OF_SQUARES);
            let low_variance = &columns[low_variance..];
            let named_columns = &low_variance[..low_variance.len().min(MAX_NAMED_COLUMNS)];
            let (variance, _) = named_columns.first()?;
            let factor = 10f64.powi(-(variance.sqrt().log10().floor() as i32));
            Some(format!(
                "the values of {}{} vary so little that regularization may suppress their weights; \
                 multiply them, for example by {factor}",
                describe(named_columns),
                if named_columns.len() < low_variance.len() { " and others" } else { "" }
            ))
        }
    }
}
