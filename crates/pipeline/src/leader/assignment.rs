//! Assigns each worker a *role* (one stage of one pipeline), and chooses the workers from which it fetches
//! the layers that it lacks.

use super::{FULL_REPLICA, Leader};
use crate::layout_policy::Stage;
use crate::matching::min_cost_assignment;
use crate::protocol::{Role, unrecoverable_error};
use dunlin_comm::Result;
use std::collections::BTreeMap;
use std::ops::Range;

/// For each worker, its missing layers and the names of the workers to fetch them from.
pub(super) type Sources = BTreeMap<u64, Vec<(u32, String)>>;

impl Leader {
    /// Returns whether a role should move to another worker. That is the case if its worker is draining or has
    /// too little memory, or if the policy has deprioritized its worker and a spare one is available.
    pub(super) fn needs_reassignment(&self) -> bool {
        let has_spare = self.eligible().any(|(id, member)| member.role.is_none() && !self.policy.shuns(id));
        let mut assigned =
            self.members.iter().filter(|(id, member)| *id != FULL_REPLICA && member.role.is_some());
        assigned.any(|(id, member)| {
            self.members.is_draining(id)
                || !self.has_enough_memory(member)
                || (has_spare && self.policy.shuns(id))
        })
    }

    /// Chooses the workers of the layout so that the fewest bytes move, avoiding deprioritized workers where
    /// possible. Returns them ordered by stage and then by pipeline.
    pub(super) fn assign_workers(&self, eligible: &[u64]) -> Vec<u64> {
        let (stages, pipelines) = (self.stage_balancer.stages(), self.layout.pipelines as usize);
        let bytes = |layer: u32| self.policy.bytes(layer);
        let prohibitive_cost = 1.0 + (0..self.spec.layers).map(bytes).sum::<f64>() * pipelines as f64;
        let transfer_cost = |id: &u64, stage: usize| -> f64 {
            let held = self.members.get(*id).map(|member| &member.layers);
            let lacks = |layer: &u32| held.is_none_or(|held| !held.contains(layer));
            let penalty = if self.policy.shuns(*id) { prohibitive_cost } else { 0.0 };
            penalty + stages[stage].layers.clone().filter(lacks).map(bytes).sum::<f64>()
        };
        let cost: Vec<Vec<f64>> = (0..self.layout.machines() as usize)
            .map(|slot| eligible.iter().map(|id| transfer_cost(id, slot / pipelines)).collect())
            .collect();
        let mut assignment = min_cost_assignment(&cost);
        if !self.has_copy() {
            let hosts: Vec<String> = eligible.iter().map(|id| self.host_of(*id)).collect();
            spread_replicas(&mut assignment, pipelines, &hosts);
        }
        assignment.into_iter().map(|index| eligible[index]).collect()
    }

    /// Returns the workers that run a stage, ordered by stage and then by pipeline.
    pub(super) fn assigned_workers(&self) -> Vec<u64> {
        let slots = self.members.iter().filter_map(|(id, member)| {
            let role = member.role.as_ref()?;
            Some(((role.stage, role.pipeline?), id))
        });
        slots.collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// Returns the roles of the layout's `workers`, which are ordered by stage and then by pipeline.
    pub(super) fn roles(&self, workers: &[u64]) -> BTreeMap<u64, Role> {
        let name = |id: &u64| self.members.get(*id).map(|member| member.name.clone()).unwrap_or_default();
        let (layout, stages) = (self.layout, self.stage_balancer.stages());
        let pipelines = layout.pipelines as usize;
        let slots = (0..workers.len()).map(|slot| (slot / pipelines, slot % pipelines));
        let worker_at = |stage: usize, pipeline: usize| workers[stage * pipelines + pipeline];
        let full_replica = name(&FULL_REPLICA);
        let full_model = Role {
            pipeline: None,
            stage: 0,
            pipelines: layout.pipelines,
            stages: layout.stages,
            layers: 0..if self.has_copy() { self.spec.layers } else { 0 },
            recompute: false,
            max_in_flight: 0,
            previous: None,
            next: None,
            replicas: Vec::new(),
            full_replica,
            leader_has_copy: self.has_copy(),
            other_stages: Vec::new(),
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
                other_stages: (0..stages.len())
                    .filter(|other| *other != stage)
                    .map(|other| (stages[other].layers.clone(), name(&worker_at(other, pipeline))))
                    .collect(),
                ..full_model.clone()
            };
            roles.insert(worker_at(stage, pipeline), role);
        }
        roles
    }

