//! The corrected cost model: the cost of an efficiently implemented layout change on the same machines and
//! network.
//!
//! A change goes from the layout `from`, with D pipelines of P stages, to the layout `to`, with D' pipelines
//! of P' stages. `rate` is the throughput of a layout. After the preemptions, the old layout still has D_v
//! complete pipelines, where D_v is the smallest number of survivors in any stage.
//!
//! Costs are milliseconds of lost training *at the new layout's throughput*. The model differs from Parcae's
//! as follows:
//! - *Bytes.* Every byte that a machine lacks is sent, for all stages and pipelines. Parcae's model counts
//!   only the longest copy or that of the last stage. Stages are assigned to survivors so that the fewest
//!   bytes move. All machines receive concurrently, and the survivors of an old stage share the sending
//!   evenly. Data that several machines need is forwarded along a chain, so its source sends it once. State
//!   with no surviving copy comes from the parameter server over a single link. The slowest link determines
//!   the transfer time T.
//! - *Overlap.* During the transfer, the old layout trains on its D_v complete pipelines. The transfer then
//!   gets [`LINK_SHARE`] of each link, and training slows down by the fraction σ = [`TRANSFER_SLOWDOWN`]. The
//!   gradients of those steps are sent afterward so that the receiver can replay them. If pausing is cheaper,
//!   training pauses for T.
//! - *Communication groups* are created in advance. Only their fixed part (`base_group_ms`) and `process_ms`
//!   are charged. Their sum is the pause F.
//! - *Joining machines* rendezvous (`rendezvous_ms + extra_add_ms`, called `wait` below) and build their
//!   stage in the background. Machines that arrived in an earlier interval are ready. A layout waits only for
//!   arrivals of the current interval, and trains on D_v pipelines meanwhile.
//! - *Building* a stage (`build_ms`, called `build` below) is charged when a machine's stage changes. If P is
//!   unchanged, that machine is not training, so building overlaps with training. If P changes, training
//!   pauses, and the received state is also loaded from host memory, which takes the time `load`.
//! - *Layouts* include simulated depths and mixed layouts
//!   ([`crate::profile::Profile::with_simulated_layouts`]). Only `parcae` and `parcae-truth` are restricted
//!   to measured layouts, like Parcae's planner.
//!
//! Let s = min(1, rate(D_v, P) / rate(to)) be the relative throughput during the migration, and L the
//! duration of a transfer that overlaps with training. The cost in each case is:
//!
//! ```text
//! no change                 0
//! P' = P, D' <= D_v         F
//! P' = P, D' > D_v          [F if preempted] + (wait + build) (1 - s) + min(T, L (1 - (1 - σ) s)) + F
//! P' != P                   [F if preempted] + wait (1 - s) + min(T, L (1 - (1 - σ) s)) + build + load + F
//! D_v = 0, or if cheaper    wait + build + T + F
//! ```
//!
//! For mixed layouts, D_v is computed per depth, and the pipelines K that both layouts share train
//! throughout. Let s_K = min(1, rate(K) / rate(to)). The other pipelines either stop immediately, which is
//! the case P' = P with s_K in place of s, or train until the transfer ends, in which case `build + load` is
//! weighted by 1 - s_K. The cheaper option applies.
//!
//! Costs are averaged over the number of active machines preempted and over how these are spread across the
//! stages, both with exact probabilities. For each number, only the four most likely distributions over the
//! stages are kept. Which stages each of them affects is sampled once, with a fixed seed.
//!
//! With a preemption notice of at least 25 s ([`CostModel::with_draining`]), draining machines also send, so
//! no state is lost. If building and transfer fit in those 25 s, the entire old layout trains meanwhile.
//!
//! Both cost models handle these edge cases alike:
//! - If no layout fits, the run idles at no cost and the next start pays for fetching the model.
//! - If a predicted preemption does not occur, the chosen layout stays and the machine that was expected to
//!   leave becomes a spare. Using that machine again is an ordinary layout change.
//! - A migration that outlasts its interval continues in the next. Interrupting it with another adds the
//!   restart time (`CostModel::restart_ms`), which here excludes creating groups.

