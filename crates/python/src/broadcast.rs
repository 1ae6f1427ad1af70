//! Sends the trained model from rank 0 to the other processes that a launcher such as torchrun started.

use crate::errors::to_py_err;
use crate::model::{SerializedModel, TrainedModel};
use dunlin::Result;
use dunlin::comm::rendezvous::environment;
use dunlin::comm::time::{Clock, sleep};
use dunlin::comm::{Buffer, Comm, Hosts, Message};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::collections::HashMap;
use std::time::Duration;

/// The maximum number of bytes per message.
const CHUNK_BYTES: usize = 4 << 20;
/// The delay between rendezvous attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The checksums of the training data and the test data.
type Checksums = (u64, u64);

/// Returns the rank of this process and the world size, or `None` if no launcher started it.
#[pyfunction]
pub(crate) fn rank_and_world_size() -> PyResult<Option<(usize, usize)>> {
    let launcher_env = environment::from_env().map_err(PyValueError::new_err)?;
    Ok(launcher_env.map(|launcher_env| (launcher_env.rank, launcher_env.ranks)))
}

/// Returns the model of rank 0 and the checksums of its data in every process, or `None` if rank 0 has none. Only the
/// processes that connect within `timeout` seconds with the same [`call`](Hosts::with_call_number) receive them.
#[pyfunction]
#[pyo3(signature = (model, call, timeout))]
pub(crate) fn broadcast_model(
    py: Python,
    model: Option<(Bound<TrainedModel>, Checksums)>,
    call: u64,
    timeout: f64,
) -> PyResult<Option<(TrainedModel, Checksums)>> {
    let local_checksums = model.as_ref().map_or((0, 0), |(_, checksums)| *checksums);
    let local_model = model.map(|(model, _)| model.get().serialize()).transpose()?;
    let exchange = || {
        let Some(hosts) = Hosts::from_env()? else { return Ok((local_model, local_checksums)) };
        let token = std::env::var("DUNLIN_TOKEN").unwrap_or_default();
        let timeout = Duration::from_secs_f64(timeout);
        let hosts = Hosts { patience: timeout, token, least: Some(1), ..hosts }.with_call_number(call);
        let clock = Clock::start();
        let mut comm = loop {
            // Retry, because the training run that just finished may still occupy the rendezvous address.
            match hosts.open() {
                Err(_) if clock.now().seconds() < timeout.as_secs_f64() => sleep(RETRY_INTERVAL),
                comm => break comm?,
            }
        };
        let received = broadcast_files(&mut comm, local_model)?;
        let checksums = comm.broadcast(0, Message::new(&local_checksums, Buffer::new()))?.head()?;
        comm.close()?;
        Ok((received, checksums))
    };
    let (received, checksums) = py.detach(exchange).map_err(to_py_err)?;
    received.map(|(files, record)| Ok((TrainedModel::restore(files, record)?, checksums))).transpose()
}

/// Broadcasts the file names and sizes, and then the contents of the files in chunks.
fn broadcast_files(comm: &mut Comm, local_model: Option<SerializedModel>) -> Result<Option<SerializedModel>> {
    let manifest = |(files, record): &SerializedModel| {
        let files = files.iter().map(|(name, bytes)| (name.clone(), bytes.len() as u64));
        (files.collect::<Vec<_>>(), record.clone())
    };
    let header = Message::new(&local_model.as_ref().map(manifest), Buffer::new());
    let header: Option<(Vec<(String, u64)>, String)> = comm.broadcast(0, header)?.head()?;
    let Some((manifest, record)) = header else { return Ok(None) };
    let mut files = HashMap::new();
    for (name, length) in manifest {
        let contents = local_model.as_ref().and_then(|(files, _)| files.get(&name));
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < length {
            let rest = contents.map_or(&[][..], |contents| &contents[bytes.len()..]);
            let chunk = Message::new(&(), Buffer::from(&rest[..rest.len().min(CHUNK_BYTES)]));
            let chunk = comm.broadcast(0, chunk)?;
            if chunk.body.is_empty() {
                break; // Loading the model reports the truncated file.
            }
            bytes.extend_from_slice(chunk.body.bytes());
        }
        files.insert(name, bytes);
    }
    Ok(Some((files, record)))
}
