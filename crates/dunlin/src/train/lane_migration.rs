//! Lane migration: at a synchronization point, lanes move from slow workers to faster ones.
//!
//! Migration does not change the trained model. A lane consists of its data blocks, their local states and
//! its rows of per-lane tables, and all of these move with it. Its random streams depend only on seed, block
//! and epoch, and its position in the rotation ring and in the reduction tree depends only on its lane index.
//! Nothing is in flight at a synchronization point: all lanes have completed the same clock, the clock
//! determines where each row block is, and the tables that do not rotate are identical on all workers.
//! Migration is therefore like resuming from a checkpoint, but without the disk. The old owner sends the
//! lane's checkpoint state and data, and all workers rebuild the strategy from the tables, the clock and the
//! new placement.
//!
//! ```text
//! rank 0 ── new placement ──▶ all
//! old owner ── State, Train, HeldOut, Visits ..., End ──▶ new owner          for every lane that moves
//! ```
//! The transfers cannot deadlock. Without a memory limit, a worker sends all outgoing lanes before it waits.
//! With `--memory`, a sender waits for its receiver, but all workers process their transfers in lane order,
//! so the first outstanding transfer can always proceed. Only a few chunks of a lane are then in memory at
//! once; incoming blocks go to a per-lane file that is deleted when the lane leaves. A worker failure during
//! migration is reported like any other.

mod transfer;

use super::lane::Lane;
use super::load_balancer::{LaneLoad, LoadBalancer, Rebalance};
use super::state::TrainingState;
use super::strategy_factory::install_strategy;
use super::{Observer, Source, block_cache};
use crate::Result;
use crate::checkpoint::Position;
use crate::model::DynAlgorithm;
use crate::placement::Placement;
use crate::run::Run;
use crate::run::event::Event;
use crate::strategy::{GatherTarget, Lanes, Report};
use crate::table::{Axis, Storage};
use crate::util::humanize::format_bytes;
use std::collections::BTreeMap;
use transfer::{receive_lane, send_lane};

/// Maximum number of lanes for which migration is enabled under a memory limit. Each lane needs its own file,
/// and a process can open only a few hundred.
const MAX_LANE_FILES: usize = 256;

/// Returns whether lanes of `run` may migrate, which requires rotation and more lanes than workers.
pub(super) fn may_migrate(run: &Run) -> bool {
    let fits_file_limit = !run.has_memory_limit() || run.lanes <= MAX_LANE_FILES;
    run.rehost && run.rotates() && run.workers > 1 && run.lanes > run.workers && fits_file_limit
}

/// A worker's migration state: the decision when to migrate, and what must survive a migration.
pub(super) struct Migrator<'a> {
    run: &'a Run,
    /// Used on rank 0 only.
    load_balancer: LoadBalancer,
    /// The number of cells (column ranges) per training block and per held-out block, which incoming lanes
    /// must match.
    cells: (usize, usize),
    /// Statistics of the strategies that earlier migrations replaced.
    earlier_report: Report,
}

