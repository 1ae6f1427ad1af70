//! Makes `cargo test` build the extension module for the tests in `python/tests`, which `./check` runs.

use std::env::consts::{DLL_PREFIX, DLL_SUFFIX};

#[test]
fn module_exports_the_python_entry_point() {
    let executable = std::env::current_exe().unwrap();
    let directory = executable.ancestors().nth(1).unwrap();
    let module = std::fs::read(directory.join(format!("{DLL_PREFIX}_core{DLL_SUFFIX}"))).unwrap();
    let entry_point = b"PyInit__core";
    assert!(module.windows(entry_point.len()).any(|bytes| bytes == entry_point), "{}", directory.display());
}
