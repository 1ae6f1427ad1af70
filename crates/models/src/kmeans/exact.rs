//! Double-precision fallbacks for near ties between centers, and for distances that suffer from cancellation.
//!
//! Both occur when rows are far from the origin compared with the distances between them, as with coordinates
//! in degrees or meters and times in seconds.

use super::Kmeans;
use super::centers::Centers;
use super::kernel::Nearest;
use dunlin::Params;
use dunlin::data::Rows;
use dunlin_math::isa;
use std::ops::Range;

/// A squared distance below this fraction of ‖x‖² is too inaccurate in single precision.
const CANCELLATION_THRESHOLD: f64 = 1.0 / 32.0;

/// The single-precision search result for a row.
#[derive(Clone, Copy, Debug)]
pub(super) struct ApproximateNearest {
    /// The center with the minimum score; ties go to the lowest index.
    pub(super) cluster: u32,
    /// The score ½‖c‖² − x·c of that center.
    pub(super) score: f32,
    /// The minimum score of the other centers.
    pub(super) runner_up_score: f32,
}

/// Returns the nearest center of each row in `selected`, repeating the search in double precision where
/// rounding may have decided the result in `approximate`. `squared_norms` holds ‖x‖² for all rows.
pub(super) fn resolve_ties(
    rows: Rows,
    selected: &[u32],
    squared_norms: &[f64],
    centers: &Centers,
    approximate: &[ApproximateNearest],
) -> Vec<Nearest> {
    isa::run(ResolveTies { rows, selected, squared_norms, centers, approximate })
}

struct ResolveTies<'a> {
    rows: Rows<'a>,
    selected: &'a [u32],
    squared_norms: &'a [f64],
    centers: &'a Centers<'a>,
    approximate: &'a [ApproximateNearest],
}

impl isa::Kernel for ResolveTies<'_> {
    type Out = Vec<Nearest>;

    #[inline(always)]
    fn run(self) -> Vec<Nearest> {
        let (mut scores, mut nearest) = (Vec::new(), Vec::with_capacity(self.approximate.len()));
        for (row, approximate) in self.selected.iter().map(|row| *row as usize).zip(self.approximate) {
            let ApproximateNearest { cluster, score, runner_up_score } = *approximate;
            let margin = self.centers.rounding_margin(
                self.squared_norms[row] as f32,
                score,
                self.rows.entry_count(row),
            );
            if runner_up_score > score + margin || !score.is_finite() {
                nearest.push(Nearest { cluster, score: f64::from(score), runner_up_score });
                continue;
            }
            scores.clear();
            scores.extend_from_slice(self.centers.exact_half_norms());
            self.rows.for_each_entry(row, |column, value| {
                for (score, center) in scores.iter_mut().zip(self.centers.feature_row(column)) {
                    *score -= f64::from(value) * f64::from(*center);
                }
            });
            // Double precision may select a different center, so the single-precision winner's score must
            // bound the scores of the others.
            let mut best = Nearest { cluster: 0, score: f64::INFINITY, runner_up_score: score };
            for (cluster, score) in scores.iter().enumerate() {
                if *score < best.score {
                    (best.cluster, best.score) = (cluster as u32, *score);
                }
            }
            nearest.push(best);
        }
        nearest
    }
}

impl Centers<'_> {
    /// Returns ‖x − c‖² between row `row` and its nearest center. `squared_norm` is ‖x‖².
    pub(super) fn distance(&self, rows: Rows, row: usize, squared_norm: f64, nearest: &Nearest) -> f64 {
        let distance = squared_norm + 2.0 * nearest.score;
        if distance > CANCELLATION_THRESHOLD * squared_norm || !distance.is_finite() {
            return distance.max(0.0);
        }
        let cluster = nearest.cluster as usize;
        let mut score = self.exact_half_norms()[cluster];
        rows.for_each_entry(row, |column, value| {
            let center = self.feature_row(column).get(cluster).copied().unwrap_or(0.0);
            score -= f64::from(value) * f64::from(center);
        });
        (squared_norm + 2.0 * score).max(0.0)
    }
}

