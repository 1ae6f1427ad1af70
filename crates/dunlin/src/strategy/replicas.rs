//! The adapter between the training loop and the [`replica`](crate::replica) algorithms, under which every
//! lane has its own copy of all tables.
//!
//! A worker advances all of its lanes in step: each lane computes the gradient of its batch, the gradients
//! are synchronized, each lane applies its optimizer, and the parameters are synchronized. The tables of the
//! active lane are swapped into the model's [`Params`] while the others are stored here. At a synchronization
//! point the model sees the mean over all lanes, which is evaluated and saved. Training then continues from
//! each lane's own replica.
//!
//! Neural networks use replicas even under `allreduce`, where all are identical, because no base copy is then
//! needed to compute updates.

mod backup;
mod progress;

use super::{GatherTarget, LaneProgress, Lanes, Report, Strategy, StrategyState, Task};
use crate::algorithm::Replicated;
use crate::codec::quantization::Format;
use crate::placement::Placement;
use crate::replica::overlap::OverlappedReduce;
use crate::replica::{LaneGroup, Mailbox, Replica, ReplicaSync, drain};
use crate::table::{Element, Params, Storage, Type};
use crate::util::stats::REPLICAS;
use crate::{Error, Result, Sums};
use backup::Backup;
use dunlin_comm::collective::{Node, Op, TreeReducer};
use dunlin_comm::{Buffer, Comm};
use dunlin_params::arithmetic::{add_f64, all_reduce_f64, narrow, widen};
use progress::{StragglerTracker, announce};

/// The replica and state of one lane.
#[derive(Debug, Default)]
struct LaneReplica {
    /// All tables; empty while they are swapped into the model.
    tables: Vec<Storage>,
    /// State of the synchronization algorithm.
    sync_state: Vec<f32>,
    /// The sums of the lane's last clock.
    sums: Option<Sums>,
}

/// The per-worker state of a replica strategy.
pub struct Replicas {
    sync: Box<dyn ReplicaSync>,
    tables: Replicated,
    /// Unpadded lengths of the parameter and gradient tables.
    widths: [usize; 2],
    placement: Placement,
    hosted: Vec<LaneReplica>,
    /// The first hosted lane.
    first_lane: usize,
    /// The lane whose tables the model sees, or `None` if it sees the mean.
    active: Option<usize>,
    /// Clocks before the first step.
    init_clocks: u64,
    /// Number of lanes that have computed this clock; `stepped_lanes` counts those that have applied their
    /// optimizer.
    computed_lanes: usize,
    stepped_lanes: usize,
    mailbox: Mailbox,
    seed: u64,
    format: Format,
    /// Straggler tracking for asynchronous algorithms.
    stragglers: Option<StragglerTracker>,
    /// Straggler tracking for `allreduce:backup`.
    backup: Option<Backup>,
    /// Whether replicas can differ. If not, a checkpoint needs only one.
    may_differ: bool,
}

impl Replicas {
    /// Creates the strategy, with every lane starting from the tables in `params`.
    pub fn new(
        sync: Box<dyn ReplicaSync>,
        tables: Replicated,
        params: &Params,
        lanes: &Lanes,
        seed: u64,
    ) -> Replicas {
        let start = || params.replicas.iter().map(|replica| replica.values.clone()).collect();
        let hosted =
            lanes.hosted.clone().map(|_| LaneReplica { tables: start(), ..LaneReplica::default() }).collect();
        Replicas {
            sync,
            tables,
            widths: [tables.parameters, tables.gradient].map(|table| params.replicas[table].spec.width),
            placement: lanes.hosting.clone(),
            hosted,
            first_lane: lanes.hosted.start,
            active: None,
            init_clocks: 0,
            computed_lanes: 0,
            stepped_lanes: 0,
            mailbox: Mailbox::default(),
            seed,
            format: Format::F32,
            stragglers: None,
            backup: None,
            may_differ: true,
        }
    }

    /// Sets the number of initialization clocks before the first step.
    #[must_use]
    pub fn with_init_clocks(self, init_clocks: u64) -> Replicas {
        Replicas { init_clocks, ..self }
    }

    /// Sets the wire format of the exchanged values.
    #[must_use]
    pub fn with_format(self, format: Format) -> Replicas {
        Replicas { format, ..self }
    }

    /// Lets a straggler skip its remaining clocks once half of the workers have reached the synchronization
    /// point.
    #[must_use]
    pub fn with_straggler_skipping(self) -> Replicas {
        Replicas { stragglers: Some(StragglerTracker::default()), ..self }
    }

    /// Stops waiting for the `count` slowest workers of each step. They skip the lanes that they have not
    /// started.
    #[must_use]
    pub fn with_backup(self, count: usize) -> Replicas {
        Replicas { backup: Some(Backup::new(self.placement.workers(), count)), ..self }
    }

