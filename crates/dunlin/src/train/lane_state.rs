//! What a lane is made of beside its data: told once, for checkpoints, for lanes that move, and for the model that is saved.

use super::Worker;
use super::lane::Lane;
use crate::Result;
use crate::checkpoint::LaneState;
use crate::model::Learner;
use crate::placement::share;
use crate::strategy::Strategy;
use crate::table::{Axis, Params};
use serde::{Deserialize, Serialize};

/// A part of a lane's state; the numbers come beside it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Part {
    /// The local state of a block, as the model packs it.
    Local { block: u32 },
    /// Rows of a table that is nowhere whole, on the example axis or spread, from this one on, with padding.
    Rows { table: u16, first: u64 },
    /// What rounding has left of the lane's updates of a table, with padding.
    Carry { table: u16 },
}

/// What takes the parts of a lane, one after the other.
pub(super) type Take<'a> = &'a mut dyn FnMut(Part, &[u8]) -> Result<()>;

/// What takes rows of tables that are nowhere whole: table, first row, numbers with padding.
pub(super) type TakeRows<'a> = &'a mut dyn FnMut(u16, u64, &[u8]) -> Result<()>;

/// All places where parts of lanes are.
pub(super) struct Packer<'a> {
    algorithm: &'a dyn Learner,
    params: &'a Params,
    strategy: &'a dyn Strategy,
}

impl<'a> Packer<'a> {
    pub(super) fn new(
        algorithm: &'a dyn Learner,
        params: &'a Params,
        strategy: &'a dyn Strategy,
    ) -> Packer<'a> {
        Packer { algorithm, params, strategy }
    }

    /// Everything.
    pub(super) fn all(&self, lane: &Lane, take: Take) -> Result<()> {
        for (block, local) in lane.locals_by_block() {
            take(Part::Local { block }, &self.algorithm.pack(local)?)?;
        }
        self.rows(lane, &mut |table, first, bytes| take(Part::Rows { table, first }, bytes))?;
        let mut carries = self.strategy.keep(lane.number).carries.into_iter();
        carries.try_for_each(|(table, bytes)| take(Part::Carry { table }, bytes))
    }

    /// The rows alone: what a model has of it.
    pub(super) fn rows(&self, lane: &Lane, take: TakeRows) -> Result<()> {
        self.own_rows(lane, take)?;
        let mut spread = self.strategy.keep(lane.number).rows.into_iter();
        spread.try_for_each(|(table, first, bytes)| take(table as u16, first as u64, bytes))
    }

    /// Those that always stay with the lane. In as many parts as there are blocks: as little at a time as the data.
    pub(super) fn own_rows(&self, lane: &Lane, take: TakeRows) -> Result<()> {
        let parts = lane.locals.len().max(1);
        for (table, replica) in self.params.replicas.iter().enumerate() {
            if replica.spec.axis != Axis::Example {
                continue;
            }
            for part in
                (0..parts).map(|part| share(lane.rows.len(), parts, part)).filter(|part| !part.is_empty())
            {
                let rows = lane.rows.start + part.start..lane.rows.start + part.end;
                take(table as u16, rows.start as u64, replica.row_bytes(rows))?;
            }
        }
        Ok(())
    }
}

impl Worker<'_> {
    pub(super) fn packer(&self) -> Packer<'_> {
        Packer::new(&*self.algorithm, &self.params, &*self.strategy)
    }

    /// The state of `lane`, as a checkpoint has it.
    pub(super) fn lane_state(&self, lane: &Lane) -> Result<LaneState> {
        let mut state = LaneState { locals: Vec::new(), rows: Vec::new(), carries: Vec::new() };
        self.packer().all(lane, &mut |part, bytes| {
            let bytes = bytes.to_vec();
            match part {
                Part::Local { block } => state.locals.push((block, bytes)),
                Part::Rows { table, first } => state.rows.push((table, first, bytes)),
                Part::Carry { table } => state.carries.push((table, bytes)),
            }
            Ok(())
        })?;
        Ok(state)
    }
}
