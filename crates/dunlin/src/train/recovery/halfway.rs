//! Lanes that have parameters for themselves, in the middle of a run that was broken off, and how they go on.
//!
//! All tell what lanes they have and how far these are; with that all decide alike. A lane that nobody has any more takes the state of another.
//! Under a strategy that keeps lanes in step they all go on with the step after that of the furthest. Under `allreduce` that one has heard of all
//! others, so that nothing at all is lost if they take its state, and the bits are those of an undisturbed run. Where lanes average parameters now and
//! then, those that have been at as many meetings keep their own.

use crate::checkpoint::{LaneState, Position};
use crate::placement::Hosting;
use crate::run::Run;
use crate::run::best_model::Best;
use crate::strategy::{Stage, StrategySpec};
use crate::train::Worker;
use crate::train::early_stopping::Kept;
use crate::train::lane::Lane;
use crate::util::channel::MOVE;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Message};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a worker knows of a run that was broken off.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Known {
    /// The last synchronisation point that was done with.
    at: Position,
    saved: Position,
    complete: Option<Position>,
    best: Option<Best>,
    /// Whether rank 0 has its tables.
    has_tables: bool,
}

/// The lanes of a worker in the middle of a run.
pub(in crate::train) struct Halfway {
    known: Known,
    /// Rank 0: the tables of the best evaluation, if they are kept.
    best_tables: Option<Arc<Vec<u8>>>,
    /// How far each is, and its state.
    lanes: BTreeMap<usize, (Stage, LaneState)>,
}

impl Halfway {
    /// Clocks of the lane that is furthest.
    pub(super) fn clock(&self) -> Option<u64> {
        self.lanes.values().map(|(stage, _)| stage.clock).max()
    }
}

/// How the lanes of this worker go on.
pub(in crate::train) struct Way {
    known: Known,
    best_tables: Option<Arc<Vec<u8>>>,
    /// Clocks that they all have done.
    pub(in crate::train) clock: u64,
    /// The state of each, and whether it was another's.
    lanes: BTreeMap<usize, (LaneState, bool)>,
}

/// Whose state each lane takes, where lanes are as far as `stages` says; those that are gone are not in there.
fn givers(stages: &BTreeMap<usize, Stage>, lanes: usize, strategy: &StrategySpec) -> Vec<usize> {
    let furthest = stages.values().max();
    let meetings = stages.values().map(|stage| stage.sums).max();
    let is_good = |lane: &usize| {
        stages.get(lane).is_some_and(|stage| match strategy {
            StrategySpec::Replicas(spec) if !spec.keeps_step() => true,
            StrategySpec::Replicas(spec) if spec.repeats() => Some(stage.sums) == meetings,
            _ => Some(stage) == furthest,
        })
    };
    let good: Vec<usize> = (0..lanes).filter(is_good).collect();
    // The next one before it, or the first of all.
    let giver = |lane| good[good.partition_point(|other| *other <= lane).saturating_sub(1)];
    if good.is_empty() { Vec::new() } else { (0..lanes).map(giver).collect() }
}

impl Way {
    /// See [`way_on`](super::way_on).
    pub(super) fn agree(comm: &mut Comm, run: &Run, left: Option<&Halfway>) -> Result<Option<Way>> {
        let stages = |left: &Halfway| left.lanes.iter().map(|(lane, (stage, _))| (*lane, *stage)).collect();
        let own: Option<(Known, Vec<(usize, Stage)>)> =
            left.as_ref().map(|left| (left.known.clone(), stages(left)));
        let mut holders = BTreeMap::new();
        let mut first = None;
        for message in comm.all_gather(Message::new(&own, Buffer::new()))? {
            let Some((known, lanes)) = message.head::<Option<(Known, Vec<(usize, Stage)>)>>()? else {
                continue;
            };
            first = first.or((message.from == 0).then_some(known));
            for (lane, stage) in lanes {
                // One that was away may still have lanes that others have had since.
                let holder = holders.entry(lane).or_insert((message.from, stage));
                *holder = if stage > holder.1 { (message.from, stage) } else { *holder };
            }
        }
        let stages: BTreeMap<usize, Stage> =
            holders.iter().map(|(lane, (_, stage))| (*lane, *stage)).collect();
        let givers = givers(&stages, run.lanes, &run.strategy);
        let (Some(known), false) = (first, givers.is_empty()) else { return Ok(None) };
        let (rank, hosting) = (comm.rank(), Hosting::even(run.lanes, run.workers));
        let mut lanes = BTreeMap::new();
        for (lane, giver) in givers.iter().enumerate() {
            let (from, to) = (holders[giver].0, hosting.owner(lane));
            let state = left.as_ref().and_then(|left| left.lanes.get(giver)).filter(|_| from == rank);
            match state {
                Some((_, state)) if to == rank => {
                    lanes.insert(lane, (state.clone(), lane != *giver));
                }
                Some((_, state)) => send(comm, to, state)?,
                None => {}
            }
        }
        for (lane, giver) in givers.iter().enumerate() {
            let from = holders[giver].0;
            if hosting.owner(lane) == rank && from != rank {
                comm.describe(&format!("nothing yet of lane {lane}, which was to come from rank {from}"));
                lanes.insert(lane, (receive(comm, from)?, lane != *giver));
            }
        }
        // What was seen of the data is a lane's own, whatever parameters it takes.
        for (lane, (_, own)) in left.iter().flat_map(|left| &left.lanes) {
            lanes.entry(*lane).and_modify(|(state, _)| state.locals.clone_from(&own.locals));
        }
        let clock = match run.strategy.keeps_step() {
            true => stages.values().map(|stage| stage.clock).max(),
            false => lanes.keys().map(|lane| stages[&givers[*lane]].clock).max(),
        };
        let clock = clock.unwrap_or(0);
        let best_tables = left.and_then(|left| left.best_tables.clone());
        Ok(Some(Way { known, best_tables, clock, lanes }))
    }
}

