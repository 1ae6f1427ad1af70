//! Construction of the strategy that a run specifies.

use super::state::TrainingState;
use super::tables::has_replicas;
use crate::algorithm::{Replicated, StrategyKind};
use crate::model::DynAlgorithm;
use crate::replica::{self, Mailbox, ReplicaSpec, ReplicaSync};
use crate::run::Run;
use crate::run::event::Event;
use crate::strategy::allreduce::AllReduce;
use crate::strategy::async_rotation::AsyncRotation;
use crate::strategy::async_rotation::order::ReplayLog;
use crate::strategy::ps::{ParameterServer, place_shards};
use crate::strategy::replicas::Replicas;
use crate::strategy::rotation::{MakeRows, Rotation};
use crate::strategy::scheduled::Scheduled;
use crate::strategy::solo::SingleLane;
use crate::strategy::sparse_transfer::{FeatureUsage, TouchedFeatures};
use crate::strategy::{Strategy, StrategySpec};
use crate::table::Storage;
use crate::util::channel::CONTROL;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Locality, Message};
use std::collections::BTreeMap;
use std::ops::Range;

/// Checks that `algorithm` supports `--strategy scheduled` if the run needs it, and has every table named in a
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
    pub(super) lane_tables: BTreeMap<usize, Vec<(u16, Vec<u8>)>>,
    /// Lanes recovered mid-run, and whether each adopted the state of another lane.
    pub(super) recovered_lanes: BTreeMap<usize, bool>,
}

/// Creates the run's strategy for the current lanes and clock, and moves any restored state into it.
///
/// # Errors
/// Returns an error on a worker failure or timeout, or [`Error::Damaged`] if restored rows do not match.
pub(super) fn install_strategy(state: &mut TrainingState) -> Result<()> {
    state.strategy = make_strategy(state)?;
    state.restored.rows.clear();
    Ok(())
}

fn make_strategy(state: &mut TrainingState) -> Result<Box<dyn Strategy>> {
    let run = state.run;
    if let (Some(plan), Some(model)) = (&state.plan.schedule, state.algorithm.scheduled()) {
        let clocks = [state.init_clocks, state.clocks.clocks[0]];
        let partials = model.partials();
        let strategy =
            Scheduled::new(&state.params, plan, run.workers, &state.clocks, partials, run.seed, clocks);
        return Ok(Box::new(strategy.with_exchange(model.exchange())));
    }
    if run.lanes == 1 || state.algorithm.sharded().is_some() {
        return Ok(Box::new(SingleLane::default()));
    }
    let clock = state.clocks.clocks[0];
    if let Some(tables) = state.algorithm.plan().replicas.filter(|_| has_replicas(run, &*state.algorithm)) {
        return Ok(Box::new(make_replicas(state, tables)?));
    }
    if run.strategy == StrategySpec::AllReduce {
        return Ok(Box::new(AllReduce::new(&state.params, &state.clocks, clock)));
    }
    if run.rotates() {
        return make_rotation(state, clock);
    }
    Ok(Box::new(make_parameter_server(state, clock)?))
}

/// Starts any dedicated servers and creates the parameter-server strategy at `clock`.
fn make_parameter_server(state: &mut TrainingState, clock: u64) -> Result<ParameterServer> {
    let run = state.run;
    let servers = if state.comm.rank() == 0 { run.workers..state.comm.size() } else { 0..0 };
    for server in servers.clone() {
        state.comm.send(server, CONTROL, Message::new(&Some(clock), Buffer::new()))?;
    }
    for server in servers {
        state.comm.recv(CONTROL, Some(server), "a server to start")?;
    }
    let shards = if run.servers == 0 { 0..run.workers } else { run.workers..state.comm.size() };
    let mut strategy = ParameterServer::new(
        &run.strategy,
        state.comm,
        &state.params,
        run.workers,
        &state.clocks,
        place_shards(&state.params, shards),
        clock,
    )
    .with_transfer(&run.transfer, &state.params)
    .with_init_clocks(state.init_clocks)
    .with_budget(run.bandwidth, run.workers);
    for (lane, residuals) in std::mem::take(&mut state.restored.lane_tables) {
        for (table, bytes) in residuals {
            if !strategy.error_feedback_mut(lane).set(table, &bytes) {
                let bytes = bytes.len();
                return Err(Error::Damaged(format!(
                    "checkpoint: the {bytes} bytes of quantization residuals in lane {lane} do not \
                     match table {table}"
                )));
            }
        }
    }
    Ok(strategy)
}

