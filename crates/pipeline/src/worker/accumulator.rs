//! Gradient accumulation over the lanes (micro-batches) that a stage has finished. The sums survive a layout
//! change, because a lane's result does not depend on which worker computed it.

use crate::model::{Gradient, MicroBatch};
use dunlin_comm::collective::{Node, TreeReducer};
use dunlin_comm::{Buffer, Error, Result};
use std::ops::Range;

/// Gradient sums over ranges of lanes, ordered by first lane. Each range is a subtree of the fixed reduction
/// tree over the lanes of a step.
pub(super) type GradientSums = Vec<(Node, Vec<f32>)>;

#[derive(Default)]
pub(super) struct Accumulator {
    step: u64,
    layers: Range<u32>,
    pub(super) sums: GradientSums,
    /// The weighted losses of the finished lanes, in the last stage only.
    pub(super) losses: Vec<(u32, f64)>,
    /// The digest of the finished lanes' samples, in the first stage only.
    pub(super) digest: u64,
    /// One [`crate::LayeredModel::lane_report`] for each finished lane.
    pub(super) reports: Vec<Buffer>,
    /// Whether a new layout must compute the lanes again. This is true if their sum was taken, or if they were computed
    /// with a correction ([`crate::model::Review::Repeat`]), because the new layout restarts the step without it.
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
    pub(super) fn take_sum(&mut self) -> Option<Vec<f32>> {
        let is_merged = self.sums.len() == 1;
        let (_, sum) = self.sums.pop_if(|_| is_merged)?;
        self.must_recompute = true;
        Some(sum)
    }

    /// Runs `backward` for `micro_batch`, one of `lane_count` lanes, and accumulates its gradient and mean
    /// `loss`.
    ///
    /// # Errors
    /// Returns the error of `backward`, or an error if the gradient's length differs from that of the
    /// previous lane.
    pub(super) fn add<T>(
        &mut self,
        (micro_batch, lane_count): (&MicroBatch, u32),
        loss: Option<f64>,
        backward: impl FnOnce(&mut Gradient) -> Result<T>,
    ) -> Result<T> {
        // If this lane completes a node of the reduction tree, add its gradient directly to the sum of its
        // sibling, which avoids a copy.
        let leaf = Node::leaf(micro_batch.lane as usize);
        let mut parents = self.sums.iter().map(|(left, _)| left.join(leaf, lane_count as usize)).enumerate();
        let (node, mut gradient) = match parents.find_map(|(index, parent)| Some((index, parent?))) {
            Some((index, parent)) => (parent, Gradient::adding_to(self.sums.remove(index).1)),
            None => (leaf, Gradient::default()),
        };
        let input_gradient = backward(&mut gradient)?;
        if !gradient.has_consistent_length() {
            return Err(Error::Body(format!(
                "the gradient of layers {:?} has a different length in lane {} than in earlier lanes",
                self.layers, micro_batch.lane
            )));
        }
        self.sums.push((node, gradient.values));
        self.sums = merge_sums(std::mem::take(&mut self.sums), lane_count);
        self.losses.extend(loss.map(|loss| (micro_batch.lane, loss * micro_batch.share)));
        if self.layers.start == 0 {
            self.digest = self.digest.wrapping_add(crate::sampler::digest(&micro_batch.samples));
        }
        Ok(input_gradient)
    }
}

/// Combines `sums`, given in any order, as far as the tree over `lane_count` lanes allows.
pub(super) fn merge_sums(mut sums: GradientSums, lane_count: u32) -> GradientSums {
    sums.sort_by_key(|(node, _)| *node);
    let mut reducer = TreeReducer::new(lane_count as usize);
    for (node, sum) in sums {
        reducer.push(node, sum, |left, right| dunlin_math::loops::accumulate(left, &right));
    }
    reducer.into_parts()
}
