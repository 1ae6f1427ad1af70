//! Memory limits, memory usage, huge pages and prefetching.

use rustix::process::{Resource, getrlimit};
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the memory available to this process in bytes: the machine's, or its cgroup's limit if that is
/// lower, as in a container or batch job. The limit includes `memory.high`, above which Linux throttles the
/// process. Returns `None` if it is unknown.
pub fn physical_limit() -> Option<u64> {
    let machine_bytes = system::total_bytes()?;
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let files = cgroups.lines().flat_map(cgroup_limit_files);
    let limits = files.filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok());
    Some(limits.fold(machine_bytes, u64::min))
}

/// Returns the limit that `ulimit -v` sets for this process, in bytes. Batch schedulers often set one.
pub fn address_space_limit() -> Option<u64> {
    getrlimit(Resource::As).current
}

/// The memory that this process uses, in bytes.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Usage {
    /// Resident memory. On Linux, it excludes mapped files.
    pub resident: u64,
    /// Virtual memory, which [`address_space_limit`] restricts.
    pub address_space: u64,
}

impl Usage {
    /// Returns the current usage, or `None` if it is unknown.
    pub fn current() -> Option<Usage> {
        system::usage()
    }
}

/// Returns the peak resident memory of this process in bytes, or `None` if it is unknown.
pub fn peak_resident() -> Option<u64> {
    system::peak_resident()
}

/// Returns the memory limit files of the cgroup in a line of `/proc/self/cgroup` (cgroups(7)) and of all its
/// ancestors. The ancestors matter in a container, where the line has the host's path but only the file of
/// the root cgroup exists.
fn cgroup_limit_files(line: &str) -> Vec<PathBuf> {
    let mut fields = line.splitn(3, ':').skip(1);
    let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { return Vec::new() };
    let (root, names): (_, &[&str]) = match controllers {
        "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
        list if list.split(',').any(|controller| controller == "memory") => {
            ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
        }
        _ => return Vec::new(),
    };
    let cgroups = Path::new(path.trim_start_matches('/')).ancestors();
    cgroups.flat_map(|group| names.iter().map(move |name| Path::new(root).join(group).join(name))).collect()
}

/// The size of a huge page on x86-64 in bytes. It is a multiple of the base page size on every platform.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Requests huge pages, where available, for fresh `memory` that the caller is about to fill completely. Without them,
/// Linux maps memory 4 KiB at a time, and those page faults take three times as long as filling it.
#[allow(unsafe_code)]
pub fn prefer_huge_pages<T>(memory: &mut [T]) {
    let padding = memory.as_ptr().align_offset(HUGE_PAGE_BYTES).min(memory.len());
    let aligned = &mut memory[padding..];
    let bytes = size_of_val(aligned) / HUGE_PAGE_BYTES * HUGE_PAGE_BYTES;
    if bytes > 0 {
        // SAFETY: The range consists of whole pages within `memory`, and this advice changes
        // neither their contents nor their protection. If the call fails, the kernel uses base pages.
        #[cfg(target_os = "linux")]
        let _ = unsafe {
            rustix::mm::madvise(aligned.as_mut_ptr().cast(), bytes, rustix::mm::Advice::LinuxHugepage)
        };
    }
}

/// Returns an empty vector that the caller is about to fill to its `capacity`; see [`prefer_huge_pages`].
pub fn vec_to_fill<T>(capacity: usize) -> Vec<T> {
    let mut values = Vec::with_capacity(capacity);
    prefer_huge_pages(values.spare_capacity_mut());
    values
}

/// Replaces this process by a copy in which glibc's allocator requests huge pages, if Linux grants them only on request.
/// glibc reads that setting only at startup. Call this before the process has any effect or starts a thread.
///
/// Loading Parquet makes many allocations that are too small for [`prefer_huge_pages`], and spends a fifth of its
/// time on their page faults. This function returns if it has nothing to do, or if `DUNLIN_NO_REEXEC` is set.
pub fn reexec_with_huge_pages() {
    const MARKER: &str = "DUNLIN_NO_REEXEC";
    const TUNABLES: &str = "GLIBC_TUNABLES";
    if !cfg!(all(target_os = "linux", target_env = "gnu")) || std::env::var_os(MARKER).is_some() {
        return;
    }
    let mode = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").unwrap_or_default();
    let mut arguments = std::env::args_os();
    let (Ok(executable), Some(name)) = (std::env::current_exe(), arguments.next()) else { return };
    // The names differ if another program, such as the dynamic linker, is running this one.
    if !mode.contains("[madvise]") || executable.file_name() != Path::new(&name).file_name() {
        return;
    }
    // The last value of a tunable applies, so the user's own settings take precedence.
    let mut tunables = OsString::from("glibc.malloc.hugetlb=1");
    if let Some(own) = std::env::var_os(TUNABLES) {
        tunables.extend([":".into(), own]);
    }
    let _ =
        Command::new(executable).arg0(name).args(arguments).env(TUNABLES, tunables).env(MARKER, "1").exec();
    crate::process::ignore_signal(libc::SIGPIPE); // The failed `exec` has reset it.
}

