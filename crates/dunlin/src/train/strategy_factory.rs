//! Construction of the strategy that a run specifies.

use super::tables::has_replicas;
use super::{Worker, is_partitioned};
use crate::algorithm::{Replicated, StrategyKind};
use crate::model::DynAlgorithm;
use crate::replica::{self, Mailbox, ReplicaSpec, ReplicaSync};
use crate::run::Run;
use crate::strategy::allreduce::AllReduce;
use crate::strategy::async_rotation::AsyncRotation;
use crate::strategy::async_rotation::order::Script;
use crate::strategy::ps::{ParameterServer, place_shards};
use crate::strategy::replicas::Replicas;
use crate::strategy::rotation::{MakeRows, Rotation};
use crate::strategy::scheduled::Scheduled;
use crate::strategy::solo::Solo;
use crate::strategy::sparse_transfer::{FeatureUsage, TouchedFeatures};
use crate::strategy::{Strategy, StrategySpec};
use crate::table::Storage;
use crate::util::channel::CONTROL;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Locality, Message};
use std::collections::BTreeMap;
use std::ops::Range;

/// Checks that `algorithm` supports variable scheduling if the run needs it, and has every table named in a
/// staleness bound.
pub(super) fn check(run: &Run, algorithm: &dyn DynAlgorithm) -> Result<()> {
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
            let suggestion = crate::util::humanize::did_you_mean(table, &names);
            let names = names.join(", ");
            Err(Error::Usage(format!(
                "--strategy {strategy}: {} has no table {table}{suggestion} (it has {names})",
                algorithm.model().name
            )))
        }
    }
}

/// State from a checkpoint, a recovery or a migration, which the next strategy consumes when it is created.
#[derive(Default)]
pub(super) struct RestoredState {
    /// Rows of partitioned tables, keyed by table and first row.
    pub(super) rows: BTreeMap<(usize, usize), Vec<u8>>,
    /// Quantization residuals or replicas, as (table, bytes) by lane.
    pub(super) carries: BTreeMap<usize, Vec<(u16, Vec<u8>)>>,
    /// Lanes recovered mid-run, and whether each adopted the state of another lane.
    pub(super) recovered_lanes: BTreeMap<usize, bool>,
}

impl Worker<'_> {
    /// Creates the run's strategy, including any restored strategy state.
    ///
    /// # Errors
    /// Returns an error on a worker failure or timeout, or [`Error::Damaged`] if restored rows do not match.
    pub(super) fn make_strategy(&mut self) -> Result<Box<dyn Strategy>> {
        let run = self.run;
        if let (Some(plan), Some(model)) = (&self.plan.schedule, self.algorithm.scheduled()) {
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
        for (lane, carries) in std::mem::take(&mut self.restored.carries) {
            for (table, bytes) in carries {
                if !strategy.carry_mut(lane).set(table, &bytes) {
                    let bytes = bytes.len();
                    return Err(Error::Damaged(format!(
                        "checkpoint: the {bytes} bytes of quantization residuals in lane {lane} do not \
                         match table {table}"
                    )));
                }
            }
        }
        Ok(Box::new(strategy))
    }

    /// Creates the strategy for lanes that each hold a replica of `tables`.
    fn make_replicas(&mut self, tables: Replicated) -> Result<Replicas> {
        let sync: Box<dyn ReplicaSync> = match &self.run.strategy {
            StrategySpec::Replicas(spec) => spec.build(),
            _ => Box::new(replica::AllReduce),
        };
        let replicas = Replicas::new(sync, tables, &self.params, &self.clocks, self.run.seed);
        let replicas = replicas.after(self.rounds).with_format(self.run.transfer.format);
        let mut replicas = match &self.run.strategy {
            StrategySpec::AllReduce if self.run.transfer.is_exact() => {
                replicas.identical().with_mailbox(Mailbox::new(self.comm, &self.clocks.hosting)?)
            }
            StrategySpec::Replicas(spec) if spec.is_asynchronous() => replicas.without_waiting(),
            StrategySpec::Replicas(ReplicaSpec::Backup { count }) => {
                let replicas = replicas.with_backup(*count);
                if self.run.transfer.is_exact() { replicas.identical() } else { replicas }
            }
            _ => replicas,
        };
        let first = self.clocks.hosted.start;
        for (lane, state) in std::mem::take(&mut self.restored.carries) {
            state.iter().try_for_each(|(table, bytes)| replicas.restore(lane - first, *table, bytes))?;
        }
        for (lane, is_copy) in std::mem::take(&mut self.restored.recovered_lanes) {
            replicas.renew(lane - first, is_copy);
        }
        Ok(replicas)
    }

    /// Creates a rotation strategy for lanes that have completed `clock` clocks.
    fn make_rotation(&mut self, clock: u64) -> Result<Box<dyn Strategy>> {
        let usage = self.feature_usage()?;
        let asynchronous = self.run.strategy == StrategySpec::RotationAsync;
        let order = self.run.replay.as_deref().filter(|_| asynchronous);
        let script = order.map(|path| Script::read(path, &self.order_head())).transpose()?;
        let (params, restored) = (&self.params, &mut self.restored.rows);
        let mut start = |table: usize, rows: Range<usize>| {
            let spec = &params.replicas[table].spec;
            // An empty row block may start at the same row as the next one.
            let saved = if rows.is_empty() { None } else { restored.remove(&(table, rows.start)) };
            match saved {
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
        let partitioned: Option<MakeRows> =
            if is_partitioned(self.run, &*self.algorithm) { Some(&mut start) } else { None };
        let (run, row_blocks) = (self.run, self.plan.row_blocks.clone());
        if run.strategy == StrategySpec::Rotation {
            let paced = self.comm.locality() != Locality::Threads;
            let rotation = Rotation::new(params, &self.clocks, row_blocks, clock, partitioned)?;
            return Ok(Box::new(rotation.with_backpressure(paced).with_sparse_transfer(usage)));
        }
        let interleaves = self.algorithm.model().interleaves_passes;
        let tokens =
            AsyncRotation::new(params, run, &self.clocks, row_blocks, interleaves, script, partitioned)?;
        Ok(Box::new(tokens.with_sparse_transfer(usage)))
    }

    /// Exchanges the features that each worker's data uses. Returns `None` if row blocks are sent in full.
    fn feature_usage(&mut self) -> Result<Option<FeatureUsage>> {
        if self.run.workers == 1
            || self.comm.locality() == Locality::Threads
            || !self.algorithm.plan().keeps_to_its_features
        {
            return Ok(None);
        }
        let tables = 0..self.params.replicas.len();
        let rotates = |table: &usize| self.params.replicas[*table].spec.axis.rotates();
        let rotating: Vec<usize> = tables.filter(rotates).collect();
        let mut touched = TouchedFeatures::new(&self.params, &rotating, self.source.shape.columns);
        for blocks in self.lanes.iter().flat_map(|lane| [&lane.blocks, &lane.test]) {
            blocks.plan(0..blocks.len());
            for index in 0..blocks.len() {
                touched.add(&*blocks.get(index)?);
            }
        }
        let counts = (self.run.workers, self.plan.row_blocks.len());
        FeatureUsage::exchange(self.comm, &self.params, &rotating, touched, counts)
    }
}
