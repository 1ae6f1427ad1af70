//! Synthetic rows whose labels are sampled from softmax(`scale` · W·x) with normal weights W. With few
//! `nonzeros`, the rows are sparse with unit norm, and low column indices are more frequent. With `nonzeros`
//! = `columns`, they are dense normal rows.

use super::{Generator, Parameters, rounded};
use crate::row_builder::{LabelIndex, RowBuilder};
use crate::{Data, Kind, Names, Notes, ReadOptions};
use dunlin_error::Result;
use dunlin_rng::{Stream, stream};

pub(super) const GENERATOR: Generator = Generator {
    name: "softmax",
    description: "labeled rows: classes drawn from a multinomial logistic model (dense if nonzeros = columns)",
    keys: &[("n", "10000"), ("columns", "1000"), ("nonzeros", "20"), ("classes", "10"), ("scale", "8")],
    kind: Kind::Labelled,
    generate,
};

fn generate(
    parameters: &Parameters,
    options: &ReadOptions,
    training_data: Option<&Data>,
) -> Result<(Data, Notes)> {
    let (count, columns) = (parameters.integer("n", 1, 1 << 32)?, parameters.integer("columns", 1, 1 << 30)?);
    let (nonzeros, classes) =
        (parameters.integer("nonzeros", 1, columns)?, parameters.integer("classes", 2, 1 << 20)?);
    parameters.check_product("columns x classes", &[columns, classes], 1 << 28)?;
    parameters.check_product("n x nonzeros", &[count, nonzeros], 1 << 33)?;
    let (scale, seed) = (parameters.float("scale")?, parameters.seed()?);
    let mut rng = stream(seed, "synth softmax weights", &[]);
    let weights: Vec<f32> = (0..columns * classes).map(|_| rng.normal() as f32).collect();
    let mut rng = parameters.row_stream("synth softmax rows")?;
    let (mut rows, mut labels) = (RowBuilder::new(options, training_data), LabelIndex::default());
    rows.ensure_columns(columns);
    let (mut chosen, mut scores) = (Vec::new(), vec![0.0; classes]);
    for _ in 0..count {
        sample_columns(&mut rng, columns, nonzeros, &mut chosen);
        let values = unit_row(&mut rng, nonzeros);
        scores.fill(0.0);
        for (column, value) in chosen.iter().zip(values) {
            rows.add_entry(*column, value);
            let weights = &weights[*column as usize * classes..][..classes];
            let factor = scale * f64::from(value);
            scores.iter_mut().zip(weights).for_each(|(score, weight)| *score += factor * f64::from(*weight));
        }
        rows.end_row(labels.position(sample_class(&mut rng, &mut scores) as i64 + 1));
    }
    rows.finish(&parameters.source, &labels, Names::default(), options, training_data)
}

/// Samples `count` distinct columns in ascending order, favoring low indices.
fn sample_columns(rng: &mut Stream, columns: usize, count: usize, chosen: &mut Vec<u32>) {
    chosen.clear();
    if count * 4 > columns {
        // Selection sampling: take each column with probability (still needed) / (still available).
        for column in 0..columns {
            if rng.below(columns - column) < count - chosen.len() {
                chosen.push(column as u32);
            }
        }
        return;
    }
    while chosen.len() < count {
        let unit = rng.unit();
        // Half of the draws follow a square law and half are uniform, so that a row fills even if there are
        // few low columns.
        let unit = if rng.next() & 1 == 0 { unit * unit } else { unit };
        chosen.push((unit * columns as f64) as u32);
        if chosen.len() == count {
            chosen.sort_unstable();
            chosen.dedup();
        }
    }
}

/// Returns non-zero normal numbers scaled to unit norm.
fn unit_row(rng: &mut Stream, count: usize) -> Vec<f32> {
    let values: Vec<f64> = (0..count).map(|_| rng.normal()).collect();
    let length = values.iter().map(|value| value * value).sum::<f64>().sqrt().max(1e-9);
    let round_nonzero = |value: f64| if rounded(value) == 0.0 { 1e-4 } else { rounded(value) };
    values.into_iter().map(|value| round_nonzero(value / length)).collect()
}

/// Samples a class from the softmax of `scores`.
fn sample_class(rng: &mut Stream, scores: &mut [f64]) -> usize {
    let max_score = scores.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    let mut total = 0.0;
    for score in scores.iter_mut() {
        total += (*score - max_score).exp();
        *score = total;
    }
    let threshold = rng.unit() * total;
    scores.partition_point(|sum| *sum <= threshold).min(scores.len() - 1)
}
