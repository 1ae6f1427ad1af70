//! What is trained: a network as a row of layers, of which a machine may have some.

use dunlin_comm::{Buffer, Result};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;

/// A lane of a step on its way through the network.
#[derive(Clone, Debug, PartialEq)]
pub struct Pass {
    /// The step, from 0.
    pub step: u64,
    /// Which part of it, from 0.
    pub lane: u32,
    /// Its samples, by their numbers in the data set.
    pub samples: Vec<u32>,
    /// Their share of the samples of the step.
    pub share: f64,
}

/// What the layers of a stage have made of their input.
#[derive(Clone, Debug)]
pub enum Passed {
    /// For the next stage.
    On(Buffer),
    /// They were the last: the mean loss over the samples of the lane.
    Loss(f64),
}

/// Takes in the gradients of a stage's own numbers: the first lane's, to which the next one's is added where it lies.
#[derive(Clone, Debug, Default)]
pub struct Gradient {
    pub(crate) numbers: Vec<f32>,
    /// How many numbers of this lane have come, once there is one before it.
    at: Option<usize>,
}

impl Gradient {
    /// The next numbers of the lane, in the order of the layers.
    pub fn put(&mut self, piece: &[f32]) {
        let Some(at) = &mut self.at else { return self.numbers.extend_from_slice(piece) };
        self.numbers.iter_mut().skip(*at).zip(piece).for_each(|(sum, number)| *sum += number);
        *at += piece.len();
    }

    /// For a lane that is added to these.
    pub(crate) fn onto(numbers: Vec<f32>) -> Gradient {
        Gradient { numbers, at: Some(0) }
    }

    /// True if each lane had as many numbers as the first.
    pub(crate) fn is_even(&self) -> bool {
        self.at.is_none_or(|at| at == self.numbers.len())
    }
}

/// The result of [`Network::review`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Review {
    /// Commit the step, and multiply its reported loss by this factor.
    Accept(f64),
    /// Compute the step again, passing this non-empty correction to [`Network::begin_step`] on every worker.
    Repeat(Buffer),
}

/// A network whose layers are numbered from 0. The same layers, state and pass give the same bits on every machine.
pub trait Network {
    /// Sends `pass` through `layers`. `input` is what the layer before the first of them has made; none for the first of all, which takes the
    /// samples. With `lean` nothing but the input is kept for the way back, which computes the rest again.
    ///
    /// # Errors
    /// Whatever goes wrong; it ends the run.
    fn forward(
        &mut self,
        pass: &Pass,
        layers: Range<u32>,
        input: Option<Arc<Buffer>>,
        lean: bool,
    ) -> Result<Passed>;

    /// The way back of a `pass` that has gone forward. `gradient` is that of what the last of `layers` has made; none for the last of all. Puts the
    /// gradient of the layers' numbers into `own`: that of the lane's mean loss times [`Pass::share`], always as many numbers. Gives the gradient
    /// of the input, for the stage before; none for the first.
    ///
    /// # Errors
    /// As [`Network::forward`].
    fn backward(
        &mut self,
        pass: &Pass,
        layers: Range<u32>,
        gradient: Option<Arc<Buffer>>,
        own: &mut Gradient,
    ) -> Result<Option<Buffer>>;

    /// What all have to know of the `gradient` of the whole network, over all lanes, before they [`apply`](Network::apply) their parts of it: such as
    /// its norm, or what layers have in common.
    ///
    /// # Errors
    /// As [`Network::forward`].
    fn settle(&mut self, step: u64, gradient: &[f32]) -> Result<Buffer>;

    /// Has `layers` learn from their part of the gradient.
    ///
    /// # Errors
    /// As [`Network::forward`].
    fn apply(&mut self, step: u64, layers: Range<u32>, gradient: &[f32], settled: &Buffer) -> Result<()>;

    /// All that a layer has learned, and its optimiser knows.
    ///
    /// # Errors
    /// As [`Network::forward`].
    fn state(&mut self, layer: u32) -> Result<Buffer>;

    /// Has a layer be what another machine's was.
    ///
    /// # Errors
    /// As [`Network::forward`].
    fn restore(&mut self, layer: u32, state: &Buffer) -> Result<()>;

    /// Only `layers` are needed from now on, and no pass that has begun.
    fn keep(&mut self, layers: Range<u32>);

    /// Starts an attempt at a step. The correction is empty unless the attempt follows a [`Review::Repeat`].
    ///
    /// # Errors
    /// As [`Network::forward`].
    fn begin_step(&mut self, _correction: &Buffer) -> Result<()> {
        Ok(())
    }

    /// Returns the results of the last backward pass that cannot be summed over lanes, such as loss denominators.
    ///
    /// # Errors
    /// As [`Network::forward`].
    fn lane_report(&mut self) -> Result<Buffer> {
        Ok(Buffer::new())
    }

    /// Decides on the leader, before [`Network::settle`], whether to commit a step. Receives one report per lane and stage, in any order.
    ///
    /// # Errors
    /// As [`Network::forward`].
    fn review(&mut self, _reports: &[&[u8]]) -> Result<Review> {
        Ok(Review::Accept(1.0))
    }

