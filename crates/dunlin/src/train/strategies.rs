//! Which strategy the word of a run stands for.

use super::tables::has_replicas;
use super::{Worker, is_spread};
use crate::algorithm::{Replicated, StrategyKind};
use crate::model::Learner;
use crate::replica::{self, Agree, Post, ReplicaSpec};
use crate::run::Run;
use crate::strategy::allreduce::AllReduce;
use crate::strategy::async_rotation::Tokens;
use crate::strategy::async_rotation::order::Script;
use crate::strategy::ps::{ParameterServer, place_shards};
use crate::strategy::replicas::Replicas;
use crate::strategy::rotation::{MakeRows, Rotation};
use crate::strategy::scheduled::Scheduled;
use crate::strategy::solo::Solo;
use crate::strategy::sparse_transfer::{Reach, Touched};
use crate::strategy::{Strategy, StrategySpec};
use crate::table::Storage;
use crate::util::channel::CONTROL;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Message, Place};
use std::ops::Range;

/// Refuses what `algorithm`, as it was made, has not: variables to be scheduled, or a table with a staleness of its own.
pub(super) fn check(run: &Run, algorithm: &dyn Learner) -> Result<()> {
    let strategy = &run.strategy;
    if run.strategy.kind() == StrategyKind::Scheduled && algorithm.scheduled().is_none() {
        let model = algorithm.model().name;
        return Err(Error::Usage(format!(
            "--strategy {strategy}: {model} cannot be trained variable by variable with these settings"
        )));
    }
    let (StrategySpec::Ssp(staleness) | StrategySpec::Essp(staleness)) = strategy else { return Ok(()) };
    let names: Vec<String> = algorithm.plan().tables.iter().map(|table| table.name.clone()).collect();
    match staleness.tables.keys().find(|table| !names.contains(table)) {
        None => Ok(()),
        Some(table) => {
            let near = crate::util::humanize::did_you_mean(table, &names);
            let names = names.join(", ");
            Err(Error::Usage(format!(
                "--strategy {strategy}: {} has no table {table}{near} (it has {names})",
                algorithm.model().name
            )))
        }
    }
}