mod scenarios;
pub(super) mod stage_assignment;

use super::{CostModel, Migration};
use crate::{Layout, PipelineGroup};
use scenarios::Scenario;
use stage_assignment::{TransferBytes, mixed::Span};

/// Fraction of a link available to state transfer during training. Gradients and activations have priority on
/// the other half; for the built-in profiles they occupy the link for 14 to 39% of an iteration.
pub const LINK_SHARE: f64 = 0.5;
/// Fractional slowdown of training during a transfer, from link contention and host-device copies. Overlapped
/// checkpoints reportedly cost at most 3.5% (CheckFreq, FAST 2021); this is about three times that because a
/// transfer also uses the network.
pub const TRANSFER_SLOWDOWN: f64 = 0.1;
/// Maximum duration of an overlapped transfer, in milliseconds. Membership is likely to change during a
/// longer one.
const MAX_OVERLAP_MS: f64 = 60_000.0;
/// Length of the preemption notice available for draining, in milliseconds.
const DRAIN_NOTICE_MS: f64 = 25_000.0;
/// Host-to-device bandwidth in bytes per millisecond: two thirds of the measured rate of PCIe 3 x16.
const HOST_BYTES_PER_MS: f64 = 8e6;
/// Gradient bytes per parameter.
const GRADIENT_BYTES: f64 = 2.0;

/// The expected cost of a layout change, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MigrationCost {
    /// The cost if all required machines are ready.
    pub(crate) ready_ms: f64,
    /// The cost if some required machines arrived in this interval.
    pub(crate) waiting_ms: f64,
}

impl MigrationCost {
    /// Returns the cost of changing to `to` when `ready_count` machines are ready.
    pub(crate) fn for_layout(self, ready_count: u32, to: Layout) -> f64 {
        if to.machines() > ready_count { self.waiting_ms } else { self.ready_ms }
    }
}

impl CostModel {
    /// Returns the mean cost of `migration` over all possible sets of preempted machines.
    pub(super) fn corrected_ms(&self, migration: Migration) -> f64 {
        let ready_machines = |active_lost| {
            self.ready_machines(migration.machines, migration.lost, active_lost, migration.from)
        };
        let distribution = self.active_lost_distribution(migration.machines, migration.lost, migration.from);
        let costs_for = |active_lost| {
            self.costs_after_preemption(active_lost, migration.from, std::iter::once(migration.to))
        };
        distribution
            .iter()
            .map(|&(active_lost, probability)| {
                probability * costs_for(active_lost)[0].for_layout(ready_machines(active_lost), migration.to)
            })
            .sum()
    }

    /// Returns each possible number of preempted machines that were active in `from`, with its probability,
    /// when `lost` of `machines` are preempted.
    pub(crate) fn active_lost_distribution(&self, machines: u32, lost: u32, from: Layout) -> Vec<(u32, f64)> {
        scenarios::active_lost_distribution(self.hypergeometric(), machines, lost, from)
    }

    /// Returns the cost of changing to each of `targets` after `from` has lost `active_lost` machines.
    pub(crate) fn costs_after_preemption(
        &self,
        active_lost: u32,
        from: Layout,
        targets: impl Iterator<Item = Layout>,
    ) -> Vec<MigrationCost> {
        let scenarios = scenarios::scenarios(self.hypergeometric(), active_lost, from);
        let mean = |to: Layout| {
            let mut mean = MigrationCost { ready_ms: 0.0, waiting_ms: 0.0 };
            for scenario in &scenarios {
                let cost = self.scenario_cost(scenario, from, to);
                mean.ready_ms += scenario.probability * cost.ready_ms;
                mean.waiting_ms += scenario.probability * cost.waiting_ms;
            }
            mean
        };
        targets.map(mean).collect()
    }

