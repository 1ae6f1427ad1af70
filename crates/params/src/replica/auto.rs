//! The `auto` strategy, which starts with a gradient all-reduce in every step and then synchronizes less
//! often if the network or stragglers make that too slow.
//!
//! 1. All lanes (logical workers) start in lockstep, as under `allreduce`, and measure their timings.
//! 2. If synchronization takes more than 5% of the time, they switch to `allreduce:every=T`, with T chosen to
//!    bring it back to 5%. T is adjusted at every *review*, a periodic check of the timings and the loss.
//! 3. If most lanes wait for a single one, or synchronization stays slow even when it is rare, there are
//!    stragglers. All lanes then switch to gossip, in which no lane waits.
//!
//! Until that switch the training loss is monitored. If it stays well above its minimum, all lanes roll back
//! to the parameters of that minimum and synchronize four times as often. Unlike `--keep best`, this rollback
//! uses the training loss and training continues from it. All inputs to a decision are summed over the lanes
//! first, so all lanes decide identically.

use super::gossip::{Gossip, Graph};
use super::local_sgd::LocalSgd;
use super::spec::DEFAULT_OUTER_STEP;
use super::{LaneGroup, LaneMessage, Replica, ReplicaSync, TensorInfo};
use crate::Result;
use dunlin_comm::Time;

/// Target fraction of time spent synchronizing.
const TARGET_SYNC_FRACTION: f32 = 0.05;
/// Maximum number of local steps between synchronizations.
const MAX_LOCAL_STEPS: f32 = 64.0;
/// The fraction of time above which stragglers are assumed. It applies to the time spent waiting for the
/// slowest lane. It also applies to all synchronization time once the interval has reached half of
/// [`MAX_LOCAL_STEPS`], because the network alone cannot explain that much.
const STRAGGLER_FRACTION: f32 = 0.3;
/// Minimum number of steps between reviews of timing and loss.
const REVIEW_STEPS: f32 = 50.0;
/// Steps before the first review.
const FIRST_REVIEW_STEPS: f32 = 4.0;
/// The ratio of the loss to its minimum above which a review counts as bad.
const ROLLBACK_LOSS_RATIO: f32 = 1.2;
/// Number of consecutive bad reviews that trigger a rollback.
const ROLLBACK_REVIEWS: f32 = 3.0;

/// Cost of one synchronization, in steps, above which gossip would be too stale to use.
const MAX_GOSSIP_LATENCY_STEPS: f32 = 100.0;

/// Indices of the scalars at the start of a lane's state. The scalars are followed by the parameters with the
/// lowest loss so far, and then by the local SGD state.
#[derive(Clone, Copy)]
enum Slot {
    /// The gossip weight.
    Weight,
    /// The number of steps between synchronizations (T). It is 0 in the initial lockstep phase and infinite
    /// for gossip.
    Interval,
    /// The step of the last synchronization.
    LastSync,
    /// The step of the last review.
    LastReview,
    /// The total loss since the last review.
    Loss,
    /// The number of samples since the last review.
    Samples,
    /// The minimum mean loss of all reviews.
    MinLoss,
    /// The number of consecutive reviews whose loss was well above the minimum.
    BadReviews,
    /// The number of scalars.
    Count,
}

/// The per-worker state of the `auto` strategy.
#[derive(Debug)]
pub struct Auto {
    /// The end time of the last synchronization, and the number of synchronization points up to that time.
    /// Intervals that contain an evaluation are not measured.
    last_sync: Option<(Time, u64)>,
    /// Seconds spent computing and synchronizing since the last review.
    seconds: [f64; 2],
    local: LocalSgd,
    gossip: Gossip,
}

impl Default for Auto {
    fn default() -> Auto {
        let [momentum, rate] = DEFAULT_OUTER_STEP;
        let local = LocalSgd { every: 1, momentum, rate, ways: Vec::new() };
        Auto { last_sync: None, seconds: [0.0; 2], local, gossip: Gossip { every: 4, graph: Graph::Uniform } }
    }
}

impl Auto {
    /// Runs a synchronization, and records its duration and the compute time before it.
    fn timed(
        &mut self,
        group: &mut LaneGroup,
        work: impl FnOnce(&mut LaneGroup) -> Result<()>,
    ) -> Result<()> {
        let (start, sync_points) = (group.comm.now(), group.post.meetings);
        let previous_sync = self.last_sync.filter(|(_, count)| *count == sync_points);
        work(group)?;
        let end = group.comm.now();
        if let Some((last_end, _)) = previous_sync {
            self.seconds[0] += start.since(last_end).as_secs_f64();
            self.seconds[1] += end.since(start).as_secs_f64();
        }
        self.last_sync = Some((end, sync_points));
        Ok(())
    }

