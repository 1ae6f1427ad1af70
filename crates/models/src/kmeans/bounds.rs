//! Distance bounds that skip rows whose nearest center cannot have changed (Hamerly 2010).
//!
//! When a row is compared with all centers, it stores an upper bound on the distance to its assigned center
//! and a lower bound on the distance to any other. Neither distance can change by more than the centers have
//! moved since, so most rows can be skipped once the centers settle.
//!
//! A center's *drift* is its cumulative movement. Before the bounds are stored, the current drift of the
//! assigned center is subtracted from the upper bound, and that of the other centers is added to the lower
//! bound. Applying the latest drifts in reverse then gives valid bounds at any later time, so skipped rows
//! need no update.

use super::centers::Centers;
use super::kernel::Nearest;
use dunlin::data::Rows;

/// An upper bound on the relative rounding error of the cumulative drifts.
const DRIFT_ROUNDING_ERROR: f64 = 1e-12;

/// The distances that the centers have moved, summed over clocks.
#[derive(Debug)]
pub(super) struct Drifts {
    /// The cumulative movement of each center.
    per_center: Vec<f64>,
    /// For each center, the sum over clocks of the largest movement of any other center.
    max_of_others: Vec<f64>,
}

impl Drifts {
    pub(super) fn new(clusters: usize) -> Drifts {
        Drifts { per_center: vec![0.0; clusters], max_of_others: vec![0.0; clusters] }
    }

    /// Adds one clock's movements, given their squares.
    pub(super) fn add(&mut self, squared_shifts: &[f64]) {
        let shifts: Vec<f64> = squared_shifts.iter().map(|square| square.sqrt()).collect();
        // For every center except the one that moved farthest, the largest movement of another center is the
        // overall largest.
        let farthest_moved =
            (0..shifts.len()).reduce(|best, k| if shifts[k] > shifts[best] { k } else { best });
        let farthest_moved = farthest_moved.unwrap_or(0);
        let other_shifts = shifts.iter().enumerate().filter(|(k, _)| *k != farthest_moved);
        let second_largest = other_shifts.fold(0.0, |max, (_, shift)| shift.max(max));
        for (k, shift) in shifts.iter().enumerate() {
            self.per_center[k] += shift;
            self.max_of_others[k] +=
                if k == farthest_moved { second_largest } else { shifts[farthest_moved] };
        }
    }
}

/// The upper and lower bound of each row of a block; empty until all rows have been compared.
#[derive(Debug, Default)]
pub(super) struct Bounds(Vec<[f64; 2]>);

impl Bounds {
    /// Returns the rows whose nearest center may differ from their entry in `clusters`.
    pub(super) fn rows_to_check(&self, clusters: &[u32], drifts: &Drifts) -> Vec<u32> {
        let rows = 0..clusters.len() as u32;
        if self.0.is_empty() {
            return rows.collect();
        }
        let may_have_changed = |row: &u32| {
            let (cluster, [upper, lower]) = (clusters[*row as usize] as usize, self.0[*row as usize]);
            let (per_center, max_of_others) = (drifts.per_center[cluster], drifts.max_of_others[cluster]);
            upper + per_center + DRIFT_ROUNDING_ERROR * (per_center + max_of_others) >= lower - max_of_others
        };
        rows.filter(may_have_changed).collect()
    }

    /// Updates the bounds of the rows `selected` from the search results `results`. `squared_norms` holds
    /// ‖x‖² for the whole block.
    pub(super) fn update(
        &mut self,
        (rows, squared_norms): (Rows, &[f64]),
        (selected, results): (&[u32], &[Nearest]),
        centers: &Centers,
        drifts: &Drifts,
    ) {
        self.0.resize(squared_norms.len(), [f64::INFINITY, 0.0]);
        for (row, result) in selected.iter().map(|row| *row as usize).zip(results) {
            let margin = |score: f32| {
                f64::from(centers.rounding_margin(squared_norms[row] as f32, score, rows.entry_count(row)))
            };
            let distance = |score: f64| (squared_norms[row] + 2.0 * score).max(0.0).sqrt();
            let (score, cluster) = (result.score, result.cluster as usize);
            let upper_bound = distance(score + margin(score as f32));
            let lower_bound = distance(f64::from(result.runner_up_score) - margin(result.runner_up_score));
            self.0[row] =
                [upper_bound - drifts.per_center[cluster], lower_bound + drifts.max_of_others[cluster]];
        }
    }

    /// Discards the bounds, so that all rows are compared again.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}