    /// Sets the mailbox through which replicas exchange messages. It records whether workers share a host.
    #[must_use]
    pub fn with_mailbox(self, mailbox: Mailbox) -> Replicas {
        Replicas { mailbox, ..self }
    }

    /// Declares that all replicas are always identical.
    #[must_use]
    pub fn identical(self) -> Replicas {
        Replicas { may_differ: false, ..self }
    }

    /// Restores one entry of the state that [`Strategy::keep`] returned for the hosted lane at index `index`.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if the entry does not match the tables.
    pub fn restore(&mut self, index: usize, table: u16, bytes: &[u8]) -> Result<()> {
        let mismatch = || {
            Error::Damaged(format!(
                "checkpoint: a lane's replica of table {table} has an unexpected size of {} bytes",
                bytes.len()
            ))
        };
        let lane_replica = self.hosted.get_mut(index).ok_or_else(mismatch)?;
        let tables = lane_replica.tables.len();
        match lane_replica.tables.get_mut(usize::from(table)) {
            Some(storage) if storage.bytes().len() == bytes.len() => {
                storage.bytes_mut().copy_from_slice(bytes)
            }
            None if usize::from(table) == tables => {
                lane_replica.sync_state =
                    bytes.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect();
            }
            _ => return Err(mismatch()),
        }
        Ok(())
    }

    /// Resets the algorithm state of the hosted lane at index `index` after a worker failure, which drops all
    /// messages in flight. `is_copy` is true if the lane adopted the state of another.
    pub fn reset_lane(&mut self, index: usize, is_copy: bool) {
        if let Some(lane_replica) = self.hosted.get_mut(index) {
            self.sync.renew(&mut lane_replica.sync_state, is_copy);
        }
    }

    /// Swaps the tables of the hosted lane at index `index` into `params`.
    fn activate(&mut self, params: &mut Params, index: usize) {
        if self.active == Some(index) {
            return;
        }
        self.deactivate(params);
        for (replica, storage) in params.replicas.iter_mut().zip(&mut self.hosted[index].tables) {
            let empty = Storage::zeroed(replica.spec.element, 0);
            replica.values = std::mem::replace(storage, empty);
        }
        self.active = Some(index);
    }

    /// Swaps the active lane's tables out of `params`.
    fn deactivate(&mut self, params: &mut Params) {
        let Some(index) = self.active.take() else { return };
        for (replica, storage) in params.replicas.iter_mut().zip(&mut self.hosted[index].tables) {
            std::mem::swap(&mut replica.values, storage);
        }
    }

    /// Runs `work` on the replicas of all hosted lanes.
    fn with_replicas<T>(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        work: impl FnOnce(&mut dyn ReplicaSync, &mut LaneGroup, &mut [Replica]) -> Result<T>,
    ) -> Result<T> {
        self.deactivate(params);
        let first_lane = self.first_lane;
        let Replicated { parameters, gradient } = self.tables;
        let mut replicas = Vec::with_capacity(self.hosted.len());
        for (index, lane_replica) in self.hosted.iter_mut().enumerate() {
            let tables = lane_replica.tables.get_disjoint_mut([parameters, gradient]);
            let Ok([Storage::F32(parameters), Storage::F32(gradient)]) = tables else {
                return Err(Error::Usage(
                    "replica strategies need two f32 tables: parameters and gradient".into(),
                ));
            };
            let parameters = &mut parameters.as_mut_slice()[..self.widths[0]];
            let gradient = &mut gradient.as_mut_slice()[..self.widths[1]];
            replicas.push(Replica {
                lane: first_lane + index,
                parameters,
                gradient,
                kept: &mut lane_replica.sync_state,
            });
        }
        let mut group = LaneGroup {
            comm,
            hosting: &self.placement,
            post: &mut self.mailbox,
            seed: self.seed,
            format: self.format,
        };
        work(&mut *self.sync, &mut group, &mut replicas)
    }

    /// Returns the mean of `table` over all lanes. It is bitwise equal to the replicas if they are identical.
    fn mean(&mut self, comm: &mut Comm, table: usize) -> Result<Storage> {
        let mut reducer = TreeReducer::new(self.placement.lanes());
        let mut length = 0;
        for (index, lane_replica) in self.hosted.iter().enumerate() {
            let values = f32::slot(&lane_replica.tables[table]).map_or(&[][..], |array| array.as_slice());
            length = values.len();
            reducer.push(Node::leaf(self.first_lane + index), Buffer::from(&widen(values)[..]), add_f64);
        }
        let lanes = self.placement.lanes();
        let mean = all_reduce_f64(comm, reducer.into_parts(), lanes, length, Op::Mean)?;
        let mean = mean.slice::<f64>(0, length).unwrap_or_default();
        Ok(Storage::from_buffer(Type::F32, Buffer::from(&narrow(mean)[..])))
    }

