//! Datasets and helpers shared by the tests of the linear models.

use dunlin::algorithm::serial::Serial;
use dunlin::data::{Contents, DenseRows, Kind, SparseRows};
use dunlin::placement::share;
use dunlin::{Algorithm, Block, Data, Shape};

/// A linear congruential generator that is easy to reproduce in Python:
///
/// ```text
/// s = (s * 1103515245 + 12345) % 2**31; return (s >> 16) / 16384 - 1
/// ```
struct Lcg(u64);
impl Lcg {
    fn next_value(&mut self) -> f32 {
        self.0 = (self.0 * 1_103_515_245 + 12345) % (1 << 31);
        (self.0 >> 16) as f32 / 16384.0 - 1.0
    }
}

/// Returns random rows with values in [−1, 1), and labels that depend on them. Values of magnitude below 1/2
/// are set to 0.
pub(crate) fn rows(count: usize, width: usize, classes: usize) -> (Vec<Vec<f32>>, Vec<u32>) {
    let mut rng = Lcg(7);
    let mut rows: Vec<Vec<f32>> =
        (0..count).map(|_| (0..width).map(|_| rng.next_value()).collect()).collect();
    rows.iter_mut().flatten().filter(|x| x.abs() < 0.5).for_each(|x| *x = 0.0);
    let columns_per_class = width / classes;
    let label = |row: &Vec<f32>| {
        let scores: Vec<f32> = (0..classes)
            .map(|k| row[k * columns_per_class..][..columns_per_class].iter().sum::<f32>() + rng.next_value())
            .collect();
        (0..classes).fold(0, |best, k| if scores[k] > scores[best] { k } else { best }) as u32
    };
    let labels = rows.iter().map(label).collect();
    (rows, labels)
}

fn contents(rows: &[Vec<f32>], labels: &[u32], is_dense: bool) -> Contents {
    if is_dense {
        let width = rows[0].len();
        let (values, classes) = (rows.concat(), labels.to_vec());
        return Contents::Dense(DenseRows { width, values, classes, ..DenseRows::default() });
    }
    let mut sparse = SparseRows { offsets: vec![0], classes: labels.to_vec(), ..SparseRows::default() };
    for row in rows {
        for (column, value) in row.iter().enumerate().filter(|(_, value)| **value != 0.0) {
            sparse.columns.push(column as u32);
            sparse.values.push(*value);
        }
        sparse.offsets.push(sparse.columns.len() as u32);
    }
    Contents::Sparse(sparse)
}

/// Splits labeled rows into `blocks` dense or sparse blocks.
pub(crate) fn data(rows: &[Vec<f32>], labels: &[u32], classes: usize, blocks: usize, is_dense: bool) -> Data {
    let blocks = (0..blocks).map(|id| {
        let range = share(labels.len(), blocks, id);
        let contents = contents(&rows[range.clone()], &labels[range.clone()], is_dense);
        Block { id: id as u32, first_row: range.start, end_row: range.end, contents }
    });
    let shape = Shape {
        kind: Kind::Labelled,
        rows: labels.len(),
        columns: rows[0].len(),
        entries: rows.concat().len(),
        samples: labels.len(),
        classes: (0..classes as i64).collect(),
        mean_target: 0.0,
        min_target: 0.0,
        max_target: 0.0,
        mean_square: 0.0,
        total_weight: 0.0,
    };
    Data { shape, names: Default::default(), blocks: blocks.collect() }
}

/// Returns the current value of a training metric.
pub(crate) fn metric<A: Algorithm>(run: &Serial<A>, name: &str) -> f64 {
    run.metrics(None).into_iter().find(|(key, _)| *key == name).expect("a known metric").1
}

/// Trains for `epochs` more epochs.
pub(crate) fn train<A: Algorithm>(run: &mut Serial<A>, epochs: usize) {
    (0..epochs).for_each(|_| run.epoch().expect("no divergence"));
}

/// Returns the weights of a classifier, which are its first table.
pub(crate) fn weights<A: Algorithm>(run: &Serial<A>) -> Vec<f32> {
    run.params.table::<f32>(0).flat().to_vec()
}