    /// Returns the sources of the `required` layers that each worker lacks. A source is the holder that has been
    /// assigned the fewest bytes to send so far. In a tie, other workers are preferred to the full-model replica,
    /// which has more work. A checkpoint is the last resort.
    ///
    /// # Errors
    /// Returns an error if no worker holds a required layer.
    pub(super) fn sources(&self, required: impl IntoIterator<Item = (u64, Range<u32>)>) -> Result<Sources> {
        let mut bytes_sent: BTreeMap<u64, f64> = BTreeMap::new();
        let mut sources = Sources::new();
        let lacks = |id: &u64, layer: u32| {
            !self.members.get(*id).is_some_and(|member| member.layers.contains(&layer))
        };
        let required = required.into_iter().flat_map(|(id, layers)| layers.map(move |layer| (id, layer)));
        for (id, layer) in required.filter(|(id, layer)| lacks(id, *layer)) {
            let holders = self.members.iter().filter(|(_, other)| other.layers.contains(&layer));
            let priority = |id: &u64| (bytes_sent.get(id).copied().unwrap_or(0.0), *id == FULL_REPLICA);
            let from = holders.min_by(|(a, _), (b, _)| {
                let (a, b) = (priority(a), priority(b));
                a.0.total_cmp(&b.0).then(a.1.cmp(&b.1))
            });
            let checkpoint = || self.members.get(FULL_REPLICA).filter(|_| self.is_saved());
            let Some((from, holder)) = from.or_else(|| Some((FULL_REPLICA, checkpoint()?))) else {
                return Err(unrecoverable_error(format!(
                    "no surviving worker holds layer {layer} as of step {}; rerun the same command to \
                     resume from the last checkpoint",
                    self.steps
                )));
            };
            *bytes_sent.entry(from).or_default() += self.policy.bytes(layer);
            sources.entry(id).or_default().push((layer, holder.name.clone()));
        }
        Ok(sources)
    }
}

/// Swaps workers between stages, so that the failure of one host takes all replicas of as few stages as possible.
/// `assignment` has the index in `hosts` of each of the `replicas` of each stage.
fn spread_replicas(assignment: &mut [usize], replicas: usize, hosts: &[String]) {
    let is_on_one_host = |assignment: &[usize], slot: usize| {
        let stage = &assignment[slot - slot % replicas..][..replicas];
        stage.iter().all(|worker| hosts[*worker] == hosts[stage[0]])
    };
    for slot in (0..assignment.len()).step_by(replicas) {
        for other in 0..assignment.len() {
            if is_on_one_host(assignment, slot) {
                assignment.swap(slot, other);
                if is_on_one_host(assignment, slot) || is_on_one_host(assignment, other) {
                    assignment.swap(slot, other);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_of_a_stage_are_spread_over_hosts() {
        for (hosts, replicas, expected) in [
            ("aabb", 2, "baab"),
            ("abab", 2, "abab"),
            ("aaab", 2, "aaab"),
            ("aaabba", 3, "baaaba"),
            ("ab", 1, "ab"),
        ] {
            let hosts: Vec<String> = hosts.chars().map(String::from).collect();
            let mut assignment: Vec<usize> = (0..hosts.len()).collect();
            spread_replicas(&mut assignment, replicas, &hosts);
            assert_eq!(assignment.iter().map(|worker| &*hosts[*worker]).collect::<String>(), expected);
        }
    }
}
