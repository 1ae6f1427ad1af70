//! Hidden aliases that keep the paths and names of earlier releases compiling.
//!
//! Modules that still exist declare their own aliases, because this file cannot add names to them.

#[doc(hidden)]
pub mod ahead {
    pub use crate::replica::overlap::{Ahead, Leaving, PIECE, Sums, pieces, sum};
}

#[doc(hidden)]
pub mod best {
    pub use crate::run::best_model::{Best, Named, watched};
}

#[doc(hidden)]
pub mod bring {
    pub use crate::train::staging::{Brought, bring, files};
}

#[doc(hidden)]
pub mod channel {
    pub use crate::util::channel::{
        BRING, CONTROL, FILES, FROM_SHARD, LETTERS, MOVE, NEVER, REACH, ROTATION, SAVED, SCHEDULE, THERE,
        WAKE,
    };
}

#[doc(hidden)]
pub mod details {
    pub use crate::algorithm::metadata::{About, MetricNote, Predicted, Setting, TableNote, validation_name};
}

#[doc(hidden)]
pub mod earlier {
    pub use crate::checkpoint::run_metadata::{Described, earlier};
}

#[doc(hidden)]
pub mod event {
    pub use crate::run::event::{
        DataFacts, EPOCHS_USED_UP, Event, KeptBy, Outcome, WorkerTimes, peak_rss_mb, reason_in_words,
    };
}

#[doc(hidden)]
pub mod fit {}

#[doc(hidden)]
pub mod hosting {
    pub use crate::placement::{Due, Hosting, block_order, due, share};
}

#[doc(hidden)]
pub mod location {
    pub use crate::util::location::require_local;
}

#[doc(hidden)]
pub mod member {
    pub use crate::data_parallel::{Member, View};
}

#[doc(hidden)]
pub mod memory {
    pub use crate::run::memory::{Estimate, Needs, limit, scratch_folder};
}

#[doc(hidden)]
pub mod passing {
    pub use crate::util::temp_dir::Passing;
}

#[doc(hidden)]
pub mod report {
    pub use crate::util::stats::{Managed, REPLICAS, Report, mean_and_variance};
}

#[doc(hidden)]
pub mod saved {
    pub use crate::table::io::{
        MODEL, TablesFile, checksum, checksum_of_file, from_bytes, sync_folder, to_bytes, write_atomically,
    };
}

#[doc(hidden)]
pub mod serial {
    pub use crate::algorithm::serial::Serial;
}

#[doc(hidden)]
pub mod spec {
    pub use crate::algorithm::strategy_spec::{DEFAULT_STALENESS, Staleness, StrategyKind, StrategySpec};
}

#[doc(hidden)]
pub mod sums {
    pub use crate::table::sums::Sums;
}

#[doc(hidden)]
pub mod transfer {
    pub use crate::codec::quantization::{Format, Transfer};
}

#[doc(hidden)]
pub mod update {
    pub use crate::codec::update::{Afterwards, Carry};
}

#[doc(hidden)]
pub mod words {
    pub use crate::util::humanize::{did_you_mean, in_words, of_types, parse_bytes};
}

pub(crate) use crate::util::resources;
