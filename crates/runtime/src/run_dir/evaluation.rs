//! The evaluation that is stored with a run's model.

use dunlin::evaluation::RunEvaluation;
use dunlin::table::io::write_atomically;
use dunlin::{Error, Result};
use dunlin_store::Store;
use std::path::Path;

/// Writes the `evaluation` of a model to the directory `draft`, whose files will be installed in `run`. Without an
/// evaluation, it replaces that of an earlier model with an empty one.
pub(super) fn save(evaluation: Option<RunEvaluation>, draft: &Path, run: &Store) -> Result<()> {
    let has_earlier = run.local_dir().is_some_and(|dir| dir.join(RunEvaluation::FILE).exists());
    let Some(evaluation) = evaluation.or(has_earlier.then(RunEvaluation::default)) else { return Ok(()) };
    let json = serde_json::to_vec(&evaluation).map_err(|error| Error::Damaged(error.to_string()))?;
    write_atomically(&draft.join(RunEvaluation::FILE), &json)
}
