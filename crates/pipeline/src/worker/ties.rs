//! Trains tied parameters, of which several layers have a copy.
//!
//! The last copy is the *owner*: only it is updated and has optimizer state. The others are *borrowed*. At the start of
//! a step, the owner's stage sends its weights to the other stages of its pipeline that need them. At the end, these
//! return their gradients over all lanes. A borrowed copy thus has no state that a recovery would have to restore.

use super::Worker;
use crate::protocol::PipelineMessage;
use crate::tensor::{self, Tensor};
use crate::tensor_model::{TensorModel, TiedCopies};
use dunlin_comm::{Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A stage's view of the tied parameters during one step.
#[derive(Debug, Default)]
pub(super) struct Ties {
    parameters: Vec<TiedCopies>,
    layers: Range<u32>,
    /// The borrowed parameters whose weights have not arrived.
    pub(super) missing_weights: BTreeSet<usize>,
    /// The gradients from other stages, by parameter and copy.
    pub(super) received_gradients: BTreeMap<(usize, usize), Box<dyn Tensor>>,
}

impl Ties {
    pub(super) fn new(parameters: Vec<TiedCopies>, layers: Range<u32>) -> Ties {
        let missing_weights =
            (0..parameters.len()).filter(|index| borrows(&layers, &parameters[*index])).collect();
        Ties { parameters, layers, missing_weights, received_gradients: BTreeMap::new() }
    }

    /// Returns whether the stage has the gradients of all copies of the parameters that it owns.
    pub(super) fn has_all_gradients(&self) -> bool {
        owned(&self.parameters, &self.layers).all(|(parameter, copies)| {
            copies.iter().enumerate().all(|(copy, (layer, _))| {
                self.layers.contains(layer) || self.received_gradients.contains_key(&(parameter, copy))
            })
        })
    }

    /// Returns `gradient` with the part of each owner replaced by the sum over all copies, in their order. If
    /// `gradient` `may_be_in_transit`, its original parts are not overwritten.
    pub(super) fn sum_gradients(
        &mut self,
        mut gradient: Box<dyn Tensor>,
        may_be_in_transit: bool,
    ) -> Result<Box<dyn Tensor>> {
        for (parameter, copies) in owned(&self.parameters, &self.layers) {
            let mut terms = Vec::new();
            for (copy, (_, range)) in copies.iter().enumerate() {
                terms.push(match self.received_gradients.remove(&(parameter, copy)) {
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
            let (_, owner) = &copies[copies.len() - 1];
            let (before, after) = (0..owner.start, owner.end..gradient.numel());
            gradient = tensor::concatenate([gradient.slice(before)?, sum, gradient.slice(after)?])?;
        }
        Ok(gradient)
    }
}

impl Worker {
    /// Sends the weights that this stage owns to the stages that borrow them.
    pub(super) fn send_tied_weights(&mut self, model: &mut dyn TensorModel) -> Result<()> {
        let (parameters, layers) = self.tied_parameters();
        for (parameter, copies) in owned(&parameters, &layers) {
            let borrowers = self.other_stages(|layers| borrows(layers, copies));
            if !borrowers.is_empty() {
                let header = PipelineMessage::TiedWeights { tag: self.tag(), parameter };
                self.send_tensor(&borrowers, &header, &*model.tied_weights(parameter)?)?;
            }
        }
        Ok(())
    }

    /// Passes borrowed weights to the model, if the step is waiting for them.
    pub(super) fn receive_tied_weights(
        &mut self,
        model: &mut dyn TensorModel,
        parameter: usize,
        weights: Box<dyn Tensor>,
    ) -> Result<()> {
        if self.current_step.as_mut().is_some_and(|step| step.ties.missing_weights.remove(&parameter)) {
            model.set_borrowed_weights(parameter, Some(weights))?;
        }
        Ok(())
    }

    /// Releases the weights that this stage has borrowed, and sends their parts of `gradient` to their owners.
    pub(super) fn return_tied_gradients(
        &mut self,
        model: &mut dyn TensorModel,
        gradient: &dyn Tensor,
    ) -> Result<()> {
        let (parameters, layers) = self.tied_parameters();
        for (parameter, copies) in
            parameters.iter().enumerate().filter(|(_, copies)| borrows(&layers, copies))
        {
            model.set_borrowed_weights(parameter, None)?;
            let owner = self.other_stages(|layers| owns(layers, copies));
            for (copy, (layer, range)) in copies.iter().enumerate() {
                if layers.contains(layer) {
                    let header = PipelineMessage::TiedGradient { tag: self.tag(), parameter, copy };
                    self.send_tensor(&owner, &header, &*part(gradient, range.clone())?)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the tied parameters and this stage's layers in the current step.
    fn tied_parameters(&self) -> (Vec<TiedCopies>, Range<u32>) {
        let ties = self.current_step.as_ref().map(|step| &step.ties);
        ties.map(|ties| (ties.parameters.clone(), ties.layers.clone())).unwrap_or_default()
    }

    /// Returns the other workers of this pipeline whose layers satisfy `is_wanted`.
    fn other_stages(&self, is_wanted: impl Fn(&Range<u32>) -> bool) -> Vec<String> {
        let stages = self.role.iter().flat_map(|role| &role.other_stages);
        stages.filter(|(layers, _)| is_wanted(layers)).map(|(_, name)| name.clone()).collect()
    }
}

/// Returns the parameters that `layers` own, with their indices.
fn owned<'a>(
    parameters: &'a [TiedCopies],
    layers: &Range<u32>,
) -> impl Iterator<Item = (usize, &'a TiedCopies)> {
    parameters.iter().enumerate().filter(|(_, copies)| owns(layers, copies))
}

fn owns(layers: &Range<u32>, copies: &TiedCopies) -> bool {
    copies.last().is_some_and(|(layer, _)| layers.contains(layer))
}

fn borrows(layers: &Range<u32>, copies: &TiedCopies) -> bool {
    !owns(layers, copies) && copies.iter().any(|(layer, _)| layers.contains(layer))
}

fn part(gradient: &dyn Tensor, range: Range<usize>) -> Result<Box<dyn Tensor>> {
    if range.start > range.end || range.end > gradient.numel() {
        return Err(Error::Body(format!("a tied parameter at {range:?} lies outside the stage's gradient")));
    }
    gradient.slice(range)
}
