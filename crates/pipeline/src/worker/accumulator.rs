//! Gradient accumulation over the lanes (micro-batches) that a stage has finished. The sums survive a layout
//! change, because a lane's result does not depend on which worker computed it.

use crate::model::MicroBatch;
use crate::tensor::{self, Tensor};
use crate::tensor_model::TensorModel;
use dunlin_comm::collective::{Node, TreeReducer};
use dunlin_comm::{Buffer, Result};
use std::ops::Range;

/// Gradient sums over ranges of lanes, ordered by first lane. Each range is a subtree of the fixed reduction
/// tree over the lanes of a step.
pub(super) type GradientSums = Vec<(Node, Box<dyn Tensor>)>;

#[derive(Default)]
pub(super) struct Accumulator {
    step: u64,
    layers: Range<u32>,
    pub(super) sums: GradientSums,
    /// The weighted losses of the finished lanes, in the last stage only.
    pub(super) losses: Vec<(u32, f64)>,
    /// The digest of the finished lanes' samples, in the first stage only.
    pub(super) digest: u64,
    /// One [`crate::TensorModel::lane_report`] for each finished lane.
    pub(super) reports: Vec<Buffer>,
    /// Whether a new layout must compute the lanes again. This is true if their sum was taken, or if they were computed
    /// with a correction ([`crate::Review::Repeat`]), because the new layout restarts the step without it.
    pub(super) must_recompute: bool,
}

impl Accumulator {
    /// Clears the accumulator, unless it holds reusable results for this `step` and these `layers`.
    pub(super) fn reset_for(&mut self, step: u64, layers: Range<u32>) {
        if self.must_recompute || (self.step, &self.layers) != (step, &layers) {
            *self = Accumulator { step, layers, ..Accumulator::default() };
        }
    }

    pub(super) fn lanes(&self) -> Vec<u32> {
        self.sums.iter().flat_map(|(node, _)| node.start..node.end).collect()
    }

    /// Removes and returns the sum, if all finished lanes have been merged into one.
    pub(super) fn take_sum(&mut self) -> Option<Box<dyn Tensor>> {
        let is_merged = self.sums.len() == 1;
        let (_, sum) = self.sums.pop_if(|_| is_merged)?;
        self.must_recompute = true;
        Some(sum)
    }

    /// Runs the backward pass of `micro_batch`, which is one of `lane_count` lanes, and accumulates its gradient and
    /// mean `loss`. Returns the gradient of the stage's input, if the model does.
    ///
    /// # Errors
    /// Returns the errors of the model and of [`merge_sums`], after which the sums are incomplete.
    pub(super) fn add(
        &mut self,
        model: &mut dyn TensorModel,
        (micro_batch, lane_count): (&MicroBatch, u32),
        loss: Option<f64>,
        output_gradient: Option<&dyn Tensor>,
    ) -> Result<Option<Box<dyn Tensor>>> {
        let (leaf, layers) = (Node::leaf(micro_batch.lane as usize), self.layers.clone());
        let is_temporary = self.is_in_temporary_sum(micro_batch.lane, lane_count);
        let (node, sum) = match self.left_sibling(leaf, lane_count) {
            Some((index, parent)) => (parent, Some(self.sums.remove(index).1)),
            None => (leaf, None),
        };
        let (sum, input_gradient) = match sum {
            sum if is_temporary => model.backward_temporary(micro_batch, layers, output_gradient, sum)?,
            Some(sum) => model.backward_into(micro_batch, layers, output_gradient, sum)?,
            None => model.backward(micro_batch, layers, output_gradient)?,
        };
        self.sums.push((node, sum));
        self.sums = merge_sums(std::mem::take(&mut self.sums), lane_count)?;
        self.losses.extend(loss.map(|loss| (micro_batch.lane, loss * micro_batch.share)));
        if self.layers.start == 0 {
            self.digest = self.digest.wrapping_add(crate::sampler::digest(&micro_batch.samples));
        }
        Ok(input_gradient)
    }

    /// Returns the index of the sum to which `node` is added, and their parent, if this worker holds that sum.
    fn left_sibling(&self, node: Node, lane_count: u32) -> Option<(usize, Node)> {
        let parents = self.sums.iter().map(|(left, _)| left.join(node, lane_count as usize));
        parents.enumerate().find_map(|(index, parent)| Some((index, parent?)))
    }

    /// Returns whether `lane` is one of two sibling lanes whose sum will be added to one that this worker holds.
    fn is_in_temporary_sum(&self, lane: u32, lane_count: u32) -> bool {
        let start = lane - lane % 2;
        self.left_sibling(Node { start, end: start + 2 }, lane_count).is_some()
    }
}

/// Combines `sums`, given in any order, as far as the tree over `lane_count` lanes allows.
///
/// # Errors
/// Returns an error if their lengths differ, or if the model cannot add them.
pub(super) fn merge_sums(mut sums: GradientSums, lane_count: u32) -> Result<GradientSums> {
    sums.sort_by_key(|(node, _)| *node);
    let (mut reducer, mut outcomes) = (TreeReducer::new(lane_count as usize), Vec::new());
    for (node, sum) in sums {
        reducer.push(node, sum, |left, right| outcomes.push(tensor::add(&mut **left, &*right)));
    }
    outcomes.into_iter().collect::<Result<()>>()?;
    Ok(reducer.into_parts())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tensor::HostTensor;

    fn temporary_lanes(lanes: Range<u32>, lane_count: u32) -> Vec<u32> {
        let (mut accumulator, mut temporary) = (Accumulator::default(), Vec::new());
        for lane in lanes {
            temporary.extend(accumulator.is_in_temporary_sum(lane, lane_count).then_some(lane));
            accumulator.sums.push((Node::leaf(lane as usize), HostTensor::boxed(Buffer::new())));
            accumulator.sums = merge_sums(accumulator.sums, lane_count).unwrap();
        }
        temporary
    }

    #[test]
    fn a_sum_is_temporary_only_if_the_worker_holds_its_sibling() {
        assert_eq!(temporary_lanes(0..8, 8), [2, 3, 6, 7]);
        assert_eq!(temporary_lanes(0..7, 7), [2, 3], "lane 6 is added directly");
        assert_eq!(temporary_lanes(0..6, 6), [2, 3, 4, 5]);
        assert_eq!(temporary_lanes(1..8, 8), [6, 7], "another pipeline has lane 0");
    }
}
