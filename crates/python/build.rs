//! Lets plain `cargo` builds link on macOS, where the interpreter's symbols must be resolved at load time.

fn main() {
    pyo3_build_config::add_extension_module_link_args();
}
