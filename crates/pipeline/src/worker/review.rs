//! Validation of a step before it is committed.
//!
//! Each worker sends a checksum of its layers, and a report on each of its lanes (micro-batches), to the
//! leader's full-model replica, which decides whether the step is valid.

use super::{Worker, as_floats};
use crate::model::{LayeredModel, Review};
use crate::protocol::{PipelineMessage, Verdict};
use dunlin_comm::{Buffer, Error, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The body of [`PipelineMessage::Report`]: a [`LayeredModel::checksum`], and one
/// [`LayeredModel::lane_report`] for each lane.
type Report<'a> = (&'a [u8], Vec<&'a [u8]>);

impl Worker {
    /// Sends this worker's report for the current step to the full-model replica.
    pub(super) fn send_report(&mut self, model: &mut dyn LayeredModel) -> Result<()> {
        let Some(role) = &self.role else { return Ok(()) };
        let full_replica = role.full_replica.clone();
        let checksum =
            if full_replica == self.name { Buffer::new() } else { model.checksum(role.layers.clone())? };
        let report: Report = (checksum.bytes(), self.accumulator.reports.iter().map(Buffer::bytes).collect());
        let body = postcard::to_stdvec(&report)
            .map_err(|error| Error::Body(format!("encoding a step report: {error}")))?;
        self.send(
            model,
            &full_replica,
            PipelineMessage::Report { tag: self.tag() },
            Arc::new(Buffer::from(&body[..])),
        )
    }
}

/// Returns the verdict on a step and the body of [`PipelineMessage::StepDone`], given the `reports` by worker
/// name.
pub(super) fn review(
    model: &mut dyn LayeredModel,
    step: u64,
    gradient: &Buffer,
    reports: &BTreeMap<String, Arc<Buffer>>,
) -> Result<(Verdict, Buffer)> {
    let mut lanes = Vec::new();
    for (worker, body) in reports {
        let mismatch = match postcard::from_bytes::<Report>(body.bytes()) {
            Ok((checksum, lane_reports)) => {
                lanes.extend(lane_reports);
                if checksum.is_empty() { None } else { model.compare_checksum(checksum)? }
            }
            Err(error) => Some(format!("its step report is malformed: {error}")),
        };
        if let Some(reason) = mismatch {
            return Ok((Verdict::Diverged { worker: worker.clone(), reason }, Buffer::new()));
        }
    }
    Ok(match model.review(&lanes)? {
        Review::Accept(loss_scale) => {
            (Verdict::Accept { loss_scale }, model.settle(step, as_floats(gradient))?)
        }
        Review::Repeat(correction) => (Verdict::Repeat, correction),
    })
}