    /// Describes this process's program and data. A worker sends the description when it joins.
    ///
    /// # Errors
    /// As [`Network::forward`].
    fn fingerprint(&mut self) -> Result<Buffer> {
        Ok(Buffer::new())
    }

    /// Returns the reason to reject a worker with this fingerprint, if any.
    ///
    /// # Errors
    /// As [`Network::forward`].
    fn compare_fingerprint(&mut self, _fingerprint: &[u8]) -> Result<Option<String>> {
        Ok(None)
    }

    /// Summarizes the parameters of some layers. Workers send the summary with every step; an empty one is not compared.
    ///
    /// # Errors
    /// As [`Network::forward`].
    fn checksum(&mut self, _layers: Range<u32>) -> Result<Buffer> {
        Ok(Buffer::new())
    }

    /// Describes how a worker with this checksum has diverged from this replica, if it has.
    ///
    /// # Errors
    /// As [`Network::forward`].
    fn compare_checksum(&mut self, _checksum: &[u8]) -> Result<Option<String>> {
        Ok(None)
    }

    /// Describes any damage to a [`Network::state`] read from a checkpoint that has no checksums.
    ///
    /// # Errors
    /// As [`Network::forward`].
    fn find_damage(&mut self, _state: &[u8]) -> Result<Option<String>> {
        Ok(None)
    }
}

/// What is to be done in a run: the same on all machines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Course {
    /// Samples of the data set.
    pub samples: u32,
    /// Samples of a step. The last of an epoch has what is left.
    pub batch: u32,
    /// Into how many lanes a step is cut. It decides the bits, as the number of machines does not.
    pub lanes: u32,
    /// Steps in all.
    pub steps: u64,
    /// Of the order of samples; none for that of the data set.
    pub seed: Option<u64>,
    /// Layers of the network.
    pub layers: u32,
    /// A number that other data do not have.
    #[serde(default)]
    pub data: u64,
}

impl Course {
    /// Steps of an epoch. A single sample that is left goes with those before: running means want several.
    pub fn steps_per_epoch(&self) -> u64 {
        let is_over = self.batch > 1 && self.samples > self.batch && self.samples % self.batch == 1;
        u64::from(self.samples.div_ceil(self.batch.max(1)) - u32::from(is_over))
    }

    /// The places that `step` has in the order of its epoch.
    pub fn places(&self, step: u64) -> Range<u32> {
        let within = step % self.steps_per_epoch();
        let start = within as u32 * self.batch;
        let is_last = within + 1 == self.steps_per_epoch();
        start..if is_last { self.samples } else { start + self.batch }
    }

    /// How many lanes `step` has. Each has a sample at least, and two if they usually have several.
    pub fn lanes_of(&self, step: u64) -> u32 {
        let least = if self.batch >= 2 * self.lanes { 2 } else { 1 };
        self.lanes.min((self.places(step).len() as u32 / least).max(1))
    }
}

/// Part `at` of `length` things that are cut into `parts`.
pub fn part(length: usize, at: usize, parts: usize) -> Range<usize> {
    length * at / parts..length * (at + 1) / parts
}

/// The passes of a course, with the order of the epoch at hand.
pub(crate) struct Passes {
    pub(crate) course: Course,
    order: Option<(u64, Vec<u32>)>,
}

impl Passes {
    pub(crate) fn new(course: Course) -> Passes {
        Passes { course, order: None }
    }

    pub(crate) fn of(&mut self, step: u64, lane: u32) -> Pass {
        let course = &self.course;
        let epoch = step / course.steps_per_epoch();
        if self.order.as_ref().is_none_or(|(known, _)| *known != epoch) {
            self.order = Some((epoch, crate::order::epoch(course.seed, epoch, course.samples)));
        }
        let places = course.places(step);
        let own = part(places.len(), lane as usize, course.lanes_of(step) as usize);
        let order = self.order.as_ref().map_or(&[][..], |(_, order)| order);
        let samples = order[places.start as usize..places.end as usize][own].to_vec();
        let share = samples.len() as f64 / places.len() as f64;
        Pass { step, lane, samples, share }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sample_has_one_place_in_an_epoch_and_company_where_there_can_be() {
        for (samples, batch, lanes) in
            [(10, 4, 2), (9, 4, 2), (13, 4, 2), (1, 4, 2), (5, 8, 4), (7, 1, 1), (70, 16, 4)]
        {
            let course = Course { samples, batch, lanes, steps: 9, seed: Some(1), layers: 1, data: 0 };
            let mut passes = Passes::new(course.clone());
            let mut seen = Vec::new();
            for step in 0..course.steps_per_epoch() {
                let shares: Vec<Pass> =
                    (0..course.lanes_of(step)).map(|lane| passes.of(step, lane)).collect();
                assert!((shares.iter().map(|pass| pass.share).sum::<f64>() - 1.0).abs() < 1e-12);
                let company = if batch >= 2 * lanes && samples > 1 { 2 } else { 1 };
                assert!(shares.iter().all(|pass| pass.samples.len() >= company), "{course:?}: {shares:?}");
                seen.extend(shares.into_iter().flat_map(|pass| pass.samples));
            }
            seen.sort_unstable();
            assert_eq!(seen, (0..samples).collect::<Vec<u32>>(), "{course:?}");
        }
    }
}
