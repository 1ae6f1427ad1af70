//! Hidden aliases that keep the paths and names of earlier releases compiling.
//!
//! Modules that still exist declare their own aliases, because this file cannot add names to them.

#[doc(hidden)]
pub mod ahead {
    pub use crate::replica::overlap::{
        BUCKET_LEN as PIECE, BucketSender as Leaving, OverlappedReduce as Ahead, ReducedBuckets as Sums,
        buckets as pieces, sum,
    };
}

#[doc(hidden)]
pub mod best {
    pub use crate::run::best_model::{Best, MetricValues as Named, monitored_metric as watched};
}

#[doc(hidden)]
pub mod bring {
    pub use crate::train::staging::{StagedInputs as Brought, files, stage_inputs as bring};
}

#[doc(hidden)]
pub mod channel {
    pub use crate::util::channel::{
        CONTROL, FEATURE_USAGE as REACH, FILES, FROM_SHARD, LANE_MESSAGES as LETTERS, MIGRATION as MOVE,
        NEVER, PROGRESS as THERE, ROTATION, SAVED, SCHEDULE, STAGING as BRING, WAKE,
    };
}

#[doc(hidden)]
pub mod details {
    pub use crate::algorithm::metadata::{
        MetricNote, ModelInfo as About, Predicted, Setting, TableNote, validation_name,
    };
}

#[doc(hidden)]
pub mod earlier {
    pub use crate::checkpoint::run_metadata::{RunMetadata as Described, previous_run as earlier};
}

#[doc(hidden)]
pub mod event {
    pub use crate::run::event::{
        BestEpoch as KeptBy, DataSummary as DataFacts, EPOCH_LIMIT_REACHED as EPOCHS_USED_UP, Event, Outcome,
        WorkerTimes, peak_rss_mb, stop_reason_text as reason_in_words,
    };
}

#[doc(hidden)]
pub mod fit {}

#[doc(hidden)]
pub mod hosting {
    pub use crate::placement::{
        ClockWork as Due, Placement as Hosting, block_order, clock_work as due, share,
    };
}

#[doc(hidden)]
pub mod location {
    pub use crate::util::location::require_local;
}

#[doc(hidden)]
pub mod member {
    pub use crate::data_parallel::{DataParallel as Member, View};
}

#[doc(hidden)]
pub mod memory {
    pub use crate::run::memory::{Estimate, MemoryInputs as Needs, limit, scratch_folder};
}

#[doc(hidden)]
pub mod passing {
    pub use crate::util::temp_dir::TempDir as Passing;
}

#[doc(hidden)]
pub mod report {
    pub use crate::util::stats::{BandwidthUsage as Managed, REPLICAS, Report, mean_and_variance};
}

#[doc(hidden)]
pub mod saved {
    pub use crate::table::io::{
        MODEL, TablesFile, checksum, checksum_of_file, from_bytes, to_bytes, write_atomically,
    };
    pub use dunlin_os::fs::sync_dir as sync_folder;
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
    pub use crate::codec::update::{AfterExtraction as Afterwards, ErrorFeedback as Carry};
}

#[doc(hidden)]
pub mod words {
    pub use crate::util::humanize::{
        describe_types as of_types, did_you_mean, format_bytes as in_words, parse_bytes,
    };
}

/// Forwarding methods with the names of earlier releases.
mod methods {
    use crate::Result;
    use crate::algorithm::metadata::{MetricNote, ModelInfo, Predicted};
    use crate::algorithm::strategy_spec::{Staleness, StrategyKind, StrategySpec};
    use crate::algorithm::{TrainingContext, Unit};
    use crate::checkpoint::{Position, VerifiedCheckpoint};
    use crate::codec::quantization::Format;
    use crate::codec::update::ErrorFeedback;
    use crate::data::{Block, Data, DetectedFormat, Shape};
    use crate::data_parallel::DataParallel;
    use crate::replica::Mailbox;
    use crate::run::best_model::{Best, MetricValues};
    use crate::run::event::BestEpoch;
    use crate::run::memory::{Estimate, MemoryInputs};
    use crate::run::{CheckpointPolicy, Keep, Run};
    use crate::strategy::async_rotation::AsyncRotation;
    use crate::strategy::ps::ParameterServer;
    use crate::strategy::replicas::Replicas;
    use crate::strategy::rotation::Rotation;
    use crate::strategy::scheduled::Scheduled;
    use crate::strategy::sparse_transfer::FeatureUsage;
    use crate::train::Source;
    use std::path::Path;

    #[doc(hidden)]
    impl Source {
        pub fn go_on_from(self, earlier: &Source) -> Source {
            self.recover_from(earlier)
        }

        pub fn kept(self) -> Source {
            self.reusable()
        }

        pub fn in_passing(train: Data, test: Option<Data>) -> Source {
            Self::without_fingerprint(train, test)
        }

        pub fn left_at(&self) -> Option<u64> {
            self.recovered_clock()
        }

        pub fn read_as(self, detected_format: DetectedFormat) -> Source {
            self.with_detected_format(detected_format)
        }
    }

    #[doc(hidden)]
    impl Run {
        pub fn keeps(&self) -> Option<&Path> {
            self.checkpoint_dir()
        }

        pub fn is_limited(&self) -> bool {
            self.has_memory_limit()
        }

        pub fn compares(&self) -> bool {
            self.tracks_best()
        }
    }

