//! Sums the gradients of tied parameters, of which several layers have a copy.
//!
//! Once a stage has its gradient over all lanes, it sends the part of each copy to the stages of its pipeline
//! that hold the other copies. Each of them adds the parts in the same order, so the copies stay identical.

use super::Worker;
use crate::protocol::PipelineMessage;
use crate::tensor::{self, Tensor};
use crate::tensor_model::TiedCopies;
use dunlin_comm::{Error, Result};
use std::collections::BTreeMap;
use std::ops::Range;

/// The gradients of other stages' copies, by parameter and copy.
pub(super) type ReceivedCopies = BTreeMap<(usize, usize), Box<dyn Tensor>>;

impl Worker {
    /// Sends the gradients of this stage's copies to the other stages that need them.
    pub(super) fn send_tied_gradients(&mut self, ties: &[TiedCopies], gradient: &dyn Tensor) -> Result<()> {
        let Some(role) = self.role.clone() else { return Ok(()) };
        for (parameter, copies) in ties.iter().enumerate() {
            let holders = role.other_stages.iter().filter(|(layers, _)| holds_copy(layers, copies));
            let holders: Vec<String> = holders.map(|(_, name)| name.clone()).collect();
            for (copy, (layer, range)) in copies.iter().enumerate() {
                if role.layers.contains(layer) && !holders.is_empty() {
                    let header = PipelineMessage::TiedGradient { tag: self.tag(), parameter, copy };
                    self.send_tensor(&holders, &header, &*part(gradient, range.clone())?)?;
                }
            }
        }
        Ok(())
    }
}

/// Returns whether the stage of `layers` has received the gradients of all copies that it needs.
pub(super) fn has_all_copies(ties: &[TiedCopies], layers: &Range<u32>, received: &ReceivedCopies) -> bool {
    held_ties(ties, layers).all(|(parameter, copies)| {
        let mut copies = copies.iter().enumerate();
        copies.all(|(copy, (layer, _))| layers.contains(layer) || received.contains_key(&(parameter, copy)))
    })
}

/// Returns `gradient` with the part of each copy in `layers` replaced by the sum over all copies. If `gradient`
/// `may_be_in_transit`, its original parts are not overwritten.
pub(super) fn sum_tied_gradients(
    ties: &[TiedCopies],
    layers: &Range<u32>,
    mut gradient: Box<dyn Tensor>,
    mut received: ReceivedCopies,
    may_be_in_transit: bool,
) -> Result<Box<dyn Tensor>> {
    for (parameter, copies) in held_ties(ties, layers) {
        let mut terms = Vec::new();
        for (copy, (_, range)) in copies.iter().enumerate() {
            terms.push(match received.remove(&(parameter, copy)) {
                Some(term) => (term, true),
                None => (part(&*gradient, range.clone())?, !may_be_in_transit),
            });
        }
        // The first addition is commutative. Start from the second term if it is writable, because the first is
        // usually that of an embedding, which is sparse and would have to be expanded.
        if matches!(terms[..], [_, (_, true), ..]) {
            terms.swap(0, 1);
        }
        let (first, is_writable) = terms.remove(0);
        let mut sum = if is_writable { first } else { first.copy()? };
        terms.into_iter().try_for_each(|(term, _)| tensor::add(&mut *sum, &*term))?;
        let own_copies = copies.iter().filter(|(layer, _)| layers.contains(layer));
        for (index, (_, range)) in own_copies.enumerate() {
            let values = if index == 0 { sum.slice(0..sum.numel())? } else { sum.copy()? };
            let (before, after) = (0..range.start, range.end..gradient.numel());
            gradient = tensor::concatenate([gradient.slice(before)?, values, gradient.slice(after)?])?;
        }
    }
    Ok(gradient)
}

/// Returns the tied parameters of which `layers` have a copy, with their indices.
fn held_ties<'a>(
    ties: &'a [TiedCopies],
    layers: &Range<u32>,
) -> impl Iterator<Item = (usize, &'a TiedCopies)> {
    ties.iter().enumerate().filter(|(_, copies)| holds_copy(layers, copies))
}

fn holds_copy(layers: &Range<u32>, copies: &TiedCopies) -> bool {
    copies.iter().any(|(layer, _)| layers.contains(layer))
}

fn part(gradient: &dyn Tensor, range: Range<usize>) -> Result<Box<dyn Tensor>> {
    if range.start > range.end || range.end > gradient.numel() {
        return Err(Error::Body(format!("a tied parameter at {range:?} lies outside the stage's gradient")));
    }
    gradient.slice(range)
}
