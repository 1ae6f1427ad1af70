//! Reading and migration of an earlier run's configuration, from `run.json` or a checkpoint.

use crate::data::TrainingPairs;
use crate::data::distributed::Manifest;
use crate::model::Model;
use crate::run::Run;
use crate::{Error, Result, checkpoint};
use dunlin_store::RunReader;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::path::Path;

/// The current format version of `run.json`. In the first format, which had no version field, the setting
/// value `auto` may have had a different meaning.
const FORMAT: u32 = 2;

/// The contents of `run.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunMetadata {
    /// The format version.
    #[serde(default)]
    format: u32,
    /// The run.
    #[serde(flatten)]
    pub run: Run,
    /// Fingerprint of the training data; absent in files from the oldest releases.
    #[serde(default)]
    pub data: Option<String>,
    /// The checksums of the user-item pairs in the training files; absent for other data and in earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pairs: Option<TrainingPairs>,
    /// The directory to which relative training paths refer. It is stored together with `pairs`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub working_directory: Option<String>,
    /// The number of test files; absent for a single file and in earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test_files: Option<usize>,
    /// The training files, as they were listed before loading. Only a run with a coordinator stores them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub train_manifest: Option<Manifest>,
    /// The same for the test files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test_manifest: Option<Manifest>,
}

impl RunMetadata {
    /// Returns the metadata of `run` on training data with the fingerprint `data`.
    pub fn new(run: &Run, data: &str) -> RunMetadata {
        RunMetadata {
            format: FORMAT,
            run: run.clone(),
            data: Some(data.into()),
            pairs: None,
            working_directory: None,
            test_files: None,
            train_manifest: None,
            test_manifest: None,
        }
    }

    /// Reads `run.json` from the run directory `run_dir` and migrates its settings, using the known `models`.
    /// Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// Returns [`Error::Io`] or [`Error::Damaged`] naming the file, or [`Error::Usage`] if a newer release
    /// wrote it.
    pub fn read(run_dir: &Path, models: &[Model]) -> Result<Option<RunMetadata>> {
        let path = run_dir.join("run.json");
        let file_name = path.display();
        let Some(text) = RunReader::open(run_dir)?.get("run.json")? else { return Ok(None) };
        let damaged = |error: serde_json::Error| Error::Damaged(format!("{file_name}: {error}"));
        let value: Value = serde_json::from_slice(&text).map_err(damaged)?;
        if let Some(format) =
            value.get("format").and_then(Value::as_u64).filter(|format| *format > FORMAT.into())
        {
            return Err(Error::Usage(format!(
                "{file_name} has format {format}, but dunlin {} reads only formats up to {FORMAT}; use a \
                 newer version",
                env!("CARGO_PKG_VERSION")
            )));
        }
        let metadata: RunMetadata = serde_json::from_slice(&text).map_err(damaged)?;
        let run = with_migrated_settings(&metadata.run, models, metadata.format < FORMAT);
        Ok(Some(RunMetadata { run, ..metadata }))
    }
}

/// Returns the run that last started in the directory `run_dir`, with migrated settings, or `None` if there is none. `models`
/// lists the known models.
///
/// Every resume rewrites `run.json`, so the options in the newest checkpoint may be older. They are used if that file is
/// missing or damaged. A checkpoint in an old format also supplies the settings, whose migration depends on that format.
///
/// # Errors
/// Returns the errors of [`RunMetadata::read`].
pub fn previous_run(run_dir: &Path, models: &[Model]) -> Result<Option<Run>> {
    let latest = RunMetadata::read(run_dir, models).map(|metadata| metadata.map(|metadata| metadata.run));
    let Some(manifest) = checkpoint::try_newest_manifest(run_dir)? else { return latest };
    let saved = with_migrated_settings(&manifest.run, models, manifest.is_old());
    Ok(Some(match latest {
        Ok(Some(latest)) if manifest.is_old() => Run { settings: saved.settings, ..latest },
        Ok(Some(latest)) => latest,
        Ok(None) | Err(Error::Damaged(_)) => saved,
        Err(error) => return Err(error),
    }))
}

/// Returns `run` with migrated settings, if its model is in `models`.
fn with_migrated_settings(run: &Run, models: &[Model], is_old: bool) -> Run {
    let settings = match models.iter().find(|model| model.name == run.model) {
        Some(model) => model.migrate_settings(&run.settings, is_old),
        None => run.settings.clone(),
    };
    Run { settings, ..run.clone() }
}