    /// Records the relative distance of each hosted replica from `mean`.
    fn record_divergence(&mut self, mean: &Storage) {
        for lane_replica in &self.hosted {
            let [distance, norm] =
                lane_replica.tables[self.tables.parameters].distance(mean).unwrap_or_default();
            let error = self.mailbox.report.merge_error.entry(REPLICAS.into()).or_default();
            *error = (error.0 + distance / norm.max(f64::MIN_POSITIVE), error.1 + 1);
        }
    }
}

impl Strategy for Replicas {
    fn next(&mut self, comm: &mut Comm, params: &mut Params, lanes: &Lanes, until: u64) -> Result<Task> {
        let Some((lane, clock)) = lanes.slowest() else { return Ok(Task::Reached) };
        if self.computed_lanes == self.hosted.len() {
            let step = clock.checked_sub(self.init_clocks + 1);
            if let (0, Some(step)) = (self.stepped_lanes, step) {
                self.with_replicas(comm, params, |sync, group, replicas| {
                    sync.gradients(group, step, replicas)
                })?;
            }
            if let Some(sums) =
                self.hosted.get_mut(self.stepped_lanes).map(|lane_replica| lane_replica.sums.take())
            {
                self.activate(params, self.stepped_lanes);
                self.stepped_lanes += 1;
                return Ok(Task::EndClock(sums.unwrap_or_default()));
            }
            if let Some(step) = step {
                self.with_replicas(comm, params, |sync, group, replicas| {
                    sync.parameters(group, step, replicas)
                })?;
            }
            (self.computed_lanes, self.stepped_lanes) = (0, 0);
        }
        if let Some(stragglers) =
            self.stragglers.as_mut().filter(|_| clock >= self.init_clocks && self.computed_lanes == 0)
            && stragglers.should_skip(comm, self.placement.workers(), clock, until)?
        {
            self.mailbox.report.left_out += lanes.clocks.iter().map(|clock| until - clock).sum::<u64>();
            return Ok(Task::LeaveOut(until));
        }
        if clock >= until {
            return Ok(Task::Reached);
        }
        if let Some(backup) = &mut self.backup {
            if clock > self.init_clocks && self.computed_lanes > 0 && backup.should_skip(comm, clock + 1)? {
                // Skipped lanes reuse a computed lane's sums, so that all optimizers get the same input.
                let sums = self.hosted.iter().find_map(|lane_replica| lane_replica.sums.clone());
                let skipped = self.hosted.iter_mut().filter(|lane_replica| lane_replica.sums.is_none());
                self.mailbox.report.left_out +=
                    skipped.map(|lane_replica| lane_replica.sums.clone_from(&sums)).count() as u64;
                self.computed_lanes = self.hosted.len();
                return Ok(Task::LeaveOut(clock + 1));
            }
            // Rotate the starting lane, so that the same data is not always skipped.
            let lane = backup.next(lanes, clock);
            self.activate(params, lane - lanes.hosted.start);
            return Ok(Task::Work { lane, row_block: 0, clock, visit: None });
        }
        self.activate(params, lane - lanes.hosted.start);
        Ok(Task::Work { lane, row_block: 0, clock, visit: None })
    }

    fn ahead<'a>(&'a mut self, comm: &'a mut Comm) -> Option<OverlappedReduce<'a>> {
        let is_exact_all_reduce = !self.may_differ && self.backup.is_none();
        (is_exact_all_reduce && self.mailbox.uses_buckets)
            .then_some(OverlappedReduce { comm, sums: &mut self.mailbox.reduced })
    }

    fn wrote(
        &mut self,
        comm: &mut Comm,
        _: &mut Params,
        lane: usize,
        clock: u64,
        clock_sums: Option<Sums>,
    ) -> Result<()> {
        if clock_sums.is_some() {
            self.hosted[lane - self.first_lane].sums = clock_sums;
            self.computed_lanes += 1;
        }
        match &self.backup {
            Some(_) if self.computed_lanes == self.hosted.len() => {
                announce(comm, self.placement.workers(), clock + 1)
            }
            _ => Ok(()),
        }
    }

