//! The greedy step of k-means++: of several candidate rows, keep the one that lowers the objective most.

use super::centers::rounding_error;
use super::{CANDIDATES, CENTERS, RowState, SIZES, TRIAL_STATS};
use crate::nmf::product::products;
use dunlin::data::Rows;
use dunlin::{Block, Params};

/// Rows of [`TRIAL_STATS`]: each candidate's row index, its squared norm, and how much it would lower the
/// objective.
const ROW_INDEX: usize = 0;
pub(super) const SQUARED_NORM: usize = 1;
pub(super) const GAIN: usize = 2;

/// A distance is recomputed in double precision if its rounding error may exceed this fraction of the row's
/// current distance.
const MAX_RELATIVE_ERROR: f64 = 1e-3;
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

/// Adds how much each candidate would lower the block's squared distances.
pub(super) fn score_candidates(block: &Block, rows: Rows, params: &mut Params, local: &RowState) {
    let (candidates, candidate_norms) =
        (params.table::<f32>(CANDIDATES), params.table::<f64>(TRIAL_STATS).row(SQUARED_NORM));
    let (dots, mut gains) =
        (products(rows, candidates, candidate_norms.len()), vec![0.0; candidate_norms.len()]);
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
        }
    }
    let mut trials = params.table_mut::<f64>(TRIAL_STATS);
    trials.row_mut(GAIN).iter_mut().zip(gains).for_each(|(total, gain)| *total += gain);
}

/// Makes the best candidate the center of `cluster` and clears the candidates.
pub(super) fn select_best_candidate(params: &mut Params, cluster: usize) {
    let gains = params.table::<f64>(TRIAL_STATS).row(GAIN);
    let largest = gains.iter().copied().fold(0.0, f64::max);
    let best = gains.iter().position(|gain| *gain >= (1.0 - TIE_TOLERANCE) * largest).unwrap_or(0);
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
