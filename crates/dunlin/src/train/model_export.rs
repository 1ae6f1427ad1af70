//! Gathering the trained model from all workers, to save it or to retain it as the best so far.

mod held_out;

use super::early_stopping::BestModel;
use super::lane_state::LaneSerializer;
use super::observer::Observer;
use super::sharded_epochs::gather_weights;
use super::state::TrainingState;
use crate::algorithm::{StrategyKind, TableAccess};
use crate::data::distributed::Group;
use crate::loading::with_workers;
use crate::model::write_shared_exports;
use crate::run::best_model::MetricValues;
use crate::strategy::GatherTarget;
use crate::table::io::{self, RowWriter, TablesFile, WrittenRange};
use crate::table::{Axis, Params, Storage, TableSpec};
use crate::util::channel::CONTROL;
use crate::util::location::require_local;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Message};
use std::path::PathBuf;
use std::time::Duration;

/// The minimum timeout with which workers wait for rank 0 to write the model. Rank 0 reports no progress
/// meanwhile, but still sends heartbeats.
const SAVE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Passes the model to the observer on rank 0 if it is wanted: the best model if one was retained,
/// otherwise the current one. Partitioned tables go directly to disk unless the observer needs them. The
/// observer first receives the model's evaluation on the held-out data. `metrics` are those of that model.
pub(super) fn save_model(
    state: &mut TrainingState,
    retained: Option<BestModel>,
    metrics: &MetricValues,
) -> Result<()> {
    if !state.ask_observer(Observer::wants_model)? {
        return Ok(());
    }
    let is_restored = held_out::evaluate(state, retained.as_ref(), metrics)?;
    match retained {
        Some(_) if is_restored || state.comm.rank() > 0 => {}
        Some(BestModel { tables, .. }) => {
            let tables = tables.ok_or_else(|| Error::Damaged("the best model was not retained".into()))?;
            restore_best_tables(&tables, &mut state.params)?;
        }
        None if is_streamed(state)? => {
            gather_weights(state)?;
            let shared_dir = stream_model(state)?;
            extend_timeout_for_saving(state.comm);
            export_together(state, shared_dir)?;
            return if state.comm.rank() == 0 { state.observer.finished(None, state.source) } else { Ok(()) };
        }
        None => {
            // Gather the per-example tables here. The call to `meet` below gathers the rotating tables.
            gather_example_rows(state)?;
            complete_tables(state)?;
            let clock = state.clock_of(state.position) + state.evaluation_clocks;
            state.strategy.meet(state.comm, &mut state.params, clock, GatherTarget::Rank0)?;
        }
    }
    extend_timeout_for_saving(state.comm);
    match state.comm.rank() {
        0 => state.observer.finished(Some(&state.params), state.source),
        _ => Ok(()),
    }
}

/// Lets a worker wait while rank 0 writes files, which is the last work of a run.
fn extend_timeout_for_saving(comm: &mut Comm) {
    if comm.rank() > 0 {
        comm.waits.stall_timeout = comm.waits.stall_timeout.max(SAVE_TIMEOUT);
        comm.waits.warn = None;
    }
}

/// Completes the tables on rank 0. A synchronization point may leave rows on other workers if evaluation does
/// not need them. Partitioned tables stay partitioned.
///
/// # Blocking
/// Waits for all workers.
pub(super) fn complete_tables(state: &mut TrainingState) -> Result<()> {
    let clock = state.slowest_clock();
    state.strategy.assemble(state.comm, &mut state.params, clock, GatherTarget::Rank0)?;
    gather_weights(state)
}

/// Gathers and serializes the current model. Returns it on rank 0, unless the observer does not want a model.
///
/// # Blocking
/// Waits for all workers.
pub(super) fn snapshot_tables(state: &mut TrainingState) -> Result<Option<Vec<u8>>> {
    if !state.ask_observer(Observer::wants_model)? {
        return Ok(None);
    }
    gather_example_rows(state)?;
    complete_tables(state)?;
    let is_partitioned = state.is_partitioned();
    if is_partitioned {
        let clock = state.clock_of(state.position) + state.evaluation_clocks;
        state.strategy.meet(state.comm, &mut state.params, clock, GatherTarget::Rank0)?;
    }
    let tables = match state.comm.rank() {
        0 => Some(io::to_bytes(&state.params, |replica| replica.spec.saved)?),
        _ => None,
    };
    if is_partitioned {
        // Release the gathered tables, since a rank holds only visiting rows during training. No rank
        // continues until rank 0 has received all rows.
        let partitioned = state.params.replicas.iter_mut().filter(|replica| replica.spec.axis.rotates());
        partitioned.for_each(|replica| replica.values = Storage::zeroed(replica.spec.element, 0));
        state.comm.barrier()?;
    }
    Ok(tables)
}

