//! The single-lane strategy: the serial algorithm, run in place without copies or messages.

use super::{GatherTarget, Lanes, Report, Strategy, Task};
use crate::table::Params;
use crate::{Result, Sums};
use dunlin_comm::Comm;

/// The strategy of every run with one lane, regardless of the requested strategy. It also orders the clocks
/// of solvers with [sharded features](crate::sharding), which exchange their values themselves.
#[derive(Debug, Default)]
pub struct Solo {
    ended: Option<Sums>,
    report: Report,
}

impl Strategy for Solo {
    fn next(&mut self, _: &mut Comm, _: &mut Params, lanes: &Lanes, until: u64) -> Result<Task> {
        if let Some(sums) = self.ended.take() {
            return Ok(Task::EndClock(sums));
        }
        Ok(match lanes.slowest() {
            Some((lane, clock)) if clock < until => Task::Work { lane, row_block: 0, clock, visit: None },
            _ => Task::Reached,
        })
    }

    fn wrote(&mut self, _: &mut Comm, _: &mut Params, _: usize, _: u64, done: Option<Sums>) -> Result<()> {
        self.ended = done;
        Ok(())
    }

    fn meet(&mut self, _: &mut Comm, _: &mut Params, _: u64, _: GatherTarget) -> Result<()> {
        Ok(())
    }

    fn report(&self) -> &Report {
        &self.report
    }
}
