//! Labels and sample weights of in-memory rows.

use crate::row_builder::{LabelIndex, index_classes, shift_targets};
use crate::stats::ValueStats;
use crate::{Contents, Data, ReadOptions, UNKNOWN};
use dunlin_error::{Error, Result};
use std::borrow::Cow;
use std::ops::Range;

/// The labels of rows in memory.
#[derive(Clone, Copy, Debug, Default)]
pub enum Labels<'a> {
    /// No labels, for prediction and for unsupervised models.
    #[default]
    None,
    /// An integer class label for each row.
    Classes(&'a [i64]),
    /// A regression target for each row.
    Targets(&'a [f64]),
}

/// The labels of in-memory rows, with optional sample weights.
#[derive(Clone, Copy, Debug, Default)]
pub struct WeightedLabels<'a> {
    labels: Labels<'a>,
    weights: Option<&'a [f64]>,
}

impl<'a> Labels<'a> {
    /// Attaches a finite, non-negative weight to each row. A row of weight w counts as w rows. Training rows
    /// of weight 0 are dropped.
    ///
    /// # Examples
    /// ```
    /// use dunlin_data::{Data, Labels, ReadOptions};
    /// let labels = Labels::Classes(&[7, 9, 7]).weighted(&[1.0, 2.5, 0.0]);
    /// let data = Data::from_dense(&[0.5, 1.0, 1.5], 1, labels, &ReadOptions::default(), None)?;
    /// assert_eq!((data.shape.rows, data.shape.total_weight), (2, 3.5));
    /// # Ok::<(), dunlin_error::Error>(())
    /// ```
    pub fn weighted(self, weights: &'a [f64]) -> WeightedLabels<'a> {
        WeightedLabels { labels: self, weights: Some(weights) }
    }
}

impl<'a> From<Labels<'a>> for WeightedLabels<'a> {
    fn from(labels: Labels<'a>) -> WeightedLabels<'a> {
        WeightedLabels { labels, weights: None }
    }
}

/// The validated labels and weights of the rows that remain after dropping training rows of weight 0.
pub(super) struct RowLabels {
    /// The original indices of the remaining rows, or `None` if no row was dropped.
    kept_rows: Option<Vec<usize>>,
    /// The weight of each row. Empty if the rows are unweighted.
    weights: Vec<f32>,
    /// The class index of each row.
    classes: Vec<u32>,
    /// The target of each row. Empty if the rows have classes.
    targets: Vec<f32>,
    /// The distinct labels in ascending order.
    pub(super) labels: Vec<i64>,
    pub(super) target_stats: ValueStats,
    /// The offset that was subtracted from the targets.
    pub(super) target_origin: f64,
    /// A warning about the precision of the targets.
    pub(super) warning: Option<String>,
}

impl RowLabels {
    /// Validates the labels and weights of `rows` rows.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if a model with these `options` cannot be trained on them.
    pub(super) fn new(
        WeightedLabels { labels, weights }: WeightedLabels,
        rows: usize,
        options: &ReadOptions,
        training_data: Option<&Data>,
    ) -> Result<RowLabels> {
        let given = match labels {
            Labels::None => rows,
            Labels::Classes(classes) => classes.len(),
            Labels::Targets(targets) => targets.len(),
        };
        if given != rows {
            return Err(Error::Data(format!("{rows} rows, but {given} labels; expected one label per row")));
        }
        let (weights, kept_rows) =
            weights.map_or(Ok(Default::default()), |all| validate_weights(all, rows, training_data))?;
        let count = kept_rows.as_ref().map_or(rows, Vec::len);
        let default_class = if options.needs_class_labels() { UNKNOWN } else { 0 };
        let unlabeled = RowLabels {
            kept_rows,
            weights,
            classes: vec![default_class; count],
            targets: Vec::new(),
            labels: Vec::new(),
            target_stats: ValueStats::default(),
            target_origin: 0.0,
            warning: None,
        };
        match labels {
            Labels::None
                if training_data.is_none() && (options.needs_class_labels() || options.is_regression()) =>
            {
                Err(Error::Data("no labels were given, but this model requires them".into()))
            }
            Labels::None => Ok(unlabeled),
            Labels::Targets(_) if options.needs_class_labels() => Err(Error::Data(
                "these labels are regression targets, but the model requires integer classes (for \
                 regression, use lasso, or mlp with the setting task=regression)"
                    .into(),
            )),
            Labels::Targets(targets) => unlabeled.with_targets(targets, options, training_data),
            Labels::Classes(classes) if options.is_regression() => {
                let targets: Vec<f64> = classes.iter().map(|label| *label as f64).collect();
                unlabeled.with_targets(&targets, options, training_data)
            }
            Labels::Classes(classes) => {
                let classes = unlabeled.select(classes);
                let mut index = LabelIndex::default();
                let label_positions: Vec<u32> = classes.iter().map(|label| index.position(*label)).collect();
                let (labels, class_indices) = index_classes(&index.values, training_data);
                if let (true, None, [only]) = (options.needs_class_labels(), training_data, labels.as_slice())
                {
                    return Err(Error::Data(format!(
                        "all {count} rows have the label {only}; there must be at least two classes"
                    )));
                }
                let classes: Vec<u32> =
                    label_positions.into_iter().map(|position| class_indices[position as usize]).collect();
                let mut weights = unlabeled.weights.clone();
                if training_data.is_none() {
                    let names: Vec<String> = labels.iter().map(i64::to_string).collect();
                    options.class_weight.apply(&mut weights, &classes, &names)?;
                }
                Ok(RowLabels { weights, classes, labels, ..unlabeled })
            }
        }
    }

