//! Fuzzes the compression of all-reduce messages, in both directions.
#![no_main]

use dunlin_math::float_compression::{compress, decompress, max_compressed_size};

fn check_round_trip(bytes: &[u8]) {
    let (mut compressed, mut restored) = (vec![0; max_compressed_size(bytes.len())], vec![0; bytes.len()]);
    let size = compress(bytes, &mut compressed);
    assert!(decompress(&compressed[..size], &mut restored).is_some() && restored == bytes);
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    check_round_trip(bytes);
    // The receiver knows the length in advance. Here it is the one that the message starts with.
    let mut decoded = vec![0; bytes.first_chunk().map_or(0, |length| u16::from_le_bytes(*length).into())];
    if decompress(bytes, &mut decoded).is_some() {
        check_round_trip(&decoded);
    }
});
