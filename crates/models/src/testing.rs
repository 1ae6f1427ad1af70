//! Fixtures and helpers that the tests of several models share.

use dunlin::Algorithm;
use dunlin::algorithm::serial::Serial;
use dunlin::algorithm::{StrategyKind, TrainingContext};
use dunlin::data::{Block, Contents, Data, DenseRows, Kind, Shape, SparseRows};
use dunlin::placement::share;

/// Converts `rows` to dense or sparse block contents.
pub(crate) fn contents(rows: &[Vec<f32>], dense: bool) -> Contents {
    let classes = vec![0; rows.len()];
    if dense {
        return Contents::Dense(DenseRows {
            width: rows[0].len(),
            values: rows.concat(),
            classes,
            ..DenseRows::default()
        });
    }
    let mut sparse = SparseRows { offsets: vec![0], classes, ..SparseRows::default() };
    for row in rows {
        for (column, value) in row.iter().enumerate().filter(|(_, value)| **value != 0.0) {
            sparse.columns.push(column as u32);
            sparse.values.push(*value);
        }
        sparse.offsets.push(sparse.columns.len() as u32);
    }
    Contents::Sparse(sparse)
}

/// Splits `rows` into `blocks` blocks of a data set with the labels `classes`.
pub(crate) fn data(rows: &[Vec<f32>], blocks: usize, dense: bool, classes: &[i64]) -> Data {
    let blocks = (0..blocks).map(|id| {
        let range = share(rows.len(), blocks, id);
        let contents = contents(&rows[range.clone()], dense);
        Block { id: id as u32, first_row: range.start, end_row: range.end, contents }
    });
    let shape = Shape {
        kind: Kind::Labelled,
        rows: rows.len(),
        columns: rows[0].len(),
        entries: rows.len() * rows[0].len(),
        samples: rows.len(),
        classes: classes.to_vec(),
        mean_target: 0.0,
        min_target: 0.0,
        max_target: 0.0,
        mean_square: 0.0,
        total_weight: 0.0,
    };
    Data { shape, names: Default::default(), blocks: blocks.collect() }
}

/// Returns the context of a single lane under `allreduce`.
pub(crate) fn context(shape: &Shape) -> TrainingContext<'_> {
    TrainingContext::single_lane(StrategyKind::AllReduce, shape)
}

/// Trains for `epochs` epochs, panicking on an error.
pub(crate) fn train<A: Algorithm>(run: &mut Serial<A>, epochs: usize) {
    (0..epochs).for_each(|_| run.epoch().expect("training succeeds"));
}

/// Returns the training metric `name`, panicking if the model does not report it.
pub(crate) fn metric<A: Algorithm>(run: &Serial<A>, name: &str) -> f64 {
    run.metrics(None).into_iter().find(|(key, _)| *key == name).expect("a known metric").1
}

/// Returns left · right.
pub(crate) fn dot(left: &[f64], right: &[f64]) -> f64 {
    left.iter().zip(right).map(|(left, right)| left * right).sum()
}
