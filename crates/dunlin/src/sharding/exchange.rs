//! Collective operations between lanes, with one message per pair of workers.

use crate::Result;
use crate::placement::Placement;
use bytemuck::Pod;
use dunlin_comm::collective::{Node, Op, TreeReducer};
use dunlin_comm::{Buffer, Comm, Message};
use std::ops::{Range, RangeInclusive};

/// A worker's connection to all lanes.
pub(crate) struct Exchange<'a> {
    pub(crate) comm: &'a mut Comm,
    pub(crate) placement: &'a Placement,
    /// Accumulates the time spent waiting for other workers.
    pub(crate) blocked_seconds: &'a mut f64,
}

/// The values that the hosted lanes have received from every lane.
pub(super) struct Inbox {
    /// The message of each worker, with the byte offset and length of each of its lists. The lists are ordered
    /// by sending lane and then by receiving lane.
    messages: Vec<(Message, Vec<(usize, usize)>)>,
    placement: Placement,
    hosted: usize,
}

impl Inbox {
    /// Returns the values that lane `sender` sent to the hosted lane with index `lane`.
    ///
    /// # Errors
    /// Returns [`dunlin_comm::Error::BadMessage`] unless their number is within `expected`.
    pub(super) fn get<T: Pod>(
        &self,
        lane: usize,
        sender: usize,
        expected: RangeInclusive<usize>,
    ) -> Result<&[T]> {
        let worker = self.placement.owner(sender);
        let (message, lists) = &self.messages[worker];
        match lists.get((sender - self.placement.lanes_of(worker).start) * self.hosted + lane) {
            Some((offset, count)) if expected.contains(count) => Ok(message.numbers(*offset, *count)?),
            _ => Err(self.invalid(sender, "the wrong number of features")),
        }
    }

    /// Returns the error for a message in which lane `sender` sent `description`.
    pub(super) fn invalid(&self, sender: usize, description: &str) -> crate::Error {
        self.messages[self.placement.owner(sender)].0.bad(format!("lane {sender} sent {description}")).into()
    }
}

impl Exchange<'_> {
    pub(super) fn hosted(&self) -> Range<usize> {
        self.placement.lanes_of(self.comm.rank())
    }

    /// Runs `operation` and counts its duration as waiting time.
    fn wait<T>(&mut self, operation: impl FnOnce(&mut Comm) -> dunlin_comm::Result<T>) -> Result<T> {
        let start = self.comm.now();
        let result = operation(self.comm);
        *self.blocked_seconds += self.comm.now().since(start).as_secs_f64();
        Ok(result?)
    }

    /// Sends a list from every lane to every lane. `fill(lane, receiver, out)` writes the list of the hosted
    /// lane with index `lane`.
    pub(super) fn all_to_all<T: Pod>(
        &mut self,
        fill: &mut dyn FnMut(usize, usize, &mut Vec<T>),
    ) -> Result<Inbox> {
        let (placement, hosted, mut values) = (self.placement, self.hosted().len(), Vec::new());
        let message_for = |worker| {
            let (mut lists, mut body) = (Vec::new(), Buffer::new());
            for lane in 0..hosted {
                for receiver in placement.lanes_of(worker) {
                    values.clear();
                    fill(lane, receiver, &mut values);
                    lists.push((body.extend(&values), values.len()));
                }
            }
            Message::new(&lists, body)
        };
        let mut outgoing: Vec<Message> = (0..placement.workers()).map(message_for).collect();
        let mut messages = Vec::with_capacity(outgoing.len());
        for message in self.wait(|comm| comm.all_to_all(|worker| std::mem::take(&mut outgoing[worker])))? {
            let lists = message.head()?;
            messages.push((message, lists));
        }
        Ok(Inbox { messages, placement: placement.clone(), hosted })
    }

    /// Adds the `parts` of all lanes along the lane tree.
    pub(super) fn sum(&mut self, parts: &[Vec<f64>]) -> Result<Vec<f64>> {
        let (lanes, length) = (self.placement.lanes(), parts.first().map_or(0, Vec::len));
        let mut reducer = TreeReducer::new(lanes);
        for (lane, part) in self.hosted().zip(parts) {
            reducer.push(Node::leaf(lane), part.clone(), |left: &mut Vec<f64>, right| {
                left.iter_mut().zip(right).for_each(|(left, right)| *left += right);
            });
        }
        let parts = reducer.into_parts().into_iter().map(|(node, part)| (node, Buffer::from(&part[..])));
        let total = self.wait(|comm| comm.all_reduce_tree::<f64>(parts.collect(), lanes, length, Op::Sum))?;
        Ok(total.slice(0, length).unwrap_or_default().to_vec())
    }

    /// Returns the `values` of all workers, concatenated in rank order.
    pub(super) fn concatenate(&mut self, values: &[f64]) -> Result<Vec<f64>> {
        let mut all = Vec::new();
        for message in self.gather(values, true)? {
            all.extend_from_slice(message.numbers::<f64>(0, message.body.len() / size_of::<f64>())?);
        }
        Ok(all)
    }

    /// Returns the `values` of all workers `on_all_ranks`, or else on rank 0 and nothing elsewhere.
    pub(super) fn gather<T: Pod>(&mut self, values: &[T], on_all_ranks: bool) -> Result<Vec<Message>> {
        let message = Message::new(&(), Buffer::from(values));
        self.wait(|comm| if on_all_ranks { comm.all_gather(message) } else { comm.gather(0, message) })
    }
}