impl Worker<'_> {
    /// The strategy that the run asks for, with what a checkpoint had of it.
    ///
    /// # Errors
    /// A loss or a time-out; [`Error::Damaged`] for rows that do not fit.
    pub(super) fn make_strategy(&mut self) -> Result<Box<dyn Strategy>> {
        let run = self.run;
        if let (Some(plan), Some(model)) = (&self.schedule, self.algorithm.scheduled()) {
            let clocks = [self.rounds, self.clocks.clocks[0]];
            let partials = model.partials();
            let strategy =
                Scheduled::new(&self.params, plan, run.workers, &self.clocks, partials, run.seed, clocks);
            return Ok(Box::new(strategy.with_exchange(model.exchange())));
        }
        if run.lanes == 1 {
            return Ok(Box::new(Solo::default()));
        }
        let clock = self.clocks.clocks[0];
        if let Some(tables) = self.algorithm.plan().replicas.filter(|_| has_replicas(run, &*self.algorithm)) {
            return Ok(Box::new(self.make_replicas(tables)?));
        }
        if run.strategy == StrategySpec::AllReduce {
            return Ok(Box::new(AllReduce::new(&self.params, &self.clocks, clock)));
        }
        if run.rotates() {
            return self.make_rotation(clock);
        }
        let servers = if self.comm.rank() == 0 { run.workers..self.comm.size() } else { 0..0 };
        for server in servers.clone() {
            self.comm.send(server, CONTROL, Message::new(&clock, Buffer::new()))?;
        }
        for server in servers {
            self.comm.recv(CONTROL, Some(server), "a server to start")?;
        }
        let shards = if run.servers == 0 { 0..run.workers } else { run.workers..self.comm.size() };
        let mut strategy = ParameterServer::new(
            &run.strategy,
            self.comm,
            &self.params,
            run.workers,
            &self.clocks,
            place_shards(&self.params, shards),
            clock,
        )
        .with_transfer(&run.transfer, &self.params)
        .with_budget(run.bandwidth, run.workers);
        for (lane, carries) in std::mem::take(&mut self.found_carries) {
            for (table, bytes) in carries {
                if !strategy.carry_mut(lane).set(table, &bytes) {
                    let bytes = bytes.len();
                    return Err(Error::Damaged(format!(
                        "checkpoint: lane {lane} carries {bytes} bytes for table {table}, which do not fit"
                    )));
                }
            }
        }
        Ok(Box::new(strategy))
    }

    /// The strategy for lanes that have these tables for themselves.
    fn make_replicas(&mut self, tables: Replicated) -> Result<Replicas> {
        let agree: Box<dyn Agree> = match &self.run.strategy {
            StrategySpec::Replicas(spec) => spec.agree(),
            _ => Box::new(replica::AllReduce),
        };
        let replicas = Replicas::new(agree, tables, &self.params, &self.clocks, self.run.seed);
        let replicas = replicas.after(self.rounds).with_format(self.run.transfer.format);
        let mut replicas = match &self.run.strategy {
            StrategySpec::AllReduce if self.run.transfer.is_exact() => {
                replicas.all_the_same().with_post(Post::new(self.comm, &self.clocks.hosting)?)
            }
            StrategySpec::Replicas(spec) if spec.is_free() => replicas.without_waiting(),
            StrategySpec::Replicas(ReplicaSpec::Backup { count }) => {
                let replicas = replicas.with_backup(*count);
                if self.run.transfer.is_exact() { replicas.all_the_same() } else { replicas }
            }
            _ => replicas,
        };
        let first = self.clocks.hosted.start;
        for (lane, kept) in std::mem::take(&mut self.found_carries) {
            kept.iter().try_for_each(|(table, bytes)| replicas.restore(lane - first, *table, bytes))?;
        }
        for (lane, is_copy) in std::mem::take(&mut self.renewed) {
            replicas.renew(lane - first, is_copy);
        }
        Ok(replicas)
    }

    /// The strategy under which row blocks go round, lanes having done `clock` clocks.
    fn make_rotation(&mut self, clock: u64) -> Result<Box<dyn Strategy>> {
        let reach = self.reach()?;
        let asynchronous = self.run.strategy == StrategySpec::RotationAsync;
        let order = self.run.replay.as_deref().filter(|_| asynchronous);
        let script = order.map(|path| Script::read(path, &self.order_head())).transpose()?;
        let (params, found) = (&self.params, &mut self.found_rows);
        let mut start = |table: usize, rows: Range<usize>| {
            let spec = &params.replicas[table].spec;
            // An empty row block may begin where the next one does.
            let there = if rows.is_empty() { None } else { found.remove(&(table, rows.start)) };
            match there {
                None => Ok(spec.started(table, self.run.seed, rows)),
                Some(bytes) if bytes.len() == rows.len() * spec.bytes_per_row() => {
                    Ok(Storage::from_buffer(spec.element, Buffer::from(&bytes[..])))
                }
                Some(bytes) => Err(Error::Damaged(format!(
                    "checkpoint: {} bytes for rows {} to {} of table {}",
                    bytes.len(),
                    rows.start,
                    rows.end,
                    spec.name
                ))),
            }
        };
        let spread: Option<MakeRows> =
            if is_spread(self.run, &*self.algorithm) { Some(&mut start) } else { None };
        let (run, row_blocks) = (self.run, self.row_blocks.clone());
        if run.strategy == StrategySpec::Rotation {
            let paced = self.comm.place() != Place::Threads;
            let rotation = Rotation::new(params, &self.clocks, row_blocks, clock, spread)?;
            return Ok(Box::new(rotation.with_pace(paced).with_reach(reach)));
        }
        let interleaves = self.algorithm.model().interleaves_passes;
        let tokens = Tokens::new(params, run, &self.clocks, row_blocks, interleaves, script, spread)?;
        Ok(Box::new(tokens.with_reach(reach)))
    }

    /// What the data of each worker touch of the tables that rotate, if row blocks are to travel in pieces.
    fn reach(&mut self) -> Result<Option<Reach>> {
        if self.run.workers == 1
            || self.comm.place() == Place::Threads
            || !self.algorithm.plan().keeps_to_its_features
        {
            return Ok(None);
        }
        let tables = 0..self.params.replicas.len();
        let goes_round = |table: &usize| self.params.replicas[*table].spec.axis.rotates();
        let rotating: Vec<usize> = tables.filter(goes_round).collect();
        let mut touched = Touched::new(&self.params, &rotating, self.source.shape.columns);
        for blocks in self.lanes.iter().flat_map(|lane| [&lane.blocks, &lane.test]) {
            blocks.plan(0..blocks.len());
            for at in 0..blocks.len() {
                touched.add(&*blocks.get(at)?);
            }
        }
        let counts = (self.run.workers, self.row_blocks.len());
        Reach::agree(self.comm, &self.params, &rotating, touched, counts)
    }
}
