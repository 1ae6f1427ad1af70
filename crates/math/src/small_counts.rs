//! Conversion between a group of 64 counts below 128 and the bytes of its nonzero counts, without a branch per count.
//!
//! It needs the byte shuffles of AVX2. The functions decline other counts and instruction sets, for which the caller
//! must have a general loop.

use crate::isa::Isa;

/// The number of counts in a group.
pub const GROUP_LEN: usize = 64;

/// Writes the nonzero counts of `group` to the start of `bytes`, and returns the mask of their positions. Later bytes are
/// unspecified. Returns `None` if it declines.
#[cfg_attr(target_arch = "x86_64", allow(unsafe_code))]
#[cfg_attr(not(target_arch = "x86_64"), expect(unused_variables))]
#[inline]
pub fn compress(level: Isa, group: &[u32; GROUP_LEN], bytes: &mut [u8; GROUP_LEN]) -> Option<u64> {
    #[cfg(target_arch = "x86_64")]
    if avx2::is_enabled(level) {
        // SAFETY: the CPU has the features of the function.
        return unsafe { avx2::compress(group, bytes) };
    }
    None
}

/// Reverses [`compress`]. Returns false if it declines, and the counts that `mask` selects are then unspecified.
#[cfg_attr(target_arch = "x86_64", allow(unsafe_code))]
#[cfg_attr(not(target_arch = "x86_64"), expect(unused_variables))]
#[inline]
pub fn expand(level: Isa, mask: u64, bytes: &[u8; GROUP_LEN], group: &mut [u32; GROUP_LEN]) -> bool {
    #[cfg(target_arch = "x86_64")]
    if avx2::is_enabled(level) {
        // SAFETY: the CPU has the features of the function.
        return unsafe { avx2::expand(mask, bytes, group) };
    }
    false
}

#[cfg(target_arch = "x86_64")]
mod avx2 {
    use super::{GROUP_LEN, Isa};
    use bytemuck::{cast, pod_read_unaligned};
    use std::arch::x86_64::*;

    /// For each mask of eight bytes, the shuffles that move the selected bytes to the front, and back.
    static SHUFFLES: [[[u8; 8]; 2]; 256] = {
        const ZERO: u8 = 0x80;
        let (mut shuffles, mut mask) = ([[[ZERO; 8]; 2]; 256], 0);
        while mask < 256 {
            let (mut position, mut selected) = (0, 0);
            while position < 8 {
                if mask >> position & 1 == 1 {
                    shuffles[mask][0][selected] = position as u8;
                    shuffles[mask][1][position] = selected as u8;
                    selected += 1;
                }
                position += 1;
            }
            mask += 1;
        }
        shuffles
    };

    #[inline]
    pub(super) fn is_enabled(level: Isa) -> bool {
        level >= Isa::Avx2 && is_x86_feature_detected!("avx2") && is_x86_feature_detected!("popcnt")
    }

    #[target_feature(enable = "avx2")]
    #[inline]
    fn shuffle(bytes: i64, order: [u8; 8]) -> __m128i {
        _mm_shuffle_epi8(_mm_cvtsi64_si128(bytes), _mm_cvtsi64_si128(i64::from_le_bytes(order)))
    }

    #[target_feature(enable = "avx2,popcnt")]
    pub(super) fn compress(group: &[u32; GROUP_LEN], bytes: &mut [u8; GROUP_LEN]) -> Option<u64> {
        match group.iter().fold(0, |bits, count| bits | count) {
            0 => return Some(0),
            0x80.. => return None,
            _ => {}
        }
        let (mut mask, mut end) = (0, 0);
        for (index, half) in group.as_chunks::<32>().0.iter().enumerate() {
            let [a, b, c, d]: [__m256i; 4] = cast(*half);
            // Narrowing interleaves the 128-bit halves of its operands.
            let narrow = _mm256_packus_epi16(_mm256_packus_epi32(a, b), _mm256_packus_epi32(c, d));
            let narrow = _mm256_permutevar8x32_epi32(narrow, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
            let nonzeros = _mm256_movemask_epi8(_mm256_cmpgt_epi8(narrow, _mm256_setzero_si256())) as u32;
            for (word, selected) in cast::<_, [i64; 4]>(narrow).into_iter().zip(nonzeros.to_le_bytes()) {
                let moved = _mm_cvtsi128_si64(shuffle(word, SHUFFLES[usize::from(selected)][0]));
                bytes[end..end + 8].copy_from_slice(&moved.to_le_bytes());
                end += selected.count_ones() as usize;
            }
            mask |= u64::from(nonzeros) << (32 * index);
        }
        Some(mask)
    }

    #[target_feature(enable = "avx2,popcnt")]
    pub(super) fn expand(mask: u64, bytes: &[u8; GROUP_LEN], group: &mut [u32; GROUP_LEN]) -> bool {
        let (mut start, mut bits) = (0, _mm_setzero_si128());
        for (counts, selected) in group.as_chunks_mut::<8>().0.iter_mut().zip(mask.to_le_bytes()) {
            let word = pod_read_unaligned(&bytes[start..start + 8]);
            let moved = shuffle(word, SHUFFLES[usize::from(selected)][1]);
            *counts = cast(_mm256_cvtepu8_epi32(moved));
            bits = _mm_or_si128(bits, moved);
            start += selected.count_ones() as usize;
        }
        _mm_movemask_epi8(bits) == 0
    }
}