    /// Validates and stores the regression targets, which include those of rows with weight zero.
    fn with_targets(
        self,
        targets: &[f64],
        options: &ReadOptions,
        training_data: Option<&Data>,
    ) -> Result<RowLabels> {
        if let Some(row) = targets.iter().position(|target| !(*target as f32).is_finite()) {
            return Err(Error::Data(format!(
                "row {row}: target {}; expected a finite number within the range of single precision",
                targets[row]
            )));
        }
        let (target_origin, targets, warning) = shift_targets(&self.select(targets), options, training_data);
        Ok(RowLabels { target_stats: ValueStats::of(&targets), targets, target_origin, warning, ..self })
    }

    /// Returns the original indices of the remaining rows, or `None` if no row was dropped.
    pub(super) fn kept_rows(&self) -> Option<&[usize]> {
        self.kept_rows.as_deref()
    }

    /// Returns the original index of the remaining row `row`.
    pub(super) fn original_row(&self, row: usize) -> usize {
        self.kept_rows.as_ref().map_or(row, |kept_rows| kept_rows[row])
    }

    /// Selects the elements of `all_values` that belong to the remaining rows.
    fn select<'a, T: Copy>(&self, all_values: &'a [T]) -> Cow<'a, [T]> {
        self.kept_rows.as_ref().map_or(Cow::Borrowed(all_values), |kept_rows| {
            kept_rows.iter().map(|row| all_values[*row]).collect()
        })
    }

    /// Returns the sum of the weights, or 0 if the rows are unweighted.
    pub(super) fn total_weight(&self) -> f64 {
        self.weights.iter().map(|weight| f64::from(*weight)).sum()
    }

    /// Copies the labels and weights of `rows` into the contents of their block.
    pub(super) fn copy_to(&self, contents: &mut Contents, rows: Range<usize>) {
        let (classes, targets, weights) = match contents {
            Contents::Dense(rows) => (&mut rows.classes, &mut rows.targets, &mut rows.weights),
            Contents::Sparse(rows) => (&mut rows.classes, &mut rows.targets, &mut rows.weights),
            _ => return,
        };
        *weights = self.weights.get(rows.clone()).unwrap_or_default().to_vec();
        *classes = self.classes[rows.clone()].to_vec();
        *targets = self.targets.get(rows).unwrap_or_default().to_vec();
    }
}

/// Validates the weights and converts them to single precision. If some training rows have weight 0, also
/// returns the indices of the other rows.
fn validate_weights(
    weights: &[f64],
    rows: usize,
    training_data: Option<&Data>,
) -> Result<(Vec<f32>, Option<Vec<usize>>)> {
    if weights.len() != rows {
        let label_count = weights.len();
        return Err(Error::Data(format!(
            "{rows} rows, but {label_count} weights; expected one weight per row"
        )));
    }
    let rounded: Vec<f32> = weights.iter().map(|weight| *weight as f32).collect();
    if let Some(row) = rounded.iter().position(|weight| !weight.is_finite() || *weight < 0.0) {
        let weight = weights[row];
        return Err(Error::Data(format!(
            "row {row}: weight {weight}; expected a finite, non-negative number"
        )));
    }
    if training_data.is_some() || !rounded.contains(&0.0) {
        return Ok((rounded, None));
    }
    let kept_rows: Vec<usize> = (0..rows).filter(|row| rounded[*row] > 0.0).collect();
    match kept_rows.is_empty() {
        true => Err(Error::Data(format!(
            "all {rows} rows have the weight 0; at least one weight must be positive"
        ))),
        false => Ok((kept_rows.iter().map(|row| rounded[*row]).collect(), Some(kept_rows))),
    }
}
