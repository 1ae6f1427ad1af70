//! Validation of a step before it is committed.
//!
//! Each worker sends a checksum of its layers, and a report on each of its lanes (micro-batches), to the
//! leader's full-model replica, which decides whether the step is valid.

use super::Worker;
use crate::protocol::{PipelineMessage, Verdict};
use crate::tensor::Tensor;
use crate::tensor_model::{Review, TensorModel};
use dunlin_comm::{Buffer, Error, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The body of [`PipelineMessage::Report`]: a [`TensorModel::checksum`], one
/// [`TensorModel::lane_report`] for each lane, and the result of [`TensorModel::summarize`] if it is needed.
type Report<T> = (T, Vec<T>, T);

/// Serializes a buffer in one piece. Serde would write a slice byte by byte, with the same result.
struct Bytes<'a>(&'a Buffer);

impl serde::Serialize for Bytes<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0.bytes())
    }
}

impl Worker {
    /// Sends this worker's report on `step` and its complete `gradient` to the full-model replica.
    pub(super) fn send_report(
        &mut self,
        model: &mut dyn TensorModel,
        step: u64,
        gradient: &dyn Tensor,
    ) -> Result<()> {
        let Some(role) = &self.role else { return Ok(()) };
        let full_replica = role.full_replica.clone();
        let checksum =
            if full_replica == self.name { Buffer::new() } else { model.checksum(role.layers.clone())? };
        let summary = match role.leader_has_copy {
            true => Buffer::new(),
            false => model.summarize(step, role.layers.clone(), gradient)?,
        };
        let lanes = self.accumulator.reports.iter().map(Bytes).collect();
        let report: Report<Bytes> = (Bytes(&checksum), lanes, Bytes(&summary));
        let body = postcard::to_vec(&report)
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
/// name. A leader without a copy of the model has no `gradient`.
pub(super) fn review(
    model: &mut dyn TensorModel,
    step: u64,
    gradient: Option<&dyn Tensor>,
    reports: &BTreeMap<String, Arc<Buffer>>,
) -> Result<(Verdict, Buffer)> {
    let (mut lanes, mut summaries) = (Vec::new(), Vec::new());
    for (worker, body) in reports {
        let mismatch = match postcard::from_bytes::<Report<&[u8]>>(body.bytes()) {
            Ok((checksum, lane_reports, summary)) => {
                summaries.push(summary);
                lanes.extend(lane_reports);
                if checksum.is_empty() { None } else { model.compare_checksum(checksum)? }
            }
            Err(error) => Some(format!("its step report is malformed: {error:?}")),
        };
        if let Some(reason) = mismatch {
            return Ok((Verdict::Diverged { worker: worker.clone(), reason }, Buffer::new()));
        }
    }
    Ok(match model.review(&lanes)? {
        Review::Accept(loss_scale) => {
            let global_values = match gradient {
                Some(gradient) => model.settle(step, gradient)?,
                None => model.settle_summaries(step, &summaries)?,
            };
            (Verdict::Accept { loss_scale }, global_values)
        }
        Review::Repeat(correction) => (Verdict::Repeat, correction),
    })
}
