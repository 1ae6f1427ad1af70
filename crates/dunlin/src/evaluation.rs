//! Evaluation reports: the standard metrics of a classifier or regressor, each beside a trivial baseline.
//!
//! Unlike the metrics that a model reports during training, these are computed from predictions alone, and some of
//! them are not sums over rows. Each worker therefore reduces its predictions to a few numbers per row (`Task::encode`),
//! and one `Evaluator` merges them. The definitions are those of scikit-learn.
//!
//! Other models report their own test metrics beside those of a [`Baseline`].

mod classification;
mod curves;
mod external_sort;
mod regression;

use crate::algorithm::metadata::{ModelInfo, Predicted};
use crate::algorithm::{Baseline, Measured};
use crate::data::{Block, Contents, Names, ReadOptions, Shape};
use crate::{Error, Result, Sums};
use classification::ClassTotals;
use regression::ErrorTotals;
use serde::{Deserialize, Serialize};

/// The memory for sorting scores if there is no budget. Further scores are spilled to disk.
pub(crate) const SORT_BYTES: usize = 64 << 20;
/// The value to which the log loss raises smaller probabilities, as in scikit-learn.
pub(crate) const MIN_PROBABILITY: f64 = f64::EPSILON;

/// The evaluation of a model on one dataset.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Evaluation {
    /// The number of rows, documents, pairs or ratings.
    pub rows: u64,
    /// A description of the baseline.
    pub baseline: String,
    /// The metrics that are defined for this data.
    pub metrics: Vec<Score>,
    /// The metrics of each class, in label order. Empty except for a classifier. If the data has labels that the model was not
    /// trained on, they form one additional class at the end.
    pub classes: Vec<ClassScores>,
    /// The total weight of the rows of class i that were predicted as class j, at `[i][j]`. Empty except for a
    /// classifier with at most 256 classes.
    pub confusion: Vec<Vec<f64>>,
}

impl Evaluation {
    /// Compares a model with its `baseline`, whose `sums` give the metrics `measured`. `model_value` returns the model's
    /// value of a test metric on the same data. Returns `None` if no metric is defined.
    pub(crate) fn beside(
        baseline: &Baseline,
        (sums, measured): (&Sums, Measured),
        model_value: &dyn Fn(&str) -> Option<f64>,
    ) -> Option<Evaluation> {
        let score = |(name, baseline): (&str, f64)| {
            let short_name = name.strip_prefix("test_").or_else(|| name.strip_prefix("heldout_"))?;
            Score::new(short_name, model_value(name)?, baseline)
        };
        let (rows, metrics) =
            (Baseline::rows(sums), measured.metrics.into_iter().filter_map(score).collect::<Vec<_>>());
        (rows > 0 && !metrics.is_empty()).then(|| Evaluation {
            rows,
            baseline: baseline.description.into(),
            metrics,
            classes: Vec::new(),
            confusion: Vec::new(),
        })
    }
}

/// The value of a metric for the model and for the baseline.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Score {
    /// One of [`Score::NAMES`], or beside a [`Baseline`], a test metric of the model without its prefix.
    pub name: String,
    /// The model's value.
    pub value: f64,
    /// The baseline's value.
    pub baseline: f64,
}

impl Score {
    /// The name of every metric of classifiers and regressors, and whether higher values are better.
    pub const NAMES: &[(&str, bool)] = &[
        ("accuracy", true),
        ("balanced_accuracy", true),
        ("f1", true),
        ("auc", true),
        ("average_precision", true),
        ("log_loss", false),
        ("rmse", false),
        ("mae", false),
        ("r2", true),
    ];

    /// Returns `None` if either value is undefined.
    fn new(name: &str, value: f64, baseline: f64) -> Option<Score> {
        (value.is_finite() && baseline.is_finite()).then(|| Score { name: name.into(), value, baseline })
    }
}

/// The metrics of one class against all others. Undefined values are `None`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClassScores {
    /// The label, or `None` for the labels that the model was not trained on.
    pub label: Option<String>,
    /// The total weight of the rows of this class.
    pub support: f64,
    /// The fraction of the predictions of this class that are correct.
    pub precision: Option<f64>,
    /// The fraction of the rows of this class that are predicted correctly.
    pub recall: Option<f64>,
    /// The harmonic mean of precision and recall.
    pub f1: Option<f64>,
    /// The area under the ROC curve. With two classes, only the second has one.
    pub auc: Option<f64>,
    /// The average precision, which is computed for the same classes as `auc`.
    pub average_precision: Option<f64>,
}

