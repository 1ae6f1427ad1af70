//! Sums the gradients of tied parameters, of which several layers have a copy.
//!
//! Once a stage has its gradient over all lanes, it sends the part of each copy to the stages of its pipeline
//! that hold the other copies. Each of them adds the parts in the same order, so the copies stay identical.

use super::{Worker, as_floats};
use crate::model::TiedCopies;
use crate::protocol::{Envelope, PipelineMessage};
use dunlin_comm::{Buffer, Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// The gradients of other stages' copies, by parameter and copy.
pub(super) type ReceivedCopies = BTreeMap<(usize, usize), Arc<Buffer>>;

impl Worker {
    /// Sends the gradients of this stage's copies to the other stages that need them.
    pub(super) fn send_tied_gradients(&mut self, ties: &[TiedCopies], gradient: &[f32]) -> Result<()> {
        let Some(role) = &self.role else { return Ok(()) };
        let mut messages = Vec::new();
        for (parameter, copies) in ties.iter().enumerate() {
            let holders = role.other_stages.iter().filter(|(layers, _)| holds_copy(layers, copies));
            let holders: BTreeSet<&String> = holders.map(|(_, name)| name).collect();
            for (copy, (layer, range)) in copies.iter().enumerate() {
                if role.layers.contains(layer) && !holders.is_empty() {
                    let body = Arc::new(Buffer::from(part(gradient, range)?));
                    let header = PipelineMessage::TiedGradient { tag: self.tag(), parameter, copy };
                    messages.extend(holders.iter().map(|to| Envelope {
                        to: to.to_string(),
                        header: header.clone(),
                        body: body.clone(),
                    }));
                }
            }
        }
        self.outbox.extend(messages);
        Ok(())
    }
}

/// Replaces the gradient of each copy in `layers` with the sum over all copies. Returns false, and changes
/// nothing, if some have not been received yet.
pub(super) fn sum_tied_gradients(
    ties: &[TiedCopies],
    layers: &Range<u32>,
    gradient: &mut [f32],
    received: &ReceivedCopies,
) -> Result<bool> {
    let needed = || ties.iter().enumerate().filter(|(_, copies)| holds_copy(layers, copies));
    let is_complete = |(parameter, copies): (usize, &TiedCopies)| {
        let mut copies = copies.iter().enumerate();
        copies.all(|(copy, (layer, _))| layers.contains(layer) || received.contains_key(&(parameter, copy)))
    };
    if !needed().all(is_complete) {
        return Ok(false);
    }
    for (parameter, copies) in needed() {
        let mut sum: Option<Vec<f32>> = None;
        for (copy, (layer, range)) in copies.iter().enumerate() {
            let values = match layers.contains(layer) {
                true => part(gradient, range)?,
                false => as_floats(&received[&(parameter, copy)]),
            };
            match &mut sum {
                None => sum = Some(values.to_vec()),
                Some(sum) if sum.len() == values.len() => dunlin_math::loops::accumulate(sum, values),
                Some(_) => return Err(Error::Body("the copies of a tied parameter differ in size".into())),
            }
        }
        let sum = sum.unwrap_or_default();
        for (_, range) in copies.iter().filter(|(layer, _)| layers.contains(layer)) {
            gradient[range.clone()].copy_from_slice(&sum);
        }
    }
    Ok(true)
}

fn holds_copy(layers: &Range<u32>, copies: &TiedCopies) -> bool {
    copies.iter().any(|(layer, _)| layers.contains(layer))
}

fn part<'a>(gradient: &'a [f32], range: &Range<usize>) -> Result<&'a [f32]> {
    let outside = || Error::Body(format!("a tied parameter at {range:?} lies outside the stage's gradient"));
    gradient.get(range.clone()).ok_or_else(outside)
}
