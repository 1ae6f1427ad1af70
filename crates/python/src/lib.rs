//! The module `dunlin._core`: what the Python package is written on. Its users see `python/dunlin`, which makes arrays of whatever
//! they have and gives everything a name.

mod errors;
mod input;
mod member;
mod options;
mod recommend;
mod run;
mod share;
mod spot;
mod table;
mod trained;
mod watch;

use pyo3::prelude::pymodule;

/// What `python/dunlin` uses.
#[pymodule]
mod _core {
    #[pymodule_export]
    use crate::member::Member;
    #[pymodule_export]
    use crate::options::split_fix;
    #[pymodule_export]
    use crate::recommend::find_ids;
    #[pymodule_export]
    use crate::run::{models, needs_labels, pack, train};
    #[pymodule_export]
    use crate::share::{share, started};
    #[pymodule_export]
    use crate::spot::{spot_lead, spot_work};
    #[pymodule_export]
    use crate::trained::Trained;

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}
