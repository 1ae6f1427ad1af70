//! Merged tables: tables that do not rotate but that all lanes read and write. They are merged once per lap.
//!
//! A lane has a separate view for each lap that it is working on, so that every update is attributed to the
//! right lap. The view of lap k starts from the tables as merged when the lane begins that lap. The lane's
//! update is the view's difference from that start. Once all lanes have finished the lap, their updates are
//! summed along the lane tree.
//!
//! In lockstep, all laps before k are merged by then. If lanes may run a lap ahead, lap k − 1 may still be
//! unmerged, and the lane's own updates from it are added to the start.

use crate::Result;
use crate::codec::update::Afterwards;
use crate::codec::{Entry, Part, add_neighbours};
use crate::placement::Placement;
use crate::strategy::{Lanes, Report};
use crate::table::{Axis, Geometry, Params, Storage};
use dunlin_comm::Message;
use dunlin_comm::collective::{Node, TreeReducer};
use dunlin_params::arithmetic::add_changes;
use std::collections::BTreeMap;
use std::ops::Range;

/// A lane's copy of one merged table during a lap.
#[derive(Clone, Debug)]
struct TableCopy {
    values: Storage,
    base: Storage,
    touched: Vec<u8>,
}

/// A lane's copy of all merged tables during a lap.
#[derive(Clone, Debug)]
struct View {
    tables: Vec<TableCopy>,
    /// Number of laps that were merged when the view was created.
    merged: u64,
}

/// The merged tables on one worker.
#[derive(Debug)]
pub(in crate::strategy) struct MergedTables {
    pub(in crate::strategy) tables: Vec<usize>,
    /// Number of merged laps.
    pub(in crate::strategy) laps: u64,
    /// Number of laps, 0 or 1, that a lane may run ahead of the merged laps.
    pub(in crate::strategy) ahead: u64,
    /// Number of laps by which received updates may be ahead of the merged laps.
    window: u64,
    placement: Placement,
    hosted: Range<usize>,
    /// Views by lane and lap, kept until the lap is merged.
    views: BTreeMap<(usize, u64), View>,
    /// Updates of hosted lanes, by lap.
    updates: BTreeMap<u64, Vec<(Node, Part)>>,
    /// Received updates of all lanes, as (lap, lanes, update).
    pub(in crate::strategy) arrived: Vec<(u64, Node, Part)>,
    /// In a replay: snapshots of the tables for the most recent laps, keyed by the number of merged laps.
    history: Option<BTreeMap<u64, Vec<Storage>>>,
}

impl MergedTables {
    /// Creates the state for a run that has completed `laps` laps and whose lanes may run `ahead` laps ahead.
    /// If `replays` is true, earlier versions of the tables are kept.
    pub(in crate::strategy) fn new(
        params: &Params,
        lanes: &Lanes,
        (laps, ahead): (u64, u64),
        replays: bool,
    ) -> MergedTables {
        let is_merged = |table: &usize| params.replicas[*table].spec.axis == Axis::Whole;
        let mut merged = MergedTables {
            tables: (0..params.replicas.len()).filter(is_merged).collect(),
            laps,
            ahead,
            window: 2 * ahead,
            placement: lanes.hosting.clone(),
            hosted: lanes.hosted.clone(),
            views: BTreeMap::new(),
            updates: BTreeMap::new(),
            arrived: Vec::new(),
            history: replays.then(BTreeMap::new),
        };
        merged.record_history(params);
        merged
    }

    fn record_history(&mut self, params: &Params) {
        let Some(history) = &mut self.history else { return };
        let tables = self.tables.iter().map(|table| params.replicas[*table].values.clone());
        history.insert(self.laps, tables.collect());
        history.retain(|laps, _| laps + 2 >= self.laps);
    }

    /// Returns whether the merged tables allow a lane to work on `lap`.
    pub(in crate::strategy) fn allows(&self, lap: u64) -> bool {
        self.has(lap.saturating_sub(self.ahead))
    }

    /// Returns whether all laps before `lap` are merged.
    pub(in crate::strategy) fn has(&self, lap: u64) -> bool {
        self.tables.is_empty() || self.laps >= lap
    }

    /// Describes the wait for the next merge.
    pub(in crate::strategy) fn describe_wait(&self) -> String {
        format!("the end of lap {} on all lanes", self.laps)
    }

    /// Creates the view of `lane` in `lap` unless it exists, from the tables after `replayed_laps` laps or
    /// else the current ones. Returns the number of laps that were merged when the view was created.
    pub(in crate::strategy) fn open(
        &mut self,
        params: &Params,
        lane: usize,
        lap: u64,
        replayed_laps: Option<u64>,
    ) -> u64 {
        if self.tables.is_empty() {
            return 0;
        }
        if let Some(view) = self.views.get(&(lane, lap)) {
            return view.merged;
        }
        let merged = replayed_laps.unwrap_or(self.laps);
        let snapshot = self.history.as_ref().and_then(|history| history.get(&merged));
        let previous_view = lap.checked_sub(1).filter(|previous_lap| merged <= *previous_lap);
        let previous_view = previous_view.and_then(|previous_lap| self.views.get(&(lane, previous_lap)));
        let start = |(index, table): (usize, &usize)| {
            let replica = &params.replicas[*table];
            let mut values = snapshot.map_or(&replica.values, |snapshot| &snapshot[index]).clone();
            if let Some(previous_view) = previous_view {
                let view = &previous_view.tables[index];
                add_changes(&mut values, &view.values, &view.base, &view.touched, replica.spec.stride());
            }
            TableCopy { base: values.clone(), values, touched: vec![0; replica.spec.rows] }
        };
        let tables = self.tables.iter().enumerate().map(start).collect();
        self.views.insert((lane, lap), View { tables, merged });
        merged
    }

