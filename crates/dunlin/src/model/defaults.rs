//! Run defaults, shared by the CLI and the library.

use super::Model;
use crate::algorithm::strategy_spec::StrategySpec;
use crate::data::Kind;
use crate::replica::ReplicaSpec;
use crate::run::memory::MAX_BLOCKS;
use crate::{Error, Result};

/// Default blocks per lane: enough to divide an epoch into clocks, and few enough to amortize the per-block
/// overhead.
const BLOCKS_PER_LANE: usize = 32;
/// Default blocks per lane for ratings on several lanes. If most users rate the same item, the summed updates
/// to it diverge unless an epoch has many short clocks, and each clock needs a block. For example, several
/// hundred clocks are needed if one of 500 items has a sixth of all ratings.
const RATINGS_BLOCKS_PER_LANE: usize = 256;

/// Default blocks per lane under `rotation`. It is lower because every block is split further by column, into
/// one piece per row block.
const ROTATED_BLOCKS_PER_LANE: usize = 8;

impl Model {
    /// Returns the default number of blocks for `lanes` lanes.
    pub fn default_blocks(&self, lanes: usize, strategy: &StrategySpec) -> usize {
        let per_lane = match (self.blocks_per_lane, self.data) {
            (Some(blocks), _) => blocks,
            _ if lanes == 1 => BLOCKS_PER_LANE,
            _ if strategy.rotates() => ROTATED_BLOCKS_PER_LANE,
            (_, Kind::Ratings) => RATINGS_BLOCKS_PER_LANE,
            _ => BLOCKS_PER_LANE,
        };
        lanes.saturating_mul(per_lane).clamp(1, MAX_BLOCKS)
    }
}

/// Returns the default number of epochs between evaluations. It is higher for asynchronous strategies, where
/// each evaluation stalls the faster lanes.
pub fn default_eval_every(strategy: &StrategySpec) -> usize {
    if strategy.is_stale() || *strategy == StrategySpec::RotationAsync { 5 } else { 1 }
}

/// Default lanes per worker under `allreduce:backup`, where a straggler skips some of its lanes.
const BACKUP_LANES_PER_WORKER: usize = 4;

/// Returns the number of lanes: `requested`, or the default for the strategy.
///
/// # Errors
/// Returns [`Error::Usage`] if `allreduce:backup` would wait for no worker, or leaves stragglers no lanes to
/// skip.
pub fn lanes_for(strategy: &StrategySpec, workers: usize, requested: Option<usize>) -> Result<usize> {
    let StrategySpec::Replicas(ReplicaSpec::Backup { count }) = strategy else {
        return Ok(requested.unwrap_or(workers));
    };
    let lanes = requested.unwrap_or(BACKUP_LANES_PER_WORKER * workers);
    if *count >= workers {
        let text = format!(
            "--strategy {strategy} with --workers {workers}: the backup count must be less than the number \
             of workers"
        );
        return Err(Error::Usage(text));
    }
    match lanes < 2 * workers {
        true => Err(Error::Usage(format!(
            "--strategy {strategy} with --workers {workers} and --lanes {lanes}: slow workers skip the \
             lanes that they have not started, so each worker needs at least two"
        ))),
        false => Ok(lanes),
    }
}