    /// Reduces the measurements of all lanes since the last review.
    fn reduce_measurements(&mut self, group: &mut LaneGroup, replicas: &[Replica]) -> Result<Measurements> {
        let local_total = |slot: Slot| replicas.iter().map(|replica| replica.kept[slot as usize]).sum();
        let [computing, syncing] = std::mem::take(&mut self.seconds).map(|seconds| seconds as f32);
        // The worker's first lane contributes the measurements of the whole worker.
        let mut lane_measurements = vec![vec![0.0; 3 + group.lanes()]; replicas.len()];
        lane_measurements[0][..3].copy_from_slice(&[
            computing,
            local_total(Slot::Loss),
            local_total(Slot::Samples),
        ]);
        lane_measurements[0][3 + replicas[0].lane] = syncing;
        let totals = group.sum_vectors(lane_measurements)?;
        let (sums, syncing) = totals.split_at(3);
        let worker_sync_seconds = syncing.iter().filter(|seconds| **seconds > 0.0);
        let minimum =
            worker_sync_seconds.clone().fold(f32::INFINITY, |minimum, seconds| minimum.min(*seconds));
        let (total_syncing, count) =
            (worker_sync_seconds.clone().sum::<f32>(), worker_sync_seconds.count() as f32);
        let total_seconds = (sums[0] + total_syncing).max(1e-9);
        let waiting = if count > 0.0 { (total_syncing - count * minimum) / total_seconds } else { 0.0 };
        Ok(Measurements {
            sync_fraction: total_syncing / total_seconds,
            wait_fraction: waiting,
            loss: sums[1] / sums[2].max(1.0),
        })
    }

    /// Decides how to continue after `steps` steps. All replicas must be identical.
    fn review(&mut self, group: &mut LaneGroup, steps: f32, replicas: &mut [Replica]) -> Result<()> {
        let measured = self.reduce_measurements(group, replicas)?;
        let mean_loss = measured.loss;
        let Some(first) = replicas.first() else { return Ok(()) };
        let [previous_interval, min_loss, bad_reviews] =
            [Slot::Interval, Slot::MinLoss, Slot::BadReviews].map(|slot| first.kept[slot as usize]);
        let is_worse = mean_loss > ROLLBACK_LOSS_RATIO * min_loss;
        let should_roll_back = is_worse && bad_reviews + 1.0 >= ROLLBACK_REVIEWS;
        let interval = match should_roll_back {
            true if previous_interval == 0.0 => 0.0,
            true => (previous_interval / 4.0).floor().max(1.0),
            false => next_interval(previous_interval, &measured),
        };
        let should_report = should_roll_back
            || interval >= 2.0 * previous_interval.max(1.0)
            || 2.0 * interval <= previous_interval;
        if first.lane == 0 && should_report && (interval > 0.0 || should_roll_back) {
            let reason = match should_roll_back {
                true => {
                    format!(
                        "the mean loss rose to {mean_loss:.4} from {min_loss:.4}: rolling back to the \
                         best parameters"
                    )
                }
                false => {
                    format!("lanes spend {:.0} % of their time synchronizing", 100.0 * measured.sync_fraction)
                }
            };
            let action = match interval.is_finite() {
                true if interval == 0.0 => "continuing in lockstep".into(),
                true => format!("now synchronizing every {interval} steps"),
                false => "switching to gossip, where no lane waits".into(),
            };
            group.post.report.remarks.push(format!("step {steps}: {reason}; {action}"));
        }
        for replica in replicas {
            let (scalars, best) = replica.kept.split_at_mut(Slot::Count as usize);
            let (best, local_state) = best.split_at_mut(replica.parameters.len());
            if should_roll_back {
                replica.parameters.copy_from_slice(best);
                // Reset the state of local SGD: the parameters of its last averaging round, and its momentum.
                local_state.iter_mut().take(best.len()).zip(&*best).for_each(|(start, best)| *start = *best);
                local_state.iter_mut().skip(best.len()).for_each(|velocity| *velocity = 0.0);
            } else if mean_loss < min_loss {
                best.copy_from_slice(replica.parameters);
            }
            scalars[Slot::Interval as usize] = interval;
            (scalars[Slot::LastSync as usize], scalars[Slot::LastReview as usize]) = (steps, steps);
            scalars[Slot::MinLoss as usize] = mean_loss.min(min_loss);
            scalars[Slot::BadReviews as usize] =
                if is_worse && !should_roll_back { bad_reviews + 1.0 } else { 0.0 };
            (scalars[Slot::Loss as usize], scalars[Slot::Samples as usize]) = (0.0, 0.0);
        }
        Ok(())
    }
}

/// The timings since the last review, as fractions of the total time of all workers, and the mean loss.
struct Measurements {
    /// Time spent synchronizing.
    sync_fraction: f32,
    /// Time spent waiting for the slowest lane, which is the one that waits least.
    wait_fraction: f32,
    loss: f32,
}