    #[doc(hidden)]
    impl Best {
        pub fn hear(
            best: &mut Option<Best>,
            metric: (String, bool),
            epochs: usize,
            metrics: &MetricValues,
        ) -> bool {
            Self::record(best, metric, epochs, metrics)
        }
    }

    #[doc(hidden)]
    impl DataParallel {
        pub fn telling(
            self,
            state_provider: impl FnMut() -> Result<Vec<u8>> + Send + 'static,
        ) -> DataParallel {
            self.with_state_provider(state_provider)
        }

        pub fn told(&mut self) -> Option<Vec<u8>> {
            self.take_received_state()
        }

        pub fn at_least(self, min_ranks: usize) -> DataParallel {
            self.with_min_ranks(min_ranks)
        }

        pub fn goes_ahead(&self, parameters: usize) -> bool {
            self.can_overlap(parameters)
        }

        pub fn ahead(&mut self, gradient: &[f32], start: usize, samples: f32) -> Result<()> {
            self.reduce_finished(gradient, start, samples)
        }
    }

    #[doc(hidden)]
    impl Position {
        pub fn words(&self) -> String {
            self.describe()
        }
    }

    #[doc(hidden)]
    impl Estimate {
        pub fn words(&self) -> String {
            self.describe()
        }
    }

    #[doc(hidden)]
    impl MemoryInputs {
        pub fn most_lanes(&self, run: &Run) -> usize {
            self.max_lanes(run)
        }

        pub fn model_here(&self, run: &Run) -> f64 {
            self.model_bytes_on_host(run)
        }
    }

    #[doc(hidden)]
    impl BestEpoch {
        pub fn words(&self) -> String {
            self.describe()
        }
    }

    #[doc(hidden)]
    impl ModelInfo {
        pub fn of_unseen_data(&self) -> Vec<&'static str> {
            self.held_out_metrics()
        }
    }

    #[doc(hidden)]
    impl StrategyKind {
        pub fn told(self) -> &'static str {
            self.display_names()
        }

        pub fn word(self) -> &'static str {
            self.name()
        }

        pub fn words(self) -> Vec<&'static str> {
            self.examples()
        }
    }

    #[doc(hidden)]
    impl StrategySpec {
        pub fn repeats(&self) -> bool {
            self.is_reproducible()
        }

        pub fn suits(&self, format: Format) -> bool {
            self.supports(format)
        }
    }

    #[doc(hidden)]
    impl Scheduled {
        pub fn all_told(&mut self) {
            self.clear_changes()
        }

        pub fn is_first_of(&mut self, lane: usize) -> bool {
            self.take_first_use(lane)
        }

        pub fn numbers(&self) -> [usize; 2] {
            self.sum_lengths()
        }
    }

    #[doc(hidden)]
    impl crate::model::SavedModel {
        pub fn like(&self) -> crate::data::Data {
            self.training_metadata()
        }
    }

    #[doc(hidden)]
    impl Replicas {
        pub fn all_the_same(self) -> Replicas {
            self.identical()
        }

        pub fn with_post(self, mailbox: Mailbox) -> Replicas {
            self.with_mailbox(mailbox)
        }

        pub fn after(self, init_clocks: u64) -> Replicas {
            self.with_init_clocks(init_clocks)
        }

        pub fn without_waiting(self) -> Replicas {
            self.with_straggler_skipping()
        }

        pub fn renew(&mut self, index: usize, is_copy: bool) {
            self.reset_lane(index, is_copy)
        }
    }

    #[doc(hidden)]
    impl Rotation {
        pub fn with_reach(self, usage: Option<FeatureUsage>) -> Rotation {
            self.with_sparse_transfer(usage)
        }

        pub fn with_pace(self, paced: bool) -> Rotation {
            self.with_backpressure(paced)
        }
    }

    #[doc(hidden)]
    impl AsyncRotation {
        pub fn with_reach(self, usage: Option<FeatureUsage>) -> AsyncRotation {
            self.with_sparse_transfer(usage)
        }
    }

    #[doc(hidden)]
    impl Keep {
        pub fn word(self) -> &'static str {
            self.name()
        }
    }

    #[doc(hidden)]
    impl CheckpointPolicy {
        pub fn is_asked(&self) -> bool {
            self.is_explicit()
        }
    }

    #[doc(hidden)]
    impl Staleness {
        pub fn of(&self, name: &str) -> u64 {
            self.for_table(name)
        }
    }

    #[doc(hidden)]
    impl VerifiedCheckpoint {
        pub fn folder(&self) -> &Path {
            self.dir()
        }
    }

    #[doc(hidden)]
    impl Predicted {
        pub fn is_of_classes(self) -> bool {
            self.is_classification()
        }
    }

    #[doc(hidden)]
    impl MetricNote {
        pub fn rises(&self) -> bool {
            self.higher_is_better()
        }
    }

    #[doc(hidden)]
    impl<'a> Unit<'a> {
        pub fn alone(block: &'a Block) -> Unit<'a> {
            Self::single_lane(block)
        }
    }

    #[doc(hidden)]
    impl<'a> TrainingContext<'a> {
        pub fn alone(strategy: StrategyKind, shape: &'a Shape) -> TrainingContext<'a> {
            Self::single_lane(strategy, shape)
        }
    }

    #[doc(hidden)]
    impl ParameterServer {
        pub fn carry_mut(&mut self, lane: usize) -> &mut ErrorFeedback {
            self.error_feedback_mut(lane)
        }
    }
}
