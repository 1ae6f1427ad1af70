//! The configuration of a run: everything needed to reproduce it.

pub mod best_model;
mod early_stopping;
pub mod event;
pub mod memory;
mod parent;
mod resume;
mod stragglers;
mod validate;

pub use early_stopping::{Keep, Patience};
pub use parent::{PARENT_KEY, ParentId, RatingsOrigin, model_settings};
pub use stragglers::Slow;
pub use validate::parse_bandwidth;

use crate::algorithm::TrainingContext;
use crate::algorithm::strategy_spec::StrategySpec;
use crate::codec::quantization::Transfer;
use crate::data::{ReadOptions, Shape};
use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use std::fmt::{Display, Formatter};
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// Default seconds between checkpoints when there is a run directory. At this interval a failure loses little
/// work, and the cost of checkpointing is negligible.
pub const CHECKPOINT_SECONDS: f64 = 300.0;

/// The configuration of a training run. It is stored unchanged in the run directory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// The model's name.
    pub model: String,
    /// All of the model's settings, and the reference to the [parent](Run::parent) if there is one.
    pub settings: serde_json::Value,
    /// The source of the training data.
    pub train: String,
    /// The source of the test data, if any.
    pub test: Option<String>,
    /// The fraction of the training data that is held out for validation.
    #[serde(default)]
    pub validation: Option<f64>,
    /// Options for reading the data.
    pub read: ReadOptions,
    /// Number of workers.
    pub workers: usize,
    /// Number of dedicated parameter-server ranks. With 0, every worker hosts a shard.
    pub servers: usize,
    /// Number of lanes (logical workers). Together with the data and the seed, it determines the result.
    pub lanes: usize,
    /// The synchronization strategy.
    pub strategy: StrategySpec,
    /// The cluster backend, as given by the user.
    pub cluster: String,
    /// The stop criteria.
    pub stop: Stop,
    /// The early-stopping criterion.
    #[serde(default)]
    pub patience: Option<Patience>,
    /// The model to save. `None` selects the best if [`Run::patience`] is set, and otherwise the last.
    #[serde(default)]
    pub keep: Option<Keep>,
    /// Clocks per epoch; `None` lets the model choose.
    pub clocks_per_epoch: Option<usize>,
    /// Epochs between evaluations.
    pub eval_every: usize,
    /// Seed of all random streams.
    pub seed: u64,
    /// The checkpoint schedule.
    pub checkpoint: CheckpointPolicy,
    /// Injected stragglers.
    pub slow: Vec<Slow>,
    /// Simulated compute time per sample, in nanoseconds.
    pub compute_ns: f64,
    /// The stall timeout: the maximum time in seconds that a rank may block on communication.
    pub stall_timeout: f64,
    /// The run directory, if results are saved.
    pub out: Option<PathBuf>,
    /// A temporary directory for recovery checkpoints, used when there is no `out`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[doc(alias = "recovery_dir")]
    pub spare: Option<PathBuf>,
    /// Whether to resume from the newest checkpoint in `out`, or else in `spare`.
    pub resume: bool,
    /// Under `rotation:async`: the file to which the visit order is logged.
    #[serde(default)]
    pub log_order: Option<PathBuf>,
    /// Under `rotation:async` on one worker: a visit log to replay.
    #[serde(default)]
    pub replay: Option<PathBuf>,
    /// A worker's memory limit for data and model, in bytes. If it is set, the data stays on disk.
    #[serde(default)]
    pub memory: Option<u64>,
    /// The quantization of updates.
    #[serde(default)]
    pub transfer: Transfer,
    /// A worker's budget for sending updates early, in bytes per second. With `None`, updates are sent at the
    /// end of a clock.
    #[serde(default)]
    pub bandwidth: Option<u64>,
    /// Under `rotation`: whether lanes may migrate from slow workers to fast ones. This does not change the
    /// result.
    #[serde(default)]
    #[doc(alias = "migrate")]
    pub rehost: bool,
}

/// The stop criteria; the first one met ends the run. The time limit is checked after every clock, the others
/// at evaluations.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Stop {
    /// Maximum number of epochs.
    pub epochs: usize,
    /// A target value of a metric.
    pub until: Option<Until>,
    /// Maximum training time in seconds.
    pub seconds: Option<f64>,
}

/// A metric target that ends the run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Until {
    /// Name of the metric.
    pub metric: String,
    /// True for an upper bound, false for a lower bound.
    pub at_most: bool,
    /// The target value.
    pub value: f64,
}

impl Until {
    /// Returns whether `value` meets the target.
    pub fn reached(&self, value: f64) -> bool {
        if self.at_most { value <= self.value } else { value >= self.value }
    }
}

impl FromStr for Until {
    type Err = Error;

    /// Parses `metric<=x` or `metric>=x`.
    fn from_str(text: &str) -> Result<Until> {
        let invalid =
            || Error::Usage(format!("--until {text}: expected metric<=x or metric>=x, e.g. test_rmse<=0.93"));
        let (metric, value, at_most) = match (text.split_once("<="), text.split_once(">=")) {
            (Some((metric, value)), None) => (metric, value, true),
            (None, Some((metric, value))) => (metric, value, false),
            _ => return Err(invalid()),
        };
        let value = value.trim().parse().ok().filter(|value: &f64| value.is_finite()).ok_or_else(invalid)?;
        let metric = metric.trim().to_string();
        if metric.is_empty() { Err(invalid()) } else { Ok(Until { metric, at_most, value }) }
    }
}

