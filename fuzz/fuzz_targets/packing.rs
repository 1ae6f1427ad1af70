//! Fuzzes the decoder of the blocks that ranks keep for recovery. Decoded values must survive another round trip.
#![no_main]

use dunlin::data::distributed::packing::{pack, unpack};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    if let Some(values) = unpack(bytes) {
        assert!(values.len() <= 8 * bytes.len());
        let mut packed = Vec::new();
        pack(&values, &mut packed);
        assert_eq!(unpack(&packed), Some(values));
    }
});