    /// Returns the cost for one set of survivors. With a preemption notice, machines drain only if that is
    /// cheaper.
    fn scenario_cost(&self, scenario: &Scenario, from: Layout, to: Layout) -> MigrationCost {
        let undrained = self.scenario_cost_with_draining(false, scenario, from, to);
        if !self.drains {
            return undrained;
        }
        let drained = self.scenario_cost_with_draining(true, scenario, from, to);
        MigrationCost {
            ready_ms: undrained.ready_ms.min(drained.ready_ms),
            waiting_ms: undrained.waiting_ms.min(drained.waiting_ms),
        }
    }

    fn scenario_cost_with_draining(
        &self,
        drains: bool,
        scenario: &Scenario,
        from: Layout,
        to: Layout,
    ) -> MigrationCost {
        let fixed = |ms: f64| MigrationCost { ready_ms: ms, waiting_ms: ms };
        if to.is_idle() || (to == from && scenario.active_lost == 0) {
            return fixed(0.0);
        }
        let intact = complete_pipelines(scenario, from);
        if intact.intersection(to) == to {
            return fixed(self.intra_stage_ms(to));
        }
        let volumes = self.transfer_bytes(drains, scenario, from, to);
        let costs = &self.profile.costs;
        let cost_after_wait = |wait_ms: f64| {
            self.migration_ms(drains, scenario.active_lost, intact, wait_ms, &volumes, from, to)
        };
        MigrationCost {
            ready_ms: cost_after_wait(0.0),
            waiting_ms: cost_after_wait(costs.rendezvous_ms + costs.extra_add_ms),
        }
    }

    /// Returns the cost of transferring `volumes` after `wait_ms`, when the old layout has lost `active_lost`
    /// machines and the pipelines `intact` are complete.
    #[expect(clippy::too_many_arguments, reason = "the arguments together describe one layout change")]
    fn migration_ms(
        &self,
        drains: bool,
        active_lost: u32,
        intact: Layout,
        wait_ms: f64,
        volumes: &TransferBytes,
        from: Layout,
        to: Layout,
    ) -> f64 {
        let pause_ms = self.intra_stage_ms(to);
        let stages =
            |group: PipelineGroup| self.profile.on_gpus(Layout::new(group.pipelines, group.stages)).stages;
        let build_ms = |group: PipelineGroup| self.profile.costs.build_ms(stages(group));
        let build_ms = to.groups().map(build_ms).fold(0.0, f64::max);
        let transfer_ms = self.transfer_ms(volumes);
        let stop_training_ms = wait_ms + build_ms + transfer_ms + pause_ms;
        let fits_in_notice = drains && wait_ms + build_ms + transfer_ms / LINK_SHARE <= DRAIN_NOTICE_MS;
        let (running, regroup_ms) = match active_lost {
            0 => (intact, 0.0),
            _ if fits_in_notice => (from, 0.0),
            _ => (intact, pause_ms),
        };
        let target_rate = self.profile.samples_per_second(to);
        let relative_rate = |layout: Layout| (self.profile.samples_per_second(layout) / target_rate).min(1.0);
        if target_rate <= 0.0 {
            return stop_training_ms;
        }
        let shared = running.intersection(to);
        // The pipelines that both layouts share keep training during the whole migration. The other pipelines
        // either stop immediately or train until the transfer ends.
        let overlapped_ms = |layout: Layout| {
            let rate = self.profile.samples_per_second(layout);
            (rate > 0.0).then(|| self.overlapped_transfer_ms(transfer_ms, relative_rate(layout), rate))
        };
        let stop_others_now_ms = overlapped_ms(shared).map_or(stop_training_ms, |overlapped_ms| {
            regroup_ms + (wait_ms + build_ms) * (1.0 - relative_rate(shared)) + overlapped_ms + pause_ms
        });
        if shared == running {
            return stop_training_ms.min(stop_others_now_ms);
        }
        let build_and_load_ms =
            (build_ms + volumes.max_received / HOST_BYTES_PER_MS) * (1.0 - relative_rate(shared));
        let stop_others_later_ms = overlapped_ms(running).map_or(stop_training_ms, |overlapped_ms| {
            regroup_ms
                + wait_ms * (1.0 - relative_rate(running))
                + overlapped_ms
                + build_and_load_ms
                + pause_ms
        });
        stop_training_ms.min(stop_others_now_ms).min(stop_others_later_ms)
    }

