//! The constants of a profile: prices, allowed layouts, layer sizes, migration costs and network speed.

use crate::Layout;
use serde::Deserialize;

/// A validation result. The caller adds the location to the message.
type CheckResult = std::result::Result<(), String>;

/// Upper bound on all constants, which keeps their sums and products finite.
pub(super) const MAX_CONSTANT: f64 = 1e15;

pub(super) fn is_in_range(value: f64) -> bool {
    (0.0..=MAX_CONSTANT).contains(&value)
}

/// Prices in dollars per machine-hour.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Dollars {
    /// The spot price.
    pub spot: f64,
    /// The on-demand price.
    pub on_demand: f64,
}

impl Default for Dollars {
    /// Returns the prices of AWS p3.2xlarge.
    fn default() -> Dollars {
        Dollars { spot: 0.918, on_demand: 3.06 }
    }
}

impl Dollars {
    pub(super) fn check(&self) -> CheckResult {
        if is_in_range(self.spot) && is_in_range(self.on_demand) {
            return Ok(());
        }
        Err(format!(
            "dollars_per_hour are {} and {}; expected 0 to {MAX_CONSTANT:e}",
            self.spot, self.on_demand
        ))
    }
}

/// The constraints on selectable layouts.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Allowed {
    /// The allowed depths; empty means all.
    #[serde(default)]
    stages: Vec<u32>,
    /// Minimum number of pipelines.
    #[serde(default)]
    min_pipelines: u32,
}

impl Allowed {
    pub(super) fn allows(&self, layout: Layout) -> bool {
        let stages = self.stages.is_empty() || self.stages.contains(&layout.stages);
        stages && layout.pipelines >= self.min_pipelines
    }
}

/// A sequence of equally sized layers.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Layers {
    /// Number of layers.
    count: usize,
    /// Parameters per layer.
    parameters: f64,
}

impl Layers {
    /// Creates `count` layers with `parameters` parameters each.
    pub(super) fn new(count: usize, parameters: f64) -> Layers {
        Layers { count, parameters }
    }
}

/// Returns the parameter count of each layer.
pub(super) fn expand(groups: &[Layers], max_layers: usize) -> std::result::Result<Vec<f64>, String> {
    let total =
        groups.iter().try_fold(0usize, |sum, group| sum.checked_add(group.count)).unwrap_or(usize::MAX);
    if total == 0 || total > max_layers {
        return Err(format!("the model has {total} layers; expected 1 to {max_layers}"));
    }
    if let Some(group) = groups.iter().find(|group| !is_in_range(group.parameters)) {
        return Err(format!("a layer has {} parameters; expected 0 to {MAX_CONSTANT:e}", group.parameters));
    }
    Ok(groups.iter().flat_map(|group| std::iter::repeat_n(group.parameters, group.count)).collect())
}

/// How the time to create communication groups scales with the layout.
#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Groups {
    /// A fixed time for each of the D + P + 1 + D P groups.
    ByGroup {
        /// Milliseconds per group when machines join.
        add_ms: f64,
        /// Milliseconds per group when machines leave.
        remove_ms: f64,
    },
    /// A fixed time for each of the D P machines.
    ByMachine {
        /// Milliseconds per machine when machines join.
        add_ms: f64,
        /// Milliseconds per machine when machines leave.
        remove_ms: f64,
    },
    /// A step function of D.
    ByPipelines {
        /// The steps of the function, as (minimum pipelines, milliseconds), in ascending order.
        steps: Vec<(u32, f64)>,
        /// Multiplier applied when machines join.
        add_factor: f64,
    },
}

/// Migration constants in milliseconds, as defined in Parcae's released code.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Costs {
    /// Per-process overhead of any change.
    pub process_ms: f64,
    /// Rendezvous time when machines join.
    pub rendezvous_ms: f64,
    /// Additional model-specific time when machines join.
    pub extra_add_ms: f64,
    /// The fixed part of creating groups.
    pub base_group_ms: f64,
    /// The layout-dependent part of creating groups.
    pub groups: Groups,
    /// The time to build one stage of the model, keyed by the number of stages.
    pub build_ms: std::collections::BTreeMap<u32, f64>,
    /// The time to save and load a checkpoint, for policies that restart.
    pub save_and_load_ms: f64,
}

impl Default for Costs {
    /// Returns the defaults for a profile that specifies no costs.
    fn default() -> Costs {
        Costs {
            process_ms: 240.0,
            rendezvous_ms: 6600.0,
            extra_add_ms: 0.0,
            base_group_ms: 35.0,
            groups: Groups::ByGroup { add_ms: 500.0, remove_ms: 39.3 },
            build_ms: [(1, 2000.0)].into(),
            save_and_load_ms: 14_000.0,
        }
    }
}

