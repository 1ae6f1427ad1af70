//! The memory and scratch space available to this process.

use rustix::process::{Resource, getrlimit};
use std::path::{Path, PathBuf};

/// Returns the memory available to this process in bytes: the machine's, or its cgroup's limit if that is
/// lower, as in a container or batch job. Returns `None` on systems without `/proc`.
pub fn physical_limit() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let machine = size_field(&text, "MemTotal:")?;
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let files = groups.lines().flat_map(group_files);
    let limits = files.filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok());
    Some(limits.fold(machine, u64::min))
}

/// Returns the limit that `ulimit -v` sets for this process, in bytes. Batch schedulers often set one.
pub(crate) fn address_space_limit() -> Option<u64> {
    getrlimit(Resource::As).current
}

/// The memory that this process uses, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// Resident memory, without mapped files.
    pub(crate) resident: u64,
    pub(crate) address_space: u64,
}

impl Usage {
    /// Returns `None` on systems without `/proc`.
    pub(crate) fn current() -> Option<Usage> {
        let status = std::fs::read_to_string("/proc/self/status").ok()?;
        Some(Usage {
            resident: size_field(&status, "RssAnon:")?,
            address_space: size_field(&status, "VmSize:")?,
        })
    }
}

/// Parses a line `KEY 123 kB` of a `/proc` file into bytes.
fn size_field(text: &str, key: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(key))?;
    value.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the memory limit files of the cgroup in a line of `/proc/self/cgroup` (cgroups(7)) and of all its
/// ancestors. Inside a container the path is the host's, and only the root's file exists.
fn group_files(line: &str) -> Vec<PathBuf> {
    let mut fields = line.splitn(3, ':').skip(1);
    let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { return Vec::new() };
    let (root, name) = match controllers {
        "" => ("/sys/fs/cgroup", "memory.max"),
        some if some.split(',').any(|controller| controller == "memory") => {
            ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
        }
        _ => return Vec::new(),
    };
    let groups = Path::new(path.trim_start_matches('/')).ancestors();
    groups.map(|group| Path::new(root).join(group).join(name)).collect()
}

/// Returns the directory for scratch files when there is no run directory. It is `TMPDIR` if set, and
/// otherwise `/var/tmp`, because `/tmp` is often backed by memory.
pub fn scratch_folder() -> PathBuf {
    let disk_backed = PathBuf::from("/var/tmp");
    match std::env::var_os("TMPDIR") {
        None if disk_backed.is_dir() => disk_backed,
        _ => std::env::temp_dir(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_limits_include_all_ancestors() {
        let files = |line: &str| -> Vec<String> {
            group_files(line).iter().map(|file| file.display().to_string()).collect()
        };
        let expected =
            ["/sys/fs/cgroup/a/b/memory.max", "/sys/fs/cgroup/a/memory.max", "/sys/fs/cgroup/memory.max"];
        assert_eq!(files("0::/a/b"), expected);
        assert_eq!(files("4:cpu,memory:/")[..], ["/sys/fs/cgroup/memory/memory.limit_in_bytes"]);
        assert_eq!(files("7:blkio:/a"), [""; 0]);
        assert!(physical_limit().is_none_or(|bytes| bytes > 1 << 20));
    }
}