/// One center in double precision.
pub(super) struct ExactCenter {
    values: Vec<f64>,
    squared_norm: f64,
    nonzeros: usize,
}

impl ExactCenter {
    pub(super) fn new(params: &Params, cluster: usize) -> ExactCenter {
        let values: Vec<f64> = Kmeans::center(params, cluster).into_iter().map(f64::from).collect();
        if let Some(norms) = Kmeans::sharded_norms(params) {
            return ExactCenter {
                values,
                squared_norm: norms.row(0)[cluster],
                nonzeros: norms.row(1)[cluster] as usize,
            };
        }
        let nonzeros = values.iter().filter(|c| **c != 0.0).count();
        ExactCenter { squared_norm: values.iter().map(|c| c * c).sum(), nonzeros, values }
    }
}

/// Calls `visit(row, ‖x − c‖²)` for the rows in `row_range`. The distance is 0 if and only if the row equals
/// the center.
pub(super) fn distances(
    rows: Rows,
    row_range: Range<usize>,
    center: &ExactCenter,
    visit: impl FnMut(usize, f64),
) {
    struct Distances<'a, F>(Rows<'a>, Range<usize>, &'a ExactCenter, F);
    impl<F: FnMut(usize, f64)> isa::Kernel for Distances<'_, F> {
        type Out = ();
        #[inline(always)]
        fn run(self) {
            let Distances(rows, row_range, center, mut visit) = self;
            match rows {
                Rows::Dense { width, values, .. } => {
                    for row in row_range {
                        visit(row, dense_distance(&values[row * width..][..width], &center.values));
                    }
                }
                Rows::Sparse { offsets, columns, values } => {
                    for row in row_range {
                        let range = offsets[row] as usize..offsets[row + 1] as usize;
                        let (sum, covered_norm, covered_nonzeros) =
                            sparse_sums(&columns[range.clone()], &values[range], &center.values);
                        // Add the features that the row's entries do not cover, where only the center is
                        // nonzero.
                        let uncovered_norm = if covered_nonzeros == center.nonzeros {
                            0.0
                        } else {
                            (center.squared_norm - covered_norm).max(f64::EPSILON * center.squared_norm)
                        };
                        visit(row, sum + uncovered_norm);
                    }
                }
            }
        }
    }
    isa::run(Distances(rows, row_range, center, visit));
}

/// Returns Σ (x − c)², using eight accumulators.
#[inline(always)]
fn dense_distance(row: &[f32], center: &[f64]) -> f64 {
    let ((values, values_rest), (centers, rest)) = (row.as_chunks::<8>(), center.as_chunks::<8>());
    let mut sums = [0.0; 8];
    for (values, centers) in values.iter().zip(centers) {
        for lane in 0..8 {
            let difference = f64::from(values[lane]) - centers[lane];
            sums[lane] += difference * difference;
        }
    }
    for (lane, (value, center)) in values_rest.iter().zip(rest).enumerate() {
        let difference = f64::from(*value) - center;
        sums[lane] += difference * difference;
    }
    sums.iter().sum()
}

/// Returns Σ (x − c)², Σ c² and the number of nonzero center values, over the entries of a sparse row.
#[inline(always)]
fn sparse_sums(columns: &[u32], values: &[f32], center: &[f64]) -> (f64, f64, usize) {
    let (mut sums, mut covered_norm, mut covered_nonzeros) = ([0.0; 4], [0.0; 4], 0);
    for (columns, values) in columns.chunks(4).zip(values.chunks(4)) {
        for (lane, (column, value)) in columns.iter().zip(values).enumerate() {
            let c = center.get(*column as usize).copied().unwrap_or(0.0);
            let difference = f64::from(*value) - c;
            sums[lane] += difference * difference;
            covered_norm[lane] += c * c;
            covered_nonzeros += usize::from(c != 0.0);
        }
    }
    (sums.iter().sum(), covered_norm.iter().sum(), covered_nonzeros)
}
