//! Memory for large blocks. Linux gives it 4 KiB at a time unless asked otherwise, which takes three times as long as filling it.

/// Bytes of a large page on x86-64, and a multiple of the small ones everywhere.
const LARGE: usize = 2 << 20;

/// An empty vector with room for `count` numbers, in large pages where the system has them. All of it is meant to be filled.
#[allow(unsafe_code)]
pub(super) fn room_for(count: usize) -> Vec<f32> {
    let mut room = Vec::<f32>::with_capacity(count);
    let before = room.as_ptr().align_offset(LARGE).min(count);
    let within = &mut room.spare_capacity_mut()[before..];
    let bytes = size_of_val(within) / LARGE * LARGE;
    if bytes > 0 {
        // SAFETY: whole pages within the vector's own memory, and this advice changes neither what they hold nor who may use them.
        // A system that refuses it gives small ones.
        #[cfg(target_os = "linux")]
        let _ = unsafe {
            rustix::mm::madvise(within.as_mut_ptr().cast(), bytes, rustix::mm::Advice::LinuxHugepage)
        };
    }
    room
}
