//! The flags of `train` and `compare`, which are the keys of run files too, and those that say how data are read, which
//! `data`, `predict` and `eval` have as well. One table: a row is all that there is to say of a flag.
//!
//! ```text
//! /// help, with the default                     (and anything else that clap or serde should know)
//! name: type, where it applies, "what it holds, told if it is given but empty";
//! ```

mod kinds;

use crate::cluster::Place;
use crate::settings;
use dunlin::data::{Kind, ReadOptions};
use dunlin::{Error, Result};
use kinds::{Flag, Only, Value};
use serde::Deserialize;
use std::path::PathBuf;

/// Makes the structure of a table, and what follows from its rows. Rows before the first group are no flags but words of
/// their own.
macro_rules! flags {
    (
        $(#[$outer:meta])* $name:ident;
        $($(#[doc = $word_help:literal])* $word:ident: $word_type:ty;)*
        $($group:literal {
            $($(#[$inner:meta])* $field:ident: $type:ty, $only:ident $(, $holds:literal)?;)*
        })*
    ) => {
        $(#[$outer])*
        pub(crate) struct $name {
            $($(#[doc = $word_help])* pub(crate) $word: $word_type,)*
            $($(
                $(#[$inner])*
                #[arg(long, help_heading = $group)]
                pub(crate) $field: $type,
            )*)*
        }

        impl $name {
            /// These where `above` does not say otherwise.
            #[allow(dead_code, reason = "not every table has something below it")]
            pub(crate) fn under(self, above: &$name) -> $name {
                let above = above.clone();
                $name {
                    $($word: above.$word.over(self.$word),)*
                    $($($field: above.$field.over(self.$field),)*)*
                }
            }

            #[allow(dead_code, reason = "the same")]
            fn flags(&self) -> Vec<Flag> {
                vec![$($(Flag {
                    key: stringify!($field),
                    is_given: self.$field.is_given(),
                    is_blank: self.$field.is_blank(),
                    only: Only::$only,
                    holds: concat!($($holds)?),
                },)*)*]
            }
        }
    };
}

/// [`flags!`] with the rows that say how data are read behind those that are given.
macro_rules! flags_and_reading {
    ($name:ident: $($start:tt)*) => {
        flags! {
            $($start)*
            "How data are read" {
                /// Format of the data: svmlight, ratings, docword, idx, csv or mtx [default: found out]
                format: Option<String>, Anywhere, "the name of a format";
                /// Encoding of the text, such as utf-8, utf-16le, windows-1251, shift_jis [default: found out]
                encoding: Option<String>, Anywhere, "the name of an encoding";
                /// The label column of CSV, by name or position from 0; none if there is no such column
                #[arg(value_name = "COLUMN")]
                label: Option<String>, Rows, "the name or position of a column";
                /// The column of CSV that says how much a row counts, by name or position from 0: one of weight 2 counts like two rows
                /// [default: all count alike]
                #[arg(value_name = "COLUMN")]
                weight: Option<String>, Rows, "the name or position of a column";
                /// Columns of CSV to leave out, by name, with commas between
                #[arg(value_delimiter = ',', value_name = "A,B,...")]
                #[serde(deserialize_with = "settings::list")]
                ignore: Vec<String>, Anywhere;
                /// Columns of CSV to one-hot encode: names, auto for all text columns, or both
                #[arg(value_delimiter = ',', value_name = "A,B,...|auto")]
                #[serde(deserialize_with = "settings::list")]
                categorical: Vec<String>, Rows;
                /// Numeric columns of CSV in which any other value, such as "unknown", counts as missing
                #[arg(value_delimiter = ',', value_name = "A,B,...")]
                #[serde(deserialize_with = "settings::list")]
                numeric: Vec<String>, Rows;
                /// Missing values: mean imputes features and drops rows without a label, drop drops every incomplete row
                /// [default: an error]
                #[arg(value_name = "mean|drop")]
                missing: Option<String>, Anywhere, "mean or drop";
                /// Whether the first line of a table names its columns: yes or no [default: found out, or asked]
                #[arg(value_name = "yes|no")]
                header: Option<String>, Anywhere, "yes or no";
                /// What a comma in a number is: comma for 1,5 and point for 1,500.5 [default: found out, or asked]
                #[arg(value_name = "comma|point")]
                decimal: Option<String>, Anywhere, "comma or point";
                /// Which columns of ratings are which: user=NAME,item=NAME,rating=NAME,time=NAME [default: found out]
                #[arg(value_delimiter = ',', value_name = "user=A,...")]
                #[serde(deserialize_with = "settings::pairs")]
                columns: Vec<String>, Ratings;
                /// Feature indices of svmlight start at 0
                zero_based: bool, Rows;
                /// The file of words for docword, or of column names for mtx [default: vocab.NAME.txt beside docword.NAME.txt]
                #[arg(value_name = "FILE")]
                vocabulary: Option<PathBuf>, Anywhere, "a file";
                /// Number of blocks that the data are cut into; a lane needs one for each of its clocks [default: 32 a
                /// lane; ratings in several lanes: 256; under rotation: 8; models that say how many: as they say]
                blocks: Option<usize>, Anywhere;
            }
        }

        impl $name {
            /// `base` where these do not say otherwise.
            ///
            /// # Errors
            /// [`Error::Usage`] with the flag, what was given and what is allowed.
            pub(crate) fn over(&self, base: ReadOptions) -> Result<ReadOptions> {
                let mut base = base;
                for (name, values) in [
                    ("format", self.format.as_slice()),
                    ("encoding", self.encoding.as_slice()),
                    ("label", self.label.as_slice()),
                    ("weight", self.weight.as_slice()),
                    ("ignore", &self.ignore),
                    ("categorical", &self.categorical),
                    ("numeric", &self.numeric),
                    ("missing", self.missing.as_slice()),
                    ("header", self.header.as_slice()),
                    ("decimal", self.decimal.as_slice()),
                    ("columns", &self.columns),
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
                    blocks => Err(Error::Usage(format!("--blocks {blocks}: from 1 to 1000000"))),
                }
            }
        }
    };
}

flags_and_reading! {
    Reading:
    /// How data are to be read.
    #[derive(Clone, Debug, Default, clap::Args, Deserialize)]
    #[serde(default)]
    Reading;
}

flags_and_reading! {
    TrainFlags:
    /// A run as the user says it: flags and keys of a run file.
    #[derive(Clone, Debug, Default, clap::Args, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    #[command(allow_negative_numbers = true)]
    TrainFlags;
    /// The model (see `dunlin models`), or a run file ending in .toml
    model: Option<String>;
    "What to train on" {
        /// Training data: a file (also .gz, .zst), a folder, 'day-*.csv', - for standard input, sample:digits, synth:KIND?...;
        /// given several times, files that are one data set
        #[arg(value_name = "DATA")]
        #[serde(deserialize_with = "settings::files")]
        train: Vec<String>, Anywhere, "a file, - for standard input, sample:NAME or synth:KIND";
        /// Test data, read like the training data
        #[arg(value_name = "DATA")]
        #[serde(deserialize_with = "settings::files")]
        test: Vec<String>, Anywhere, "a file, sample:NAME or synth:KIND";
        /// Hold this share of the training data out, such as 0.1, and tell how good the model is on it
        #[arg(value_name = "SHARE")]
        validation: Option<f64>, Anywhere;
        /// A model's setting, key=value; may be given often
        #[arg(value_name = "KEY=VALUE")]
        #[serde(deserialize_with = "settings::pairs")]
        set: Vec<String>, Anywhere;
    }
    "Work and machines" {
        /// Number of workers [default: 1]; on hosts that join, the most that there can be
        #[arg(visible_alias = "max-workers")]
        #[serde(alias = "max_workers")]
        workers: Option<usize>, Anywhere;
        /// Hosts: how many workers are enough; others join later [default: all at the start, one after a loss]
        min_workers: Option<usize>, Hosts;
        /// Number of lanes, the parts that the work is cut into [default: the number of workers]
        lanes: Option<usize>, Anywhere;
        /// Ranks that are server shards and nothing else [default: 0, every worker has a shard]
        servers: Option<usize>, Anywhere;
        /// Where the ranks live: threads, processes, hosts:FILE, join:HOST:PORT for hosts that are on no list, env if a launcher such as
        /// srun has started them, sim:WORKERS [default: threads]
        cluster: Option<String>, Anywhere;
        /// Seed of all random streams [default: 1]
        seed: Option<u64>, Anywhere;
        /// Memory that a worker may take for data and model, such as 2GB; the data stay on disk then, in --out or the
        /// folder for temporary files [default: what it takes]
        #[arg(value_name = "SIZE")]
        memory: Option<String>, Anywhere;
        /// Under rotation, with more lanes than workers: auto moves lanes from slow workers to fast ones where they were
        /// evaluated twice and that shortens an epoch, off leaves them where they are. The model is the same, bit for bit (under
        /// rotation:async one of those that it could be). With --memory nobody gets more lanes than it has room for [default: auto]
        #[arg(value_name = "auto|off")]
        rehost: Option<String>, Anywhere;
        /// After the loss of a worker: auto goes on from where the lanes are, or from the newest checkpoint, with a new process in its
        /// place or, on hosts, with those that are left; off ends the run [default: auto]
        #[arg(value_name = "auto|off")]
        elastic: Option<String>, Apart;
        /// Vector instructions at most: portable, avx2, avx512 [default: the fastest of the machine]
        isa: Option<String>, Anywhere;
    }
    "How updates travel" {
        /// How updates travel: bsp, ssp:S, essp:S, asp, allreduce, rotation, rotation:async, scheduled:POLICY (all,
        /// roundrobin, random, priority, dependency, workingset; with ,want=32,theta=0.1); ssp:S,TABLE=S sets single tables; for
        /// networks also allreduce:every=T, allreduce:backup=B, gossip, easgd:T, downpour and auto
        /// [default: the model's]
        strategy: Option<String>, Anywhere;
        /// In how many bits updates travel under bsp, ssp, essp and asp: f32, bf16, f16; bf16,TABLE=f32 sets single tables. For
        /// networks under any strategy, also int8, and top for the largest hundredth.
        /// What rounding takes away is kept and added to the next update [default: f32]
        #[arg(value_name = "FORMAT")]
        transfer: Option<String>, Anywhere;
        /// Under ssp, essp and asp, what a worker may send a second, such as 50MB/s: what is left of it carries the most
        /// important updates before their clock ends [default: all go at the end of the clock]
        #[arg(value_name = "SIZE/s")]
        bandwidth: Option<String>, Anywhere;
        /// Clocks an epoch [default: from data and lanes; under rotation always one for each row block]
        clocks_per_epoch: Option<usize>, Anywhere;
    }
    "When it ends" {
        /// Passes over the data at most [default: the model's, see `dunlin models NAME`; with --resume those of the run]
        epochs: Option<usize>, Anywhere;
        /// Stop once a metric has reached a value: METRIC<=X or METRIC>=X
        until: Option<String>, Anywhere;
        /// Stop after N evaluations that are no better than the best, and keep that model; N,METRIC names what tells
        /// [default metric: the model's loss on validation data, or else on test data]
        #[arg(value_name = "N[,METRIC]")]
        #[serde(deserialize_with = "settings::word")]
        patience: Option<String>, Anywhere, "a number of evaluations";
        /// Stop after so many seconds of training
        seconds: Option<f64>, Anywhere;
        /// Epochs from one evaluation, where all lanes wait for each other, to the next [default: 1; 5 under ssp, essp,
        /// asp and rotation:async]
        eval_every: Option<usize>, Anywhere;
    }
    "What is kept" {
        /// Run folder to write: configuration, events, checkpoints, model
        out: Option<PathBuf>, Anywhere, "a folder";
        /// Which model is left: that of the last evaluation or of the best one [default: best with --patience, else last]
        #[arg(value_name = "best|last")]
        keep: Option<String>, Anywhere, "best or last";
        /// Go on from the newest checkpoint in --out, with all that is not said anew; start afresh if there is none
        resume: bool, Anywhere;
        /// Write a checkpoint every so many epochs
        checkpoint_epochs: Option<usize>, Anywhere;
        /// Write a checkpoint every so many seconds; 0 for none [default: 300 with --out]
        checkpoint_seconds: Option<f64>, Anywhere;
        /// Under rotation:async, write the order in which row blocks visited lanes
        #[arg(value_name = "FILE")]
        log_order: Option<PathBuf>, Anywhere;
        /// Under rotation:async, go through the order that --log-order wrote, on one worker, for the same bits
        #[arg(value_name = "FILE")]
        replay: Option<PathBuf>, Anywhere;
    }
    "Simulator, tests and several hosts" {
        /// Make workers slow: RANK:FACTOR, random:P:MAX_MS, rotating:FACTOR; may be given often
        slow: Vec<String>, Anywhere;
        /// Simulator: the network, e.g. 1gbit,0.5ms
        net: Option<String>, Sim;
        /// Simulator: who computes slowly, e.g. 0.1:5x
        stragglers: Option<String>, Sim;
        /// Simulator: computing cost of one sample, in nanoseconds [default: 1000]
        compute_ns: Option<f64>, Sim;
        /// Longest wait for another rank, in seconds [default: 120; for hosts to join: 30, or an hour if they are on no list or may be
        /// fewer]
        stall_timeout: Option<f64>, Anywhere;
        /// Hosts: after how many seconds without a sign of life a rank is lost; rank 0's counts [default: 10]
        lost_after: Option<f64>, Hosts;
        /// Hosts that join: etcd://HOST:PORT,...[/NAME], which knows who is rank 0, so that this one may be lost too; goes with
        /// --cluster join and an --out that all see [default name: that of --out]
        #[arg(value_name = "ETCD")]
        coordinator: Option<String>, Hosts, "etcd://HOST:PORT";
        /// Hosts: which line of the host file this process is, from 0 [default: the first address that is local and free]
        rank: Option<usize>, Hosts;
        /// Hosts: a word that all processes of the run share
        token: Option<String>, Hosts, "a word that all processes of the run share";
        /// Hosts: a file that holds that word, which then stands in no list of processes
        #[arg(value_name = "FILE")]
        token_file: Option<PathBuf>, Hosts, "a file with a word that all processes of the run share";
        /// Hosts: everything travels in the clear, which is encrypted otherwise beyond loopback
        insecure: bool, Hosts;
    }
}

impl TrainFlags {
    /// These where `above` does not say otherwise; of a model's settings `above` has the last word, one by one.
    pub(crate) fn beneath(self, above: &TrainFlags) -> TrainFlags {
        let set = [&self.set[..], &above.set].concat();
        TrainFlags { set, ..self.under(above) }
    }

    /// True if of how the work is shared nothing is said but the number of workers: then that is a wish for speed.
    pub(crate) fn leaves_sharing_open(&self) -> bool {
        let words =
            [&self.strategy, &self.cluster, &self.transfer, &self.bandwidth, &self.memory, &self.rehost];
        let counts = [self.lanes, self.servers, self.clocks_per_epoch];
        let is_open = words.iter().all(|word| word.is_none()) && counts.iter().all(Option::is_none);
        is_open && self.slow.is_empty() && !self.resume
    }

    /// Refuses words that are there but empty, such as those of a variable of the shell that is not set.
    ///
    /// # Errors
    /// [`Error::Usage`] with the flag and what is wanted.
    pub(crate) fn refuse_blank(&self) -> Result<()> {
        if let Some("hosts" | "hosts:") = self.cluster.as_deref() {
            let text =
                "--cluster hosts: the name is empty; give hosts:FILE, a file with one host:port a line";
            return Err(Error::Usage(text.into()));
        }
        match self.flags().iter().find(|flag| flag.is_blank && !flag.holds.is_empty()) {
            Some(flag) => {
                Err(Error::Usage(format!("{}: the name is empty; give {}", flag.name(), flag.holds)))
            }
            None => Ok(()),
        }
    }

    /// Refuses flags that decide nothing in the run that the others ask for.
    ///
    /// # Errors
    /// [`Error::Usage`] with the flag and where it applies.
    pub(crate) fn refuse_irrelevant(&self, place: &Place, cluster: &str, data: Kind) -> Result<()> {
        let idle = |flag: &Flag| flag.is_given && !flag.only.applies(place, data);
        match self.flags().into_iter().find(idle) {
            None => Ok(()),
            Some(flag) => {
                let (name, only) = (flag.name(), flag.only.words());
                let model = self.model.as_deref().unwrap_or_default();
                Err(Error::Usage(format!("{name} is for {only}; this is {model} on --cluster {cluster}")))
            }
        }
    }
}