impl<'a> Migrator<'a> {
    /// Creates the state of a worker with `lanes`. Its load balancer respects the memory limit of `run`.
    pub(super) fn new(
        algorithm: &dyn DynAlgorithm,
        run: &'a Run,
        source: &Source,
        lanes: &[Lane],
    ) -> Migrator<'a> {
        let load_balancer = if run.has_memory_limit() {
            LoadBalancer::with_max_lanes(source.memory_inputs(algorithm, run).max_lanes(run))
        } else {
            LoadBalancer::default()
        };
        let cells = lanes.first().map_or((1, 1), |lane| (lane.cells, lane.held_out_cells));
        Migrator { run, load_balancer, cells, earlier_report: Report::default() }
    }

    /// Returns whether lanes may migrate at `position`, which must be the end of any epoch but the last.
    pub(super) fn is_allowed_at(&self, position: Position) -> bool {
        may_migrate(self.run) && position.clock == 0 && position.epochs < self.run.stop.epochs
    }

    /// Returns a new placement if lanes should migrate. `loads` holds the load of each lane, grouped by
    /// worker. Called on rank 0.
    pub(super) fn rebalance(
        &mut self,
        loads: &[Vec<LaneLoad>],
        placement: &Placement,
        observer: &mut dyn Observer,
    ) -> Option<Rebalance> {
        let rebalance = self.load_balancer.rebalance(loads, placement);
        let budget = format_bytes(self.run.memory.unwrap_or(0) as f64);
        if let Some(text) = self.load_balancer.take_warning(&budget) {
            observer.event(&Event::Warning { text });
        }
        rebalance
    }

    /// Returns the load of each hosted lane, or an empty list if lanes cannot migrate now.
    pub(super) fn lane_loads(&self, state: &TrainingState) -> Vec<LaneLoad> {
        match self.is_allowed_at(state.position) {
            true => state.lanes.iter().map(|lane| lane.load).collect(),
            false => Vec::new(),
        }
    }

    /// Migrates lanes to the placement in `rebalance`.
    ///
    /// # Blocking
    /// Waits for the senders of incoming lanes and, under a memory limit, for the receivers of outgoing
    /// lanes.
    ///
    /// # Errors
    /// Returns an error naming the lane on a worker failure or timeout, [`dunlin_comm::Error::BadMessage`]
    /// for invalid lane data, or [`crate::Error::Io`] if a scratch file cannot be written.
    pub(super) fn migrate(&mut self, state: &mut TrainingState, rebalance: Rebalance) -> Result<()> {
        let (start, rank, old) = (state.comm.now(), state.comm.rank(), state.clocks.hosting.clone());
        let Some(new) = Placement::from_boundaries(rebalance.boundaries.clone(), old.lanes(), old.workers())
        else {
            let description =
                format!("invalid lane boundaries {:?} for {} workers", rebalance.boundaries, old.workers());
            return Err(dunlin_comm::Error::BadMessage { from: 0, what: description }.into());
        };
        let clock = state.slowest_clock();
        state.strategy.assemble(state.comm, &mut state.params, clock, GatherTarget::Everywhere)?;
        self.earlier_report.merge(state.strategy.report());
        self.move_lanes(state, &old, &new)?;
        state.clocks = Lanes::new(new, rank, clock);
        install_strategy(state)?;
        state.comm.barrier()?;
        let seconds = state.comm.now().since(start).as_secs_f64();
        state.position.seconds += seconds;
        if rank == 0 {
            let (lanes, previous_lanes) = (old.lanes(), old.lanes_of(rebalance.worker).len());
            let (epochs, Rebalance { boundaries, worker, slowdown }) = (state.position.epochs, rebalance);
            state.observer.event(&Event::Rehosted {
                epochs,
                worker,
                slower: slowdown,
                had: previous_lanes,
                lanes,
                cuts: boundaries,
                seconds,
            });
        }
        Ok(())
    }

    /// Sends the lanes that leave this worker and receives those that arrive.
    fn move_lanes(&self, state: &mut TrainingState, old: &Placement, new: &Placement) -> Result<()> {
        let (rank, has_memory_limit) = (state.comm.rank(), state.run.has_memory_limit());
        let indexed = std::mem::take(&mut state.lanes).into_iter().map(|lane| (lane.number, lane));
        let mut lanes: BTreeMap<usize, Lane> = indexed.collect();
        lanes
            .keys()
            .filter(|lane| new.owner(**lane) == rank)
            .for_each(|lane| stash_partitioned_rows(state, *lane));
        for [number, from, to] in transfers_of(old, new, rank, has_memory_limit) {
            if let Some(lane) = lanes.remove(&number) {
                state.comm.set_status(&format!("lane {number}, which was migrating to rank {to}"));
                send_lane(state, lane, to)?;
            } else {
                let description =
                    format!("no data yet for lane {number}, which was migrating from rank {from}");
                state.comm.set_status(&description);
                lanes.insert(number, receive_lane(state, number, from, self.cells)?);
            }
        }
        state.lanes = lanes.into_values().collect();
        state.lanes.iter_mut().for_each(|lane| lane.load = LaneLoad::default());
        let blocks = state.lanes.iter_mut().flat_map(|lane| [&mut lane.blocks, &mut lane.held_out]);
        block_cache::merge_caches(&mut blocks.collect::<Vec<_>>());
        if has_memory_limit {
            release_departed_rows(state);
        }
        Ok(())
    }

    /// Returns the statistics of the `current` strategy plus those of the strategies before it.
    pub(super) fn total_report(&self, current: &Report) -> Report {
        let mut report = current.clone();
        report.merge(&self.earlier_report);
        report
    }
}

