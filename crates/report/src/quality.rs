//! Reports on the quality of a trained model: its evaluation beside a baseline, and a summary of what it has learned.

mod summary;
mod table;

pub use summary::ModelSummary;
pub use table::Table;

use crate::format::plural;
use dunlin::evaluation::{ClassScores, Evaluation, RunEvaluation, Score};
use dunlin::{Error, Result};
use dunlin_store::{RunReader, Storage as _};
use std::path::Path;

/// The maximum number of classes in a table. Beyond it, only the largest classes are listed.
const MAX_LISTED_CLASSES: usize = 30;
/// The maximum number of classes in a printed confusion matrix.
const MAX_MATRIX_CLASSES: usize = 12;
/// The main file of the group that holds a run's model, exports and evaluation.
const MODEL_GROUP: &str = "model.json";

/// The evaluations and the model summary in a run directory. They are empty until the run has saved its model.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RunQuality {
    /// The evaluations on the held-out data.
    pub evaluation: RunEvaluation,
    /// The summary of the model.
    pub summary: ModelSummary,
}

impl RunQuality {
    /// Reads the run at a path or URL, without loading its model.
    ///
    /// # Errors
    /// Returns an error that names the file if one cannot be read or is damaged.
    pub fn read(run: &Path) -> Result<RunQuality> {
        let files = RunReader::open(run)?.files(MODEL_GROUP)?;
        let damaged =
            |error| Error::Damaged(format!("{}: {error}", files.locate(RunEvaluation::FILE).display()));
        let parse = |json: Vec<u8>| serde_json::from_slice(&json).map_err(damaged);
        let evaluation = files.get(RunEvaluation::FILE)?.map(parse).transpose()?.unwrap_or_default();
        Ok(RunQuality { evaluation, summary: ModelSummary::read(run)? })
    }

    /// Returns the tables for the test data, the validation data and the model.
    pub fn tables(&self) -> Vec<Table> {
        let splits = [("test", &self.evaluation.test), ("validation", &self.evaluation.validation)];
        let tables =
            splits.into_iter().filter_map(|(split, found)| Some(evaluation_tables(found.as_ref()?, split)));
        tables.flatten().chain(self.summary.table()).collect()
    }
}

/// Returns the metrics, and for a classifier the per-class metrics and the confusion matrix. `split` names the data.
pub fn evaluation_tables(evaluation: &Evaluation, split: &str) -> Vec<Table> {
    let rows = plural(evaluation.rows as usize, &format!("{split} row"));
    let title = format!("Metrics on {rows}; the baseline {}", evaluation.baseline);
    let row = |score: &Score| vec![score.name.clone(), number(score.value), number(score.baseline)];
    let metrics = Table::new(title, 1, ["metric", "model", "baseline"], evaluation.metrics.iter().map(row));
    [Some(metrics), class_table(&evaluation.classes), confusion_table(evaluation)]
        .into_iter()
        .flatten()
        .collect()
}

fn class_table(classes: &[ClassScores]) -> Option<Table> {
    let (mut listed, mut title): (Vec<&ClassScores>, _) = (classes.iter().collect(), "Classes".to_string());
    if classes.len() > MAX_LISTED_CLASSES {
        listed.sort_by(|a, b| b.support.total_cmp(&a.support));
        listed.truncate(MAX_LISTED_CLASSES);
        title = format!("The {MAX_LISTED_CLASSES} largest of {} classes", classes.len());
    }
    let has_areas = classes.iter().filter(|class| class.auc.is_some()).count() > 1;
    let columns = if has_areas { 7 } else { 5 };
    let row = |class: &ClassScores| {
        let scores = [class.precision, class.recall, class.f1, class.auc, class.average_precision];
        let scores = scores.map(|score| score.map_or("-".into(), number));
        [label(class), weight(class.support)].into_iter().chain(scores).take(columns).collect()
    };
    let header = ["class", "support", "precision", "recall", "f1", "auc", "average_precision"];
    (!classes.is_empty())
        .then(|| Table::new(title, 1, header.into_iter().take(columns), listed.into_iter().map(row)))
}

fn confusion_table(Evaluation { classes, confusion, .. }: &Evaluation) -> Option<Table> {
    let predicted: Vec<&str> = classes.iter().filter_map(|class| class.label.as_deref()).collect();
    let row = |(class, weights): (&ClassScores, &Vec<f64>)| {
        std::iter::once(label(class))
            .chain(weights.iter().copied().take(predicted.len()).map(weight))
            .collect()
    };
    let header = std::iter::once("actual \\ predicted").chain(predicted.iter().copied());
    (1..=MAX_MATRIX_CLASSES)
        .contains(&confusion.len())
        .then(|| Table::new("Confusion matrix".into(), 1, header, classes.iter().zip(confusion).map(row)))
}

fn label(class: &ClassScores) -> String {
    class.label.clone().unwrap_or_else(|| "(not in training)".into())
}

/// Formats a value with four decimals, or in scientific notation if that would hide it.
fn number(value: f64) -> String {
    if value == 0.0 || (1e-3..1e9).contains(&value.abs()) {
        format!("{value:.4}")
    } else {
        format!("{value:.2e}")
    }
}

/// Formats a number of rows, which is fractional if they have weights.
fn weight(value: f64) -> String {
    if value.fract() == 0.0 { format!("{value:.0}") } else { number(value) }
}
