//! What the first of several processes has trained, for all that a launcher has started with it.

use crate::errors::raise;
use crate::trained::{Parts, Trained};
use dunlin::Result;
use dunlin::comm::launch::environment;
use dunlin::comm::time::{Clock, sleep};
use dunlin::comm::{Buffer, Comm, Hosts, Message};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::collections::HashMap;
use std::time::Duration;

/// Bytes that travel at a time.
const PIECE: usize = 4 << 20;
/// From one try to meet to the next.
const AGAIN: Duration = Duration::from_millis(50);

/// The rank of this process and the number of all that a launcher has started; `None` if there is none.
#[pyfunction]
pub(crate) fn started() -> PyResult<Option<(usize, usize)>> {
    let started = environment::started().map_err(PyValueError::new_err)?;
    Ok(started.map(|started| (started.rank, started.ranks)))
}

/// Gives every process the model of rank 0, or `None` if that has none. Those that have not come after so many seconds go without.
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
            // Where they meet, the end of the run before may still be told.
            match hosts.open() {
                Err(_) if clock.now().seconds() < patience.as_secs_f64() => sleep(AGAIN),
                comm => break comm?,
            }
        };
        let parts = pass_on(&mut comm, own)?;
        comm.close()?;
        Ok(parts)
    };
    let parts = py.detach(share).map_err(raise)?;
    parts.map(|(files, record)| Trained::restore(files, record)).transpose()
}

/// Names and sizes first, then the files piece by piece.
fn pass_on(comm: &mut Comm, own: Option<Parts>) -> Result<Option<Parts>> {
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
            let piece = Message::new(&(), Buffer::from(&rest[..rest.len().min(PIECE)]));
            let piece = comm.broadcast(0, piece)?;
            if piece.body.is_empty() {
                break; // what is missing is told when the file is read
            }
            bytes.extend_from_slice(piece.body.bytes());
        }
        files.insert(name, bytes);
    }
    Ok(Some((files, record)))
}