impl Costs {
    pub(super) fn check(&self) -> CheckResult {
        let groups_valid = match &self.groups {
            Groups::ByGroup { add_ms, remove_ms } | Groups::ByMachine { add_ms, remove_ms } => {
                is_in_range(*add_ms) && is_in_range(*remove_ms)
            }
            Groups::ByPipelines { steps, add_factor } => {
                is_in_range(*add_factor)
                    && !steps.is_empty()
                    && steps.iter().all(|step| is_in_range(step.1))
                    && steps.windows(2).all(|pair| pair[0].0 < pair[1].0)
            }
        };
        let fixed = [
            self.process_ms,
            self.rendezvous_ms,
            self.extra_add_ms,
            self.base_group_ms,
            self.save_and_load_ms,
        ];
        let build_valid = !self.build_ms.is_empty() && self.build_ms.values().all(|&ms| is_in_range(ms));
        if groups_valid && build_valid && fixed.into_iter().all(is_in_range) {
            return Ok(());
        }
        Err(format!(
            "costs: every time must be 0 to {MAX_CONSTANT:e} milliseconds, and build_ms and steps must be \
             nonempty and ascending"
        ))
    }

    /// Returns the time to build a stage, from the table entry whose depth is nearest to `stages`.
    pub fn build_ms(&self, stages: u32) -> f64 {
        let nearest = self.build_ms.iter().min_by_key(|entry| entry.0.abs_diff(stages));
        nearest.map_or(0.0, |(_, ms)| *ms)
    }

    /// Returns a copy with every time multiplied by `factor`, for sensitivity studies.
    pub fn scaled(&self, factor: f64) -> Costs {
        let mut costs = self.clone();
        for ms in [
            &mut costs.process_ms,
            &mut costs.rendezvous_ms,
            &mut costs.extra_add_ms,
            &mut costs.base_group_ms,
            &mut costs.save_and_load_ms,
        ] {
            *ms *= factor;
        }
        costs.build_ms.values_mut().for_each(|ms| *ms *= factor);
        match &mut costs.groups {
            Groups::ByGroup { add_ms, remove_ms } | Groups::ByMachine { add_ms, remove_ms } => {
                (*add_ms, *remove_ms) = (*add_ms * factor, *remove_ms * factor);
            }
            Groups::ByPipelines { steps, .. } => steps.iter_mut().for_each(|step| step.1 *= factor),
        }
        costs
    }
}

/// Transfer time between two machines. It interpolates linearly between measurements and is proportional to
/// size beyond the last.
#[derive(Clone, Debug, Deserialize)]
#[serde(transparent)]
pub struct Network {
    /// The measurements, as (bytes, microseconds), in ascending order of size.
    rows: Vec<(f64, f64)>,
}

impl Default for Network {
    /// Returns a 10 Gb/s network with 0.14 ms of latency.
    fn default() -> Network {
        Network { rows: vec![(0.0, 140.0), (1e9, 1_116_000.0)] }
    }
}

impl Network {
    pub(super) fn check(&self) -> CheckResult {
        let ascending = self.rows.windows(2).all(|pair| pair[0].0 < pair[1].0);
        // Extrapolation divides by the last row's size.
        let can_extrapolate = self.rows.last().is_some_and(|row| row.0 >= 1.0);
        if ascending
            && can_extrapolate
            && self.rows.len() >= 2
            && self.rows.iter().all(|row| is_in_range(row.0) && is_in_range(row.1))
        {
            return Ok(());
        }
        Err(format!(
            "network: expected at least two rows [bytes, microseconds], with sizes ascending to 1 or \
             more and all values from 0 to {MAX_CONSTANT:e}"
        ))
    }

    /// Returns the time to transfer `bytes` in milliseconds, or 0 for an empty transfer.
    pub fn transfer_ms(&self, bytes: f64) -> f64 {
        if bytes <= 0.0 {
            return 0.0;
        }
        let after = self.rows.partition_point(|row| row.0 < bytes);
        let micros = match (after.checked_sub(1).map(|i| self.rows[i]), self.rows.get(after)) {
            (None, Some(first)) => first.1,
            (Some(low), Some(high)) => low.1 + (high.1 - low.1) * (bytes - low.0) / (high.0 - low.0),
            (Some(last), None) => last.1 * bytes / last.0,
            (None, None) => 0.0,
        };
        micros / 1000.0
    }
}
