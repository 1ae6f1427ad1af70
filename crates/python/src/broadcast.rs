//! Broadcast of the trained model from rank 0 to the other processes of a launcher.

use crate::errors::raise;
use crate::model::{Parts, Trained};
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

/// Returns the rank of this process and the world size, or `None` if no launcher started it.
#[pyfunction]
pub(crate) fn started() -> PyResult<Option<(usize, usize)>> {
    let started = environment::from_env().map_err(PyValueError::new_err)?;
    Ok(started.map(|started| (started.rank, started.ranks)))
}

/// Returns the model of rank 0 in every process, or `None` if rank 0 has none. Processes that do not connect
/// within `patience` seconds do not receive it.
#[pyfunction]
#[pyo3(signature = (own, patience))]
pub(crate) fn share(py: Python, own: Option<&Bound<Trained>>, patience: f64) -> PyResult<Option<Trained>> {
    let own = own.map(|own| own.get().parts()).transpose()?;
    let share = || {
        let Some(hosts) = Hosts::from_env()? else { return Ok(own) };
        let token = std::env::var("DUNLIN_TOKEN").unwrap_or_default();
        let patience = Duration::from_secs_f64(patience);
        let (hosts, clock) = (Hosts { patience, token, least: Some(1), ..hosts }, Clock::start());
        let mut comm = loop {
            // The previous run may still be announcing its end at the rendezvous address.
            match hosts.open() {
                Err(_) if clock.now().seconds() < patience.as_secs_f64() => sleep(RETRY_INTERVAL),
                comm => break comm?,
            }
        };
        let parts = broadcast_model(&mut comm, own)?;
        comm.close()?;
        Ok(parts)
    };
    let parts = py.detach(share).map_err(raise)?;
    parts.map(|(files, record)| Trained::restore(files, record)).transpose()
}

/// Broadcasts the file names and sizes, and then the contents of the files in chunks.
fn broadcast_model(comm: &mut Comm, own: Option<Parts>) -> Result<Option<Parts>> {
    let list = |(files, record): &Parts| {
        let files = files.iter().map(|(name, bytes)| (name.clone(), bytes.len() as u64));
        (files.collect::<Vec<_>>(), record.clone())
    };
    let head = Message::new(&own.as_ref().map(list), Buffer::new());
    let head: Option<(Vec<(String, u64)>, String)> = comm.broadcast(0, head)?.head()?;
    let Some((list, record)) = head else { return Ok(None) };
    let mut files = HashMap::new();
    for (name, length) in list {
        let own = own.as_ref().and_then(|(files, _)| files.get(&name));
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < length {
            let rest = own.map_or(&[][..], |own| &own[bytes.len()..]);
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