/// Returns the `[lane, from, to]` transfers that involve `rank`, in the order in which it processes them.
fn transfers_of(old: &Placement, new: &Placement, rank: usize, has_memory_limit: bool) -> Vec<[usize; 3]> {
    let all = (0..old.lanes()).map(|lane| [lane, old.owner(lane), new.owner(lane)]);
    let mut transfers: Vec<_> =
        all.filter(|[_, from, to]| from != to && (*from == rank || *to == rank)).collect();
    if !has_memory_limit {
        transfers.sort_by_key(|[_, from, _]| *from != rank);
    }
    transfers
}

/// Stashes the lane's rows of partitioned tables for the rebuilt strategy.
fn stash_partitioned_rows(state: &mut TrainingState, lane: usize) {
    for (table, first, bytes) in state.strategy.keep(lane).rows {
        state.restored.rows.insert((table, first), bytes.to_vec());
    }
}

/// Frees the memory of rows whose lanes have left.
fn release_departed_rows(state: &mut TrainingState) {
    for replica in state.params.replicas.iter_mut().filter(|replica| replica.spec.axis == Axis::Example) {
        let (bytes, row_bytes) = (replica.values.bytes().len(), replica.spec.bytes_per_row());
        let element = replica.spec.element;
        let mut retained = Storage::zeroed(element, bytes / element.bytes());
        for rows in state.lanes.iter().map(|lane| lane.rows.clone()) {
            let range = rows.start * row_bytes..rows.end * row_bytes;
            retained.bytes_mut()[range].copy_from_slice(replica.row_bytes(rows));
        }
        replica.values = retained;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates workers that process their transfers in order and block on each peer.
    #[test]
    fn transfer_order_cannot_deadlock() {
        for seed in 0..500 {
            let mut rng = crate::rng::stream(seed, "moves", &[]);
            let workers = 2 + rng.below(5);
            let lanes = workers + rng.below(12);
            let mut random_placement = || {
                let mut all: Vec<usize> = (1..lanes).collect();
                rng.shuffle(&mut all);
                all.truncate(workers - 1);
                all.extend([0, lanes]);
                all.sort_unstable();
                Placement::from_boundaries(all, lanes, workers).unwrap()
            };
            let (old, new) = (random_placement(), random_placement());
            let mut pending: Vec<_> = (0..workers).map(|rank| transfers_of(&old, &new, rank, true)).collect();
            let moving = (0..lanes).filter(|lane| old.owner(*lane) != new.owner(*lane)).count();
            assert_eq!(pending.iter().map(Vec::len).sum::<usize>(), 2 * moving, "seed {seed}");
            for _ in 0..moving {
                let ready = (0..workers).find_map(|rank| {
                    let [lane, from, to] = *pending[rank].first()?;
                    (pending[from].first() == pending[to].first()).then_some([lane, from, to])
                });
                let Some([_, from, to]) = ready else { panic!("seed {seed}: deadlock, {pending:?}") };
                pending[from].remove(0);
                pending[to].remove(0);
            }
        }
    }
}
