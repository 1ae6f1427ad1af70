//! Validation of a step before it is committed.
//!
//! Each worker sends a checksum of its layers and its lane reports to the leader's full-model replica, which decides whether the step is valid.

use super::{Worker, numbers};
use crate::network::{Network, Review};
use crate::word::{Verdict, Word};
use dunlin_comm::{Buffer, Error, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The body of [`Word::Report`]: a [`Network::checksum`], and one [`Network::lane_report`] for each lane.
type Report<'a> = (&'a [u8], Vec<&'a [u8]>);

impl Worker {
    /// Sends this worker's report for the current step to the full-model replica.
    pub(super) fn send_report(&mut self, network: &mut dyn Network) -> Result<()> {
        let Some(role) = &self.role else { return Ok(()) };
        let keeper = role.keeper.clone();
        let checksum =
            if keeper == self.name { Buffer::new() } else { network.checksum(role.layers.clone())? };
        let report: Report = (checksum.bytes(), self.tally.reports.iter().map(Buffer::bytes).collect());
        let body = postcard::to_stdvec(&report)
            .map_err(|error| Error::Body(format!("encoding a step report: {error}")))?;
        self.tell(network, &keeper, Word::Report { at: self.at() }, Arc::new(Buffer::from(&body[..])))
    }
}

/// Returns the verdict on a step and the body of [`Word::Done`], given the `reports` by worker name.
pub(super) fn review(
    network: &mut dyn Network,
    step: u64,
    gradient: &Buffer,
    reports: &BTreeMap<String, Arc<Buffer>>,
) -> Result<(Verdict, Buffer)> {
    let mut lanes = Vec::new();
    for (worker, body) in reports {
        let mismatch = match postcard::from_bytes::<Report>(body.bytes()) {
            Ok((checksum, own)) => {
                lanes.extend(own);
                if checksum.is_empty() { None } else { network.compare_checksum(checksum)? }
            }
            Err(error) => Some(format!("its step report is malformed: {error}")),
        };
        if let Some(reason) = mismatch {
            return Ok((Verdict::Diverged { worker: worker.clone(), reason }, Buffer::new()));
        }
    }
    Ok(match network.review(&lanes)? {
        Review::Accept(loss_scale) => {
            (Verdict::Accept { loss_scale }, network.settle(step, numbers(gradient))?)
        }
        Review::Repeat(correction) => (Verdict::Repeat, correction),
    })
}
