//! Small helpers that are independent of models and training.

pub mod channel;
pub mod stats;

pub use dunlin_data::location;
pub use dunlin_os::temp_dir;
pub use dunlin_text::humanize;
