//! Partitions of a model's layers into stages.

use std::ops::Range;

/// The layers of each stage.
pub(crate) type Partition = Vec<Range<usize>>;

/// The prefix sums of a value per layer.
#[derive(Clone, Debug, Default)]
pub(crate) struct LayerSums(Vec<f64>);

impl FromIterator<f64> for LayerSums {
    fn from_iter<I: IntoIterator<Item = f64>>(values: I) -> LayerSums {
        let mut sums = vec![0.0];
        for value in values {
            sums.push(sums[sums.len() - 1] + value);
        }
        LayerSums(sums)
    }
}

impl LayerSums {
    /// Returns the sum over `layers`.
    pub(crate) fn of(&self, layers: &Range<usize>) -> f64 {
        self.0[layers.end] - self.0[layers.start]
    }

    /// Returns the sum over the layers that are in `new` but not in `old`.
    pub(crate) fn of_added(&self, old: &Range<usize>, new: &Range<usize>) -> f64 {
        self.of(new) - self.of(&intersection(old, new))
    }
}

pub(crate) fn intersection(a: &Range<usize>, b: &Range<usize>) -> Range<usize> {
    let start = a.start.max(b.start);
    start..a.end.min(b.end).max(start)
}

/// Partitions `layers` layers into `stages` nonempty stages by dynamic programming, so that the stages' `cost`,
/// folded with `combine`, is minimal. Returns that minimum too. A cost of `None` rules out a range of layers and
/// all that contain it.
pub(crate) fn best_partition(
    (layers, stages): (usize, usize),
    cost: impl Fn(usize, &Range<usize>) -> Option<f64>,
    combine: impl Fn(f64, f64) -> f64,
) -> Option<(f64, Partition)> {
    // `best[s][end]` holds the minimum for `s` stages over `end` layers, and the start of the last stage.
    let mut best: Vec<Vec<Option<(f64, usize)>>> = vec![vec![None; layers + 1]];
    best[0][0] = Some((0.0, 0));
    for stage in 0..stages {
        let best_until = |end: usize| {
            let options = (0..end).rev().map_while(|start| Some((cost(stage, &(start..end))?, start)));
            options
                .filter_map(|(cost, start)| Some((combine(best[stage][start]?.0, cost), start)))
                .min_by(|a, b| a.0.total_cmp(&b.0))
        };
        let row = (0..=layers).map(best_until).collect();
        best.push(row);
    }
    let (mut partition, mut end) = (Partition::new(), layers);
    for row in best[1..].iter().rev() {
        let (_, start) = row[end]?;
        partition.insert(0, start..end);
        end = start;
    }
    Some((best[stages][layers]?.0, partition))
}
