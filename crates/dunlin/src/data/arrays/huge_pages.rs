//! Huge-page allocation for large blocks. By default Linux maps memory 4 KiB at a time, which takes three
//! times as long as filling it.

/// The size of a huge page on x86-64 in bytes. It is a multiple of the base page size on every platform.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Returns an empty vector with capacity for `count` numbers, backed by huge pages where available. The
/// caller should fill all of it.
#[allow(unsafe_code)]
pub(super) fn with_huge_pages(count: usize) -> Vec<f32> {
    let mut buffer = Vec::<f32>::with_capacity(count);
    let padding = buffer.as_ptr().align_offset(HUGE_PAGE_BYTES).min(count);
    let aligned = &mut buffer.spare_capacity_mut()[padding..];
    let bytes = size_of_val(aligned) / HUGE_PAGE_BYTES * HUGE_PAGE_BYTES;
    if bytes > 0 {
        // SAFETY: The range consists of whole pages within the vector's allocation, and this advice changes
        // neither their contents nor their protection. If the call fails, the kernel uses base pages.
        #[cfg(target_os = "linux")]
        let _ = unsafe {
            rustix::mm::madvise(aligned.as_mut_ptr().cast(), bytes, rustix::mm::Advice::LinuxHugepage)
        };
    }
    buffer
}
