//! The flags of `train`, `compare` and `plan`, which are also the keys of run files, and the data options
//! that `data`, `predict` and `eval` share with them. Each flag is defined by one entry:
//!
//! ```text
//! /// Help text, including the default           (followed by any clap or serde attributes)
//! name: type, scope, "expected value, shown if the flag is empty";
//! ```

mod kinds;
mod limits;
mod ranks;
mod remote;
mod resume;
mod seen_items;
mod validation;

pub(crate) use limits::LimitArgs;
pub(crate) use ranks::{RankArgs, log_notes_on_rank_0, log_on_rank_0};
pub(crate) use remote::RemoteArgs;
pub(crate) use seen_items::SeenItemsArgs;

use crate::run_file;
use dunlin::data::{Kind, ReadOptions};
use dunlin::{Error, Result};
use dunlin_runtime::cluster::ClusterSpec;
use kinds::{Flag, FlagValue, Scope};
use serde::Deserialize;
use std::path::PathBuf;

/// The last section of the help of `train` and `compare`. Scripts take the flags that start a line of the
/// help as the supported ones, so each former name starts a line here.
pub(crate) const FORMER_FLAG_NAMES: &str = "Former names, still accepted as flags and in run files:
  --transfer    same as --compression
  --lost-after  same as --heartbeat-timeout";

