//! What says which files make a checkpoint, of what run it is, and that all of it is as it was written.
//!
//! A manifest has the xxh3 of its own text, taken with sixteen zeros in the place of that sum.

use super::Position;
use crate::run::Run;
use crate::run::best_model::Best;
use crate::table::io::checksum;
use crate::{Error, Result};
use serde::{Deserialize, Serialize};

/// The format that is written.
const FORMAT: u32 = 5;

/// The oldest format that is read. It had no sum of its own, and `auto` meant in it what it meant then.
const OLDEST: u32 = 4;

/// What stands in the place of the sum while it is taken.
const NO_SUM: &str = "0000000000000000";

/// What goes before the sum in the text.
const BEFORE_SUM: &str = "\"xxh3\": \"";

/// What belongs to a checkpoint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    /// The number of the format, which alone decides who can read the rest.
    pub version: u32,
    /// xxh3-64 of this text, in hexadecimal.
    #[serde(default)]
    pub xxh3: String,
    /// Version of the program that wrote it; for people.
    #[serde(default)]
    pub program: String,
    /// The run that wrote it.
    pub run: Run,
    /// Fingerprint of the training data.
    pub data: String,
    /// How far it had come.
    pub position: Position,
    /// Clocks in an epoch.
    pub clocks_per_epoch: usize,
    /// Why the run has ended here, if it has and not by its epochs or by somebody's wish.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<String>,
    /// The best evaluation before, if they are compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub best: Option<Best>,
    /// All files. None of a run that had done nothing yet: it goes on by beginning.
    pub files: Vec<FileEntry>,
}

/// A file of a checkpoint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FileEntry {
    /// Name within the folder.
    pub name: String,
    /// Its length.
    pub bytes: u64,
    /// xxh3-64 of its bytes, in hexadecimal.
    pub xxh3: String,
}

impl Manifest {
    /// Of a checkpoint of `run` at `position` whose files are still to be written.
    pub fn new(run: &Run, data: &str, position: Position, clocks_per_epoch: usize) -> Manifest {
        let (program, files, xxh3) = (env!("CARGO_PKG_VERSION").into(), Vec::new(), NO_SUM.into());
        let (run, data) = (run.clone(), data.to_string());
        let (version, ended, best) = (FORMAT, None, None);
        Manifest { version, xxh3, program, run, data, position, clocks_per_epoch, ended, best, files }
    }

    /// True if it is of the time when `auto` may have meant something else.
    pub fn is_old(&self) -> bool {
        self.version < FORMAT
    }

    /// Its text, with the sum.
    ///
    /// # Errors
    /// [`Error::Damaged`] if it cannot be written down; a bug of ours.
    pub fn to_text(&self) -> Result<String> {
        let unsummed = Manifest { xxh3: NO_SUM.into(), ..self.clone() };
        let text =
            serde_json::to_string_pretty(&unsummed).map_err(|e| Error::Damaged(format!("manifest: {e}")))?;
        let sum = checksum(text.as_bytes());
        Ok(text.replacen(NO_SUM, &sum, 1))
    }

    /// Reads what [`Manifest::to_text`] made, now or in an older format; `place` is where it is, for messages.
    ///
    /// # Errors
    /// [`Error::Usage`] for a format that this program does not know, [`Error::Damaged`] for what is none.
    pub fn from_text(place: &str, text: &[u8]) -> Result<Manifest> {
        let damaged = |what: String| Error::Damaged(format!("{place}: {what}"));
        let Formats { version, program } =
            serde_json::from_slice(text).map_err(|error| damaged(error.to_string()))?;
        if !(OLDEST..=FORMAT).contains(&version) {
            let program = if program.is_empty() { "an unknown version".into() } else { program };
            return Err(Error::Usage(format!(
                "--resume: {place} was written by dunlin {program} in version {version} of the format; this is dunlin {}, \
                 which reads the versions {OLDEST} to {FORMAT}; go on with a dunlin that reads it, or start afresh in \
                 another --out",
                env!("CARGO_PKG_VERSION")
            )));
        }
        let manifest: Manifest = serde_json::from_slice(text).map_err(|error| damaged(error.to_string()))?;
        if !manifest.is_old() {
            let told = format!("{BEFORE_SUM}{}", manifest.xxh3);
            let unsummed = String::from_utf8_lossy(text).replacen(&told, &format!("{BEFORE_SUM}{NO_SUM}"), 1);
            let found = checksum(unsummed.as_bytes());
            if found != manifest.xxh3 {
                return Err(damaged(format!("its checksum is {found}, and it says {}", manifest.xxh3)));
            }
        }
        Ok(manifest)
    }
}

/// Of a manifest only what says which program can read the rest.
#[derive(Deserialize)]
struct Formats {
    version: u32,
    #[serde(default)]
    program: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_changed_letter_is_found_and_an_older_format_has_no_sum() {
        let run = Run { model: "mf".into(), ..Run::default() };
        let manifest = Manifest::new(&run, "0123", Position { epochs: 3, ..Position::default() }, 7);
        let text = manifest.to_text().unwrap();
        let read = Manifest::from_text("here", text.as_bytes()).unwrap();
        assert_eq!((&read.run, read.position, read.is_old()), (&run, manifest.position, false));
        let changed = text.replace("\"epochs\": 3", "\"epochs\": 4");
        assert_ne!(changed, text);
        let error = Manifest::from_text("here", changed.as_bytes()).unwrap_err();
        assert!(matches!(&error, Error::Damaged(text) if text.contains("here: its checksum")), "{error}");
        let old = changed.replace("\"version\": 5", "\"version\": 4").replace(&read.xxh3, "");
        assert!(Manifest::from_text("here", old.as_bytes()).unwrap().is_old());
        let error = Manifest::from_text("here", b"{\"version\": 6}").unwrap_err();
        assert!(matches!(&error, Error::Usage(text) if text.contains("versions 4 to 5")), "{error}");
    }
}
