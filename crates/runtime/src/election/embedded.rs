//! The election of a program with its own training loop, such as a script that calls `dunlin.join`.
//!
//! No launcher or runtime loop watches the [`Elector`] there, so the program learns of a deposition and reports the
//! end of training through the [`Election`] trait.

use super::Elector;
use super::lease::Release;
use dunlin::comm::Result;
use dunlin::comm::session::{Election, Leader};
use dunlin::train::JOINING;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// An [`Elector`] that only its cluster uses.
pub(super) struct EmbeddedElection(pub(super) Arc<Elector>);

impl Election for EmbeddedElection {
    fn campaign(&self, address: &str) -> Option<Leader> {
        self.0.campaign(address).inspect(|_| JOINING.store(false, Ordering::Relaxed))
    }

    fn report_dead(&self, leader: &Leader) {
        self.0.report_dead(leader);
    }

    fn is_unconfirmed(&self, leader: &Leader) -> bool {
        self.0.is_unconfirmed(leader)
    }

    fn check(&self) -> Result<()> {
        self.0.check()
    }

    fn is_deposed(&self) -> bool {
        JOINING.load(Ordering::Relaxed) // The elector requests a restart when it is deposed.
    }

    fn finish(&self) {
        self.0.release(Release::Finished);
    }
}
