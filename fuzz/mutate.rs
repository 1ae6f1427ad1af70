//! Seeded mutations of input files, for the tests that run without libFuzzer.

use super::Stream;

/// Applies one to five random edits to `bytes`.
pub(super) fn mutate(rng: &mut Stream, bytes: &mut Vec<u8>) {
    const FRAGMENTS: [&[u8]; 14] = [
        b"nan",
        b"-",
        b":",
        b"::",
        b"\n",
        b"\0",
        b"99999999999999999999",
        b"4294967296",
        b"1e400",
        b"\"",
        b",",
        b"#",
        b"\xff\xfe",
        b" 2147483647 ",
    ];
    for _ in 0..1 + rng.below(5) {
        let index = rng.below(bytes.len() + 1);
        match rng.below(7) {
            0 if index < bytes.len() => bytes[index] = rng.next() as u8,
            1 if index < bytes.len() => bytes[index] ^= 1 << rng.below(8),
            2 => bytes.truncate(index),
            3 => drop(bytes.splice(index..index, FRAGMENTS[rng.below(FRAGMENTS.len())].iter().copied())),
            4 => drop(bytes.drain(index..(index + 1 + rng.below(9)).min(bytes.len()))),
            5 => bytes.insert(index, b"\n\t ,:;\"-19.e\0\xff"[rng.below(14)]),
            _ => {
                let fragment = bytes[rng.below(index + 1)..index].to_vec();
                drop(bytes.splice(index..index, fragment));
            }
        }
    }
}
