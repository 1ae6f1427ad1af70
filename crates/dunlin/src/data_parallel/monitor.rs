//! Controls failure detection after the group has formed.

use super::DataParallel;
use crate::Result;
use dunlin_comm::{Error, RankFailure};
use std::time::Duration;

impl DataParallel {
    /// Changes the time for which a rank may make no progress while this one waits for it.
    ///
    /// # Errors
    /// Returns an error if this rank has been evicted.
    pub fn set_timeout(&mut self, timeout: Duration) -> Result<()> {
        self.timeout = timeout;
        let comm = self.comm()?;
        comm.waits.stall_timeout = timeout;
        comm.delay_recovery_while_busy(timeout);
        Ok(())
    }

    /// Observes any failure of another rank, and leaves it to the next collective to recover or return the error.
    /// Never blocks.
    ///
    /// The failure detector ends a process that has not observed a fatal failure within a second. A program that wants
    /// to save its state first must therefore call this more often than that.
    ///
    /// # Errors
    /// Returns an error if this rank has been evicted or has received an invalid message. The process must then exit.
    pub fn observe_failures(&mut self) -> Result<()> {
        let Some(comm) = &mut self.comm else { return Ok(()) };
        match comm.poll() {
            Err(Error::Lost(failure))
                if failure.rank != comm.rank() || failure.status != RankFailure::GONE =>
            {
                Ok(())
            }
            outcome => Ok(outcome?),
        }
    }
}
