//! Gives faster pipelines more of a step's lanes (micro-batches). That cannot change the result, because
//! gradients are summed along a fixed tree over the lanes.

use crate::model::split_range;
use dunlin_spot::Layout;
use std::collections::VecDeque;

/// Number of recent steps over which a pipeline's median speed is taken.
const WINDOW: usize = 3;
/// Lanes are divided unevenly, or layers are moved, only if a step is then expected to take at most this
/// fraction of the time.
pub(super) const MAX_TIME_RATIO: f64 = 0.9;

/// The measured speed of each pipeline of a layout.
pub(super) struct LaneBalancer {
    stages: u32,
    pipelines: Vec<Pipeline>,
}

#[derive(Clone, Default)]
struct Pipeline {
    /// The recent times that a stage took for one lane.
    seconds_per_lane: VecDeque<f64>,
    last_step: Option<u64>,
}

impl LaneBalancer {
    pub(super) fn new(layout: Layout) -> LaneBalancer {
        LaneBalancer {
            stages: layout.stages,
            pipelines: vec![Pipeline::default(); layout.pipelines as usize],
        }
    }

    /// Records that `pipeline` finished its `lanes` of `step` after `seconds`. Only the first attempt counts.
    pub(super) fn record(&mut self, pipeline: u32, step: u64, lanes: u32, seconds: f64) {
        let slots = f64::from(lanes) + f64::from(self.stages) - 1.0; // The pipeline must fill and drain.
        let Some(pipeline) = self.pipelines.get_mut(pipeline as usize) else { return };
        if pipeline.last_step.replace(step) != Some(step) && lanes > 0 {
            pipeline.seconds_per_lane.truncate(WINDOW - 1);
            pipeline.seconds_per_lane.push_front(seconds / slots);
        }
    }

    /// Divides `lanes` among the pipelines.
    pub(super) fn divide<'a>(&self, mut lanes: &'a [u32]) -> Vec<&'a [u32]> {
        let counts = self.counts(lanes.len());
        counts.into_iter().map(|count| lanes.split_off(..count).unwrap_or_default()).collect()
    }

    fn counts(&self, lanes: usize) -> Vec<usize> {
        let speeds: Option<Vec<f64>> = self.pipelines.iter().map(Pipeline::median).collect();
        let Some(seconds_per_lane) = speeds else { return even_counts(lanes, self.pipelines.len()) };
        lane_counts(lanes, self.pipelines.len(), |pipeline, lanes| {
            seconds_per_lane[pipeline] * (lanes as f64 + f64::from(self.stages) - 1.0)
        })
    }
}

fn even_counts(lanes: usize, pipelines: usize) -> Vec<usize> {
    (0..pipelines).map(|pipeline| split_range(lanes, pipeline, pipelines).len()).collect()
}

/// Returns the number of lanes for each of `count` pipelines, given the `seconds` that a pipeline takes for a
/// number of lanes.
pub(super) fn lane_counts(lanes: usize, count: usize, seconds: impl Fn(usize, usize) -> f64) -> Vec<usize> {
    let even = even_counts(lanes, count);
    if lanes <= count {
        return even;
    }
    // Every pipeline keeps a lane, so that its speed is still measured.
    let mut balanced = vec![1; count];
    for _ in count..lanes {
        let finish = |pipeline: &usize| seconds(*pipeline, balanced[*pipeline] + 1);
        let earliest = (0..count).min_by(|a, b| finish(a).total_cmp(&finish(b))).unwrap_or(0);
        balanced[earliest] += 1;
    }
    let duration =
        |counts: &[usize]| (0..count).map(|pipeline| seconds(pipeline, counts[pipeline])).fold(0.0, f64::max);
    if duration(&balanced) <= MAX_TIME_RATIO * duration(&even) { balanced } else { even }
}

impl Pipeline {
    fn median(&self) -> Option<f64> {
        let mut times = Vec::from(self.seconds_per_lane.clone());
        times.sort_by(f64::total_cmp);
        (times.len() == WINDOW).then(|| times[WINDOW / 2])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs steps of 12 lanes in which each pipeline has a fixed cost, and returns the last division.
    fn settle(
        balancer: &mut LaneBalancer,
        steps: std::ops::Range<u64>,
        seconds_per_lane: [f64; 3],
    ) -> Vec<usize> {
        for step in steps {
            for (pipeline, lanes) in balancer.counts(12).into_iter().enumerate() {
                balancer.record(
                    pipeline as u32,
                    step,
                    lanes as u32,
                    0.5 + seconds_per_lane[pipeline] * lanes as f64,
                );
            }
        }
        balancer.counts(12)
    }

    #[test]
    fn a_slow_pipeline_gets_fewer_lanes_until_it_recovers() {
        let mut balancer = LaneBalancer::new(Layout::new(3, 1));
        assert_eq!(settle(&mut balancer, 0..10, [1.0, 1.1, 0.95]), [4, 4, 4]);
        assert_eq!(settle(&mut balancer, 10..11, [1.0, 9.0, 1.0]), [4, 4, 4], "one slow step is ignored");
        assert_eq!(settle(&mut balancer, 11..20, [1.0, 2.5, 1.0]), [5, 2, 5]);
        assert_eq!(settle(&mut balancer, 20..30, [1.0, 1.0, 1.0]), [4, 4, 4]);
    }
}
