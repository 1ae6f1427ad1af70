//! The expected cost of rollbacks, which occur only if the leader keeps no copy of the model.

use dunlin_spot::{Interval, Layout};

/// Returns the expected number of rollbacks per interval. The failures within each interval of `history` are
/// assumed to be simultaneous and to hit random machines.
pub(super) fn rollbacks_per_interval(layout: Layout, history: &[Interval]) -> f64 {
    let probability = |&Interval { before, added, removed }: &Interval| {
        let loses_replica = |lost: u32| {
            f64::from(removed.saturating_sub(lost)) / f64::from((before + added).saturating_sub(lost).max(1))
        };
        let loses_stage: f64 = (0..layout.pipelines).map(loses_replica).product();
        (f64::from(layout.stages) * loses_stage).min(1.0)
    };
    history.iter().map(probability).sum::<f64>() / history.len().max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_pipelines_make_rollbacks_rarer() {
        let history = [Interval { before: 16, added: 0, removed: 4 }, Interval::default()];
        let rate = |pipelines| rollbacks_per_interval(Layout::new(pipelines, 16 / pipelines), &history);
        // A given pair is among 4 of 16 machines with probability 1/20, and a given four with 1/1820.
        for (pipelines, expected) in [(1, 1.0), (2, 8.0 / 20.0), (4, 4.0 / 1820.0), (8, 0.0)] {
            assert!((rate(pipelines) - expected / 2.0).abs() < 1e-12, "{pipelines}: {}", rate(pipelines));
        }
    }
}
