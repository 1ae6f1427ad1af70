//! Messages and reductions between lanes (logical workers). Algorithms address lanes by number and need not
//! know which worker hosts them.

use super::compression;
use crate::channel::LANE_MESSAGES;
use crate::codec::quantization::Format;
use crate::placement::{Placement, share};
use crate::replica::overlap::{ReducedBuckets, buckets};
use crate::stats::Report;
use crate::{Error, Result};
use dunlin_comm::collective::{Node, Op, TreeReducer};
use dunlin_comm::{Buffer, Comm, Locality, Message};
use dunlin_math::loops::accumulate;
use std::borrow::Cow;
use std::ops::Range;

/// A worker's messaging state, which persists between steps.
#[derive(Debug, Default)]
pub struct Mailbox {
    sent: u64,
    received: u64,
    /// Messages that arrived while another was awaited.
    buffered: Vec<LaneMessage>,
    /// Number of completed reductions over all lanes. In lockstep, it measures progress.
    pub sums: u64,
    /// Number of synchronization points so far, at which all lanes stopped for evaluation or a checkpoint.
    #[doc(alias = "sync_points")]
    pub meetings: u64,
    /// Whether long arrays are reduced in buckets ([`buckets`]). All workers agree on this.
    #[doc(hidden)]
    pub uses_buckets: bool,
    /// The buckets of the next gradient that are already reduced.
    #[doc(hidden)]
    pub reduced: ReducedBuckets,
    /// The collected statistics.
    pub report: Report,
}

/// A communicator over all lanes of a run, as seen from one worker.
pub struct LaneGroup<'a> {
    /// The worker's communicator.
    pub comm: &'a mut Comm,
    /// The placement of lanes on workers.
    #[doc(alias = "placement")]
    pub hosting: &'a Placement,
    /// The messaging state that persists between steps.
    #[doc(alias = "mailbox")]
    pub post: &'a mut Mailbox,
    /// The run's seed.
    pub seed: u64,
    /// The wire format of values.
    pub format: Format,
}

/// A message of values from one lane to another.
#[derive(Clone, Debug)]
pub struct LaneMessage {
    /// The sending lane.
    pub from: usize,
    /// The receiving lane.
    pub to: usize,
    /// A tag or scalar whose meaning the algorithm defines.
    #[doc(alias = "tag")]
    pub word: f64,
    format: Format,
    message: Message,
}

impl LaneMessage {
    /// Decodes the message's `count` values.
    ///
    /// # Errors
    /// Returns [`dunlin_comm::Error::BadMessage`] if it has a different number of values.
    pub fn numbers(&self, count: usize) -> Result<Cow<'_, [f32]>> {
        Ok(compression::decode(self.format, &self.message, count)?)
    }

    /// Returns an error that reports this message as invalid.
    pub fn bad(&self, description: &str) -> Error {
        self.message.bad(format!("{description} (from lane {} to lane {})", self.from, self.to)).into()
    }
}

impl Mailbox {
    /// Creates the messaging state. Gradients are reduced in buckets if each worker has one lane and some
    /// workers are on another host. Buckets are used if any worker reports a remote peer, because a worker
    /// that is reached under another address may wrongly conclude that all peers are local.
    ///
    /// # Blocking
    /// Waits for all workers.
    ///
    /// # Errors
    /// Returns an error on a worker failure or timeout.
    #[doc(hidden)]
    pub fn new(comm: &mut Comm, placement: &Placement) -> Result<Mailbox> {
        let mut mailbox = Mailbox::default();
        if !comm.locality().is_one_process() && placement.lanes() == placement.workers() {
            let mut is_remote = [u64::from(comm.locality() == Locality::Network)];
            comm.all_reduce(&mut is_remote, Op::Max)?;
            mailbox.uses_buckets = is_remote[0] > 0;
        }
        Ok(mailbox)
    }
}

