//! Dense regression data with normally distributed columns, in which neighboring columns have a given
//! correlation. The target of a row x is x·w plus noise. The weights w are normally distributed on `support`
//! random columns and zero elsewhere, and the noise has `noise` times the standard deviation of x·w.

use super::{Generator, Parameters, rounded};
use crate::row_builder::{LabelIndex, RowBuilder};
use crate::{Data, Kind, Names, Notes, ReadOptions};
use dunlin_error::Result;
use dunlin_rng::stream;

pub(super) const GENERATOR: Generator = Generator {
    name: "lasso",
    description: "dense regression: a sparse linear model of correlated normal columns, plus noise",
    keys: &[
        ("n", "1000"),
        ("columns", "1000"),
        ("support", "20"),
        ("correlation", "0.5"),
        ("noise", "0.333"),
    ],
    kind: Kind::Labelled,
    generate,
};

fn generate(
    parameters: &Parameters,
    options: &ReadOptions,
    training_data: Option<&Data>,
) -> Result<(Data, Notes)> {
    let (count, columns) = (parameters.integer("n", 1, 1 << 32)?, parameters.integer("columns", 1, 1 << 30)?);
    let support = parameters.integer("support", 0, columns)?;
    parameters.check_product("n x columns", &[count, columns], 1 << 33)?;
    let correlation = parameters.float("correlation")?;
    if correlation > 1.0 {
        return Err(
            parameters.usage_error(format!("correlation={correlation}; expected a number from 0 to 1"))
        );
    }
    let weights = weights(parameters.seed()?, columns, support);
    let noise = parameters.float("noise")? * signal_deviation(&weights, correlation);
    let innovation_scale = (1.0 - correlation * correlation).sqrt();
    let mut rng = parameters.row_stream("synth lasso rows")?;
    let mut rows = RowBuilder::new(options, training_data);
    rows.ensure_columns(columns);
    for _ in 0..count {
        let (mut value, mut target, mut next) = (rng.normal(), 0.0, weights.iter().peekable());
        for column in 0..columns {
            if column > 0 {
                value = correlation * value + innovation_scale * rng.normal();
            }
            rows.add_entry(column as u32, rounded(value));
            if let Some((_, weight)) = next.next_if(|(support_column, _)| *support_column == column) {
                target += weight * value;
            }
        }
        rows.end_row_with_target(rounded(target + noise * rng.normal()));
    }
    rows.finish(&parameters.source, &LabelIndex::default(), Names::default(), options, training_data)
}

/// Returns the `support` non-zero weights as (column, weight), sorted by column.
fn weights(seed: u64, columns: usize, support: usize) -> Vec<(usize, f64)> {
    let mut rng = stream(seed, "synth lasso weights", &[]);
    let mut order: Vec<usize> = (0..columns).collect();
    rng.shuffle(&mut order);
    let mut weights: Vec<(usize, f64)> =
        order[..support].iter().map(|column| (*column, rng.normal())).collect();
    weights.sort_unstable_by_key(|(column, _)| *column);
    weights
}

/// Returns the standard deviation of the noise-free target. Two columns that are d positions apart have the
/// correlation `correlation` to the power d.
fn signal_deviation(weights: &[(usize, f64)], correlation: f64) -> f64 {
    let (mut variance, mut cross_terms, mut last) = (0.0, 0.0, 0);
    for (column, weight) in weights {
        cross_terms *= correlation.powf((column - last) as f64);
        variance += weight * (weight + 2.0 * cross_terms);
        cross_terms += weight;
        last = *column;
    }
    variance.max(0.0).sqrt()
}
