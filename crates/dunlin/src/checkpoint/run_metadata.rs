//! What an earlier run was told, as it was meant: `run.json`, and what a checkpoint says.

use crate::model::Model;
use crate::run::Run;
use crate::{Error, Result, checkpoint};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::io::ErrorKind;
use std::path::Path;

/// The format of `run.json` that is written. The first, which had no number, is of the time when `auto` may have meant
/// something else.
const FORMAT: u32 = 2;

/// What `run.json` says.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Described {
    /// The number of the format.
    #[serde(default)]
    format: u32,
    /// The run.
    #[serde(flatten)]
    pub run: Run,
    /// Fingerprint of the training data; the oldest programs wrote none down.
    #[serde(default)]
    pub data: Option<String>,
}

impl Described {
    /// Of `run` on training data with this fingerprint.
    pub fn new(run: &Run, data: &str) -> Described {
        Described { format: FORMAT, run: run.clone(), data: Some(data.into()) }
    }

    /// Reads the description in the run folder `out`, with all settings as they were meant; `None` if there is none. `models`
    /// are those that this program knows.
    ///
    /// # Errors
    /// [`Error::Io`] and [`Error::Damaged`] naming the file; [`Error::Usage`] if a newer program wrote it.
    pub fn read(out: &Path, models: &[Model]) -> Result<Option<Described>> {
        let path = out.join("run.json");
        let place = path.display();
        let text = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.map_err(Error::io(format!("cannot read {place}")))?,
        };
        let damaged = |error: serde_json::Error| Error::Damaged(format!("{place}: {error}"));
        let value: Value = serde_json::from_slice(&text).map_err(damaged)?;
        if let Some(format) =
            value.get("format").and_then(Value::as_u64).filter(|format| *format > FORMAT.into())
        {
            return Err(Error::Usage(format!(
                "{place} has format {format}; this is dunlin {}, which reads formats up to {FORMAT}; use a newer one",
                env!("CARGO_PKG_VERSION")
            )));
        }
        let described: Described = serde_json::from_value(value).map_err(damaged)?;
        let run = meant(&described.run, models, described.format < FORMAT);
        Ok(Some(Described { run, ..described }))
    }
}

/// What the run in the folder `out` was told, with all settings as they were meant then: by its newest checkpoint, or else by
/// `run.json`. `None` if there is no run. `models` are those that this program knows.
///
/// # Errors
/// As [`Described::read`].
pub fn earlier(out: &Path, models: &[Model]) -> Result<Option<Run>> {
    match checkpoint::newest_manifest(out) {
        Some(manifest) => Ok(Some(meant(&manifest.run, models, manifest.is_old()))),
        None => Ok(Described::read(out, models)?.map(|described| described.run)),
    }
}

/// `run` with all settings as they were meant, if its model is among `models`.
fn meant(run: &Run, models: &[Model], is_old: bool) -> Run {
    let settings = match models.iter().find(|model| model.name == run.model) {
        Some(model) => model.as_meant(&run.settings, is_old),
        None => run.settings.clone(),
    };
    Run { settings, ..run.clone() }
}