impl LaneGroup<'_> {
    /// Returns the number of lanes.
    pub fn lanes(&self) -> usize {
        self.hosting.lanes()
    }

    /// Returns the shard that `lane` owns of an array of `numbers` values.
    pub fn part(&self, numbers: usize, lane: usize) -> Range<usize> {
        share(numbers, self.lanes(), lane)
    }

    /// Sends `numbers` from the local lane `from` to lane `to` without blocking. Returns the values that the
    /// receiver will decode, borrowed if they are not quantized.
    ///
    /// # Errors
    /// Returns an error on a worker failure.
    pub fn send<'n>(
        &mut self,
        from: usize,
        to: usize,
        tag: f64,
        numbers: &'n [f32],
    ) -> Result<Cow<'n, [f32]>> {
        let (body, decoded) = compression::pack(self.format, numbers);
        self.post.sent += 1;
        self.post.report.update_bytes[0] += size_of_val(numbers) as u64;
        self.post.report.update_bytes[1] += body.len() as u64;
        let message = Message::new(&(from as u32, to as u32, tag), body);
        self.comm.send(self.hosting.owner(to), LANE_MESSAGES, message)?;
        Ok(decoded)
    }

    /// Returns a pending message, if there is one.
    ///
    /// # Errors
    /// Returns an error on a worker failure, or [`dunlin_comm::Error::BadMessage`].
    #[expect(
        clippy::should_implement_trait,
        reason = "it can fail, and more messages may arrive after `None`"
    )]
    pub fn next(&mut self) -> Result<Option<LaneMessage>> {
        if !self.post.buffered.is_empty() {
            return Ok(Some(self.post.buffered.remove(0)));
        }
        let now = self.comm.now();
        let message = self.comm.recv_deadline(LANE_MESSAGES, None, now)?;
        message.map(|message| self.parse_message(message)).transpose()
    }

    /// Receives the next message from lane `from` to lane `to`.
    ///
    /// # Blocking
    /// Waits until it arrives.
    ///
    /// # Errors
    /// Returns an error on a worker failure or timeout.
    pub fn wait(&mut self, from: usize, to: usize) -> Result<LaneMessage> {
        let is_match = |incoming: &LaneMessage| (incoming.from, incoming.to) == (from, to);
        if let Some(index) = self.post.buffered.iter().position(is_match) {
            return Ok(self.post.buffered.remove(index));
        }
        loop {
            let owner = self.hosting.owner(from);
            let start = self.comm.now();
            let message = self.comm.recv(LANE_MESSAGES, Some(owner), "its gradients or parameters")?;
            self.post.report.blocked_seconds += self.comm.now().since(start).as_secs_f64();
            let incoming = self.parse_message(message)?;
            match is_match(&incoming) {
                true => return Ok(incoming),
                false => self.post.buffered.push(incoming),
            }
        }
    }

    fn parse_message(&mut self, message: Message) -> Result<LaneMessage> {
        let (from, to, tag): (u32, u32, f64) = message.head()?;
        self.post.received += 1;
        let incoming =
            LaneMessage { from: from as usize, to: to as usize, word: tag, format: self.format, message };
        match incoming.from.max(incoming.to) < self.lanes() {
            true => Ok(incoming),
            false => Err(incoming.bad("a message between unknown lanes")),
        }
    }

    /// Replaces each of `arrays`, one per local lane in order, with the sum over all lanes. The terms are
    /// added along a fixed binary tree over the lane numbers, so the sum is bitwise identical for any number
    /// of workers.
    ///
    /// # Blocking
    /// Waits for all lanes.
    ///
    /// # Errors
    /// Returns an error on a worker failure or timeout.
    pub fn sum(&mut self, arrays: &mut [&mut [f32]]) -> Result<()> {
        let (lanes, start) = (self.lanes(), self.comm.now());
        match arrays {
            [] => {}
            // With one lane per worker, the tree over ranks equals the tree over lanes.
            [array] if self.post.uses_buckets => {
                for bucket in buckets(array.len()) {
                    match self.post.reduced.pop_front() {
                        Some(sum) => array[bucket].copy_from_slice(&sum),
                        None => self.comm.all_reduce(&mut array[bucket], Op::Sum)?,
                    }
                }
            }
            [array] if lanes == self.hosting.workers() => self.comm.all_reduce(array, Op::Sum)?,
            [first, ..] => {
                let (length, lane) = (first.len(), self.hosting.lanes_of(self.comm.rank()).start);
                let mut reducer = TreeReducer::new(lanes);
                for (index, array) in arrays.iter().enumerate() {
                    reducer.push(Node::leaf(lane + index), Buffer::from(&**array), |left, right| {
                        let left = left.slice_mut::<f32>(0, length).unwrap_or_default();
                        let right = right.slice::<f32>(0, length).unwrap_or_default();
                        accumulate(left, right);
                    });
                }
                let sum = self.comm.all_reduce_tree::<f32>(reducer.into_parts(), lanes, length, Op::Sum)?;
                let sum = sum.slice::<f32>(0, length).unwrap_or_default();
                arrays.iter_mut().for_each(|array| array.copy_from_slice(sum));
            }
        }
        self.post.sums += 1;
        self.post.report.blocked_seconds += self.comm.now().since(start).as_secs_f64();
        Ok(())
    }

    /// Returns the [sum](Self::sum) over all lanes, given one vector per local lane.
    pub(super) fn sum_vectors(&mut self, mut vectors: Vec<Vec<f32>>) -> Result<Vec<f32>> {
        self.sum(&mut vectors.iter_mut().map(Vec::as_mut_slice).collect::<Vec<_>>())?;
        Ok(vectors.pop().unwrap_or_default())
    }

    /// Sums like [`LaneGroup::sum`], with quantized messages. Each lane reduces one shard and broadcasts it.
    /// `residuals` holds each lane's residuals, which are added to its input and updated only if the
    /// reduction succeeds.
    ///
    /// # Blocking
    /// Waits for all lanes.
    ///
    /// # Errors
    /// Returns an error on a worker failure or timeout.
    pub fn sum_quantized(&mut self, arrays: &mut [&mut [f32]], residuals: &mut [&mut [f32]]) -> Result<()> {
        let (lanes, first_lane) = (self.lanes(), self.hosting.lanes_of(self.comm.rank()).start);
        let saved_residuals = residuals;
        let mut residuals: Vec<Vec<f32>> =
            saved_residuals.iter().map(|residuals| residuals.to_vec()).collect();
        for (index, (array, residuals)) in arrays.iter_mut().zip(residuals.iter_mut()).enumerate() {
            array.iter_mut().zip(&**residuals).for_each(|(value, residuals)| *value += residuals);
            for to in 0..lanes {
                let part = self.part(array.len(), to);
                let decoded = self.send(first_lane + index, to, 0.0, &array[part.clone()])?;
                let sent = residuals[part.clone()].iter_mut().zip(&array[part]);
                sent.zip(&*decoded).for_each(|((residuals, value), decoded)| *residuals = value - decoded);
            }
        }
        for (index, residuals) in residuals.iter_mut().enumerate() {
            let part = self.part(residuals.len(), first_lane + index);
            let mut sum = residuals[part.clone()].to_vec();
            for from in 0..lanes {
                let incoming = self.wait(from, first_lane + index)?;
                accumulate(&mut sum, &incoming.numbers(part.len())?);
            }
            // The quantization error of the sum goes into this lane's residuals.
            for to in 0..lanes {
                let decoded = self.send(first_lane + index, to, 1.0, &sum)?;
                let errors = residuals[part.clone()].iter_mut().zip(&sum).zip(&*decoded);
                errors.for_each(|((residuals, sum), decoded)| *residuals = sum - decoded);
            }
        }
        for (index, array) in arrays.iter_mut().enumerate() {
            for from in 0..lanes {
                let part = self.part(array.len(), from);
                let incoming = self.wait(from, first_lane + index)?;
                array[part.clone()].copy_from_slice(&incoming.numbers(part.len())?);
            }
        }
        saved_residuals
            .iter_mut()
            .zip(residuals)
            .for_each(|(saved_residuals, residuals)| saved_residuals.copy_from_slice(&residuals));
        self.post.sums += 1;
        Ok(())
    }

    /// Returns whether all sent messages have been handled. Every lane must have stopped training, and may
    /// send nothing but replies.
    ///
    /// # Blocking
    /// Waits for all workers.
    ///
    /// # Errors
    /// Returns an error on a worker failure or timeout.
    pub(crate) fn is_quiescent(&mut self) -> Result<bool> {
        // No worker sends or receives between counting and the reduction, so the totals are a consistent
        // snapshot.
        let mut counts = [self.post.sent, self.post.received - self.post.buffered.len() as u64];
        self.comm.all_reduce(&mut counts, Op::Sum)?;
        Ok(counts[0] == counts[1])
    }
}