/// Makes the allocator return every large allocation to the OS when it is freed, for the rest of the process.
///
/// By default, glibc moves allocations of up to 32 MiB to its heap once one of that size has been freed. That avoids
/// page faults, but the freed space stays resident and cannot serve larger allocations, which matters under a memory
/// limit.
#[allow(unsafe_code)]
pub fn release_large_allocations_when_freed() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        const MIN_RELEASED_BYTES: libc::c_int = 4 << 20;
        // SAFETY: `mallopt` takes the allocator's lock, and these parameters affect only where later allocations go
        // and when free memory is returned.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, MIN_RELEASED_BYTES);
            libc::mallopt(libc::M_TRIM_THRESHOLD, 2 * MIN_RELEASED_BYTES);
        }
    }
}

/// Returns the free parts of glibc's heap to the OS. Call it between phases, since gaps that one phase leaves are often
/// too small for the allocations of the next.
#[allow(unsafe_code)]
pub fn release_free_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: `malloc_trim` takes the allocator's locks, and touches only memory that is free.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Prefetches the cache line at the start of `data`.
#[inline(always)]
pub fn prefetch<T>(data: &[T]) {
    prefetch_at(data, 0);
}

/// Prefetches the cache line of the element at `index`, which may be out of bounds.
#[inline(always)]
#[allow(unsafe_code)]
pub fn prefetch_at<T>(data: &[T], index: usize) {
    let address = data.as_ptr().wrapping_add(index);
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch is a hint that cannot fault, whatever the address; SSE is part of x86-64.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(address.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}

/// Prefetches `data` at intervals of a cache line.
#[inline(always)]
pub fn prefetch_slice<T>(data: &[T]) {
    const CACHE_LINE_BYTES: usize = 64;
    data.chunks(CACHE_LINE_BYTES.div_ceil(size_of::<T>().max(1))).for_each(prefetch);
}

#[cfg(not(target_os = "macos"))]
mod system {
    use super::Usage;

    pub(super) fn total_bytes() -> Option<u64> {
        size_field(&std::fs::read_to_string("/proc/meminfo").ok()?, "MemTotal:")
    }

    pub(super) fn usage() -> Option<Usage> {
        let status = std::fs::read_to_string("/proc/self/status").ok()?;
        Some(Usage {
            resident: size_field(&status, "RssAnon:")?,
            address_space: size_field(&status, "VmSize:")?,
        })
    }

    /// Returns the peak resident memory in bytes. Unlike `getrusage`, this does not include the peak of the
    /// process that started this one.
    pub(super) fn peak_resident() -> Option<u64> {
        size_field(&std::fs::read_to_string("/proc/self/status").ok()?, "VmHWM:")
    }

    /// Parses a line `KEY 123 kB` of a `/proc` file into bytes.
    fn size_field(text: &str, key: &str) -> Option<u64> {
        let value = text.lines().find_map(|line| line.strip_prefix(key))?;
        value.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
    }
}

#[cfg(target_os = "macos")]
#[expect(unsafe_code, reason = "rustix does not wrap these calls")]
mod system {
    use super::Usage;
    use std::mem::MaybeUninit;

    pub(super) fn total_bytes() -> Option<u64> {
        // SAFETY: `sysconf` has no preconditions.
        let [pages, size] =
            [libc::_SC_PHYS_PAGES, libc::_SC_PAGESIZE].map(|name| unsafe { libc::sysconf(name) });
        u64::try_from(pages).ok()?.checked_mul(u64::try_from(size).ok()?)
    }

    pub(super) fn usage() -> Option<Usage> {
        let mut info = MaybeUninit::<libc::proc_taskinfo>::uninit();
        let size = size_of_val(&info) as libc::c_int;
        // SAFETY: the buffer has `size` bytes, and is read only if the call has filled all of them.
        let info = unsafe {
            let written =
                libc::proc_pidinfo(libc::getpid(), libc::PROC_PIDTASKINFO, 0, info.as_mut_ptr().cast(), size);
            (written == size).then(|| info.assume_init())?
        };
        Some(Usage { resident: info.pti_resident_size, address_space: info.pti_virtual_size })
    }

    pub(super) fn peak_resident() -> Option<u64> {
        let mut usage = MaybeUninit::<libc::rusage>::zeroed();
        // SAFETY: the pointer is valid, and `rusage` consists of integers.
        let usage = unsafe {
            (libc::getrusage(libc::RUSAGE_SELF, usage.as_mut_ptr()) == 0).then(|| usage.assume_init())?
        };
        u64::try_from(usage.ru_maxrss).ok() // macOS reports bytes, not kilobytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_limits_include_all_ancestors() {
        let files = |line: &str| -> Vec<String> {
            cgroup_limit_files(line).iter().map(|file| file.display().to_string()).collect()
        };
        let expected = ["a/b/", "a/", ""]
            .map(|group| ["max", "high"].map(|limit| format!("/sys/fs/cgroup/{group}memory.{limit}")));
        assert_eq!(files("0::/a/b"), expected.concat());
        assert_eq!(files("4:cpu,memory:/")[..], ["/sys/fs/cgroup/memory/memory.limit_in_bytes"]);
        assert_eq!(files("7:blkio:/a"), [""; 0]);
    }

    #[test]
    fn usage_includes_a_new_allocation() {
        let allocation = std::hint::black_box(vec![1_u8; 64 << 20]);
        let (usage, size) = (Usage::current().unwrap(), allocation.len() as u64);
        assert!(size <= usage.resident && usage.resident <= usage.address_space, "{usage:?}");
        assert!((size..physical_limit().unwrap()).contains(&peak_resident().unwrap()));
    }
}