    /// Swaps the view of `lane` in `lap` into or out of the tables.
    pub(in crate::strategy) fn swap(&mut self, params: &mut Params, lane: usize, lap: u64) {
        if let Some(view) = self.views.get_mut(&(lane, lap)) {
            swap(view, &self.tables, params);
        }
    }

    /// Records that `lane` has finished `lap`. Once all hosted lanes have, returns their updates for all
    /// workers.
    pub(in crate::strategy) fn end_lap(
        &mut self,
        params: &mut Params,
        geometry: &[Geometry],
        lane: usize,
        lap: u64,
    ) -> Vec<(Node, Part)> {
        if self.tables.is_empty() {
            return Vec::new();
        }
        // Work on a copy, because the next lap's view may start from this one.
        let mut view = self.views.get(&(lane, lap)).cloned();
        view.iter_mut().for_each(|view| swap(view, &self.tables, params));
        let part = params.take_updates(geometry, 1, Afterwards::Restore, &mut Vec::new()).pop();
        view.iter_mut().for_each(|view| swap(view, &self.tables, params));
        let updates = self.updates.entry(lap).or_default();
        updates.push((Node::leaf(lane), part.unwrap_or_default()));
        if updates.len() < self.hosted.len() {
            return Vec::new();
        }
        let mut updates = self.updates.remove(&lap).unwrap_or_default();
        updates.sort_by_key(|(node, _)| node.start);
        let parts = add_neighbours(updates, self.placement.lanes(), geometry, &mut Vec::new());
        self.arrived.extend(parts.iter().map(|(lanes, part)| (lap, *lanes, part.clone())));
        parts
    }

    /// Stores the updates of another worker's `lanes` in `lap`.
    ///
    /// # Errors
    /// Returns [`dunlin_comm::Error::BadMessage`] if the message is impossible in this run.
    pub(in crate::strategy) fn handle_updates(
        &mut self,
        message: &mut Message,
        (lap, lanes): (u64, Node),
        entries: Vec<Entry>,
        geometry: &[Geometry],
    ) -> Result<()> {
        let is_new = !self.arrived.iter().any(|(other_lap, other, _)| (*other_lap, *other) == (lap, lanes));
        let is_current = lap.checked_sub(self.laps).is_some_and(|ahead| ahead <= self.window);
        if !is_current || !is_new || !self.nodes_of(message.from).contains(&lanes) {
            let Node { start, end } = lanes;
            let what = format!("unexpected updates of lanes {start}..{end} in lap {lap}");
            return Err(message.bad(what).into());
        }
        if let Some(entry) = entries.iter().find(|entry| !self.tables.contains(&usize::from(entry.table))) {
            return Err(message.bad(format!("updates of table {}, which is not merged", entry.table)).into());
        }
        let part = Part::received(message, entries, geometry)?;
        self.arrived.push((lap, lanes, part));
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

    /// Merges, in order, every lap for which the updates of all lanes have arrived.
    pub(in crate::strategy) fn merge(
        &mut self,
        params: &mut Params,
        geometry: &[Geometry],
        report: &mut Report,
    ) {
        while !self.tables.is_empty() {
            let lap = self.laps;
            let updates = self.arrived.iter().filter(|(other, ..)| *other == lap);
            let lanes: usize = updates.map(|(_, lanes, _)| (lanes.end - lanes.start) as usize).sum();
            if lanes < self.placement.lanes() {
                return;
            }
            let updates = self.arrived.extract_if(.., |(other, ..)| *other == lap);
            let mut parts: Vec<(Node, Part)> = updates.map(|(_, lanes, part)| (lanes, part)).collect();
            parts.sort_by_key(|(node, _)| node.start);
            params.add(&parts, geometry);
            self.record_merge_errors(params, report);
            self.laps += 1;
            // A replay may merge a lap before creating a view that originally did not include it.
            let retained_laps = if self.history.is_some() { 2 } else { 0 };
            self.views.retain(|(_, lap), _| *lap + retained_laps >= self.laps);
            self.record_history(params);
        }
    }

    /// Records the relative distance between each lane's view and the merged result.
    fn record_merge_errors(&self, params: &Params, report: &mut Report) {
        let views = self.views.iter().filter(|((_, lap), _)| *lap == self.laps);
        for (view, table) in views.flat_map(|(_, view)| view.tables.iter().zip(&self.tables)) {
            let replica = &params.replicas[*table];
            let Some([distance, size]) = view.values.distance(&replica.values) else { continue };
            let error = report.merge_error.entry(replica.spec.name.clone()).or_default();
            *error = (error.0 + distance / size.max(f64::MIN_POSITIVE), error.1 + 1);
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
