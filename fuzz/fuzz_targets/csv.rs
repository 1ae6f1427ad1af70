//! Fuzzes the CSV reader and the tokenizer, which must return data or an error and never panic.
#![no_main]

use dunlin::data::{Format, ReadOptions, read_from, summary};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let mut options = ReadOptions { format: Some(Format::Csv), blocks: 4, ..ReadOptions::default() };
    let open = || Box::new(std::io::Cursor::new(bytes.to_vec()));
    if let Ok((data, _)) = read_from(open(), "fuzz", &options, None) {
        let _ = summary(&data).to_string();
        let _ = read_from(open(), "fuzz", &options, Some(&data));
    }
    options.set("text", &["0".into()]).expect("the option exists");
    let _ = read_from(open(), "fuzz", &options, None);
});
