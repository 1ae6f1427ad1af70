//! Merged tables: tables that do not rotate but that all lanes read and write. They are merged once per ring
//! pass, in which every row block visits every lane.
//!
//! A lane has a separate view for each pass that it is working on, so that every update is attributed to the
//! right pass. The view of pass k starts from the tables as merged when the lane begins that pass. The lane's
//! update is the view's difference from that start. Once all lanes have finished the pass, their updates are
//! summed along the lane tree.
//!
//! In lockstep, all passes before k are merged by then. If lanes may run a pass ahead, pass k − 1 may still
//! be unmerged, and the lane's own updates from it are added to the start.

use crate::Result;
use crate::codec::update::AfterExtraction;
use crate::codec::{Entry, Part, sum_subtrees};
use crate::placement::Placement;
use crate::strategy::{Lanes, Report};
use crate::table::{Axis, Geometry, Params, Storage};
use dunlin_comm::Message;
use dunlin_comm::collective::{Node, TreeReducer};
use dunlin_params::arithmetic::add_changes;
use std::collections::BTreeMap;
use std::ops::Range;

/// A lane's copy of one merged table during a pass.
#[derive(Clone, Debug)]
struct TableCopy {
    values: Storage,
    base: Storage,
    touched: Vec<u8>,
}

/// A lane's copy of all merged tables during a pass.
#[derive(Clone, Debug)]
struct View {
    tables: Vec<TableCopy>,
    /// Number of passes that were merged when the view was created.
    merged_passes: u64,
}

/// The merged tables on one worker.
#[derive(Debug)]
pub(in crate::strategy) struct MergedTables {
    pub(in crate::strategy) tables: Vec<usize>,
    /// Number of merged passes.
    pub(in crate::strategy) passes: u64,
    /// Number of passes, 0 or 1, that a lane may run ahead of the merged passes.
    pub(in crate::strategy) max_lookahead: u64,
    /// Number of passes by which received updates may be ahead of the merged passes.
    max_update_lead: u64,
    placement: Placement,
    hosted: Range<usize>,
    /// Views by lane and pass, kept until the pass is merged.
    views: BTreeMap<(usize, u64), View>,
    /// Updates of hosted lanes, by pass.
    updates: BTreeMap<u64, Vec<(Node, Part)>>,
    /// Received updates of all lanes, as (pass, lanes, update).
    pub(in crate::strategy) received_updates: Vec<(u64, Node, Part)>,
    /// In a replay: snapshots of the tables for the most recent passes, keyed by the number of merged passes.
    history: Option<BTreeMap<u64, Vec<Storage>>>,
}

impl MergedTables {
    /// Creates the state for a run that has completed `passes` passes and whose lanes may run `max_lookahead`
    /// passes ahead. If `is_replay` is true, earlier versions of the tables are kept.
    pub(in crate::strategy) fn new(
        params: &Params,
        lanes: &Lanes,
        (passes, max_lookahead): (u64, u64),
        is_replay: bool,
    ) -> MergedTables {
        let is_merged = |table: &usize| params.replicas[*table].spec.axis == Axis::Whole;
        let mut merged = MergedTables {
            tables: (0..params.replicas.len()).filter(is_merged).collect(),
            passes,
            max_lookahead,
            max_update_lead: 2 * max_lookahead,
            placement: lanes.hosting.clone(),
            hosted: lanes.hosted.clone(),
            views: BTreeMap::new(),
            updates: BTreeMap::new(),
            received_updates: Vec::new(),
            history: is_replay.then(BTreeMap::new),
        };
        merged.record_history(params);
        merged
    }

    fn record_history(&mut self, params: &Params) {
        let Some(history) = &mut self.history else { return };
        let tables = self.tables.iter().map(|table| params.replicas[*table].values.clone());
        history.insert(self.passes, tables.collect());
        history.retain(|passes, _| passes + 2 >= self.passes);
    }

