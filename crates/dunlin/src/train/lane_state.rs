//! Serialization of a lane's state, shared by checkpoints, migration and model saving.

use super::lane::Lane;
use crate::Result;
use crate::checkpoint::{FileContents, LaneState};
use crate::data::ScratchFile;
use crate::model::DynAlgorithm;
use crate::placement::share;
use crate::strategy::Strategy;
use crate::table::{Axis, Params};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The approximate limit on a range of per-example rows, which its reader holds beside the table.
const MAX_RANGE_BYTES: usize = 1 << 22;

/// The header of one part of a lane's state. The bytes are passed separately.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Part {
    /// The local state of a block, as serialized by the model.
    Local { block: u32 },
    /// Rows of a per-example or partitioned table, including their padding, starting at row `first`.
    Rows { table: u16, first: u64 },
    /// The lane's quantization residuals for a table, or its replica of that table, including row padding.
    Residuals { table: u16 },
}

/// A callback that receives the parts of a lane in order.
pub(super) type VisitPart<'a> = &'a mut dyn FnMut(Part, &[u8]) -> Result<()>;

/// A callback that receives a table index, the index of the first row, and the bytes of the rows including
/// their padding.
pub(super) type VisitRows<'a> = &'a mut dyn FnMut(u16, u64, &[u8]) -> Result<()>;

/// A serializer of lane state, which is spread over the lane itself, the tables and the strategy.
pub(super) struct LaneSerializer<'a> {
    algorithm: &'a dyn DynAlgorithm,
    params: &'a Params,
    strategy: &'a dyn Strategy,
}

impl<'a> LaneSerializer<'a> {
    pub(super) fn new(
        algorithm: &'a dyn DynAlgorithm,
        params: &'a Params,
        strategy: &'a dyn Strategy,
    ) -> LaneSerializer<'a> {
        LaneSerializer { algorithm, params, strategy }
    }

    /// Returns the checkpoint file of `lane`. With a `spill_file`, the state of its blocks is not copied in memory.
    pub(super) fn file_contents(
        &self,
        lane: &Lane,
        spill_file: Option<&Arc<ScratchFile>>,
    ) -> Result<FileContents<'a>> {
        let encode = |local| match spill_file {
            Some(file) => FileContents::spilled(file, |out| self.algorithm.write_local(local, out)),
            None => self.algorithm.serialize_local(local).map(FileContents::from),
        };
        let locals = lane.locals_by_block().map(|(block, local)| Ok((block, encode(local)?)));
        let lane_tables = self.strategy.keep(lane.number).carries;
        FileContents::of_lane(locals.collect::<Result<_>>()?, self.rows(lane), lane_tables)
    }

    /// Returns a copy of the state of `lane`.
    pub(super) fn lane_state(&self, lane: &Lane) -> Result<LaneState> {
        let mut state = LaneState { locals: Vec::new(), rows: Vec::new(), carries: Vec::new() };
        self.visit_parts(lane, &mut |part, bytes| {
            let bytes = bytes.to_vec();
            match part {
                Part::Local { block } => state.locals.push((block, bytes)),
                Part::Rows { table, first } => state.rows.push((table, first, bytes)),
                Part::Residuals { table } => state.carries.push((table, bytes)),
            }
            Ok(())
        })?;
        Ok(state)
    }

    /// Visits all parts of the lane's state.
    pub(super) fn visit_parts(&self, lane: &Lane, visit: VisitPart) -> Result<()> {
        for (block, local) in lane.locals_by_block() {
            visit(Part::Local { block }, &self.algorithm.serialize_local(local)?)?;
        }
        self.visit_rows(lane, &mut |table, first, bytes| visit(Part::Rows { table, first }, bytes))?;
        let mut residuals = self.strategy.keep(lane.number).carries.into_iter();
        residuals.try_for_each(|(table, bytes)| visit(Part::Residuals { table }, bytes))
    }

    /// Visits only the lane's table rows, which are its share of the model.
    pub(super) fn visit_rows(&self, lane: &Lane, visit: VisitRows) -> Result<()> {
        self.rows(lane).into_iter().try_for_each(|(table, first, bytes)| visit(table, first, bytes))
    }

    /// Visits the lane's rows of tables with one row per training example.
    pub(super) fn visit_example_rows(&self, lane: &Lane, visit: VisitRows) -> Result<()> {
        self.example_rows(lane).into_iter().try_for_each(|(table, first, bytes)| visit(table, first, bytes))
    }

    /// Returns the lane's rows of per-example and partitioned tables.
    fn rows(&self, lane: &Lane) -> Vec<(u16, u64, &'a [u8])> {
        let partitioned = self.strategy.keep(lane.number).rows.into_iter();
        let mut rows = self.example_rows(lane);
        rows.extend(partitioned.map(|(table, first, bytes)| (table as u16, first as u64, bytes)));
        rows
    }

    /// Returns the lane's rows of per-example tables. They are divided into ranges that are about as small as a
    /// block, and no larger than [`MAX_RANGE_BYTES`].
    fn example_rows(&self, lane: &Lane) -> Vec<(u16, u64, &'a [u8])> {
        let mut ranges = Vec::new();
        for (table, replica) in self.params.replicas.iter().enumerate() {
            if replica.spec.axis != Axis::Example {
                continue;
            }
            let parts =
                lane.locals.len().max(1 + lane.rows.len() * replica.spec.bytes_per_row() / MAX_RANGE_BYTES);
            for part in
                (0..parts).map(|part| share(lane.rows.len(), parts, part)).filter(|part| !part.is_empty())
            {
                let rows = lane.rows.start + part.start..lane.rows.start + part.end;
                ranges.push((table as u16, rows.start as u64, replica.row_bytes(rows)));
            }
        }
        ranges
    }
}
