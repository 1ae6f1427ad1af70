//! Ranks that have a shard of the parameter server and no lanes.

use super::tables::make_tables;
use crate::Result;
use crate::checkpoint::Found;
use crate::model::Learner;
use crate::run::Run;
use crate::run::event::Outcome;
use crate::strategy::ps::{install_shards, place_shards};
use crate::util::channel::CONTROL;
use dunlin_comm::{Comm, Message};
use std::time::Duration;

/// A dedicated server rank: is told from which clock the run goes on, answers until it has ended.
pub(super) fn serve(
    algorithm: &dyn Learner,
    run: &Run,
    comm: &mut Comm,
    found: Option<(Found, Vec<String>)>,
) -> Result<Outcome> {
    let clock: u64 = comm.recv(CONTROL, Some(0), "the start of the run")?.head()?;
    let mut params = make_tables(algorithm, run, 0..0);
    if let Some((found, _)) = found.filter(|(found, _)| !found.is_start()) {
        found.load_tables(&mut params, |_| true)?;
    }
    let shards = place_shards(&params, run.workers..comm.size());
    install_shards(&run.strategy, comm, &params, run.workers, run.lanes, &shards, clock);
    comm.send(0, CONTROL, Message::default())?;
    while comm.recv_deadline(CONTROL, Some(0), comm.now() + Duration::from_secs(3600))?.is_none() {}
    Ok(Outcome::default())
}
