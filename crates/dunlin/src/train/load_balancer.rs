//! Load balancing: rank 0 compares worker speeds with lane counts and decides when lanes migrate.
//!
//! Only compute time is measured, per lane and by the cluster's clock. A measurement interval spans
//! synchronization points and lasts at least [`MIN_INTERVAL_SECONDS`] on the slowest worker. Lanes migrate
//! only if the new placement would have shortened each of the last two intervals by [`MIN_GAIN`], so that a
//! single pause does not mark a worker as slow. No worker is assigned more lanes than fit in `--memory`. If
//! that limit leaves nothing to gain, the user gets one warning.

use crate::placement::Placement;
use serde::{Deserialize, Serialize};

/// Minimum compute time of the slowest worker per interval. Shorter intervals are dominated by noise.
const MIN_INTERVAL_SECONDS: f64 = 0.05;

/// The relative reduction in epoch time required for the first migration. The requirement grows by this
/// amount with each migration, so that the placement stabilizes when speeds fluctuate.
const MIN_GAIN: f64 = 0.05;

/// Upper limit on the required gain.
const MAX_REQUIRED_GAIN: f64 = 0.4;

/// Work done by a lane since it was placed on its current worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct LaneLoad {
    /// Compute time in seconds.
    pub(super) seconds: f64,
    /// Samples processed.
    pub(super) samples: f64,
}

/// The load balancer, which runs on rank 0.
#[derive(Debug, Default)]
pub(super) struct LoadBalancer {
    /// The load of each lane at the start of the current interval; empty means zero.
    baseline: Vec<LaneLoad>,
    /// The previous interval.
    previous: Option<Interval>,
    /// Maximum number of lanes per worker, if memory is limited.
    max_lanes: Option<usize>,
    /// Number of migrations so far.
    migrations: usize,
    /// A straggler whose lanes fit on no other worker.
    blocked: Option<BlockedStraggler>,
}

/// A straggler that must keep its lanes.
#[derive(Clone, Copy, Debug, PartialEq)]
enum BlockedStraggler {
    /// Not reported yet. `slowdown` is its slowdown factor relative to the fastest worker.
    Detected { worker: usize, slowdown: f64 },
    /// The warning has been emitted.
    Reported,
}

/// One interval's measurements: samples per lane, and samples per second per worker.
#[derive(Clone, Debug)]
struct Interval {
    work: Vec<f64>,
    speeds: Vec<f64>,
}

/// A new placement, and the worker that it affects most.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Rebalance {
    /// Boundaries of the new [`Placement`].
    pub(super) boundaries: Vec<usize>,
    /// The worker whose number of lanes changes most.
    pub(super) worker: usize,
    /// That worker's slowdown factor relative to the fastest worker.
    pub(super) slowdown: f64,
}

impl LoadBalancer {
    /// Creates a load balancer for workers that hold at most `max_lanes` lanes each.
    pub(super) fn with_max_lanes(max_lanes: usize) -> LoadBalancer {
        LoadBalancer { max_lanes: Some(max_lanes), ..LoadBalancer::default() }
    }

    /// Returns a warning, at most once per run, if memory limits keep a straggler's lanes from migrating.
    pub(super) fn take_warning(&mut self, budget: &str) -> Option<String> {
        let Some(BlockedStraggler::Detected { worker, slowdown }) = self.blocked else { return None };
        self.blocked = Some(BlockedStraggler::Reported);
        Some(format!(
            "worker {worker} is {slowdown:.1} x slower, but within --memory {budget} no other worker has \
             room for enough of its lanes; lanes will not be migrated"
        ))
    }

