//! What has come of the lanes that a stage is through with. It outlives a layout: what a lane gives does not depend on who does it.

use crate::network::{Gradient, Pass};
use dunlin_comm::collective::{Folder, Node};
use dunlin_comm::{Buffer, Error, Result};
use std::ops::Range;

/// Gradients of subtrees of the tree over lanes, by their first lanes.
pub(super) type Sums = Vec<(Node, Vec<f32>)>;

#[derive(Default)]
pub(super) struct Tally {
    step: u64,
    layers: Range<u32>,
    pub(super) sums: Sums,
    /// Of the same lanes: in the last stage their parts of the loss, in the first the digest of their samples.
    pub(super) losses: Vec<(u32, f64)>,
    pub(super) digest: u64,
    /// One [`crate::Network::lane_report`] for each of the same lanes.
    pub(super) reports: Vec<Buffer>,
    /// The lanes belong to a repeated attempt. A new layout restarts from the first attempt, so it cannot reuse them.
    pub(super) is_corrected: bool,
}

impl Tally {
    /// Forgets all, unless it is of this `step` and these `layers`.
    pub(super) fn turn_to(&mut self, step: u64, layers: Range<u32>) {
        if self.is_corrected || (self.step, &self.layers) != (step, &layers) {
            *self = Tally { step, layers, ..Tally::default() };
        }
    }

    pub(super) fn lanes(&self) -> Vec<u32> {
        self.sums.iter().flat_map(|(node, _)| node.start..node.end).collect()
    }

    /// Takes in a `pass`, one of `all` lanes, with its mean `loss` and the gradient that `backward` puts out.
    ///
    /// # Errors
    /// Those of `backward`; another count of numbers than in the lane before.
    pub(super) fn add<T>(
        &mut self,
        (pass, all): (&Pass, u32),
        loss: Option<f64>,
        backward: impl FnOnce(&mut Gradient) -> Result<T>,
    ) -> Result<T> {
        // It is added to its sibling where that lies: nothing is copied that need not be.
        let leaf = Node::leaf(pass.lane as usize);
        let mut parents = self.sums.iter().map(|(left, _)| left.join(leaf, all as usize)).enumerate();
        let (node, mut own) = match parents.find_map(|(at, parent)| Some((at, parent?))) {
            Some((at, parent)) => (parent, Gradient::onto(self.sums.remove(at).1)),
            None => (leaf, Gradient::default()),
        };
        let back = backward(&mut own)?;
        if !own.is_even() {
            return Err(Error::Body(format!(
                "layers {:?} have other numbers in lane {}",
                self.layers, pass.lane
            )));
        }
        self.sums.push((node, own.numbers));
        self.sums = fold(std::mem::take(&mut self.sums), all);
        self.losses.extend(loss.map(|loss| (pass.lane, loss * pass.share)));
        if self.layers.start == 0 {
            self.digest = self.digest.wrapping_add(crate::order::digest(&pass.samples));
        }
        Ok(back)
    }
}

/// Adds up `sums`, given in any order, as far as the tree over `all` lanes allows.
pub(super) fn fold(mut sums: Sums, all: u32) -> Sums {
    sums.sort_by_key(|(node, _)| *node);
    let mut folder = Folder::new(all as usize);
    for (node, sum) in sums {
        folder.push(node, sum, |left, right| {
            left.iter_mut().zip(&right).for_each(|(left, right)| *left += right)
        });
    }
    folder.into_parts()
}
