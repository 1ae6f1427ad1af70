//! Who gets which role, and from whom the layers come that are lacking for it.

use super::{KEEPER, Lead};
use crate::choose::Stage;
use crate::places::cheapest;
use crate::word::Role;
use crate::worker::gone;
use dunlin_comm::Result;
use dunlin_spot::Layout;
use std::collections::BTreeMap;

impl Lead {
    /// True if one has a role that is leaving, or is shunned while another could have it.
    pub(super) fn is_miscast(&self) -> bool {
        let has_spare = self.able().any(|(id, one)| one.role.is_none() && !self.choose.shuns(*id));
        let mut cast = self.members.iter().filter(|(id, one)| **id != KEEPER && one.role.is_some());
        cast.any(|(id, one)| one.is_leaving || (has_spare && self.choose.shuns(*id)))
    }

    /// The role of each that has one: of those that are not shunned, those for which the fewest bytes have to move.
    pub(super) fn roles(&self, able: &[u64], layout: Layout) -> BTreeMap<u64, Role> {
        let name = |id: &u64| self.members.get(id).map(|member| member.name.clone()).unwrap_or_default();
        let (stages, pipelines) = (self.choose.cut(layout.stages), layout.pipelines as usize);
        let slots = (0..layout.machines() as usize).map(|slot| (slot / pipelines, slot % pipelines));
        let slots: Vec<(usize, usize)> = slots.collect();
        let bytes = |layer: u32| self.choose.bytes(layer);
        let more_than_all = 1.0 + (0..self.course.layers).map(bytes).sum::<f64>() * pipelines as f64;
        let missing = |id: &u64, stage: usize| -> f64 {
            let has = self.members.get(id).map(|member| &member.layers);
            let lacks = |layer: &u32| has.is_none_or(|has| !has.contains(layer));
            let toll = if self.choose.shuns(*id) { more_than_all } else { 0.0 };
            toll + stages[stage].layers.clone().filter(lacks).map(bytes).sum::<f64>()
        };
        let cost: Vec<Vec<f64>> =
            slots.iter().map(|(stage, _)| able.iter().map(|id| missing(id, *stage)).collect()).collect();
        let places = cheapest(&cost);
        let at = |stage: usize, pipeline: usize| able[places[stage * pipelines + pipeline]];
        let keeper = name(&KEEPER);
        let whole = Role {
            pipeline: None,
            stage: 0,
            pipelines: layout.pipelines,
            stages: layout.stages,
            layers: 0..self.course.layers,
            lean: false,
            ahead: 0,
            before: None,
            after: None,
            replicas: Vec::new(),
            keeper,
        };
        let mut roles = BTreeMap::from([(KEEPER, whole.clone())]);
        for (stage, pipeline) in slots {
            let Stage { layers, lean, ahead } = stages[stage].clone();
            let role = Role {
                pipeline: Some(pipeline as u32),
                stage: stage as u32,
                layers,
                lean,
                ahead,
                before: stage.checked_sub(1).map(|before| name(&at(before, pipeline))),
                after: (stage + 1 < stages.len()).then(|| name(&at(stage + 1, pipeline))),
                replicas: (0..pipelines).map(|other| name(&at(stage, other))).collect(),
                ..whole.clone()
            };
            roles.insert(at(stage, pipeline), role);
        }
        roles
    }

    /// The layers that each with a role lacks, and the name of who gives them: whoever has given least so far, and of two alike not the keeper,
    /// which has more to do.
    ///
    /// # Errors
    /// A layer that nobody has.
    pub(super) fn sources(&self, roles: &BTreeMap<u64, Role>) -> Result<BTreeMap<u64, Vec<(u32, String)>>> {
        let mut given: BTreeMap<u64, f64> = BTreeMap::new();
        let mut sources: BTreeMap<u64, Vec<(u32, String)>> = BTreeMap::new();
        let lacks =
            |id: &u64, layer: u32| !self.members.get(id).is_some_and(|one| one.layers.contains(&layer));
        let wanted = roles.iter().flat_map(|(id, role)| role.layers.clone().map(move |layer| (id, layer)));
        for (id, layer) in wanted.filter(|(id, layer)| lacks(id, *layer)) {
            let holders = self.members.iter().filter(|(_, other)| other.layers.contains(&layer));
            let order = |id: &u64| (given.get(id).copied().unwrap_or(0.0), *id == KEEPER);
            let from = holders.min_by(|(a, _), (b, _)| {
                let (a, b) = (order(a), order(b));
                a.0.total_cmp(&b.0).then(a.1.cmp(&b.1))
            });
            let Some((from, holder)) = from else {
                return Err(gone(format!(
                    "layer {layer} was lost with the last machine that had it as it is after step {}; run the same again to go on from \
                     what was saved",
                    self.steps
                )));
            };
            *given.entry(*from).or_default() += self.choose.bytes(layer);
            sources.entry(*id).or_default().push((layer, holder.name.clone()));
        }
        Ok(sources)
    }
}