    fn meet(&mut self, comm: &mut Comm, params: &mut Params, clock: u64, _: GatherTarget) -> Result<()> {
        self.with_replicas(comm, params, drain)?;
        for (replica, storage) in params.replicas.iter_mut().zip(&self.hosted[0].tables) {
            replica.values.clone_from(storage);
        }
        for (table, replica) in params.replicas.iter_mut().enumerate() {
            if replica.spec.saved && replica.spec.element == Type::F32 {
                replica.values = self.mean(comm, table)?;
            }
        }
        if self.may_differ && clock > self.init_clocks {
            self.record_divergence(&params.replicas[self.tables.parameters].values);
        }
        self.mailbox.meetings += 1;
        self.stragglers.iter_mut().for_each(StragglerTracker::begin);
        let bytes = |lane_replica: &LaneReplica| {
            lane_replica.tables.iter().map(|table| table.bytes().len()).sum::<usize>()
                + 4 * lane_replica.sync_state.len()
        };
        self.mailbox.report.held_bytes = self.hosted.iter().map(bytes).sum();
        Ok(())
    }

    fn keep(&self, lane: usize) -> StrategyState<'_> {
        let Some(lane_replica) = self.hosted.get(lane - self.first_lane).filter(|_| self.may_differ) else {
            return StrategyState::default();
        };
        let tables =
            lane_replica.tables.iter().enumerate().filter(|(table, _)| *table != self.tables.gradient);
        let mut lane_tables: Vec<(u16, &[u8])> =
            tables.map(|(table, storage)| (table as u16, storage.bytes())).collect();
        lane_tables.push((lane_replica.tables.len() as u16, bytemuck::cast_slice(&lane_replica.sync_state)));
        StrategyState { carries: lane_tables, ..StrategyState::default() }
    }

    fn break_off(&mut self, params: &mut Params, lanes: &Lanes) -> Option<Vec<LaneProgress>> {
        self.deactivate(params);
        self.may_differ = true;
        let (_, clock) = lanes.slowest()?;
        // A clock that only some hosted lanes have computed has changed nothing but gradients.
        let is_clock_computed = self.computed_lanes == self.hosted.len();
        let completed_clocks = clock - u64::from(is_clock_computed && clock > 0);
        let progress = |index| match is_clock_computed && index < self.stepped_lanes {
            true => LaneProgress { clock: completed_clocks + 1, has_agreed: false, sums: self.mailbox.sums },
            false => LaneProgress { clock: completed_clocks, has_agreed: true, sums: self.mailbox.sums },
        };
        Some((0..self.hosted.len()).map(progress).collect())
    }

    fn report(&self) -> &Report {
        &self.mailbox.report
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{Axis, Replica as Table, TableSpec};
    use dunlin_comm::Cluster;

    /// Checks the array lengths, and that the gradients belong to the current step.
    struct LengthCheck;

    impl ReplicaSync for LengthCheck {
        fn gradients(&mut self, _: &mut LaneGroup, step: u64, replicas: &mut [Replica]) -> Result<()> {
            for replica in replicas {
                assert_eq!((replica.parameters.len(), replica.gradient.len()), (18, 20), "without padding");
                assert_eq!(replica.gradient[19], step as f32, "gradient of the current step");
            }
            Ok(())
        }
    }

    #[test]
    fn algorithm_sees_all_replicas_without_padding() {
        let table = |name, width| Table::new(TableSpec::new(name, 1, width).axis(Axis::Whole), false);
        let run = |comm: &mut Comm| -> Result<()> {
            let replicas = vec![table("parameters", 18), table("gradient", 20)];
            let mut params = Params { replicas, lanes: 3 };
            let mut lanes = Lanes::new(Placement::even(3, 1), 0, 0);
            let tables = Replicated { parameters: 0, gradient: 1 };
            let mut strategy = Replicas::new(Box::new(LengthCheck), tables, &params, &lanes, 1);
            let mut tasks = Vec::new();
            loop {
                match strategy.next(comm, &mut params, &lanes, 4)? {
                    Task::Work { lane, clock, .. } => {
                        *params.table_mut::<f32>(1).at_mut(0, 19) = clock as f32;
                        params.table_mut::<f32>(0).row_mut(0)[0] += lane as f32;
                        strategy.wrote(comm, &mut params, lane, clock, Some(Sums::default()))?;
                        *lanes.clock_mut(lane) += 1;
                        tasks.push((clock, lane));
                    }
                    Task::EndClock(_) => {}
                    _ => break,
                }
            }
            strategy.meet(comm, &mut params, 4, GatherTarget::Everywhere)?;
            assert_eq!(params.table::<f32>(0).row(0)[0], 4.0, "the mean of 0, 4 and 8");
            assert_eq!(tasks, (0..12).map(|index| (index / 3, index as usize % 3)).collect::<Vec<_>>());
            Ok(())
        };
        let failed = |error: Error| dunlin_comm::Error::Body(error.to_string());
        Cluster::Threads(1).run_closure(|comm| run(comm).map_err(failed)).unwrap();
    }
}