    /// Records the load of each lane, grouped by worker, at a synchronization point. Returns a new placement
    /// if lanes should migrate.
    pub(super) fn rebalance(
        &mut self,
        lane_loads: &[Vec<LaneLoad>],
        placement: &Placement,
    ) -> Option<Rebalance> {
        let loads: Vec<LaneLoad> = lane_loads.iter().flatten().copied().collect();
        if loads.len() != placement.lanes() || lane_loads.len() != placement.workers() {
            return None;
        }
        let interval = self.interval(&loads, placement)?;
        self.baseline = loads;
        let previous = self.previous.replace(interval.clone())?;
        let speeds: Vec<f64> = interval
            .speeds
            .iter()
            .zip(&previous.speeds)
            .map(|(current, previous)| 0.5 * (current + previous))
            .collect();
        let required_gain = (MIN_GAIN * (1 + self.migrations) as f64).min(MAX_REQUIRED_GAIN);
        let is_worthwhile = |balanced: &Placement| {
            let is_shorter = |interval: &Interval| {
                let makespan = |placement: &Placement| placement.makespan(&interval.work, &interval.speeds);
                makespan(balanced) < (1.0 - required_gain) * makespan(placement)
            };
            is_shorter(&interval) && is_shorter(&previous)
        };
        let best = Some(Placement::balanced(&interval.work, &speeds)).filter(is_worthwhile)?;
        let balanced = match self.max_lanes {
            None => Some(best.clone()),
            Some(max_lanes) => {
                Placement::balanced_within(&interval.work, &speeds, max_lanes).filter(is_worthwhile)
            }
        };
        let fastest = speeds.iter().copied().fold(0.0, f64::max);
        let target = balanced.as_ref().unwrap_or(&best);
        let change =
            |worker: &usize| target.lanes_of(*worker).len().abs_diff(placement.lanes_of(*worker).len());
        // Break ties in favor of the slowest worker.
        let order = |a: &usize, b: &usize| change(a).cmp(&change(b)).then(speeds[*b].total_cmp(&speeds[*a]));
        let worker = (0..speeds.len()).max_by(order)?;
        let slowdown = fastest / speeds[worker];
        let Some(balanced) = balanced else {
            self.blocked.get_or_insert(BlockedStraggler::Detected { worker, slowdown });
            return None;
        };
        *self = LoadBalancer {
            max_lanes: self.max_lanes,
            blocked: self.blocked,
            migrations: self.migrations + 1,
            ..LoadBalancer::default()
        };
        Some(Rebalance { boundaries: balanced.boundaries().to_vec(), worker, slowdown })
    }

