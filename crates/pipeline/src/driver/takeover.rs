//! Takes over a run directory, which fences the previous leader.

use crate::checkpoint;
use crate::ledger::{self, Event, Ledger};
use crate::model::TrainingSpec;
use crate::protocol::Term;
use crate::tensor_model::TensorModel;
use dunlin_comm::{Error, Result};
use dunlin_store::{CommitLog, RunReader, RunWriter, Storage};
use std::path::Path;
use twox_hash::XxHash3_64;

/// The file with the [fingerprint](TensorModel::fingerprint) of the latest leader.
const FINGERPRINT_FILE: &str = "fingerprint";

/// The leader's access to the run directory.
pub(super) struct RunDirectory {
    pub(super) ledger: Ledger,
    pub(super) writer: RunWriter,
    pub(super) term: Term,
}

/// Becomes the leader of the run at `location`. `elected_run` is the run's ID if this leader was elected. It respects
/// the lock of a local directory unless that belongs to its predecessor.
///
/// # Errors
/// Returns an error if the location is unusable, is locked or holds another run, whose leader then remains
/// undisturbed.
pub(super) fn take_over(
    location: &Path,
    spec: &TrainingSpec,
    elected_run: Option<u64>,
) -> Result<RunDirectory> {
    let is_elected = elected_run.is_some();
    let reader = RunReader::open(location)?;
    let (store, is_remote) = (reader.store(), reader.store().local_dir().is_none());
    if !is_remote && store.to_string().contains("://") {
        let text = format!("{store}: unsupported URL; use a directory, or a URL with s3://, gs:// or az://");
        return Err(Error::Failed { status: 2, text });
    }
    if reader.contains("run.json")? {
        let text = format!("{store}: this directory holds a run of `dunlin train`; choose another directory");
        return Err(Error::Failed { status: 2, text });
    }
    match checkpoint::latest_settings(&reader)? {
        Some((stored, steps)) => checkpoint::check_same_run(location, &stored, spec, steps)?,
        None if is_elected || is_remote => check_unfinished_run(location, spec)?,
        None => {} // The lock protects a run that is still active.
    }
    if is_remote {
        store.check_conditional_writes()?;
    }
    // The leaders of two elections would depose each other again and again.
    if let (Some(run), false) = (elected_run, is_remote)
        && let Err(locked) = Ledger::open(location)
        && last_run(location)?.is_some_and(|last_run| last_run != run)
    {
        return Err(locked);
    }
    let mut ledger = if is_elected { Ledger::take_over(location) } else { Ledger::open(location) }?;
    let writer = RunWriter::take_over(store, checkpoint::SERIES)?;
    ledger.term = Some(writer.term());
    let first_record = CommitLog::<_, serde_json::Value>::new(store.clone()).read(1)?;
    let directory = first_record.map_or(0, |record| XxHash3_64::oneshot(record.node.as_bytes()));
    Ok(RunDirectory { ledger, term: Term { directory, number: writer.term() }, writer })
}

impl RunDirectory {
    /// Stores the fingerprint of `model`. Returns a warning if the run `is_resumed` and had another one, which is not an
    /// error because users may change a script on purpose.
    pub(super) fn replace_fingerprint(
        &self,
        model: &mut dyn TensorModel,
        is_resumed: bool,
    ) -> Result<Option<String>> {
        let (store, fingerprint) = (self.writer.store(), model.fingerprint()?);
        let stored = store.get(FINGERPRINT_FILE)?;
        if fingerprint.is_empty() || stored.as_deref() == Some(fingerprint.bytes()) {
            return Ok(None);
        }
        let change = match stored.filter(|_| is_resumed) {
            Some(stored) => model.compare_stored_fingerprint(&stored)?,
            None => None,
        };
        store.put(FINGERPRINT_FILE, fingerprint.bytes())?;
        Ok(change.map(|change| {
            format!(
                "resuming a checkpoint of a different script: {change}. To train from scratch instead, choose another \
                 directory than {store}"
            )
        }))
    }
}

/// Returns the run ID that the latest leader has recorded.
fn last_run(location: &Path) -> Result<Option<u64>> {
    let lines = ledger::read(location)?.unwrap_or_default().lines;
    Ok(lines.iter().rev().find_map(|line| match line.event {
        Event::Begun { run, .. } => Some(run),
        _ => None,
    }))
}

/// Checks `spec` against the ledger of a run that has no checkpoint yet and may still be active.
fn check_unfinished_run(location: &Path, spec: &TrainingSpec) -> Result<()> {
    let lines = ledger::read(location)?.unwrap_or_default().lines;
    let is_boundary = |event: &&Event| matches!(event, Event::Begun { .. } | Event::Ended { .. });
    let Some(&Event::Begun { samples, batch, lanes, steps, seed, layers, .. }) =
        lines.iter().map(|line| &line.event).rfind(is_boundary)
    else {
        return Ok(());
    };
    // The ledger does not have the dataset's digest.
    let stored = TrainingSpec { samples, batch, lanes, steps, seed, layers, data: 0 };
    checkpoint::check_same_run(location, &stored, &TrainingSpec { data: 0, ..spec.clone() }, 0)
}
