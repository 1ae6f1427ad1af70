//! Synthetic rows for metric learning. The classes differ only in a subspace of `hidden` dimensions, where
//! the points cluster tightly around their class centers. In all other directions every class has the same
//! spread, so Euclidean distance is uninformative. A random rotation hides the subspace.

use super::{Generator, Parameters, rounded};
use crate::row_builder::{LabelIndex, RowBuilder};
use crate::{Data, Kind, Names, Notes, ReadOptions};
use dunlin_error::Result;
use dunlin_rng::{Stream, stream};

pub(super) const GENERATOR: Generator = Generator {
    name: "dml",
    description: "labeled rows: classes separated in a hidden subspace, with noise in all other directions",
    keys: &[("n", "2000"), ("columns", "32"), ("classes", "5"), ("hidden", "4"), ("spread", "3")],
    kind: Kind::Labelled,
    generate,
};

fn generate(
    parameters: &Parameters,
    options: &ReadOptions,
    training_data: Option<&Data>,
) -> Result<(Data, Notes)> {
    let (count, columns) = (parameters.integer("n", 1, 1 << 32)?, parameters.integer("columns", 1, 1024)?);
    let (classes, hidden) =
        (parameters.integer("classes", 2, 1 << 20)?, parameters.integer("hidden", 1, columns)?);
    parameters.check_product("n x columns", &[count, columns], 1 << 33)?;
    parameters.check_product("classes x hidden", &[classes, hidden], 1 << 28)?;
    let (spread, seed) = (parameters.float("spread")?, parameters.seed()?);
    let rotation = rotation(&mut stream(seed, "synth dml rotation", &[]), columns);
    let mut rng = stream(seed, "synth dml centres", &[]);
    let centers: Vec<f64> = (0..classes * hidden).map(|_| 2.0 * rng.normal()).collect();
    let mut rng = parameters.row_stream("synth dml rows")?;
    let (mut rows, mut labels) = (RowBuilder::new(options, training_data), LabelIndex::default());
    rows.ensure_columns(columns);
    for _ in 0..count {
        let class = rng.below(classes);
        let mut row = vec![0.0; columns];
        for (dimension, axis) in rotation.iter().enumerate() {
            let coordinate = match centers[class * hidden..][..hidden].get(dimension) {
                Some(center) => center + 0.5 * rng.normal(),
                None => spread * rng.normal(),
            };
            row.iter_mut().zip(axis).for_each(|(value, direction)| *value += coordinate * direction);
        }
        row.iter().zip(0..).for_each(|(value, column)| rows.add_entry(column, rounded(*value)));
        rows.end_row(labels.position(class as i64 + 1));
    }
    rows.finish(&parameters.source, &labels, Names::default(), options, training_data)
}

/// Returns a random orthonormal basis, by Gram-Schmidt orthogonalization applied twice for accuracy.
fn rotation(rng: &mut Stream, dimensions: usize) -> Vec<Vec<f64>> {
    let mut axes: Vec<Vec<f64>> = Vec::with_capacity(dimensions);
    while axes.len() < dimensions {
        let mut axis: Vec<f64> = (0..dimensions).map(|_| rng.normal()).collect();
        for _ in 0..2 {
            for other in &axes {
                let coordinate: f64 = axis.iter().zip(other).map(|(left, right)| left * right).sum();
                axis.iter_mut().zip(other).for_each(|(value, direction)| *value -= coordinate * direction);
            }
        }
        let length = axis.iter().map(|value| value * value).sum::<f64>().sqrt();
        if length > 1e-6 {
            axis.iter_mut().for_each(|value| *value /= length);
            axes.push(axis);
        }
    }
    axes
}
