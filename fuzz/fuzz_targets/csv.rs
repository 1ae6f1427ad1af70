//! Fuzzes the CSV reader and the tokenizer, which must return data or an error and never panic.
#![no_main]

mod reader;

use dunlin::data::{Format, ReadOptions, read_from};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    reader::read_as(Format::Csv, bytes);
    let mut options = ReadOptions { format: Some(Format::Csv), blocks: 4, ..ReadOptions::default() };
    options.set("text", &["0".into()]).expect("the option exists");
    let _ = read_from(Box::new(std::io::Cursor::new(bytes.to_vec())), "fuzz", &options, None);
});
