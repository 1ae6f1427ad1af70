//! Fuzzes the Matrix Market reader, which must return data or an error and never panic.
#![no_main]

mod reader;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    reader::read_as(dunlin::data::Format::MatrixMarket, bytes);
});
