//! Dedicated parameter-server ranks, which host shards but no lanes.

use super::tables::make_tables;
use crate::Result;
use crate::checkpoint::VerifiedCheckpoint;
use crate::model::DynAlgorithm;
use crate::run::Run;
use crate::run::event::Outcome;
use crate::strategy::ps::{install_shards, place_shards};
use crate::util::channel::CONTROL;
use dunlin_comm::{Comm, Message};
use std::time::Duration;

/// Receives the starting clock from rank 0, then serves requests until it sends `None` to end the run.
pub(super) fn serve(
    algorithm: &dyn DynAlgorithm,
    run: &Run,
    comm: &mut Comm,
    checkpoint: Option<(VerifiedCheckpoint, Vec<String>)>,
) -> Result<Outcome> {
    // Lanes with sharded features exchange their values directly, so the server stays idle.
    if algorithm.sharded().is_some() {
        return wait_for_end(comm);
    }
    let Some(clock) = comm.recv(CONTROL, Some(0), "the start of the run")?.head::<Option<u64>>()? else {
        return Ok(Outcome::default()); // Rank 0 has rejected the run, and reports why.
    };
    let mut params = make_tables(algorithm, run, 0..0);
    if let Some((checkpoint, _)) = checkpoint.filter(|(checkpoint, _)| !checkpoint.is_start()) {
        checkpoint.load_tables(&mut params, |_| true)?;
    }
    let shards = place_shards(&params, run.workers..comm.size());
    install_shards(&run.strategy, comm, &params, run.workers, run.lanes, &shards, clock);
    comm.send(0, CONTROL, Message::default())?;
    wait_for_end(comm)
}

fn wait_for_end(comm: &mut Comm) -> Result<Outcome> {
    comm.set_status("serving parameters");
    while comm.recv_deadline(CONTROL, Some(0), comm.now() + Duration::from_secs(3600))?.is_none() {}
    Ok(Outcome::default())
}
