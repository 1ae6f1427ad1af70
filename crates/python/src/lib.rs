//! The extension module `dunlin._core`. The public API is in `python/dunlin`, which converts user data to
//! arrays and calls this module.

mod broadcast;
mod data_parallel;
mod errors;
mod input;
mod interrupt;
mod model;
mod options;
mod parent;
mod recommend;
mod spot;
mod table;
mod train;
mod watchdog;

use pyo3::prelude::pymodule;

/// The native functions and classes behind the `dunlin` package.
#[pymodule]
mod _core {
    #[pymodule_export]
    use crate::broadcast::{broadcast_model, rank_and_world_size};
    #[pymodule_export]
    use crate::data_parallel::Member;
    #[pymodule_export]
    use crate::input::guessed_label_warning;
    #[pymodule_export]
    use crate::model::TrainedModel;
    #[pymodule_export]
    use crate::model::report::{evaluation_report, model_summary};
    #[pymodule_export]
    use crate::options::{default_epochs, split_fix};
    #[pymodule_export]
    use crate::parent::{ParentModel, promote, rollback, versions};
    #[pymodule_export]
    use crate::recommend::find_ids;
    #[pymodule_export]
    use crate::spot::{
        hash_bytes, memory_limit, run_spot_leader, run_spot_worker, squared_norm, steps_per_epoch,
    };
    #[pymodule_export]
    use crate::train::tune::tune;
    #[pymodule_export]
    use crate::train::{models, needs_labels, pack, train};
    #[pymodule_export]
    use crate::watchdog::{StallTimer, report_progress, report_status};

    #[pymodule_export]
    const MAX_BLOCKS: usize = crate::options::MAX_BLOCKS;
    #[pymodule_export]
    const RECOMMENDER_FILES: [&str; 2] = dunlin::model::registry::RECOMMENDER_FILES;
    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}