/// Creates the strategy for lanes that each hold a replica of `tables`.
fn make_replicas(state: &mut TrainingState, tables: Replicated) -> Result<Replicas> {
    let sync: Box<dyn ReplicaSync> = match &state.run.strategy {
        StrategySpec::Replicas(spec) => spec.build(),
        _ => Box::new(replica::AllReduce),
    };
    let replicas = Replicas::new(sync, tables, &state.params, &state.clocks, state.run.seed);
    let replicas = replicas.with_init_clocks(state.init_clocks).with_format(state.run.transfer.format);
    let mut replicas = match &state.run.strategy {
        StrategySpec::AllReduce if state.run.transfer.is_exact() => {
            replicas.identical().with_mailbox(Mailbox::new(state.comm, &state.clocks.hosting)?)
        }
        StrategySpec::Replicas(spec) if spec.is_asynchronous() => replicas.with_straggler_skipping(),
        StrategySpec::Replicas(ReplicaSpec::Backup { count }) => {
            let replicas = replicas.with_backup(*count);
            if state.run.transfer.is_exact() { replicas.identical() } else { replicas }
        }
        _ => replicas,
    };
    let first_lane = state.clocks.hosted.start;
    for (lane, tables) in std::mem::take(&mut state.restored.lane_tables) {
        tables.iter().try_for_each(|(table, bytes)| replicas.restore(lane - first_lane, *table, bytes))?;
    }
    for (lane, is_copy) in std::mem::take(&mut state.restored.recovered_lanes) {
        replicas.reset_lane(lane - first_lane, is_copy);
    }
    Ok(replicas)
}

/// Creates a rotation strategy for lanes that have completed `clock` clocks.
fn make_rotation(state: &mut TrainingState, clock: u64) -> Result<Box<dyn Strategy>> {
    let usage = feature_usage(state)?;
    let is_async = state.run.strategy == StrategySpec::RotationAsync;
    let visit_log = state.run.replay.as_deref().filter(|_| is_async);
    let replay_log = visit_log.map(|path| ReplayLog::read(path, &state.visit_log_header())).transpose()?;
    if let Some(text) =
        replay_log.as_ref().and_then(|log| log.settings_warning(state.run, &state.algorithm.model()))
    {
        state.observer.event(&Event::Warning { text });
    }
    let is_partitioned = state.is_partitioned();
    let (params, restored) = (&state.params, &mut state.restored.rows);
    let mut initial_rows = |table: usize, rows: Range<usize>| {
        let spec = &params.replicas[table].spec;
        // An empty row block may start at the same row as the next one.
        let saved = if rows.is_empty() { None } else { restored.remove(&(table, rows.start)) };
        match saved {
            None => Ok(match state.algorithm.row_initializer(table) {
                None => spec.initial_values(table, state.run.seed, rows),
                Some(initializer) => {
                    let mut values = Storage::zeroed(spec.element, rows.len() * spec.stride());
                    initializer.initialize(spec, state.run.seed, rows.clone(), rows.start, &mut values);
                    values
                }
            }),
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
    let partitioned: Option<MakeRows> = if is_partitioned { Some(&mut initial_rows) } else { None };
    let (run, row_blocks) = (state.run, state.plan.row_blocks.clone());
    if run.strategy == StrategySpec::Rotation {
        let has_backpressure = state.comm.locality() != Locality::Threads;
        let rotation = Rotation::new(params, &state.clocks, row_blocks, clock, partitioned)?;
        let rotation = rotation.with_deferred_assembly(state.algorithm.measures_rows());
        return Ok(Box::new(rotation.with_backpressure(has_backpressure).with_sparse_transfer(usage)));
    }
    let interleaves = state.algorithm.model().interleaves_passes;
    let rotation =
        AsyncRotation::new(params, run, &state.clocks, row_blocks, interleaves, replay_log, partitioned)?;
    let rotation =
        if state.algorithm.needs_merged_tables() { rotation.with_merge_barrier() } else { rotation };
    Ok(Box::new(rotation.with_sparse_transfer(usage)))
}

/// Tells all workers which features each worker's data uses, so that only those table rows need to be sent to
/// it. Returns `None` if row blocks are sent in full.
fn feature_usage(state: &mut TrainingState) -> Result<Option<FeatureUsage>> {
    if state.run.workers == 1
        || state.comm.locality() == Locality::Threads
        || !state.algorithm.plan().keeps_to_its_features
    {
        return Ok(None);
    }
    let tables = 0..state.params.replicas.len();
    let rotates = |table: &usize| state.params.replicas[*table].spec.axis.rotates();
    let rotating: Vec<usize> = tables.filter(rotates).collect();
    let mut touched = TouchedFeatures::new(&state.params, &rotating, state.source.shape.columns);
    for blocks in state.lanes.iter().flat_map(|lane| [&lane.blocks, &lane.held_out]) {
        blocks.prefetch(0..blocks.len());
        for index in 0..blocks.len() {
            touched.add(&*blocks.get(index)?);
        }
    }
    let counts = (state.run.workers, state.plan.row_blocks.len());
    FeatureUsage::exchange(state.comm, &state.params, &rotating, touched, counts)
}