    /// Returns whether the merged tables allow a lane to work on `pass`.
    pub(in crate::strategy) fn allows_pass(&self, pass: u64) -> bool {
        self.has_merged_before(pass.saturating_sub(self.max_lookahead))
    }

    /// Returns whether all passes before `pass` are merged.
    pub(in crate::strategy) fn has_merged_before(&self, pass: u64) -> bool {
        self.tables.is_empty() || self.passes >= pass
    }

    /// Describes the wait for the next merge.
    pub(in crate::strategy) fn describe_wait(&self) -> String {
        format!("the end of pass {} on all lanes", self.passes)
    }

    /// Creates the view of `lane` in `pass` unless it exists, from the tables after `replayed_passes` passes
    /// or else the current ones. Returns the number of passes that were merged when the view was created.
    pub(in crate::strategy) fn open_view(
        &mut self,
        params: &Params,
        lane: usize,
        pass: u64,
        replayed_passes: Option<u64>,
    ) -> u64 {
        if self.tables.is_empty() {
            return 0;
        }
        if let Some(view) = self.views.get(&(lane, pass)) {
            return view.merged_passes;
        }
        let merged_passes = replayed_passes.unwrap_or(self.passes);
        let snapshot = self.history.as_ref().and_then(|history| history.get(&merged_passes));
        let previous_view = pass.checked_sub(1).filter(|previous_pass| merged_passes <= *previous_pass);
        let previous_view = previous_view.and_then(|previous_pass| self.views.get(&(lane, previous_pass)));
        let initial_copy = |(index, table): (usize, &usize)| {
            let replica = &params.replicas[*table];
            let mut values = snapshot.map_or(&replica.values, |snapshot| &snapshot[index]).clone();
            if let Some(previous_view) = previous_view {
                let view = &previous_view.tables[index];
                add_changes(&mut values, &view.values, &view.base, &view.touched, replica.spec.stride());
            }
            TableCopy { base: values.clone(), values, touched: vec![0; replica.spec.rows] }
        };
        let tables = self.tables.iter().enumerate().map(initial_copy).collect();
        self.views.insert((lane, pass), View { tables, merged_passes });
        merged_passes
    }

    /// Swaps the view of `lane` in `pass` into or out of the tables.
    pub(in crate::strategy) fn swap_view(&mut self, params: &mut Params, lane: usize, pass: u64) {
        if let Some(view) = self.views.get_mut(&(lane, pass)) {
            swap(view, &self.tables, params);
        }
    }

    /// Records that `lane` has finished `pass`. Once all hosted lanes have, returns their updates for all
    /// workers.
    pub(in crate::strategy) fn end_pass(
        &mut self,
        params: &mut Params,
        geometry: &[Geometry],
        lane: usize,
        pass: u64,
    ) -> Vec<(Node, Part)> {
        if self.tables.is_empty() {
            return Vec::new();
        }
        // Work on a copy, because the next pass's view may start from this one.
        let mut view = self.views.get(&(lane, pass)).cloned();
        view.iter_mut().for_each(|view| swap(view, &self.tables, params));
        let part = params.take_updates(geometry, 1, AfterExtraction::Restore, &mut Vec::new()).pop();
        view.iter_mut().for_each(|view| swap(view, &self.tables, params));
        let updates = self.updates.entry(pass).or_default();
        updates.push((Node::leaf(lane), part.unwrap_or_default()));
        if updates.len() < self.hosted.len() {
            return Vec::new();
        }
        let mut updates = self.updates.remove(&pass).unwrap_or_default();
        updates.sort_by_key(|(node, _)| node.start);
        let parts = sum_subtrees(updates, self.placement.lanes(), geometry, &mut Vec::new());
        self.received_updates.extend(parts.iter().map(|(lanes, part)| (pass, *lanes, part.clone())));
        parts
    }