/// Generates a flag struct and its helper methods. Entries before the first group are positional arguments.
macro_rules! flags {
    (
        $(#[$outer:meta])* $name:ident;
        $($(#[doc = $positional_help:literal])* $positional:ident: $positional_type:ty;)*
        $($group:literal {
            $($(#[$inner:meta])* $field:ident: $type:ty, $scope:ident $(, $expected:literal)?;)*
        })*
    ) => {
        $(#[$outer])*
        pub(crate) struct $name {
            $($(#[doc = $positional_help])* pub(crate) $positional: $positional_type,)*
            $($(
                $(#[$inner])*
                #[arg(long, help_heading = $group)]
                pub(crate) $field: $type,
            )*)*
        }

        impl $name {
            /// Returns these flags with every value that is set in `overrides` taking precedence.
            #[allow(dead_code, reason = "only some flag structs are merged")]
            pub(crate) fn merge(self, overrides: &$name) -> $name {
                let overrides = overrides.clone();
                $name {
                    $($positional: overrides.$positional.or_fallback(self.$positional),)*
                    $($($field: overrides.$field.or_fallback(self.$field),)*)*
                }
            }

            #[allow(dead_code, reason = "only some flag structs are validated")]
            fn flags(&self) -> Vec<Flag> {
                vec![$($(Flag {
                    key: stringify!($field),
                    is_given: self.$field.is_given(),
                    is_blank: self.$field.is_blank(),
                    scope: Scope::$scope,
                    expected: concat!($($expected)?),
                },)*)*]
            }
        }
    };
}

/// Invokes [`flags!`] with the data options appended.
macro_rules! flags_with_data_options {
    ($name:ident: $($start:tt)*) => {
        flags! {
            $($start)*
            "Data options" {
                /// Data format: svmlight, ratings, docword, idx, csv or mtx. Parquet, Arrow and Excel files
                /// are recognized by their contents [default: auto-detected]
                format: Option<String>, Anywhere, "a format name";
                /// Text files: character encoding, such as utf-8, utf-16le, windows-1251 or shift_jis
                /// [default: auto-detected]
                encoding: Option<String>, Anywhere, "an encoding name";
                /// CSV, Parquet and Arrow: label column, by name or zero-based position; use none for
                /// unlabeled data
                #[arg(value_name = "COLUMN")]
                label: Option<String>, LabeledRows, "a column name or position";
                /// CSV, Parquet and Arrow: column with sample weights, by name or zero-based position; a row
                /// of weight 2 counts as two rows [default: equal weights]
                #[arg(value_name = "COLUMN")]
                weight: Option<String>, LabeledRows, "a column name or position";
                /// CSV, Parquet and Arrow: comma-separated names of columns to ignore
                #[arg(value_delimiter = ',', value_name = "A,B,...")]
                #[serde(deserialize_with = "run_file::list")]
                ignore: Vec<String>, Anywhere;
                /// CSV, Parquet and Arrow: columns to one-hot encode, given as names, auto for all text
                /// columns, or both
                #[arg(value_delimiter = ',', value_name = "A,B,...|auto")]
                #[serde(deserialize_with = "run_file::list")]
                categorical: Vec<String>, LabeledRows;
                /// CSV, Parquet and Arrow: numeric columns, in which any non-numeric value, such as
                /// "unknown", counts as missing
                #[arg(value_delimiter = ',', value_name = "A,B,...")]
                #[serde(deserialize_with = "run_file::list")]
                numeric: Vec<String>, LabeledRows;
                /// CSV, Parquet and Arrow: hash the values of categorical columns into 2^BITS features
                /// instead of one-hot encoding them
                #[arg(value_name = "BITS")]
                hash_bits: Option<usize>, LabeledRows, "1 to 30";
                /// CSV, Parquet and Arrow: handling of missing values, also in ratings. mean imputes features
                /// and drops rows without a label, drop drops every incomplete row [default: an error]
                #[arg(value_name = "mean|drop")]
                missing: Option<String>, Anywhere, "mean or drop";
                /// Text files: whether the first line contains column names [default: auto-detected; required
                /// if ambiguous]
                #[arg(value_name = "yes|no")]
                header: Option<String>, Anywhere, "yes or no";
                /// Decimal separator in text files, and in text columns of Parquet and Arrow tables: comma as
                /// in 1,5 or point as in 1,500.5 [default: auto-detected; required if ambiguous]
                #[arg(value_name = "comma|point")]
                decimal: Option<String>, Anywhere, "comma or point";
                /// Column roles in a text, Parquet or Arrow file of ratings:
                /// user=NAME,item=NAME,rating=NAME,time=NAME [default: auto-detected]
                #[arg(value_delimiter = ',', value_name = "user=A,...")]
                #[serde(deserialize_with = "run_file::pairs")]
                columns: Vec<String>, Ratings;
                /// Treat svmlight feature indices as zero-based
                zero_based: bool, LabeledRows;
                /// Vocabulary file for docword, or column names for mtx [default: vocab.NAME.txt next to
                /// docword.NAME.txt]
                #[arg(value_name = "FILE")]
                vocabulary: Option<PathBuf>, Anywhere, "a file";
                /// Number of blocks to partition the data into; each lane needs at least one per clock
                /// [default: 32 per lane; 256 for ratings with several lanes; 8 with rotation; some models
                /// set their own]
                blocks: Option<usize>, Anywhere;
            }
            "Text options" {
                /// Columns whose words become features, given as names, or auto for all columns of free text
                /// [default: auto if the model has no other input]
                #[arg(value_delimiter = ',', value_name = "A,B,...|auto")]
                #[serde(deserialize_with = "run_file::list")]
                text: Vec<String>, Anywhere;
                /// Read plain text, in which each file or each line is a document and its directory is its
                /// class [default: files for a directory of .txt files]
                #[arg(value_name = "files|lines", conflicts_with = "format")]
                documents: Option<String>, Anywhere, "files or lines";
                /// Leave out words that occur in fewer documents than this [default: 1]
                #[arg(value_name = "N")]
                min_df: Option<usize>, Anywhere;
                /// Leave out words that occur in more than this fraction of the documents [default: 1]
                #[arg(value_name = "FRACTION")]
                max_df: Option<f64>, Anywhere;
                /// Keep only this many of the most frequent words [default: all]
                #[arg(value_name = "N")]
                max_words: Option<usize>, Anywhere;
                /// Value of a word's feature; topic models need counts [default: counts]
                #[arg(value_name = "counts|tfidf")]
                weighting: Option<String>, Anywhere, "counts or tfidf";
                /// Length of the character n-grams that serve as words in Chinese, Japanese and other scripts
                /// without spaces [default: 2]
                #[arg(value_name = "N")]
                char_ngrams: Option<usize>, Anywhere, "1 to 5";
            }
        }

        impl $name {
            /// Returns `base` with these flags applied.
            ///
            /// # Errors
            /// Returns [`Error::Usage`] if a flag has an invalid value.
            pub(crate) fn apply_to(&self, base: ReadOptions) -> Result<ReadOptions> {
                let mut base = base;
                for (name, values) in [
                    ("format", self.format.as_slice()),
                    ("encoding", self.encoding.as_slice()),
                    ("label", self.label.as_slice()),
                    ("ignore", &self.ignore),
                    ("weight", self.weight.as_slice()),
                    ("categorical", &self.categorical),
                    ("numeric", &self.numeric),
                    ("hash-bits", self.hash_bits.map(|bits| bits.to_string()).as_slice()),
                    ("missing", self.missing.as_slice()),
                    ("header", self.header.as_slice()),
                    ("decimal", self.decimal.as_slice()),
                    ("columns", &self.columns),
                    ("text", &self.text),
                    ("documents", self.documents.as_slice()),
                    ("min-df", self.min_df.map(|count| count.to_string()).as_slice()),
                    ("max-df", self.max_df.map(|share| share.to_string()).as_slice()),
                    ("max-words", self.max_words.map(|count| count.to_string()).as_slice()),
                    ("weighting", self.weighting.as_slice()),
                    ("char-ngrams", self.char_ngrams.map(|length| length.to_string()).as_slice()),
                ] {
                    base.set(name, values)?;
                }
                let options = ReadOptions {
                    zero_based: self.zero_based || base.zero_based,
                    vocabulary: self.vocabulary.clone().or(base.vocabulary),
                    blocks: self.blocks.unwrap_or(base.blocks),
                    ..base
                };
                match options.blocks {
                    1..=1_000_000 => Ok(options),
                    blocks => Err(Error::Usage(format!("invalid value '{blocks}' for --blocks: expected 1 to 1000000"))),
                }
            }
        }
    };
}

flags_with_data_options! {
    ReadArgs:
    /// Options for reading data.
    #[derive(Clone, Debug, Default, clap::Args, Deserialize)]
    #[serde(default)]
    ReadArgs;
}

flags_with_data_options! {
    TrainFlags:
    /// The configuration of a run, from flags or a run file.
    #[derive(Clone, Debug, Default, clap::Args, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    #[command(allow_negative_numbers = true)]
    TrainFlags;
    /// Model name (see `dunlin models`), or a run file ending in .toml
    model: Option<String>;
    "Data and model" {
        /// Training data: a file (optionally .gz or .zst), a directory, a pattern such as 'day-*.csv', - for
        /// standard input, sample:digits or synth:KIND?...; repeat to combine several files into one dataset
        #[arg(value_name = "DATA")]
        #[serde(deserialize_with = "run_file::files")]
        train: Vec<String>, Anywhere, "a file, - for standard input, sample:NAME or synth:KIND";
        /// Test data, in the same format as the training data
        #[arg(value_name = "DATA")]
        #[serde(deserialize_with = "run_file::files")]
        test: Vec<String>, Anywhere, "a file, sample:NAME or synth:KIND";
        /// Fraction of the training data to hold out for validation, such as 0.1
        #[arg(value_name = "FRACTION")]
        validation: Option<f64>, Anywhere;
        /// Start from the model in this run directory or registry, and inherit its settings and column options.
        /// New users, items, categories, columns and classes are added
        #[arg(value_name = "RUN")]
        from: Option<PathBuf>, Anywhere, "a run directory";
        /// Model setting; can be repeated
        #[arg(value_name = "KEY=VALUE")]
        #[serde(deserialize_with = "run_file::pairs")]
        set: Vec<String>, Anywhere;
    }
    "Workers and cluster" {
        /// Number of workers, or the maximum if hosts join dynamically [default: 1]
        #[arg(visible_alias = "max-workers")]
        #[serde(alias = "max_workers")]
        workers: Option<usize>, Anywhere;
        /// Multi-host: minimum number of workers; others can join later [default: all to start, one after a
        /// failure]
        min_workers: Option<usize>, MultiHost;
        /// Number of lanes, the logical workers that the data is partitioned across [default: the number of
        /// workers]
        lanes: Option<usize>, Anywhere;
        /// Number of dedicated parameter server ranks [default: 0, each worker hosts a shard]
        servers: Option<usize>, Anywhere;
        /// Cluster backend: threads, processes, hosts:FILE, join:HOST:PORT (hosts join dynamically), env
        /// (started by a launcher such as srun) or sim:WORKERS [default: threads]
        cluster: Option<String>, Anywhere;
        /// Random seed [default: 1]
        seed: Option<u64>, Anywhere;
        /// Memory budget per worker for data and model, such as 2GB. The data then stays on disk, in --out or
        /// the temporary directory [default: unlimited]
        #[arg(value_name = "SIZE")]
        memory: Option<String>, Anywhere;
        /// Load balancing for rotation with more lanes than workers. auto moves lanes from slow to fast
        /// workers after two evaluations if that shortens an epoch; off never moves them. The model is
        /// bitwise identical either way (with rotation:async, it is one of the possible results). Lanes move
        /// only within the --memory budget [default: auto]
        #[arg(value_name = "auto|off")]
        rehost: Option<String>, Anywhere;
        /// Recovery from worker failures. auto continues from the surviving state or the latest checkpoint,
        /// with a replacement process or, on multiple hosts, with the surviving workers; off aborts the run
        /// [default: auto]
        #[arg(value_name = "auto|off")]
        elastic: Option<String>, MultiProcess;
        /// Highest SIMD instruction set to use: portable, avx2 or avx512 [default: the fastest available]
        isa: Option<String>, Anywhere;
    }
    "Synchronization" {
        /// Synchronization strategy: bsp, ssp:S, essp:S, asp, allreduce, rotation, rotation:async or
        /// scheduled:POLICY (all, roundrobin, random, priority, dependency or workingset, with options such
        /// as ,want=32,theta=0.1). ssp:S,TABLE=S sets the staleness of one table. Neural networks also
        /// support allreduce:every=T, allreduce:backup=B, gossip, easgd:T, downpour and auto [default:
        /// depends on the model]
        strategy: Option<String>, Anywhere;
        /// Update compression for bsp, ssp, essp and asp: f32, bf16 or f16; bf16,TABLE=f32 overrides one
        /// table. Neural networks support these with any strategy, plus int8 and top (the largest 1%).
        /// Quantization error is added to the next update [default: f32]
        #[arg(visible_alias = "transfer", value_name = "FORMAT")]
        #[serde(alias = "transfer")]
        compression: Option<String>, Anywhere;
        /// Bandwidth budget per worker for ssp, essp and asp, such as 50MB/s. Spare bandwidth sends the most
        /// important updates before the clock ends [default: send all updates at the end of the clock]
        #[arg(value_name = "SIZE/s")]
        bandwidth: Option<String>, Anywhere;
        /// Number of clocks (synchronization steps) per epoch [default: derived from the data and lanes; one
        /// per row block with rotation]
        clocks_per_epoch: Option<usize>, Anywhere;
    }
    "Stopping and evaluation" {
        /// Maximum number of epochs [default: depends on the model, see `dunlin models NAME`; with --resume,
        /// the saved value]
        epochs: Option<usize>, Anywhere;
        /// Stop when a metric reaches a target: METRIC<=X or METRIC>=X
        until: Option<String>, Anywhere;
        /// Early stopping: stop after N evaluations without improvement and keep the best model [default
        /// metric: the model's loss on the validation data, or else on the test data]
        #[arg(value_name = "N[,METRIC]")]
        #[serde(deserialize_with = "run_file::string_or_integer")]
        patience: Option<String>, Anywhere, "a number of evaluations";
        /// Stop after this many seconds of training
        seconds: Option<f64>, Anywhere;
        /// Number of epochs between evaluations, at which all lanes synchronize [default: 1; 5 with ssp,
        /// essp, asp and rotation:async]
        eval_every: Option<usize>, Anywhere;
    }
    "Output and checkpoints" {
        /// Run directory for the configuration, events, checkpoints and model
        out: Option<PathBuf>, Anywhere, "a directory";
        /// Save the model from the best or the last evaluation [default: best with --patience, otherwise
        /// last]
        #[arg(value_name = "best|last")]
        keep: Option<String>, Anywhere, "best or last";
        /// Text exports of the model, such as weights.tsv and users.tsv. auto writes them, except for a
        /// partitioned model under --memory; off skips them [default: auto]
        #[arg(value_name = "auto|off")]
        exports: Option<String>, Anywhere;
        /// Resume from the latest checkpoint in --out, or start from scratch if none exists. Omitted options
        /// keep their saved values
        resume: bool, Anywhere;
        /// Checkpoint interval in epochs
        checkpoint_epochs: Option<usize>, Anywhere;
        /// Checkpoint interval in seconds; 0 disables it [default: 300 with --out]
        checkpoint_seconds: Option<f64>, Anywhere;
        /// With rotation:async, record the order in which row blocks visit lanes
        #[arg(value_name = "FILE")]
        log_order: Option<PathBuf>, Anywhere;
        /// With rotation:async, replay the order recorded by --log-order on one worker to reproduce the run
        /// exactly
        #[arg(value_name = "FILE")]
        replay: Option<PathBuf>, Anywhere;
    }
    "Simulation, testing and multi-host runs" {
        /// Inject stragglers: RANK:FACTOR, random:P:MAX_MS or rotating:FACTOR; can be repeated
        slow: Vec<String>, Anywhere;
        /// Simulator: network bandwidth and latency, such as 1gbit,0.5ms
        net: Option<String>, Sim;
        /// Simulator: straggler probability and slowdown, such as 0.1:5x
        stragglers: Option<String>, Sim;
        /// Simulator: compute time per sample, in nanoseconds [default: 1000]
        compute_ns: Option<f64>, Sim;
        /// Timeout for waiting on another rank, in seconds [default: 120; for the rendezvous 30, or an hour
        /// with --cluster join or --min-workers]
        stall_timeout: Option<f64>, Anywhere;
        /// Heartbeat timeout in seconds. All ranks use the value set on rank 0 [default: 10, or 1.5 with
        /// --cluster processes]
        #[arg(visible_alias = "lost-after", value_name = "SECONDS")]
        #[serde(alias = "lost_after")]
        heartbeat_timeout: Option<f64>, MultiProcess;
        /// Multi-host: elect the leader through a bucket (s3://BUCKET/RUN, gs://, az://), a shared directory
        /// (file:///PATH) or etcd (etcd://HOST:PORT,...[/NAME], etcds:// for TLS), so that the run survives
        /// the failure of rank 0. Requires --cluster join and an --out on shared storage [default NAME: the
        /// value of --out]
        #[arg(value_name = "URL")]
        coordinator: Option<String>, MultiHost, "etcd://HOST:PORT or the URL of a bucket";
        /// With --coordinator: IP address or host name at which other hosts reach this one [default:
        /// DUNLIN_ADVERTISE_ADDRESS, or the local address that routes to the coordinator]
        #[arg(value_name = "HOST")]
        advertise_address: Option<String>, MultiHost, "an IP address or host name";
        /// Multi-host: rank of this process, as a zero-based line of the host file [default: the first free
        /// local address]
        rank: Option<usize>, MultiHost;
        /// Multi-host: shared secret that authenticates the processes of the run
        token: Option<String>, MultiHost, "a shared secret";
        /// Multi-host: file containing the shared secret, which keeps it out of process listings
        #[arg(value_name = "FILE")]
        token_file: Option<PathBuf>, MultiHost, "a file containing the shared secret";
        /// Multi-host: disable TLS, which is otherwise used for all connections beyond loopback
        insecure: bool, MultiHost;
    }
}

impl ReadArgs {
    /// Returns the paths and patterns that reading `source` with these flags opens.
    pub(crate) fn inputs(&self, source: &str) -> Vec<String> {
        self.vocabulary.iter().map(|file| file.display().to_string()).chain([source.into()]).collect()
    }
}

impl TrainFlags {
    /// Returns these flags with every value that is set in `overrides` taking precedence. Model settings are
    /// overridden individually.
    pub(crate) fn overridden_by(self, overrides: &TrainFlags) -> TrainFlags {
        let set = [&self.set[..], &overrides.set].concat();
        TrainFlags { set, ..self.merge(overrides) }
    }

    /// Returns whether no parallelism option other than `--workers` is set. The user then only wants speed,
    /// so the run may use a single worker if more would not be faster.
    pub(crate) fn workers_are_only_a_hint(&self) -> bool {
        let options =
            [&self.strategy, &self.cluster, &self.compression, &self.bandwidth, &self.memory, &self.rehost];
        let counts = [self.lanes, self.servers, self.clocks_per_epoch];
        let all_unset = options.iter().all(|option| option.is_none()) && counts.iter().all(Option::is_none);
        all_unset && self.slow.is_empty() && !self.resume
    }

    /// Rejects empty values, which usually come from an unset shell variable.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if a flag that needs a value is empty.
    pub(crate) fn reject_empty(&self) -> Result<()> {
        if let Some("hosts" | "hosts:") = self.cluster.as_deref() {
            let text = "--cluster hosts: the file name is empty; expected hosts:FILE, with one host:port per \
                 line";
            return Err(Error::Usage(text.into()));
        }
        match self.flags().iter().find(|flag| flag.is_blank && !flag.expected.is_empty()) {
            Some(flag) => {
                Err(Error::Usage(format!("{}: the value is empty; expected {}", flag.name(), flag.expected)))
            }
            None => Ok(()),
        }
    }

    /// Rejects flags that would have no effect on this run.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if a flag does not apply to the cluster backend or the kind of data.
    pub(crate) fn reject_irrelevant(&self, backend: &ClusterSpec, cluster: &str, data: Kind) -> Result<()> {
        let is_irrelevant = |flag: &Flag| flag.is_given && !flag.scope.applies(backend, data);
        match self.flags().into_iter().find(is_irrelevant) {
            None => Ok(()),
            Some(flag) => {
                let (name, scope) = (flag.name(), flag.scope.description());
                let model = self.model.as_deref().unwrap_or_default();
                Err(Error::Usage(format!(
                    "{name} applies only to {scope}, but this run trains {model} on --cluster {cluster}"
                )))
            }
        }
    }
}