/// Replaces the saved tables of `params` with the retained ones.
///
/// # Errors
/// Returns [`Error::Damaged`] if they do not match, which indicates a bug.
fn restore_best_tables(tables: &[u8], params: &mut Params) -> Result<()> {
    for replica in params.replicas.iter_mut().filter(|replica| replica.spec.saved) {
        let length = replica.spec.rows * replica.spec.stride();
        replica.first = 0;
        if replica.values.bytes().len() != length * replica.spec.element.bytes() {
            replica.values = Storage::zeroed(replica.spec.element, length);
        }
    }
    io::from_bytes(tables, "the best model", params, |replica| replica.spec.saved)
}

/// Returns, on all ranks, whether the model is written without gathering it.
fn is_streamed(state: &mut TrainingState) -> Result<bool> {
    let (run, access) = (state.run, state.algorithm.table_access());
    // Under `allreduce`, rank 0 has all items of a recommender, but each worker has its own users.
    let has_distributed_users =
        access == TableAccess::RatedRows && run.strategy.kind() == StrategyKind::AllReduce && run.workers > 1;
    if run.has_memory_limit() || !(state.is_partitioned() || has_distributed_users) {
        return Ok(state.is_partitioned());
    }
    let can_stream = access != TableAccess::Whole && run.out.is_some();
    state.ask_observer(|observer| can_stream && !observer.needs_tables())
}

/// Gathers on rank 0 the tables with one row per training example. During training, those rows stay with
/// their lanes.
fn gather_example_rows(state: &mut TrainingState) -> Result<()> {
    let mut local_rows: Vec<(u16, u64, Vec<u8>)> = Vec::new();
    // The rows of rank 0 are already in place.
    for lane in state.lanes.iter().filter(|_| state.comm.rank() > 0) {
        state.serializer().visit_example_rows(lane, &mut |table, first, bytes| {
            local_rows.push((table, first, bytes.to_vec()));
            Ok(())
        })?;
    }
    for message in state.comm.gather(0, Message::new(&local_rows, Buffer::new()))? {
        for (table, first, bytes) in message.head::<Vec<(u16, u64, Vec<u8>)>>()? {
            if let Some(replica) = state.params.replicas.get_mut(usize::from(table)) {
                replica.set_row_bytes(first as usize, &bytes);
            }
        }
    }
    Ok(())
}

