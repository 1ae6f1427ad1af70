//! Byte buffers aligned to a cache line, so that numeric arrays can be read from a frame without copying.

use bytemuck::{Pod, Zeroable};

/// Alignment of a [`Buffer`] in bytes: one cache line.
const CACHE_LINE: usize = 64;

/// The allocation unit of a [`Buffer`], a quarter of a cache line. It is aligned to only 16 bytes, because
/// the allocator can then use zero pages that the OS maps on first write. For a larger alignment, it would
/// zero the memory by writing to it. A buffer reaches its own alignment by skipping up to three blocks.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C, align(16))]
struct Block([u8; CACHE_LINE / 4]);

/// Returns the number of blocks that hold `length` bytes at any alignment.
fn block_count(length: usize) -> usize {
    if length == 0 { 0 } else { 4 * length.div_ceil(CACHE_LINE) + 3 }
}

/// Returns the index of the first block that starts a cache line.
fn aligned_start(blocks: &[Block]) -> usize {
    blocks.as_ptr().addr().wrapping_neg() % CACHE_LINE / size_of::<Block>()
}

/// A growable array of bytes whose start is aligned to 64 bytes.
///
/// # Examples
/// ```
/// use dunlin_comm::Buffer;
/// let mut buffer = Buffer::new();
/// buffer.extend(&[1.0f32, 2.0]);
/// assert_eq!(buffer.slice::<f32>(0, 2), Some(&[1.0f32, 2.0][..]));
/// assert_eq!(buffer.slice::<f32>(0, 3), None, "past the end");
/// ```
#[derive(Default)]
pub struct Buffer {
    blocks: Vec<Block>,
    /// Index of the first block that starts a cache line.
    start: usize,
    length: usize,
}

impl Buffer {
    /// Creates an empty buffer without allocating.
    pub fn new() -> Buffer {
        Buffer::default()
    }

    /// Creates a buffer of `length` zero bytes. Pages are mapped on first write.
    ///
    /// # Panics
    /// Panics if the memory cannot be allocated.
    pub fn zeroed(length: usize) -> Buffer {
        let blocks: Vec<Block> = bytemuck::allocation::try_zeroed_vec(block_count(length))
            .unwrap_or_else(|()| panic!("out of memory: cannot allocate {length} bytes"));
        Buffer { start: aligned_start(&blocks).min(blocks.len()), blocks, length }
    }

    /// Copies `bytes` to a new buffer, without zeroing its memory first.
    fn copy_of(bytes: &[u8]) -> Buffer {
        let (mut blocks, length, count) = (Vec::new(), bytes.len(), block_count(bytes.len()));
        assert!(blocks.try_reserve_exact(count).is_ok(), "out of memory: cannot allocate {length} bytes");
        let (start, (whole, rest)) = (aligned_start(&blocks).min(count), bytes.as_chunks());
        blocks.resize(start, Block::zeroed());
        blocks.extend(whole.iter().map(|bytes| Block(*bytes)));
        blocks.resize(count, Block::zeroed());
        let mut buffer = Buffer { blocks, start, length };
        buffer.bytes_mut()[length - rest.len()..].copy_from_slice(rest);
        buffer
    }

    /// Returns the contents.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &bytemuck::cast_slice(&self.blocks[self.start..])[..self.length]
    }

    /// Returns the contents as a mutable slice.
    #[inline]
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        &mut bytemuck::cast_slice_mut(&mut self.blocks[self.start..])[..self.length]
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.length
    }

    /// Returns whether the buffer is empty.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Empties the buffer and keeps its allocation.
    pub fn clear(&mut self) {
        self.length = 0;
    }

    /// Sets the length in bytes. New bytes are zero or left over from an earlier use of the buffer.
    pub fn resize(&mut self, length: usize) {
        self.reserve(length);
        self.length = length;
    }

    /// Returns the length up to which the buffer grows without allocating.
    pub(crate) fn capacity(&self) -> usize {
        (self.blocks.len() - self.start) * size_of::<Block>()
    }

    /// Ensures a total capacity of at least `length` bytes.
    pub fn reserve(&mut self, length: usize) {
        let capacity = self.capacity();
        if length > capacity {
            let mut larger = Buffer::zeroed(length.max(2 * capacity));
            larger.bytes_mut()[..self.length].copy_from_slice(self.bytes());
            *self = Buffer { length: self.length, ..larger };
        }
    }

    /// Appends the bytes of `values` at the next multiple of 8 bytes and returns the offset where they start.
    pub fn extend<T: Pod>(&mut self, values: &[T]) -> usize {
        let start = self.length.next_multiple_of(8);
        let bytes: &[u8] = bytemuck::cast_slice(values);
        if self.blocks.is_empty() {
            *self = Buffer::copy_of(bytes);
            return 0;
        }
        self.resize(start + bytes.len());
        self.bytes_mut()[start..].copy_from_slice(bytes);
        start
    }

    /// Returns `count` elements starting at byte `offset`, or `None` if they are out of bounds or misaligned
    /// for `T`.
    pub fn slice<T: Pod>(&self, offset: usize, count: usize) -> Option<&[T]> {
        let bytes = count.checked_mul(size_of::<T>())?;
        let end = offset.checked_add(bytes)?;
        bytemuck::try_cast_slice(self.bytes().get(offset..end)?).ok()
    }

    /// Returns a mutable slice, with the same checks as [`Buffer::slice`].
    pub fn slice_mut<T: Pod>(&mut self, offset: usize, count: usize) -> Option<&mut [T]> {
        let bytes = count.checked_mul(size_of::<T>())?;
        let end = offset.checked_add(bytes)?;
        bytemuck::try_cast_slice_mut(self.bytes_mut().get_mut(offset..end)?).ok()
    }
}

impl Clone for Buffer {
    fn clone(&self) -> Buffer {
        Buffer::copy_of(self.bytes())
    }

    fn clone_from(&mut self, source: &Buffer) {
        self.resize(source.length);
        self.bytes_mut().copy_from_slice(source.bytes());
    }
}

impl std::fmt::Debug for Buffer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Buffer({} bytes)", self.length)
    }
}

impl<T: Pod> From<&[T]> for Buffer {
    fn from(values: &[T]) -> Buffer {
        Buffer::copy_of(bytemuck::cast_slice(values))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_stay_aligned_after_clone_and_resize() {
        let aligned = |buffer: &Buffer| buffer.bytes().as_ptr().addr().is_multiple_of(CACHE_LINE);
        for length in [1, 63, 64, 65, 1000, 1 << 20] {
            let mut buffer = Buffer::zeroed(length);
            assert!(aligned(&buffer) && buffer.bytes().iter().all(|byte| *byte == 0), "{length}");
            buffer.bytes_mut().fill(7);
            let mut grown = buffer.clone();
            assert!(aligned(&grown) && grown.bytes() == buffer.bytes(), "{length}");
            grown.resize(3 * length);
            assert!(aligned(&grown) && grown.bytes()[..length] == *buffer.bytes(), "{length}");
            assert_eq!((grown.len(), grown.bytes()[3 * length - 1]), (3 * length, 0));
            grown.clone_from(&buffer);
            assert!(aligned(&grown) && grown.bytes() == buffer.bytes(), "{length}");
            grown.clear();
            assert_eq!(grown.extend(&[1.0f64, 2.0]), 0);
            assert_eq!(grown.slice::<f64>(0, 2), Some(&[1.0, 2.0][..]));
        }
        assert!(Buffer::zeroed(0).is_empty() && Buffer::new().bytes().is_empty());
    }
}