/// Number by number: they may be larger than a message.
fn send(comm: &mut Comm, to: usize, state: &LaneState) -> Result<()> {
    comm.send(to, MOVE, Message::new(&(&state.locals, state.carries.len()), Buffer::new()))?;
    for (table, bytes) in &state.carries {
        comm.send(to, MOVE, Message::new(table, Buffer::from(&bytes[..])))?;
    }
    Ok(())
}

fn receive(comm: &mut Comm, from: usize) -> Result<LaneState> {
    let what = "a lane that goes on elsewhere";
    let (locals, count): (_, usize) = comm.recv(MOVE, Some(from), what)?.head()?;
    let mut carries = Vec::new();
    for _ in 0..count {
        let message = comm.recv(MOVE, Some(from), what)?;
        carries.push((message.head()?, message.body.bytes().to_vec()));
    }
    Ok(LaneState { locals, rows: Vec::new(), carries })
}

impl Worker<'_> {
    /// Where the lanes here are, if they can go on from there: after their first step, with all that they have for themselves.
    pub(super) fn halfway(&mut self) -> Option<Halfway> {
        let stages = self.strategy.break_off(&mut self.params, &self.clocks)?;
        if stages.iter().any(|stage| stage.clock <= self.rounds) {
            return None;
        }
        let mut at = self.synced;
        at.seconds = self.at.seconds;
        if (at.epochs, at.clock) == (self.at.epochs, self.at.clock) {
            at.seconds += self.comm.now().since(self.running_since).as_secs_f64();
        }
        let states = self.lanes.iter().zip(stages);
        let states = states.map(|(lane, stage)| Some((lane.number, (stage, self.lane_state(lane).ok()?))));
        let lanes = states.collect::<Option<_>>()?;
        let Kept { best, tables: best_tables } = self.kept_then.clone();
        let has_tables = best_tables.is_some();
        let known = Known { at, saved: self.saved, complete: self.complete, best, has_tables };
        Some(Halfway { known, best_tables, lanes })
    }

    /// Goes on as `way` says.
    pub(in crate::train) fn take_way(&mut self, way: Way) -> Result<()> {
        let Known { at, saved, complete, best, has_tables } = way.known;
        (self.at, self.saved, self.complete) = (at, saved, complete);
        // A new rank 0 has nothing to go back to.
        let is_lost = self.run.keeps_best() && self.run.out.is_some() && !has_tables;
        self.kept = Kept { best: best.filter(|_| !is_lost), tables: way.best_tables };
        for (lane, (number, (state, is_copy))) in self.lanes.iter_mut().zip(way.lanes) {
            if lane.number != number {
                return Err(Error::Damaged(format!("lane {number} in the place of lane {}", lane.number)));
            }
            let ids: Vec<u32> = lane.locals_by_block().map(|(block, _)| block).collect();
            for (index, block) in ids.into_iter().enumerate() {
                let there = state.locals.iter().find(|(id, _)| *id == block);
                lane.locals[index] = there.and_then(|(_, bytes)| self.algorithm.unpack(bytes)).flatten();
            }
            self.found_carries.insert(number, state.carries);
            self.renewed.insert(number, is_copy);
        }
        let is_new = |lane: &&Lane| lane.locals.iter().any(Option::is_none);
        let new: Vec<usize> = self.lanes.iter().filter(is_new).map(|lane| lane.number).collect();
        new.into_iter().try_for_each(|lane| self.begin(lane, 0, 0).map(drop))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_that_are_gone_or_behind_take_the_state_of_another() {
        let stage = |clock, has_agreed, sums| Stage { clock, has_agreed, sums };
        let (first, behind) = (stage(9, false, 4), [stage(8, true, 4), stage(9, false, 3)]);
        for behind in behind {
            let stages = BTreeMap::from([(1, first), (2, behind), (4, first)]);
            let givers = |strategy: &str| givers(&stages, 6, &strategy.parse().unwrap());
            assert_eq!(givers("gossip"), [1, 1, 2, 2, 4, 4]);
            assert_eq!(givers("allreduce"), [1, 1, 1, 1, 4, 4]);
            let own = if behind.sums == first.sums { 2 } else { 1 };
            assert_eq!(givers("allreduce:every=8"), [1, 1, own, own, 4, 4], "alone between meetings");
        }
        assert!(givers(&BTreeMap::new(), 6, &StrategySpec::AllReduce).is_empty());
    }
}
