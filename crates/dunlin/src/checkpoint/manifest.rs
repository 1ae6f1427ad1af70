//! The manifest, which lists a checkpoint's files with their checksums and identifies its run.
//!
//! The manifest also contains the xxh3 of its own text, computed with sixteen zeros in place of that
//! checksum.

use super::Position;
use crate::run::Run;
use crate::run::best_model::Best;
use crate::table::io::checksum;
use crate::{Error, Result};
use serde::{Deserialize, Deserializer, Serialize, de};

/// The current format version.
const FORMAT: u32 = 5;

/// The oldest readable format. Its manifests have no checksum of their own, and a setting with the value
/// `auto` must be migrated to the value that `auto` selected at the time.
const OLDEST_FORMAT: u32 = 4;

/// The placeholder for the checksum while it is computed.
const CHECKSUM_PLACEHOLDER: &str = "0000000000000000";

/// The text that precedes the checksum.
const CHECKSUM_PREFIX: &str = "\"xxh3\": \"";

/// The manifest of a checkpoint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    /// The format version, which alone determines compatibility.
    pub version: u32,
    /// xxh3-64 of this text, in hexadecimal.
    #[serde(default)]
    pub xxh3: String,
    /// The release that wrote it; informational only.
    #[serde(default)]
    pub program: String,
    /// The run that wrote it.
    pub run: Run,
    /// Fingerprint of the training data.
    pub data: String,
    /// The progress of the run.
    pub position: Position,
    /// Clocks in an epoch.
    pub clocks_per_epoch: usize,
    /// The stop reason, if the run ended here by convergence, `--until` or `--patience`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<String>,
    /// The best evaluation so far, if evaluations are compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub best: Option<Best>,
    /// All files. The list is empty for the initial checkpoint, from which a run starts from scratch.
    pub files: Vec<FileEntry>,
}

/// A file of a checkpoint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FileEntry {
    /// Name within the checkpoint directory.
    #[serde(deserialize_with = "file_name")]
    pub name: String,
    /// Size in bytes.
    pub bytes: u64,
    /// xxh3-64 of its bytes, in hexadecimal.
    pub xxh3: String,
}

/// Deserializes a name that cannot leave its directory. Entries come from stored manifests and from other ranks.
fn file_name<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<String, D::Error> {
    let name = String::deserialize(deserializer)?;
    match name.contains(['/', '\\']) || matches!(name.as_str(), "" | "." | "..") {
        true => Err(de::Error::custom(format!("invalid file name {name:?}"))),
        false => Ok(name),
    }
}

impl Manifest {
    /// Returns a manifest without files for `run` at `position`.
    pub fn new(run: &Run, data: &str, position: Position, clocks_per_epoch: usize) -> Manifest {
        let (program, files, xxh3) =
            (env!("CARGO_PKG_VERSION").into(), Vec::new(), CHECKSUM_PLACEHOLDER.into());
        let (run, data) = (run.clone(), data.to_string());
        let (version, ended, best) = (FORMAT, None, None);
        Manifest { version, xxh3, program, run, data, position, clocks_per_epoch, ended, best, files }
    }

    /// Returns whether the manifest has the older format, in which the setting value `auto` had a different
    /// meaning.
    pub fn is_old(&self) -> bool {
        self.version < FORMAT
    }

    /// Serializes the manifest, including its checksum.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if serialization fails, which indicates a bug.
    pub fn to_text(&self) -> Result<String> {
        let with_placeholder = Manifest { xxh3: CHECKSUM_PLACEHOLDER.into(), ..self.clone() };
        let text = serde_json::to_string_pretty(&with_placeholder)
            .map_err(|e| Error::Damaged(format!("manifest: {e}")))?;
        let sum = checksum(text.as_bytes());
        Ok(text.replacen(CHECKSUM_PLACEHOLDER, &sum, 1))
    }

    /// Parses and verifies the output of [`Manifest::to_text`] in any supported format. `source` names the
    /// origin of the text in error messages.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] for an unsupported format, or [`Error::Damaged`] for invalid contents.
    pub fn from_text(source: &str, text: &[u8]) -> Result<Manifest> {
        let damaged = |description: String| Error::Damaged(format!("{source}: {description}"));
        let VersionHeader { version, program } =
            serde_json::from_slice(text).map_err(|error| damaged(error.to_string()))?;
        if !(OLDEST_FORMAT..=FORMAT).contains(&version) {
            let program = if program.is_empty() { "an unknown version".into() } else { program };
            return Err(Error::Usage(format!(
                "cannot resume: {source} was written by dunlin {program} in version {version} of the format, \
                 but dunlin {} reads only versions {OLDEST_FORMAT} to {FORMAT}; resume with a compatible \
                 release, or start a new run in another --out",
                env!("CARGO_PKG_VERSION")
            )));
        }
        let manifest: Manifest = serde_json::from_slice(text).map_err(|error| damaged(error.to_string()))?;
        if !manifest.is_old() {
            let recorded = format!("{CHECKSUM_PREFIX}{}", manifest.xxh3);
            let with_placeholder = String::from_utf8_lossy(text).replacen(
                &recorded,
                &format!("{CHECKSUM_PREFIX}{CHECKSUM_PLACEHOLDER}"),
                1,
            );
            let actual = checksum(with_placeholder.as_bytes());
            if actual != manifest.xxh3 {
                return Err(damaged(format!("its checksum is {actual}, but {} was recorded", manifest.xxh3)));
            }
        }
        Ok(manifest)
    }
}

/// The fields of a manifest that every format has.
#[derive(Deserialize)]
struct VersionHeader {
    version: u32,
    #[serde(default)]
    program: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corruption_is_detected_and_old_formats_have_no_checksum() {
        let run = Run { model: "mf".into(), ..Run::default() };
        let manifest = Manifest::new(&run, "0123", Position { epochs: 3, ..Position::default() }, 7);
        let text = manifest.to_text().unwrap();
        let read = Manifest::from_text("here", text.as_bytes()).unwrap();
        assert_eq!((&read.run, read.position, read.is_old()), (&run, manifest.position, false));
        let changed = text.replace("\"epochs\": 3", "\"epochs\": 4");
        assert_ne!(changed, text);
        let error = Manifest::from_text("here", changed.as_bytes()).unwrap_err();
        std::assert_matches!(&error, Error::Damaged(text) if text.contains("here: its checksum"));
        let old = changed.replace("\"version\": 5", "\"version\": 4").replace(&read.xxh3, "");
        assert!(Manifest::from_text("here", old.as_bytes()).unwrap().is_old());
        let error = Manifest::from_text("here", b"{\"version\": 6}").unwrap_err();
        std::assert_matches!(&error, Error::Usage(text) if text.contains("versions 4 to 5"));
    }

    #[test]
    fn file_names_stay_within_the_checkpoint() {
        for (name, is_valid) in
            [("lane-0000.bin", true), ("../run.json", false), ("/a", false), ("..", false)]
        {
            let entry = FileEntry { name: name.into(), bytes: 1, xxh3: CHECKSUM_PLACEHOLDER.into() };
            let message = postcard::to_vec(&entry).unwrap();
            assert_eq!(postcard::from_bytes::<FileEntry>(&message).is_ok(), is_valid, "{name}");
            let mut manifest = Manifest::new(&Run::default(), "0123", Position::default(), 1);
            manifest.files.push(entry);
            assert_eq!(
                Manifest::from_text("here", manifest.to_text().unwrap().as_bytes()).is_ok(),
                is_valid,
                "{name}"
            );
        }
    }
}
