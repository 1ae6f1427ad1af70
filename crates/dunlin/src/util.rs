//! Small helpers that are independent of models and training.

pub mod parallel;
pub(crate) mod postcard_io;
pub(crate) mod state_encoding;

pub use dunlin_data::location;
pub use dunlin_os::temp_dir;
#[doc(inline)]
pub use dunlin_params::{channel, stats};
pub use dunlin_text::humanize;
