//! A record of the files that a source has selected, with which a host can tell without reading them that they are unchanged.

use super::Manifest;
use dunlin_error::Result;
use serde::{Deserialize, Serialize};

/// The files of a dataset, and whether one host had all of them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SourceListing {
    files: Manifest,
    is_on_one_host: bool,
}

impl SourceListing {
    /// Records the files of `source`. They are those on this host, unless there is a `manifest` of all hosts.
    ///
    /// # Errors
    /// Returns an error if `source` cannot be listed.
    pub fn new(source: &str, manifest: Option<&Manifest>) -> Result<SourceListing> {
        let local = Manifest::of_this_host(source)?;
        let files = manifest.unwrap_or(&local).clone();
        Ok(SourceListing { is_on_one_host: local.includes(&files, false), files })
    }

    /// Returns whether the `local` files are the recorded ones. If hosts hold different parts, they may be any of these,
    /// and may have been copied again.
    pub fn matches(&self, local: &Manifest) -> bool {
        self.files.includes(local, self.is_on_one_host)
            && (!self.is_on_one_host || local.includes(&self.files, false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_os::temp_dir::TempDir;
    use std::time::SystemTime;

    #[test]
    fn only_a_host_with_a_part_may_lack_files_or_have_new_copies() {
        let directory = TempDir::new("listing").unwrap();
        let (source, path) = (directory.path().to_str().unwrap(), |name| directory.path().join(name));
        ["a.csv", "b.csv"].into_iter().for_each(|name| std::fs::write(path(name), "1,2\n").unwrap());
        let whole = SourceListing::new(source, None).unwrap();
        let matches = |listing: &SourceListing| listing.matches(&Manifest::of_this_host(source).unwrap());
        assert!(matches(&whole));

        std::fs::rename(path("b.csv"), path(".b")).unwrap();
        let part = SourceListing::new(source, Some(&whole.files)).unwrap();
        assert!(matches(&part) && !matches(&whole));
        std::fs::rename(path(".b"), path("b.csv")).unwrap();
        std::fs::File::open(path("a.csv")).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert!(matches(&part) && !matches(&whole));
        std::fs::write(path("c.csv"), "1,2\n").unwrap();
        assert!(!matches(&part));
    }
}
