//! The greedy step of k-means++: of several candidate rows, keep the one that lowers the objective most.
//!
//! A candidate that would attract almost all rows is chosen only if all would. It merely moves the nearest center of these rows,
//! as Lloyd's algorithm does anyway, and leaves the other centers almost none. In text, an empty or short document is closer to
//! nearly every row than any other document is, so it would have the largest gain and end in one huge cluster.

use super::centers::rounding_error;
use super::{CANDIDATES, CENTERS, RowState, SIZES, TRIAL_STATS};
use crate::nmf::product::products;
use dunlin::data::Rows;
use dunlin::{Block, Params};
use std::ops::Range;

/// The row of [`TRIAL_STATS`] with each candidate's squared norm.
pub(super) const SQUARED_NORM: usize = 0;
/// Each candidate's row index, until the candidates have been published.
const ROW_INDEX: usize = 1;
/// The weight of the rows that each candidate would attract, minus [`MAX_ATTRACTED_SHARE`] of the total. It replaces
/// [`ROW_INDEX`].
const EXCESS: usize = 1;
/// How much each candidate would lower the objective.
const GAIN: usize = 2;
/// The rows that [`score_candidates`] adds to.
pub(super) const SCORES: Range<usize> = EXCESS..GAIN + 1;

/// A distance is recomputed in double precision if its rounding error may exceed this fraction of the row's
/// current distance.
const MAX_RELATIVE_ERROR: f64 = 1e-3;
/// The share of the rows that a candidate may attract. A half would harm data with only a few clusters.
const MAX_ATTRACTED_SHARE: f64 = 0.75;
/// Gains within this fraction of each other are ties, so that the order of summation does not decide.
const TIE_TOLERANCE: f64 = 1e-9;

/// Records which rows are the candidates.
pub(super) fn set_candidates(params: &mut Params, rows: &[usize]) {
    let mut trials = params.table_mut::<f64>(TRIAL_STATS);
    trials.row_mut(ROW_INDEX).iter_mut().zip(rows).for_each(|(slot, row)| *slot = *row as f64);
}

/// Copies the candidates that the block holds into the shared table.
pub(super) fn publish_candidates(block: &Block, rows: Rows, params: &mut Params, local: &RowState) {
    let candidate_rows = params.table::<f64>(TRIAL_STATS).row(ROW_INDEX).to_vec();
    for (trial, row) in candidate_rows.into_iter().map(|row| row as usize).enumerate() {
        if (block.first_row..block.end_row).contains(&row) {
            let (row, mut candidates) = (row - block.first_row, params.table_mut::<f32>(CANDIDATES));
            rows.for_each_entry(row, |column, value| candidates.row_mut(column)[trial] += value);
            params.table_mut::<f64>(TRIAL_STATS).row_mut(SQUARED_NORM)[trial] = local.squared_norms[row];
        }
    }
}

/// Clears the scores, once the candidates have been published.
pub(super) fn clear_scores(params: &mut Params) {
    params.table_mut::<f64>(TRIAL_STATS).row_mut(EXCESS).fill(0.0);
}

/// Adds the block's part of each candidate's [`SCORES`].
pub(super) fn score_candidates(block: &Block, rows: Rows, params: &mut Params, local: &RowState) {
    let (candidates, candidate_norms) =
        (params.table::<f32>(CANDIDATES), params.table::<f64>(TRIAL_STATS).row(SQUARED_NORM));
    let dots = products(rows, candidates, candidate_norms.len());
    let (mut gains, mut excesses) = (vec![0.0; candidate_norms.len()], vec![0.0; candidate_norms.len()]);
    let relative_error = f64::from(rounding_error(candidates.rows()));
    for (row, dots) in dots.chunks_exact(candidates.stride()).enumerate().take(rows.count()) {
        let (min_distance, row_norm, weight) =
            (local.min_distances[row], local.squared_norms[row], block.weight(row));
        for (trial, ((gain, candidate_norm), dot)) in
            gains.iter_mut().zip(candidate_norms).zip(dots).enumerate()
        {
            let mut distance = row_norm + candidate_norm - 2.0 * f64::from(*dot);
            let error = relative_error * (row_norm + candidate_norm);
            if error > MAX_RELATIVE_ERROR * min_distance && distance - error < min_distance {
                distance = row_norm + candidate_norm;
                rows.for_each_entry(row, |column, value| {
                    distance -= 2.0 * f64::from(value) * f64::from(candidates.row(column)[trial]);
                });
            }
            *gain += weight * (min_distance - distance).max(0.0);
            let is_attracted = distance < (1.0 - MAX_RELATIVE_ERROR) * min_distance;
            excesses[trial] += weight * (f64::from(is_attracted) - MAX_ATTRACTED_SHARE);
        }
    }
    let mut trials = params.table_mut::<f64>(TRIAL_STATS);
    for (row, scores) in [(GAIN, gains), (EXCESS, excesses)] {
        trials.row_mut(row).iter_mut().zip(scores).for_each(|(total, score)| *total += score);
    }
}

/// Makes the best candidate the center of `cluster` and clears the candidates.
pub(super) fn select_best_candidate(params: &mut Params, cluster: usize) {
    let trials = params.table::<f64>(TRIAL_STATS);
    let (gains, excesses) = (trials.row(GAIN), trials.row(EXCESS));
    let all_attract_most = excesses.iter().all(|excess| *excess > 0.0);
    let mut eligible = (0..gains.len()).filter(|trial| all_attract_most || excesses[*trial] <= 0.0);
    let largest = eligible.clone().map(|trial| gains[trial]).fold(0.0, f64::max);
    let best = eligible.find(|trial| gains[*trial] >= (1.0 - TIE_TOLERANCE) * largest).unwrap_or(0);
    let [mut centers, mut candidates] = params.tables_mut::<f32, 2>([CENTERS, CANDIDATES]);
    for feature in 0..candidates.rows() {
        if candidates.row(feature).iter().any(|value| *value != 0.0) {
            centers.row_mut(feature)[cluster] = candidates.row(feature)[best];
            candidates.row_mut(feature).fill(0.0);
        }
    }
    params.table_mut::<f64>(SIZES).row_mut(0)[cluster] = 1.0;
    params.table_mut::<f64>(TRIAL_STATS).flat_mut().fill(0.0);
}
