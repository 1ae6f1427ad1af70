//! The confusion matrix and the metrics of a classifier.
//!
//! A model does not store the class frequencies of its training data, so the baseline uses those of the evaluated
//! data. No prediction that ignores the features has a better accuracy or log loss.

use super::curves::Curves;
use super::{ClassScores, Evaluation, Score, invalid_predictions, predicted_class};
use crate::Result;
use std::ops::Range;

/// The maximum number of classes for AUC and average precision, which sort one score per row and class.
const MAX_RANKED_CLASSES: usize = 32;
/// The maximum number of classes for a confusion matrix.
const MAX_CONFUSION_CLASSES: usize = 256;
/// The number of words in an encoded row before its scores: the class, the predicted class, the weight and the
/// probability of the class.
const FIXED_WIDTH: usize = 4;

/// Returns the classes whose scores are ranked.
fn ranked_classes(classes: usize) -> Range<usize> {
    match classes {
        2 => 1..2,
        ..=MAX_RANKED_CLASSES => 0..classes,
        _ => 0..0,
    }
}

pub(super) fn encode(classes: usize, class: u32, weight: f32, values: &[f32], out: &mut Vec<u32>) {
    let probability = values.get(class as usize).copied().unwrap_or(0.0);
    out.extend([class, predicted_class(values) as u32, weight.to_bits(), probability.to_bits()]);
    // A binary model may have only the value of the second class.
    let scores = &values[values.len().saturating_sub(ranked_classes(classes).len())..];
    out.extend(scores.iter().map(|score| score.to_bits()));
}

/// The total weights of the rows that have a class, that are predicted as it, and both.
#[derive(Clone, Copy, Default)]
struct Counts {
    actual: f64,
    predicted: f64,
    correct: f64,
}

pub(super) struct ClassTotals {
    classes: usize,
    /// The counts of each class, and then those of all unknown labels.
    counts: Vec<Counts>,
    confusion: Vec<Vec<f64>>,
    /// The summed loss of the rows with known labels, if the model predicts probabilities.
    log_loss: Option<f64>,
    curves: Curves,
}

impl ClassTotals {
    pub(super) fn new(classes: usize, has_probabilities: bool, sort_bytes: usize) -> ClassTotals {
        let side = if classes <= MAX_CONFUSION_CLASSES { classes + 1 } else { 0 };
        ClassTotals {
            classes,
            counts: vec![Counts::default(); classes + 1],
            confusion: vec![vec![0.0; side]; side],
            log_loss: has_probabilities.then_some(0.0),
            curves: Curves::new(sort_bytes),
        }
    }

    /// Returns the number of words in an encoded row.
    pub(super) fn width(&self) -> usize {
        FIXED_WIDTH + ranked_classes(self.classes).len()
    }

    pub(super) fn add(&mut self, row: &[u32]) -> Result<()> {
        let (actual, predicted) = ((row[0] as usize).min(self.classes), row[1] as usize);
        let (row_weight, probability) = (f32::from_bits(row[2]), f32::from_bits(row[3]));
        if predicted >= self.classes || !(0.0..=f32::MAX).contains(&row_weight) {
            return Err(invalid_predictions());
        }
        if row_weight == 0.0 {
            return Ok(());
        }
        let weight = f64::from(row_weight);
        self.counts[actual].actual += weight;
        self.counts[predicted].predicted += weight;
        if actual == predicted {
            self.counts[actual].correct += weight;
        }
        if let Some(confusion) = self.confusion.get_mut(actual) {
            confusion[predicted] += weight;
        }
        if let Some(loss) = self.log_loss.as_mut().filter(|_| actual < self.classes) {
            *loss -= weight * f64::from(probability).max(super::MIN_PROBABILITY).ln();
        }
        ranked_classes(self.classes).zip(&row[FIXED_WIDTH..]).try_for_each(|(class, score)| {
            self.curves.add(class, f32::from_bits(*score), class == actual, row_weight)
        })
    }

    pub(super) fn finish(mut self, rows: u64, label: &dyn Fn(usize) -> String) -> Result<Evaluation> {
        let known = self.classes;
        if self.counts[known].actual == 0.0 {
            self.counts.pop();
            self.confusion.pop();
            self.confusion.iter_mut().for_each(|row| row.truncate(known));
        }
        let (counts, areas) = (self.counts, self.curves.finish(ranked_classes(known).end)?);
        let describe = |(class, counts): (usize, &Counts)| {
            let areas = areas.get(class).copied().flatten();
            ClassScores {
                label: (class < known).then(|| label(class)),
                support: counts.actual,
                precision: ratio(counts.correct, counts.predicted),
                recall: ratio(counts.correct, counts.actual),
                f1: ratio(2.0 * counts.correct, counts.actual + counts.predicted),
                auc: areas.map(|areas| areas.roc),
                average_precision: areas.map(|areas| areas.precision_recall),
            }
        };
        let classes: Vec<ClassScores> = counts.iter().enumerate().map(describe).collect();
        let majority = (1..known)
            .fold(0, |best, class| if counts[class].actual > counts[best].actual { class } else { best });
        let mut metrics = scores(&classes, &counts, known, majority);
        metrics.extend(self.log_loss.and_then(|loss| log_loss_score(loss, &counts[..known])));
        let baseline = format!("always predicts the most frequent class, {}", label(majority));
        Ok(Evaluation { rows, baseline, metrics, classes, confusion: self.confusion })
    }
}

/// Returns the metrics over all classes, of which the first `known` occur in the training data.
fn scores(classes: &[ClassScores], counts: &[Counts], known: usize, majority: usize) -> Vec<Score> {
    let total: f64 = counts.iter().map(|counts| counts.actual).sum();
    let correct: f64 = counts.iter().map(|counts| counts.correct).sum();
    let present = counts.iter().filter(|counts| counts.actual > 0.0).count() as f64;
    let majority_share = counts[majority].actual / total;
    let majority_f1 = 2.0 * majority_share / (1.0 + majority_share);
    let mean = |value: &dyn Fn(&ClassScores) -> Option<f64>| {
        let values: Vec<f64> = classes.iter().filter_map(value).collect();
        values.iter().sum::<f64>() / values.len() as f64
    };
    let (f1, baseline_f1) = match known {
        2 => (classes[1].f1.unwrap_or(f64::NAN), if majority == 1 { majority_f1 } else { 0.0 }),
        _ => (mean(&|class| class.f1), majority_f1 / present),
    };
    let prevalence = mean(&|class| class.average_precision.map(|_| class.support / total));
    let scores = [
        Score::new("accuracy", correct / total, majority_share),
        Score::new("balanced_accuracy", mean(&|class| class.recall), majority_share.ceil() / present),
        Score::new("f1", f1, baseline_f1),
        Score::new("auc", mean(&|class| class.auc), 0.5),
        Score::new("average_precision", mean(&|class| class.average_precision), prevalence),
    ];
    scores.into_iter().flatten().collect()
}

/// Returns the mean of the summed `loss`, beside the entropy of the classes.
fn log_loss_score(loss: f64, counts: &[Counts]) -> Option<Score> {
    let weights = || counts.iter().map(|counts| counts.actual).filter(|weight| *weight > 0.0);
    let total: f64 = weights().sum();
    Score::new("log_loss", loss / total, weights().map(|weight| weight / total * (total / weight).ln()).sum())
}

fn ratio(part: f64, whole: f64) -> Option<f64> {
    (whole > 0.0).then(|| part / whole)
}
