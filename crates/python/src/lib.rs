//! The extension module `dunlin._core`. The public API is in `python/dunlin`, which converts user data to
//! arrays and calls this module.

mod errors;
mod input;
mod interrupt;
mod member;
mod options;
mod recommend;
mod run;
mod share;
mod spot;
mod table;
mod trained;

use pyo3::prelude::pymodule;

/// The native functions and classes behind the `dunlin` package.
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
