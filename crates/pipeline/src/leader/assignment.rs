//! Assigns each worker a *role* (one stage of one pipeline), and chooses the workers from which it fetches
//! the layers that it lacks.

use super::{FULL_REPLICA, Leader};
use crate::layout_policy::Stage;
use crate::matching::min_cost_assignment;
use crate::protocol::Role;
use crate::worker::unrecoverable_error;
use dunlin_comm::Result;
use dunlin_spot::Layout;
use std::collections::BTreeMap;

impl Leader {
    /// Returns whether a role should move to another worker. That is the case if its worker is draining, or
    /// if the policy has deprioritized its worker and a spare one is available.
    pub(super) fn needs_reassignment(&self) -> bool {
        let has_spare = self.eligible().any(|(id, member)| member.role.is_none() && !self.policy.shuns(id));
        let mut assigned =
            self.members.iter().filter(|(id, member)| *id != FULL_REPLICA && member.role.is_some());
        assigned.any(|(id, _)| self.members.is_draining(id) || (has_spare && self.policy.shuns(id)))
    }

    /// Assigns the roles of `layout` so that the fewest bytes move, avoiding deprioritized workers where
    /// possible.
    pub(super) fn roles(&self, eligible: &[u64], layout: Layout) -> BTreeMap<u64, Role> {
        let name = |id: &u64| self.members.get(*id).map(|member| member.name.clone()).unwrap_or_default();
        let (stages, pipelines) = (self.policy.cut(layout.stages), layout.pipelines as usize);
        let slots = (0..layout.machines() as usize).map(|slot| (slot / pipelines, slot % pipelines));
        let slots: Vec<(usize, usize)> = slots.collect();
        let bytes = |layer: u32| self.policy.bytes(layer);
        let prohibitive_cost = 1.0 + (0..self.spec.layers).map(bytes).sum::<f64>() * pipelines as f64;
        let transfer_cost = |id: &u64, stage: usize| -> f64 {
            let held = self.members.get(*id).map(|member| &member.layers);
            let lacks = |layer: &u32| held.is_none_or(|held| !held.contains(layer));
            let penalty = if self.policy.shuns(*id) { prohibitive_cost } else { 0.0 };
            penalty + stages[stage].layers.clone().filter(lacks).map(bytes).sum::<f64>()
        };
        let cost: Vec<Vec<f64>> = slots
            .iter()
            .map(|(stage, _)| eligible.iter().map(|id| transfer_cost(id, *stage)).collect())
            .collect();
        let assignment = min_cost_assignment(&cost);
        let worker_at = |stage: usize, pipeline: usize| eligible[assignment[stage * pipelines + pipeline]];
        let full_replica = name(&FULL_REPLICA);
        let full_model = Role {
            pipeline: None,
            stage: 0,
            pipelines: layout.pipelines,
            stages: layout.stages,
            layers: 0..self.spec.layers,
            recompute: false,
            max_in_flight: 0,
            previous: None,
            next: None,
            replicas: Vec::new(),
            full_replica,
        };
        let mut roles = BTreeMap::from([(FULL_REPLICA, full_model.clone())]);
        for (stage, pipeline) in slots {
            let Stage { layers, lean: recompute, ahead: max_in_flight } = stages[stage].clone();
            let role = Role {
                pipeline: Some(pipeline as u32),
                stage: stage as u32,
                layers,
                recompute,
                max_in_flight,
                previous: stage.checked_sub(1).map(|before| name(&worker_at(before, pipeline))),
                next: (stage + 1 < stages.len()).then(|| name(&worker_at(stage + 1, pipeline))),
                replicas: (0..pipelines).map(|other| name(&worker_at(stage, other))).collect(),
                ..full_model.clone()
            };
            roles.insert(worker_at(stage, pipeline), role);
        }
        roles
    }

    /// Returns each worker's missing layers, each with the name of the worker to fetch it from. The source is
    /// the holder that has been assigned the fewest bytes to send so far. In a tie, other workers are
    /// preferred to the full-model replica, which has more work.
    ///
    /// # Errors
    /// Returns an error if no worker holds a required layer.
    pub(super) fn sources(&self, roles: &BTreeMap<u64, Role>) -> Result<BTreeMap<u64, Vec<(u32, String)>>> {
        let mut bytes_sent: BTreeMap<u64, f64> = BTreeMap::new();
        let mut sources: BTreeMap<u64, Vec<(u32, String)>> = BTreeMap::new();
        let lacks = |id: &u64, layer: u32| {
            !self.members.get(*id).is_some_and(|member| member.layers.contains(&layer))
        };
        let required = roles.iter().flat_map(|(id, role)| role.layers.clone().map(move |layer| (id, layer)));
        for (id, layer) in required.filter(|(id, layer)| lacks(id, *layer)) {
            let holders = self.members.iter().filter(|(_, other)| other.layers.contains(&layer));
            let priority = |id: &u64| (bytes_sent.get(id).copied().unwrap_or(0.0), *id == FULL_REPLICA);
            let from = holders.min_by(|(a, _), (b, _)| {
                let (a, b) = (priority(a), priority(b));
                a.0.total_cmp(&b.0).then(a.1.cmp(&b.1))
            });
            let Some((from, holder)) = from else {
                return Err(unrecoverable_error(format!(
                    "no surviving worker holds layer {layer} as of step {}; rerun the same command to \
                     resume from the last checkpoint",
                    self.steps
                )));
            };
            *bytes_sent.entry(from).or_default() += self.policy.bytes(layer);
            sources.entry(*id).or_default().push((layer, holder.name.clone()));
        }
        Ok(sources)
    }
}