/// Writes the model to its file. Workers that see the same file write their own rows, in parallel. Rank 0
/// verifies those rows and requests the rows of the other workers, one range at a time so that none
/// accumulate in memory. Returns the file's directory if all workers share it.
fn stream_model(state: &mut TrainingState) -> Result<Option<PathBuf>> {
    let specs: Vec<TableSpec> = state.params.replicas.iter().map(|replica| replica.spec.clone()).collect();
    let specs: Vec<&TableSpec> = specs.iter().collect();
    if state.comm.rank() > 0 {
        let shared: Option<(PathBuf, Vec<u8>)> = state.comm.broadcast(0, Message::default())?.head()?;
        let writer =
            shared.as_ref().and_then(|(dir, token)| RowWriter::join(&dir.join(io::MODEL), &specs, token));
        // An error is ignored here: rank 0 then writes this worker's rows itself, and reports its own error
        // if that fails too.
        let written = writer.and_then(|mut writer| {
            let outcome = for_each_row_range(state, |_, table, first, bytes| {
                writer.write_rows(usize::from(table), first as usize, bytes)
            });
            outcome.and_then(|()| writer.finish()).ok()
        });
        state.comm.gather(0, Message::new(&written, Buffer::new()))?;
        let senders: Vec<usize> = state.comm.broadcast(0, Message::default())?.head()?;
        if senders.contains(&state.comm.rank()) {
            send_rows(state)?;
        }
        return Ok(shared.map(|(dir, _)| dir).filter(|_| senders.is_empty()));
    }
    let dir = state.observer.model_dir()?.or_else(|| state.run.out.clone());
    dir.as_deref().map_or(Ok(()), require_local)?;
    let mut file = dir.as_ref().map(|dir| TablesFile::create(&dir.join(io::MODEL), &specs)).transpose()?;
    let token = file.as_mut().map(TablesFile::share).transpose()?;
    state.comm.broadcast(0, Message::new(&dir.as_ref().zip(token), Buffer::new()))?;
    // Rank 0 writes only after the workers have finished. Nothing verifies the rows that it writes, so no
    // concurrent write may overwrite them.
    let reports = state.comm.gather(0, Message::default())?;
    let mut senders = Vec::new();
    for (worker, report) in reports.iter().enumerate().skip(1) {
        let written: Option<Vec<WrittenRange>> = report.head()?;
        state.comm.set_status("verifying the saved model");
        if !file.as_ref().zip(written).is_some_and(|(file, written)| file.contains(&written)) {
            senders.push(worker);
        }
    }
    state.comm.broadcast(0, Message::new(&senders, Buffer::new()))?;
    let mut write = |table: u16, first: u64, bytes: &[u8]| match &mut file {
        Some(file) => file.write_rows(usize::from(table), first as usize, bytes),
        None => Ok(()),
    };
    for (table, replica) in state.params.replicas.iter().enumerate() {
        if replica.spec.axis == Axis::Whole || (replica.spec.axis.rotates() && !state.is_partitioned()) {
            write(table as u16, 0, replica.row_bytes(0..replica.spec.rows))?;
        }
    }
    for_each_row_range(state, |_, table, first, bytes| write(table, first, bytes))?;
    for &worker in &senders {
        loop {
            state.comm.send(worker, CONTROL, Message::default())?;
            let message = state.comm.recv(CONTROL, Some(worker), "the next rows of the model")?;
            let Some((table, first)) = message.head::<Option<(u16, u64)>>()? else { break };
            write(table, first, message.body.bytes())?;
        }
    }
    file.map_or(Ok(()), TablesFile::finish)?;
    Ok(dir.filter(|_| senders.is_empty()))
}

/// Lets all workers write the exports of a recommender, which are larger than its tables, if they have a `shared_dir`.
fn export_together(state: &mut TrainingState, shared_dir: Option<PathBuf>) -> Result<()> {
    let is_worthwhile = state.algorithm.table_access() == TableAccess::RatedRows && state.run.workers > 1;
    let Some(dir) = shared_dir.filter(|_| is_worthwhile) else { return Ok(()) };
    if !state.ask_observer(Observer::wants_exports)? {
        return Ok(());
    }
    let data = (&state.source.shape, state.source.compact_names());
    let write = |group: Group| write_shared_exports(group, &dir, &*state.algorithm, data);
    if with_workers(state.comm, state.run, "writing the exports", write)? && state.comm.rank() == 0 {
        state.observer.exported();
    }
    Ok(())
}

/// Sends this worker's rows to rank 0, one range per request.
fn send_rows(state: &mut TrainingState) -> Result<()> {
    let request = "the request for this worker's rows of the model";
    for_each_row_range(state, |comm, table, first, bytes| {
        comm.recv(CONTROL, Some(0), request)?;
        Ok(comm.send(0, CONTROL, Message::new(&Some((table, first)), Buffer::from(bytes)))?)
    })?;
    state.comm.recv(CONTROL, Some(0), request)?;
    let end: Option<(u16, u64)> = None;
    Ok(state.comm.send(0, CONTROL, Message::new(&end, Buffer::new()))?)
}

/// Calls `visit` with the table index, first row and bytes (including padding) of every row range that
/// belongs to a local lane.
fn for_each_row_range(
    state: &mut TrainingState,
    mut visit: impl FnMut(&mut Comm, u16, u64, &[u8]) -> Result<()>,
) -> Result<()> {
    let serializer = LaneSerializer::new(&*state.algorithm, &state.params, &*state.strategy);
    for lane in &state.lanes {
        serializer.visit_rows(lane, &mut |table, first, bytes| visit(state.comm, table, first, bytes))?;
    }
    Ok(())
}
