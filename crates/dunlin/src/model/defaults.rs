//! What a run has where nobody says otherwise, the same from the program and from a library.

use super::Model;
use crate::algorithm::strategy_spec::StrategySpec;
use crate::data::Kind;
use crate::replica::ReplicaSpec;
use crate::{Error, Result};

/// Blocks that a lane has by default: enough to be cut into clocks, and few enough to be worth their start.
const BLOCKS_PER_LANE: usize = 32;
/// The same for ratings in several lanes: an item that most users rate asks for many short clocks (some hundred of
/// them where one of 500 items has a sixth of all ratings), and with fewer the summed updates diverge.
const RATINGS_BLOCKS_PER_LANE: usize = 256;

/// The same under `rotation`, which cuts every block into cells.
const ROTATED_BLOCKS_PER_LANE: usize = 8;

impl Model {
    /// Blocks that data are cut into for so many lanes.
    pub fn default_blocks(&self, lanes: usize, strategy: &StrategySpec) -> usize {
        let per_lane = match (self.blocks_per_lane, self.data) {
            (Some(blocks), _) => blocks,
            _ if lanes == 1 => BLOCKS_PER_LANE,
            _ if strategy.rotates() => ROTATED_BLOCKS_PER_LANE,
            (_, Kind::Ratings) => RATINGS_BLOCKS_PER_LANE,
            _ => BLOCKS_PER_LANE,
        };
        lanes.saturating_mul(per_lane).clamp(1, 1_000_000)
    }
}

/// Epochs between evaluations: each holds up lanes that would run ahead.
pub fn default_eval_every(strategy: &StrategySpec) -> usize {
    if strategy.is_stale() || *strategy == StrategySpec::RotationAsync { 5 } else { 1 }
}

/// Lanes that a worker has where a slow one leaves some of them out.
const LANES_TO_LEAVE_OUT: usize = 4;

/// The number of lanes, `given` or not.
///
/// # Errors
/// [`Error::Usage`] if there is nobody to do without, or nothing to leave out.
pub fn lanes_for(strategy: &StrategySpec, workers: usize, given: Option<usize>) -> Result<usize> {
    let StrategySpec::Replicas(ReplicaSpec::Backup { count }) = strategy else {
        return Ok(given.unwrap_or(workers));
    };
    let lanes = given.unwrap_or(LANES_TO_LEAVE_OUT * workers);
    if *count >= workers {
        let text = format!("--strategy {strategy} with --workers {workers}: some workers must be waited for");
        return Err(Error::Usage(text));
    }
    match lanes < 2 * workers {
        true => Err(Error::Usage(format!(
            "--strategy {strategy} with --workers {workers} and --lanes {lanes}: slow workers leave out lanes that they have not begun; \
             give each two or more"
        ))),
        false => Ok(lanes),
    }
}