/// The evaluations of the model that a run saves, on the run's held-out data.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RunEvaluation {
    /// The evaluation on the test data.
    pub test: Option<Evaluation>,
    /// The evaluation on the validation data.
    pub validation: Option<Evaluation>,
}

impl RunEvaluation {
    /// The name of the JSON file in the run directory. It belongs to the same group of files as the model.
    pub const FILE: &str = "evaluation.json";
}

/// Returns the class that the predicted `values` of a row select. A single value is a margin for the second class.
pub fn predicted_class(values: &[f32]) -> usize {
    match values {
        [margin] => usize::from(*margin > 0.0),
        _ => (1..values.len()).fold(0, |best, class| if values[class] > values[best] { class } else { best }),
    }
}

/// The kind of prediction that is evaluated.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Task {
    Classification { classes: usize, has_probabilities: bool },
    Regression { training_mean: f64 },
}

impl Task {
    /// Returns `None` for models that predict neither a class nor a target.
    pub(crate) fn of(info: &ModelInfo, read: &ReadOptions, shape: &Shape) -> Option<Task> {
        if info.is_regression(read) {
            return Some(Task::Regression { training_mean: shape.mean_target });
        }
        let (classes, has_probabilities) = (shape.classes.len(), info.predicted == Predicted::Classes);
        (info.predicted.is_classification() && classes > 1)
            .then_some(Task::Classification { classes, has_probabilities })
    }

    /// Appends what an [`Evaluator`] needs to know about `row` of `block`, whose prediction is `values`.
    pub(crate) fn encode(self, block: &Block, row: usize, values: &[f32], out: &mut Vec<u32>) {
        let weight = block.weight(row) as f32;
        match (self, &block.contents) {
            (Task::Classification { classes, .. }, _) => {
                classification::encode(classes, block.classes()[row], weight, values, out);
            }
            (_, Contents::Ratings(ratings)) => {
                regression::encode(ratings.ratings[row], values[0], weight, out)
            }
            _ => regression::encode(block.targets()[row], values[0], weight, out),
        }
    }
}

enum Totals {
    Classes(ClassTotals),
    Errors(ErrorTotals),
}

/// An accumulator of encoded rows, in bounded memory.
pub(crate) struct Evaluator {
    totals: Totals,
    rows: u64,
}

impl Evaluator {
    /// Creates an evaluator that keeps about `sort_bytes` of scores in memory.
    pub(crate) fn new(task: Task, sort_bytes: usize) -> Evaluator {
        let totals = match task {
            Task::Classification { classes, has_probabilities } => {
                Totals::Classes(ClassTotals::new(classes, has_probabilities, sort_bytes))
            }
            Task::Regression { training_mean } => Totals::Errors(ErrorTotals::new(training_mean)),
        };
        Evaluator { totals, rows: 0 }
    }

    /// Adds the output of [`Task::encode`], which may come from the network.
    pub(crate) fn add(&mut self, encoded: &[u32]) -> Result<()> {
        let width = match &self.totals {
            Totals::Classes(totals) => totals.width(),
            Totals::Errors(_) => regression::WIDTH,
        };
        if !encoded.len().is_multiple_of(width) {
            return Err(invalid_predictions());
        }
        self.rows += (encoded.len() / width) as u64;
        let mut rows = encoded.chunks_exact(width);
        match &mut self.totals {
            Totals::Classes(totals) => rows.try_for_each(|row| totals.add(row))?,
            Totals::Errors(totals) => rows.for_each(|row| totals.add(row)),
        }
        Ok(())
    }

    /// Returns the evaluation, given the shape and names of the training data, or `None` if there were no rows.
    pub(crate) fn finish(self, shape: &Shape, names: &Names) -> Result<Option<Evaluation>> {
        Ok(match self.totals {
            _ if self.rows == 0 => None,
            Totals::Classes(totals) => {
                Some(totals.finish(self.rows, &|class| names.class_name(shape, class))?)
            }
            Totals::Errors(totals) => Some(totals.finish(self.rows)),
        })
    }
}

fn invalid_predictions() -> Error {
    Error::Damaged("received predictions that do not match the model".into())
}
