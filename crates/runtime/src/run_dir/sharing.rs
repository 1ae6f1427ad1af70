//! Checks, before training starts, that the workers can reach the run directory if they need to.

use super::RunDir;
use dunlin::comm::{Buffer, Comm, Message};
use dunlin::run::Run;
use dunlin::{Error, Result};
use dunlin_store::{Store, Takeover};

/// Checks whether every worker sees the directory that rank 0 has opened as `run_dir`. On rank 0, returns a warning if a
/// worker that could become the leader does not. All ranks must call this.
///
/// # Errors
/// If a worker cannot read the run in a bucket, to which it must upload checkpoints, it passes the error to `reject`
/// and returns the result.
pub(crate) fn check_shared(
    comm: &mut Comm,
    run: &Run,
    run_dir: Option<&RunDir>,
    has_election: bool,
    reject: impl Fn(&Comm, Error) -> Error,
) -> Result<Option<String>> {
    let Some(out) = run.out.as_ref().filter(|_| !comm.locality().is_one_process()) else { return Ok(None) };
    let is_remote = dunlin_store::is_url(&out.to_string_lossy());
    if !is_remote && !has_election {
        return Ok(None);
    }
    let takeover = run_dir.map(|run_dir| run_dir.writer.takeover());
    let takeover: Option<Takeover> = comm.broadcast(0, Message::new(&takeover, Buffer::new()))?.head()?;
    let is_shared = takeover.map_or(Ok(true), |takeover| takeover.is_recorded_in(&Store::open(out)?));
    let out = out.display();
    let is_shared = match is_shared {
        Ok(false) if is_remote => Err(Error::Usage(format!(
            "--out {out}: this host sees another bucket than rank 0; use the same endpoint and account on all hosts"
        ))),
        Err(_) if !is_remote => Ok(false),
        is_shared => is_shared,
    };
    let is_shared = is_shared.map_err(|error| reject(comm, error))?;
    let reports = comm.gather(0, Message::new(&is_shared, Buffer::new()))?;
    let unshared = reports.iter().filter(|report| !report.head().unwrap_or(false)).count();
    Ok((unshared > 0).then(|| {
        format!(
            "--out {out} is not shared with {unshared} of the {} other ranks, so training restarts from scratch if one \
             of them becomes the leader; use a shared file system or a bucket, such as --out s3://BUCKET/RUN",
            comm.size() - 1
        )
    }))
}