    /// Returns the bytes moved under the optimal stage assignment. If no state survives, everything moves.
    fn transfer_bytes(&self, drains: bool, scenario: &Scenario, from: Layout, to: Layout) -> TransferBytes {
        let ends = |stages: u32| self.stages.get(&stages).map_or(&[][..], |stages| &stages.ends);
        if from.is_mixed() || to.is_mixed() {
            let old_spans = spans(from, &scenario.survivors, ends);
            let senders: Vec<u32> = match drains {
                true => {
                    from.groups().flat_map(|group| vec![group.pipelines; group.stages as usize]).collect()
                }
                false => scenario.survivors.clone(),
            };
            let required: Vec<u32> =
                to.groups().flat_map(|group| vec![group.pipelines; group.stages as usize]).collect();
            return stage_assignment::mixed::transfer_bytes(
                &old_spans,
                &senders,
                &spans(to, &required, ends),
            );
        }
        let old = ends(from.stages);
        let survivors = if old.is_empty() { &[] } else { scenario.survivors.as_slice() };
        let draining_senders = if drains { from.pipelines } else { 0 };
        stage_assignment::transfer_bytes(old, survivors, draining_senders, ends(to.stages), to.pipelines)
    }

    /// Returns T, the transfer time on the busiest link.
    fn transfer_ms(&self, volumes: &TransferBytes) -> f64 {
        let busiest = volumes.max_received.max(volumes.max_sent).max(volumes.orphaned);
        self.profile.network.transfer_ms(busiest)
    }

    /// Returns the training time lost to a transfer that takes `transfer_ms` on a dedicated link, choosing
    /// the cheaper of overlapping and pausing. Overlapped training runs at `rate` samples/s, which is
    /// `relative_rate` of the new layout's throughput.
    fn overlapped_transfer_ms(&self, transfer_ms: f64, relative_rate: f64, rate: f64) -> f64 {
        let iteration_ms = f64::from(self.profile.global_batch) / rate * 1000.0;
        let bytes = self.profile.bytes_per_parameter.max(GRADIENT_BYTES);
        let link_share = LINK_SHARE - GRADIENT_BYTES / bytes * transfer_ms / iteration_ms;
        let overlapped_ms = transfer_ms / link_share;
        if link_share <= 0.0 || overlapped_ms > MAX_OVERLAP_MS {
            return transfer_ms;
        }
        transfer_ms.min(overlapped_ms * (1.0 - (1.0 - TRANSFER_SLOWDOWN) * relative_rate))
    }
}

/// Returns the pipelines that can run without moving state: for each depth, the minimum number of survivors
/// in any stage.
fn complete_pipelines(scenario: &Scenario, from: Layout) -> Layout {
    let mut stages = scenario.survivors.as_slice();
    let mut groups = from.groups().map(|group| {
        let (group_stages, rest) = stages.split_at(stages.len().min(group.stages as usize));
        stages = rest;
        (group_stages.iter().copied().min().unwrap_or(0), group.stages)
    });
    let (first, second) = (groups.next().unwrap_or_default(), groups.next().unwrap_or_default());
    Layout::mixed(first, second)
}

/// Returns a layout's stages as byte ranges, starting with those of the shallower pipelines. `machines` holds
/// the machine count of each stage, and `ends` returns the end offsets of the stages for a given depth.
fn spans<'e>(layout: Layout, machines: &[u32], ends: impl Fn(u32) -> &'e [f64]) -> Vec<Span> {
    let group_spans = |group: PipelineGroup| {
        let ends = ends(group.stages);
        let start = move |stage: usize| if stage == 0 { 0.0 } else { ends[stage - 1] };
        ends.iter().enumerate().map(move |(stage, &end)| Span { start: start(stage), end, machines: 0 })
    };
    let mut spans: Vec<Span> = layout.groups().flat_map(group_spans).collect();
    spans.iter_mut().zip(machines).for_each(|(span, &machines)| span.machines = machines);
    spans
}