    /// Stores the updates of another worker's `lanes` in `pass`.
    ///
    /// # Errors
    /// Returns [`dunlin_comm::Error::BadMessage`] if the message is impossible in this run.
    pub(in crate::strategy) fn handle_updates(
        &mut self,
        message: &mut Message,
        (pass, lanes): (u64, Node),
        entries: Vec<Entry>,
        geometry: &[Geometry],
    ) -> Result<()> {
        let is_new = !self
            .received_updates
            .iter()
            .any(|(other_pass, other, _)| (*other_pass, *other) == (pass, lanes));
        let is_current = pass.checked_sub(self.passes).is_some_and(|ahead| ahead <= self.max_update_lead);
        if !is_current || !is_new || !self.nodes_of(message.from).contains(&lanes) {
            let Node { start, end } = lanes;
            let description = format!("unexpected updates of lanes {start}..{end} in pass {pass}");
            return Err(message.bad(description).into());
        }
        if let Some(entry) = entries.iter().find(|entry| !self.tables.contains(&usize::from(entry.table))) {
            return Err(message.bad(format!("updates of table {}, which is not merged", entry.table)).into());
        }
        let part = Part::received(message, entries, geometry)?;
        self.received_updates.push((pass, lanes, part));
        Ok(())
    }

    /// Returns the subtrees of lanes whose updates `worker` sends; empty for this worker.
    fn nodes_of(&self, worker: usize) -> Vec<Node> {
        let mut reducer = TreeReducer::new(self.placement.lanes());
        let lanes = self.placement.lanes_of(worker);
        if lanes != self.hosted {
            lanes.for_each(|lane| reducer.push(Node::leaf(lane), (), |_: &mut (), ()| {}));
        }
        reducer.into_parts().into_iter().map(|(node, ())| node).collect()
    }

    /// Merges, in order, every pass for which the updates of all lanes have arrived.
    pub(in crate::strategy) fn merge(
        &mut self,
        params: &mut Params,
        geometry: &[Geometry],
        report: &mut Report,
    ) {
        while !self.tables.is_empty() {
            let pass = self.passes;
            let updates = self.received_updates.iter().filter(|(other, ..)| *other == pass);
            let lanes: usize = updates.map(|(_, lanes, _)| (lanes.end - lanes.start) as usize).sum();
            if lanes < self.placement.lanes() {
                return;
            }
            let updates = self.received_updates.extract_if(.., |(other, ..)| *other == pass);
            let mut parts: Vec<(Node, Part)> = updates.map(|(_, lanes, part)| (lanes, part)).collect();
            parts.sort_by_key(|(node, _)| node.start);
            params.add(&parts, geometry);
            self.record_merge_errors(params, report);
            self.passes += 1;
            // A replay may merge a pass before creating a view that originally did not include it.
            let retained_passes = if self.history.is_some() { 2 } else { 0 };
            self.views.retain(|(_, pass), _| *pass + retained_passes >= self.passes);
            self.record_history(params);
        }
    }

    /// Records the relative distance between each lane's view and the merged result.
    fn record_merge_errors(&self, params: &Params, report: &mut Report) {
        let views = self.views.iter().filter(|((_, pass), _)| *pass == self.passes);
        for (view, table) in views.flat_map(|(_, view)| view.tables.iter().zip(&self.tables)) {
            let replica = &params.replicas[*table];
            let Some([distance, norm]) = view.values.distance(&replica.values) else { continue };
            let error = report.merge_error.entry(replica.spec.name.clone()).or_default();
            *error = (error.0 + distance / norm.max(f64::MIN_POSITIVE), error.1 + 1);
        }
    }
}

fn swap(view: &mut View, tables: &[usize], params: &mut Params) {
    for (view, table) in view.tables.iter_mut().zip(tables) {
        let replica = &mut params.replicas[*table];
        std::mem::swap(&mut replica.values, &mut view.values);
        std::mem::swap(&mut replica.base, &mut view.base);
        std::mem::swap(&mut replica.touched, &mut view.touched);
    }
}