/// Returns the next synchronization interval, given the current one. Infinity selects gossip.
fn next_interval(interval: f32, measured: &Measurements) -> f32 {
    let (local_steps, sync_fraction) = (interval.max(1.0), measured.sync_fraction);
    let target_interval =
        (local_steps * sync_fraction / (1.0 - sync_fraction).max(1e-6) / TARGET_SYNC_FRACTION)
            .ceil()
            .clamp(1.0, MAX_LOCAL_STEPS);
    let is_latency_low = local_steps * sync_fraction < MAX_GOSSIP_LATENCY_STEPS * (1.0 - sync_fraction);
    let has_stragglers = is_latency_low
        && (measured.wait_fraction > STRAGGLER_FRACTION
            || (2.0 * interval >= MAX_LOCAL_STEPS && sync_fraction > STRAGGLER_FRACTION));
    match interval {
        interval if sync_fraction == 0.0 => interval, // Nothing was measured.
        _ if has_stragglers => f32::INFINITY,
        // Local steps would gain nothing, so stay in lockstep.
        0.0 if target_interval <= 1.0 => 0.0,
        0.0 => target_interval,
        // Move only halfway to the needed interval, so that one slow measurement has little effect.
        interval => (0.5 * (interval + target_interval)).round(),
    }
}

/// Runs `work` on replicas whose state is only the local SGD part.
fn with_local_sgd_state(
    replicas: &mut [Replica],
    work: impl FnOnce(&mut [Replica]) -> Result<()>,
) -> Result<()> {
    let mut local_states: Vec<Vec<f32>> = Vec::new();
    for replica in replicas.iter_mut() {
        local_states.push(replica.kept.split_off(Slot::Count as usize + replica.parameters.len()));
    }
    let pairs = replicas.iter_mut().zip(&mut local_states);
    let mut local_replicas: Vec<Replica> = pairs
        .map(|(replica, state)| Replica {
            lane: replica.lane,
            parameters: replica.parameters,
            gradient: replica.gradient,
            kept: state,
        })
        .collect();
    let result = work(&mut local_replicas);
    drop(local_replicas);
    replicas.iter_mut().zip(local_states).for_each(|(replica, rest)| replica.kept.extend(rest));
    result
}

impl ReplicaSync for Auto {
    fn gradients(&mut self, group: &mut LaneGroup, step: u64, replicas: &mut [Replica]) -> Result<()> {
        for replica in replicas.iter_mut() {
            if replica.kept.is_empty() {
                replica.kept.resize(Slot::Count as usize, 0.0);
                replica.kept[Slot::Weight as usize] = 1.0;
                replica.kept[Slot::MinLoss as usize] = f32::INFINITY;
                replica.kept.extend_from_slice(replica.parameters);
            }
            let [.., samples, loss] = *replica.gradient else { continue };
            replica.kept[Slot::Samples as usize] += samples;
            replica.kept[Slot::Loss as usize] += loss;
        }
        match replicas.first().map(|replica| replica.kept[Slot::Interval as usize]) {
            Some(0.0) => {}
            Some(f32::INFINITY) | None => return Ok(()),
            Some(_) => {
                return with_local_sgd_state(replicas, |replicas| {
                    self.local.gradients(group, step, replicas)
                });
            }
        }
        let mut gradients: Vec<&mut [f32]> =
            replicas.iter_mut().map(|replica| &mut *replica.gradient).collect();
        self.timed(group, |group| group.sum(&mut gradients))
    }

    fn parameters(&mut self, group: &mut LaneGroup, step: u64, replicas: &mut [Replica]) -> Result<()> {
        self.tensors(group, step, replicas, &[])
    }

    fn tensors(
        &mut self,
        group: &mut LaneGroup,
        step: u64,
        replicas: &mut [Replica],
        tensors: &[TensorInfo],
    ) -> Result<()> {
        let Some(first) = replicas.first() else { return Ok(()) };
        let [interval, last_sync, last_review] =
            [Slot::Interval, Slot::LastSync, Slot::LastReview].map(|slot| first.kept[slot as usize]);
        if interval == f32::INFINITY {
            return self.gossip.parameters(group, step, replicas);
        }
        // Use the step number rather than a counter, because some lanes may have skipped steps.
        let steps = (step + 1) as f32;
        if interval > 0.0 {
            if steps - last_sync < interval {
                return Ok(());
            }
            let mut local = std::mem::take(&mut self.local);
            let result = self.timed(group, |group| {
                with_local_sgd_state(replicas, |local_replicas| {
                    local.average(group, (steps - last_sync) as u64, local_replicas, tensors)
                })
            });
            self.local = local;
            result?;
            replicas.iter_mut().for_each(|replica| replica.kept[Slot::LastSync as usize] = steps);
        }
        let review_interval = if last_review == 0.0 { FIRST_REVIEW_STEPS } else { REVIEW_STEPS };
        if steps - last_review >= review_interval { self.review(group, steps, replicas) } else { Ok(()) }
    }

    fn renew(&mut self, state: &mut Vec<f32>, is_copy: bool) {
        self.gossip.renew(state, is_copy);
    }

    fn hear(&mut self, group: &mut LaneGroup, message: LaneMessage, replicas: &mut [Replica]) -> Result<()> {
        self.gossip.hear(group, message, replicas)
    }
}
