//! The search for the best `c` of a linear classifier.
//!
//! As a function of `c`, the validation log loss falls from one plateau to a minimum, and then rises to another. A
//! *line* is a list of candidates that differ only in `c`. Its search starts at a plausible value and moves outward
//! until it has bracketed the minimum. Metrics that count errors are too irregular for this.

use super::metric::Metric;
use super::space::{Candidate, Grid, STANDARDIZE};
use super::trials::Trials;
use dunlin::{Result, Shape};

/// The relative difference up to which two losses count as equal.
const TOLERANCE: f64 = 1e-3;

/// Candidates that differ only in `c`, in ascending order.
pub(super) struct Line {
    candidates: Vec<usize>,
    /// The position of the first candidate to try.
    start: usize,
    is_standardized: bool,
}

/// Divides the `grid` into lines, or returns `None` if a line search could miss its best candidate.
pub(super) fn lines(grid: &Grid, metric: &Metric, shape: &Shape) -> Option<Vec<Line>> {
    let candidates = &grid.candidates;
    let is_standardized = |candidate: &Candidate| candidate.settings[STANDARDIZE] == true;
    // If columns have very different units, the loss can have a plateau or a minimum for each of them.
    let has_common_scale = !grid.is_table || candidates.iter().any(is_standardized);
    let searches_c = candidates.iter().any(|candidate| candidate.values.contains_key("c"));
    if !(grid.is_complete_default && searches_c && has_common_scale && metric.is_log_loss()) {
        return None;
    }
    // The default settings are c = 1, with or without standardization. They need no trial if both have a line.
    let covers_defaults = [true, false].iter().all(|choice| {
        candidates
            .iter()
            .any(|candidate| candidate.values.get(STANDARDIZE).is_some_and(|value| value == choice))
    });
    let key = |index: &usize| (candidates[*index].values.is_empty(), is_standardized(&candidates[*index]));
    let mut indices: Vec<usize> =
        (0..candidates.len()).filter(|index| !(covers_defaults && key(index).0)).collect();
    indices.sort_by_key(key);
    let line = |members: &[usize]| {
        // Scaling the features by s has the same effect as multiplying c by s².
        let (is_default, is_standardized) = key(&members[0]);
        let mean_square = match is_standardized {
            true => 1.0,
            false => shape.mean_square * shape.rows as f64 / shape.entries.max(1) as f64,
        };
        let c = |position: &usize| candidates[members[*position]].settings["c"].as_f64().unwrap_or(1.0);
        let distance = |position: &usize| (c(position) * mean_square).ln().abs();
        let start = (0..members.len()).min_by(|a, b| distance(a).total_cmp(&distance(b))).unwrap_or(0);
        Line { candidates: members.to_vec(), start, is_standardized: is_standardized && !is_default }
    };
    Some(indices.chunk_by(|a, b| key(a) == key(b)).map(line).collect())
}

/// Searches the `lines` side by side, and returns the index of the best candidate.
pub(super) fn search(trials: &mut Trials, lines: &[Line], epochs: usize) -> Result<usize> {
    let mut tried = Vec::new();
    // Standardization uses `plbfgs`, which can start from another model and then needs fewer epochs.
    if let Some(line) = lines.iter().find(|line| line.is_standardized) {
        trials.relax_tolerance();
        tried.push(line.candidates[line.start]);
        trials.train_parent(tried[0], epochs)?;
    }
    loop {
        let next = |line: &Line| {
            let losses: Vec<_> = line.candidates.iter().map(|candidate| trials.loss(*candidate)).collect();
            next_position(&losses, line.start).map(|position| line.candidates[position])
        };
        let round: Vec<usize> = lines.iter().filter_map(next).collect();
        if round.is_empty() {
            trials.rank(&mut tried);
            return Ok(tried[0]);
        }
        trials.run_round(&round, epochs)?;
        tried.extend(round);
    }
}

/// Returns the next position to try on a line, given the `losses` of the consecutive positions tried so far.
fn next_position(losses: &[Option<f64>], start: usize) -> Option<usize> {
    let Some(first) = losses.iter().position(Option::is_some) else { return Some(start) };
    let known: Vec<f64> = losses.iter().flatten().copied().collect();
    let best = known.iter().copied().fold(f64::INFINITY, f64::min);
    // A tie may be the plateau of weak penalties, and then the minimum is at a smaller c.
    if first > 0 && known[0] <= best * (1.0 + TOLERANCE) {
        return Some(first - 1);
    }
    let is_flat = known.iter().all(|loss| *loss <= best * (1.0 + 2.0 * TOLERANCE));
    let is_falling =
        matches!(known[..], [.., before, last] if last == best && before > last * (1.0 + TOLERANCE));
    Some(first + known.len()).filter(|next| *next < losses.len() && (is_flat || is_falling))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the positions that a search of `curve` tries.
    fn walk(curve: [f64; 7], start: usize) -> Vec<usize> {
        let (mut losses, mut positions) = ([None; 7], Vec::new());
        while let Some(position) = next_position(&losses, start) {
            assert!(losses[position].replace(curve[position]).is_none());
            positions.push(position);
        }
        positions
    }

    #[test]
    fn the_minimum_is_found_from_every_start() {
        const FAILED: f64 = f64::INFINITY;
        for curve in [
            [0.39, 0.19, 0.097, 0.079, 0.16, 0.36, 0.59],
            [0.36, 0.39, 0.397, 0.39701, 0.39699, 0.397, 0.397],
            [0.693, 0.693, 0.69299, 0.6929, 0.692, 0.68, 0.6],
            [2.2, 1.3, 0.93, 0.8526, 0.851, 0.8509, 0.8509],
            [0.5, 0.4, 0.3, FAILED, FAILED, FAILED, FAILED],
            [FAILED; 7],
        ] {
            let minimum = curve.into_iter().fold(FAILED, f64::min);
            for start in 0..curve.len() {
                let found =
                    walk(curve, start).into_iter().map(|position| curve[position]).fold(FAILED, f64::min);
                assert!(found <= minimum * (1.0 + TOLERANCE), "{curve:?} from {start}");
            }
        }
    }

    #[test]
    fn a_search_ends_at_a_rise_or_a_plateau() {
        assert_eq!(walk([0.39, 0.19, 0.097, 0.079, 0.16, 0.36, 0.59], 3), [3, 2, 4]);
        assert_eq!(walk([0.21, 0.18, 0.1778, 0.1777, 0.1777, 0.1777, 0.1777], 3), [3, 2, 1]);
    }
}