    /// Returns the measurements of the current interval if it is long enough.
    fn interval(&self, loads: &[LaneLoad], placement: &Placement) -> Option<Interval> {
        let baseline = |lane: usize| self.baseline.get(lane).copied().unwrap_or_default();
        let work: Vec<f64> =
            loads.iter().enumerate().map(|(lane, load)| load.samples - baseline(lane).samples).collect();
        let worker_totals = |worker: usize| {
            let lanes = placement.lanes_of(worker);
            let seconds: f64 = lanes.clone().map(|lane| loads[lane].seconds - baseline(lane).seconds).sum();
            (work[lanes].iter().sum::<f64>(), seconds)
        };
        let workers: Vec<(f64, f64)> = (0..placement.workers()).map(worker_totals).collect();
        let is_long = workers.iter().any(|(_, seconds)| *seconds >= MIN_INTERVAL_SECONDS);
        let speeds: Vec<f64> = workers.iter().map(|(samples, seconds)| samples / seconds).collect();
        let are_known = speeds.iter().all(|speed| speed.is_finite() && *speed > 0.0);
        (is_long && are_known).then_some(Interval { work, speeds })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lane loads after `epochs` epochs with 100 samples per lane. `seconds(worker, epoch)` is
    /// the time that each lane of `worker` takes in epoch `epoch`.
    fn lane_loads(
        placement: &Placement,
        epochs: usize,
        seconds: impl Fn(usize, usize) -> f64,
    ) -> Vec<Vec<LaneLoad>> {
        let counters = |worker: usize| LaneLoad {
            seconds: (0..epochs).map(|epoch| seconds(worker, epoch)).sum(),
            samples: 100.0 * epochs as f64,
        };
        (0..placement.workers())
            .map(|worker| vec![counters(worker); placement.lanes_of(worker).len()])
            .collect()
    }

    #[test]
    fn persistent_straggler_loses_lanes_but_one_pause_is_ignored() {
        let placement = Placement::even(24, 4);
        let slow = |worker: usize, _: usize| if worker == 1 { 0.2 } else { 0.1 };
        let mut load_balancer = LoadBalancer::default();
        assert_eq!(load_balancer.rebalance(&lane_loads(&placement, 1, slow), &placement), None);
        let rebalance = load_balancer.rebalance(&lane_loads(&placement, 2, slow), &placement).unwrap();
        assert_eq!((rebalance.boundaries, rebalance.worker), (vec![0, 7, 10, 17, 24], 1));
        assert!((rebalance.slowdown - 2.0).abs() < 1e-9);
        let one_pause = |worker: usize, epoch: usize| if (worker, epoch) == (1, 1) { 1.0 } else { 0.1 };
        let mut load_balancer = LoadBalancer::default();
        assert!((1..9).all(|epochs| {
            load_balancer.rebalance(&lane_loads(&placement, epochs, one_pause), &placement).is_none()
        }));
    }

    #[test]
    fn memory_limit_caps_lanes_and_warns_once() {
        let placement = Placement::even(24, 4);
        let slow = |worker: usize, _: usize| if worker == 1 { 0.2 } else { 0.1 };
        let decisions = |load_balancer: &mut LoadBalancer| {
            (1..7)
                .find_map(|epochs| load_balancer.rebalance(&lane_loads(&placement, epochs, slow), &placement))
                .map(|rebalance| rebalance.boundaries)
        };
        assert_eq!(decisions(&mut LoadBalancer::with_max_lanes(7)), Some(vec![0, 7, 10, 17, 24]));
        // The optimum is 7 lanes per fast worker. With room for at most 6, the straggler keeps all of its
        // lanes.
        for max_lanes in [0, 5, 6] {
            let mut load_balancer = LoadBalancer::with_max_lanes(max_lanes);
            assert_eq!(
                (decisions(&mut load_balancer), load_balancer.blocked.is_some()),
                (None, true),
                "{max_lanes}"
            );
            let warning = load_balancer.take_warning("40 MB").unwrap();
            assert!(warning.starts_with("worker 1 is 2.0 x slower, but within --memory 40 MB"), "{warning}");
            assert_eq!((decisions(&mut load_balancer), load_balancer.take_warning("40 MB")), (None, None));
        }
        let mut load_balancer = LoadBalancer::with_max_lanes(6);
        assert!((1..7).all(|epochs| {
            load_balancer.rebalance(&lane_loads(&placement, epochs, |_, _| 0.1), &placement).is_none()
        }));
        assert_eq!(load_balancer.take_warning(""), None, "no worker is slow");
    }

    #[test]
    fn lanes_return_to_a_worker_that_speeds_up() {
        let placement = Placement::from_boundaries(vec![0, 7, 10, 17, 24], 24, 4).unwrap();
        let mut load_balancer = LoadBalancer::default();
        let decisions = [1, 2]
            .map(|epochs| load_balancer.rebalance(&lane_loads(&placement, epochs, |_, _| 0.1), &placement));
        let [None, Some(rebalance)] = decisions else { panic!("{decisions:?}") };
        assert_eq!(
            (rebalance.boundaries.as_slice(), rebalance.worker),
            (Placement::even(24, 4).boundaries(), 1)
        );
    }

    #[test]
    fn noise_and_short_intervals_cause_no_migration() {
        let placement = Placement::even(16, 4);
        let mut load_balancer = LoadBalancer::default();
        let short = |worker: usize, _: usize| if worker == 0 { 0.002 } else { 0.001 };
        assert!((1..6).all(|epochs| {
            load_balancer.rebalance(&lane_loads(&placement, epochs, short), &placement).is_none()
        }));
        for seed in 0..50 {
            let mut load_balancer = LoadBalancer::default();
            let noise = |worker: usize, epoch: usize| {
                0.1 + 0.01 * crate::rng::stream(seed, "noise", &[worker as u64, epoch as u64]).unit()
            };
            let decisions = (1..9).find_map(|epochs| {
                load_balancer.rebalance(&lane_loads(&placement, epochs, noise), &placement)
            });
            assert_eq!(decisions, None, "seed {seed}");
        }
    }
}
