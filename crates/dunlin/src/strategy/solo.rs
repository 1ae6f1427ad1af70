//! The single-lane strategy: the serial algorithm, run in place without copies or messages.

use super::{GatherTarget, Lanes, Report, Strategy, Task};
use crate::table::Params;
use crate::{Result, Sums};
use dunlin_comm::Comm;

/// The strategy of every run with one lane, regardless of the requested strategy. It also orders the clocks
/// of solvers with [sharded features](crate::sharding), which exchange their values themselves.
#[derive(Debug, Default)]
pub struct SingleLane {
    finished_sums: Option<Sums>,
    report: Report,
}

impl Strategy for SingleLane {
    fn next(&mut self, _: &mut Comm, _: &mut Params, lanes: &Lanes, until: u64) -> Result<Task> {
        if let Some(sums) = self.finished_sums.take() {
            return Ok(Task::EndClock(sums));
        }
        Ok(match lanes.slowest() {
            Some((lane, clock)) if clock < until => Task::Work { lane, row_block: 0, clock, visit: None },
            _ => Task::Reached,
        })
    }

    fn wrote(
        &mut self,
        _: &mut Comm,
        _: &mut Params,
        _: usize,
        _: u64,
        clock_sums: Option<Sums>,
    ) -> Result<()> {
        self.finished_sums = clock_sums;
        Ok(())
    }

    fn meet(&mut self, _: &mut Comm, _: &mut Params, _: u64, _: GatherTarget) -> Result<()> {
        Ok(())
    }

    fn report(&self) -> &Report {
        &self.report
    }
}

// Aliases for the names of earlier releases.
#[doc(hidden)]
pub use self::SingleLane as Solo;