impl Display for Until {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}{}", self.metric, if self.at_most { "<=" } else { ">=" }, self.value)
    }
}

impl TryFrom<String> for Until {
    type Error = Error;
    fn try_from(text: String) -> Result<Until> {
        text.parse()
    }
}

impl From<Until> for String {
    fn from(until: Until) -> String {
        until.to_string()
    }
}

/// The checkpoint schedule.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CheckpointPolicy {
    /// Epochs between checkpoints, each written at the next evaluation; 0 disables them.
    pub epochs: usize,
    /// Seconds of training between checkpoints, each written at the next clock; `None` disables them. If
    /// clocks or evaluations are long, additional checkpoints are written before them, so that an interrupted
    /// run can exit without waiting for them to end.
    pub seconds: Option<f64>,
}

impl CheckpointPolicy {
    /// Returns `seconds` if it was requested explicitly rather than implied by a run directory.
    pub(crate) fn explicit_seconds(&self) -> Option<f64> {
        self.seconds.filter(|every| *every != CHECKPOINT_SECONDS)
    }

    /// Returns whether the user requested checkpoints explicitly.
    pub fn is_explicit(&self) -> bool {
        self.epochs > 0 || self.explicit_seconds().is_some()
    }
}

impl Default for Run {
    /// Returns a run with one worker, one lane, `bsp` and 20 epochs. The model and data are unset.
    fn default() -> Run {
        Run {
            model: String::new(),
            settings: serde_json::Value::Object(Default::default()),
            train: String::new(),
            test: None,
            validation: None,
            read: ReadOptions::default(),
            workers: 1,
            servers: 0,
            lanes: 1,
            strategy: StrategySpec::Bsp,
            cluster: "threads".into(),
            stop: Stop { epochs: 20, until: None, seconds: None },
            patience: None,
            keep: None,
            clocks_per_epoch: None,
            eval_every: 1,
            seed: 1,
            checkpoint: CheckpointPolicy::default(),
            slow: Vec::new(),
            compute_ns: 1000.0,
            stall_timeout: dunlin_comm::comm::DEFAULT_STALL_TIMEOUT.as_secs_f64(),
            out: None,
            spare: None,
            resume: false,
            log_order: None,
            replay: None,
            memory: None,
            transfer: Transfer::default(),
            bandwidth: None,
            rehost: true,
        }
    }
}

impl Run {
    /// Returns whether row blocks rotate, which requires a rotation strategy and more than one lane.
    pub fn rotates(&self) -> bool {
        self.strategy.rotates() && self.lanes > 1
    }

    /// Returns the training context for data of this shape. `is_in_memory` is true if all of it is in memory.
    pub(crate) fn training_context<'a>(&self, shape: &'a Shape, is_in_memory: bool) -> TrainingContext<'a> {
        let (strategy, staleness) = (self.strategy.kind(), self.strategy.staleness());
        TrainingContext {
            shape,
            strategy,
            staleness,
            lanes: self.lanes,
            epochs: self.stop.epochs,
            at_hand: is_in_memory,
        }
    }

    /// Returns the directory that holds checkpoints, if there is one.
    pub fn checkpoint_dir(&self) -> Option<&Path> {
        self.out.as_deref().or(self.spare.as_deref())
    }

    /// Returns whether workers have a memory limit.
    pub fn has_memory_limit(&self) -> bool {
        self.memory.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn until_and_slow_are_parsed_or_rejected() {
        let until: Until = "test_rmse<=0.93".parse().unwrap();
        assert!(until.reached(0.93) && !until.reached(0.931) && !until.reached(f64::NAN));
        assert!("accuracy>=0.9".parse::<Until>().unwrap().reached(0.95));
        for text in ["rmse<0.9", "<=1", "rmse<=x", "rmse<=nan", "rmse"] {
            assert!(text.parse::<Until>().unwrap_err().to_string().contains("metric<=x"), "{text}");
        }
        assert_eq!("2:4".parse::<Slow>().unwrap(), Slow::Rank { rank: 2, factor: 4.0 });
        assert_eq!("rotating:1".parse::<Slow>().unwrap(), Slow::Rotating { factor: 1.0 });
        for text in ["2", "x:4", "2:0.5", "random:2:5", "rotating:1001", "random:0.1"] {
            assert!(text.parse::<Slow>().is_err(), "{text}");
        }
    }

    #[test]
    fn rotating_straggler_slows_one_worker_per_clock() {
        let slow = Slow::Rotating { factor: 4.0 };
        for clock in 0..100 {
            let extra: Vec<f64> = (0..4).map(|rank| slow.extra_seconds(rank, 4, clock, 1.0, 7)).collect();
            assert_eq!(extra.iter().sum::<f64>(), 3.0, "clock {clock}: {extra:?}");
        }
    }
}
