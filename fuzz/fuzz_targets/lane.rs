//! Fuzzes the decoder of a checkpoint's lane files. Every decoded state must survive another round trip.
#![no_main]

use dunlin::checkpoint::LaneState;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    if let Ok(state) = LaneState::from_file(bytes) {
        let (_, encoded) = state.clone().into_file(0).expect("a state can be encoded");
        assert_eq!(LaneState::from_file(&encoded).ok(), Some(state));
    }
});
