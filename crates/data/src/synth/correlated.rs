//! Sparse regression data with correlated neighboring columns, as used to evaluate scheduling by Lee et al.
//! (2014).
//!
//! Each column has `nonzeros` values. With probability `keep`, it is the previous column plus noise of
//! relative size `jitter`, rescaled to the same variance; otherwise it gets new random rows and normally
//! distributed values. The target of a row x is x·w plus noise. The weights w are normally distributed on
//! `support` columns and zero elsewhere, and the noise has `noise` times the standard deviation of x·w.

use super::{Generator, Parameters, rounded};
use crate::row_builder::{LabelIndex, RowBuilder};
use crate::{Data, Kind, Names, Notes, ReadOptions};
use dunlin_error::Result;
use dunlin_rng::{Stream, stream};

pub(super) const GENERATOR: Generator = Generator {
    name: "correlated",
    description: "sparse regression: each column is the previous one plus noise, with targets from a sparse linear \
     model",
    keys: &[
        ("n", "5000"),
        ("columns", "10000"),
        ("nonzeros", "25"),
        ("keep", "0.9"),
        ("jitter", "0.3"),
        ("support", "100"),
        ("noise", "0.1"),
    ],
    kind: Kind::Labelled,
    generate,
};

fn generate(
    parameters: &Parameters,
    options: &ReadOptions,
    training_data: Option<&Data>,
) -> Result<(Data, Notes)> {
    let (count, columns) = (parameters.integer("n", 1, 1 << 31)?, parameters.integer("columns", 1, 1 << 30)?);
    let nonzeros = parameters.integer("nonzeros", 1, count)?;
    parameters.check_product("columns x nonzeros", &[columns, nonzeros], 1 << 31)?;
    let (keep, jitter, support) =
        (parameters.float("keep")?, parameters.float("jitter")?, parameters.integer("support", 0, columns)?);
    if keep > 1.0 {
        return Err(parameters.usage_error(format!("keep={keep}; expected a probability from 0 to 1")));
    }
    let weights = weights(parameters.seed()?, columns, support);
    let mut rng = parameters.row_stream("synth correlated columns")?;
    let mut entries: Vec<Vec<(u32, f32)>> = vec![Vec::new(); count];
    let (mut row_indices, mut values, mut targets) = (Vec::new(), Vec::new(), vec![0.0; count]);
    for (column, weight) in weights.iter().enumerate() {
        if column > 0 && rng.unit() < keep {
            let scale = 1.0 / (1.0 + jitter * jitter).sqrt();
            values.iter_mut().for_each(|value: &mut f64| *value = scale * (*value + jitter * rng.normal()));
        } else {
            row_indices = sample_rows(&mut rng, count, nonzeros);
            values = (0..nonzeros).map(|_| rng.normal()).collect();
        }
        for (row, value) in row_indices.iter().zip(&values) {
            let value = rounded(*value);
            entries[*row].push((column as u32, value));
            targets[*row] += weight * f64::from(value);
        }
    }
    let sum_of_squares: f64 = targets.iter().map(|target| target * target).sum();
    let noise = parameters.float("noise")? * (sum_of_squares / count as f64).sqrt();
    let mut rows = RowBuilder::new(options, training_data);
    rows.ensure_columns(columns);
    for (entries, target) in entries.into_iter().zip(targets) {
        entries.into_iter().for_each(|(column, value)| rows.add_entry(column, value));
        rows.end_row_with_target(rounded(target + noise * rng.normal()));
    }
    rows.finish(&parameters.source, &LabelIndex::default(), Names::default(), options, training_data)
}

/// Samples `sample_size` distinct rows out of `count`.
fn sample_rows(rng: &mut Stream, count: usize, sample_size: usize) -> Vec<usize> {
    if sample_size * 2 > count {
        let mut all: Vec<usize> = (0..count).collect();
        rng.shuffle(&mut all);
        all.truncate(sample_size);
        return all;
    }
    let mut rows: Vec<usize> = Vec::with_capacity(sample_size);
    while rows.len() < sample_size {
        let row = rng.below(count);
        if !rows.contains(&row) {
            rows.push(row);
        }
    }
    rows
}

/// Returns the weights of all columns, of which `support` randomly chosen ones are non-zero.
fn weights(seed: u64, columns: usize, support: usize) -> Vec<f64> {
    let mut rng = stream(seed, "synth correlated weights", &[]);
    let mut weights = vec![0.0; columns];
    weights[..support].iter_mut().for_each(|weight| *weight = rng.normal());
    rng.shuffle(&mut weights);
    weights
}
