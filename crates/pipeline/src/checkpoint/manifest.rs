//! A checkpoint's manifest: the run settings, format version and checksums. Its file name, `course.json`, is
//! kept for compatibility with earlier releases.
//!
//! Format 0 has only the settings. Format 1 adds `format` and `checksums`. In format 2, only the owner of a
//! [tied parameter](crate::TiedCopies) stores it.

use crate::model::TrainingSpec;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
pub(super) use twox_hash::XxHash3_64 as Checksum;

pub(super) const FILE: &str = "course.json";
/// The format that this version writes, and the newest that it reads.
pub(super) const FORMAT: u64 = 2;

#[derive(Serialize, Deserialize)]
pub(super) struct Manifest {
    #[serde(default)]
    format: u64,
    #[serde(flatten)]
    pub(super) spec: TrainingSpec,
    /// XXH3 hashes by file name. The entry for the manifest itself is a hash of the settings and the step
    /// count.
    #[serde(default)]
    checksums: BTreeMap<String, String>,
}

impl Manifest {
    /// Creates the manifest of a checkpoint taken after `steps` steps.
    pub(super) fn new(spec: &TrainingSpec, steps: u64) -> Manifest {
        let mut manifest = Manifest { format: FORMAT, spec: spec.clone(), checksums: BTreeMap::new() };
        manifest.add(FILE, &manifest.settings(steps));
        manifest
    }

    /// Returns the format version of a manifest, even if its other fields are unknown.
    pub(super) fn format_of(bytes: &[u8]) -> Option<u64> {
        serde_json::from_slice::<serde_json::Value>(bytes).ok()?.get("format")?.as_u64()
    }

    /// Parses and verifies the manifest of the checkpoint after `steps` steps.
    pub(super) fn parse(bytes: &[u8], steps: u64) -> Result<Manifest, String> {
        let manifest: Manifest = serde_json::from_slice(bytes).map_err(|error| format!("{FILE}: {error}"))?;
        manifest.verify(FILE, &manifest.settings(steps))?;
        Ok(manifest)
    }

    /// Returns the checksum that the file `name` must have, if the format has any. An unlisted file matches none.
    pub(super) fn checksum_of(&self, name: &str) -> Option<&str> {
        let has_checksums = self.format > 0 || !self.checksums.is_empty();
        has_checksums.then(|| self.checksums.get(name).map_or("", String::as_str))
    }

    pub(super) fn add(&mut self, name: &str, bytes: &[u8]) {
        self.add_checksum(name, checksum(bytes));
    }

    pub(super) fn add_checksum(&mut self, name: &str, checksum: u64) {
        self.checksums.insert(name.into(), to_hex(checksum));
    }

    pub(super) fn verify(&self, name: &str, bytes: &[u8]) -> Result<(), String> {
        compare(name, self.checksum_of(name), checksum(bytes))
    }

    fn settings(&self, steps: u64) -> Vec<u8> {
        postcard::to_vec(&(&self.spec, steps)).unwrap_or_default()
    }
}

/// Compares the `actual` checksum of the file `name` with the result of [`Manifest::checksum_of`].
pub(super) fn compare(name: &str, expected: Option<&str>, actual: u64) -> Result<(), String> {
    match expected.is_none_or(|expected| expected == to_hex(actual)) {
        true => Ok(()),
        false => Err(format!("{name} does not match its checksum")),
    }
}

fn checksum(bytes: &[u8]) -> u64 {
    Checksum::oneshot(bytes)
}

fn to_hex(checksum: u64) -> String {
    format!("{checksum:016x}")
}
