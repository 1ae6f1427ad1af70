//! Collective operations over a sequence of items, such as splits or blocks, that are assigned to ranks.
//!
//! Results depend only on the order of the items, never on their assignment to ranks.

use super::group::{Group, malformed_message};
use dunlin_error::Result;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

/// The rank that owns each item of a non-empty sequence. Methods take and return this rank's items as lists in
/// sequence order.
#[derive(Clone)]
pub(crate) struct Assignment<'a> {
    pub(crate) group: Group<'a>,
    pub(crate) owners: Vec<usize>,
}

/// The message that passes from owner to owner in [`Assignment::fold_until`].
#[derive(Serialize, Deserialize)]
enum FoldMessage<S> {
    Running(S),
    /// The fold has ended, and the rank with this index has its result.
    Done(usize),
}

impl Group<'_> {
    /// Passes `state` from rank to rank, in rank order, and returns it on all ranks. Each rank applies `step` to it.
    ///
    /// # Errors
    /// Returns an error if a rank fails, or on all ranks the first error of `step`.
    pub fn fold<S: Serialize + DeserializeOwned>(
        self,
        state: S,
        mut step: impl FnMut(&mut S) -> Result<()>,
    ) -> Result<S> {
        let (ranks, mut result) = (Assignment { group: self, owners: (0..self.size()).collect() }, Ok(()));
        let state = ranks.fold_until(state, &mut |_, state| {
            result = step(state);
            Ok(if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        self.share_error(result).map(|()| state)
    }
}

impl<'a> Assignment<'a> {
    /// Returns an assignment of a single item in a group of one rank.
    pub(crate) fn single() -> Assignment<'static> {
        Assignment { group: Group::single(), owners: vec![0] }
    }

    /// Returns the assignment of `count` blocks to the ranks that host them.
    pub(crate) fn of_blocks(group: Group<'a>, count: usize) -> Assignment<'a> {
        Assignment { group, owners: group.block_owners(count) }
    }

    /// Returns the indices of this rank's items.
    pub(crate) fn local(&self) -> impl Iterator<Item = usize> {
        let rank = self.group.rank();
        (0..self.owners.len()).filter(move |item| self.owners[*item] == rank)
    }

    /// Gathers one value per item, and returns them in sequence order on every rank.
    pub(crate) fn all_gather<T: Serialize + DeserializeOwned>(&self, local: Vec<T>) -> Result<Vec<T>> {
        self.in_order(self.group.concat(local)?)
    }

    /// Gathers one value per item, and returns them in sequence order on rank 0. Other ranks get `None`.
    pub(crate) fn gather<T: Serialize + DeserializeOwned>(&self, local: Vec<T>) -> Result<Option<Vec<T>>> {
        if self.group.rank() > 0 {
            return self.group.send(0, &local).map(|()| None);
        }
        let mut by_rank = local;
        for rank in 1..self.group.size() {
            by_rank.extend(self.group.receive::<Vec<T>>(rank)?);
        }
        self.in_order(by_rank).map(Some)
    }

    /// Sorts values that are grouped by rank into sequence order.
    pub(super) fn in_order<T>(&self, by_rank: Vec<T>) -> Result<Vec<T>> {
        let mut items: Vec<usize> = (0..self.owners.len()).collect();
        if by_rank.len() != items.len() {
            return Err(malformed_message());
        }
        items.sort_by_key(|item| self.owners[*item]);
        let mut values: Vec<Option<T>> = items.iter().map(|_| None).collect();
        items.into_iter().zip(by_rank).for_each(|(item, value)| values[item] = Some(value));
        values.into_iter().map(|value| value.ok_or_else(malformed_message)).collect()
    }

    /// Passes `state` through all items in order and returns it on all ranks. `step` receives the position of
    /// an item among the local ones. Only one rank works at a time.
    pub(crate) fn fold<S: Serialize + DeserializeOwned>(
        &self,
        state: S,
        mut step: impl FnMut(usize, &mut S) -> Result<()>,
    ) -> Result<S> {
        self.fold_until(state, &mut |position, state| step(position, state).map(ControlFlow::Continue))
    }

    /// Runs a [`fold`](Assignment::fold) that ends as soon as `step` breaks.
    pub(crate) fn fold_until<S: Serialize + DeserializeOwned>(
        &self,
        state: S,
        step: &mut dyn FnMut(usize, &mut S) -> Result<ControlFlow<()>>,
    ) -> Result<S> {
        let (rank, last) = (self.group.rank(), self.owners.len() - 1);
        let (mut message, mut result) = (FoldMessage::Running(state), None);
        for (position, item) in self.local().enumerate() {
            if item > 0 && self.owners[item - 1] != rank {
                message = self.group.receive(self.owners[item - 1])?;
            }
            if let FoldMessage::Running(state) = &mut message
                && (step(position, state)?.is_break() || item == last)
                && let FoldMessage::Running(state) = std::mem::replace(&mut message, FoldMessage::Done(rank))
            {
                result = Some(state);
            }
            self.group.report_progress();
            if item < last && self.owners[item + 1] != rank {
                self.group.send(self.owners[item + 1], &message)?;
            }
        }
        let result_rank = if let FoldMessage::Done(result_rank) = message { Some(result_rank) } else { None };
        self.group.broadcast(self.group.broadcast(self.owners[last], result_rank)?, result)
    }

    /// Distributes one value per item from rank 0, which passes `all` of them. Returns the values of this
    /// rank's items.
    pub(super) fn scatter<T: Serialize + DeserializeOwned>(&self, all: Option<Vec<T>>) -> Result<Vec<T>> {
        let mut by_rank = self.by_rank(all.unwrap_or_default());
        self.group.scatter(|rank| std::mem::take(&mut by_rank[rank]))
    }

    /// Groups the values of all items by rank.
    pub(super) fn by_rank<T>(&self, in_order: Vec<T>) -> Vec<Vec<T>> {
        let mut by_rank: Vec<Vec<T>> = (0..self.group.size()).map(|_| Vec::new()).collect();
        in_order.into_iter().zip(&self.owners).for_each(|(value, owner)| by_rank[*owner].push(value));
        by_rank
    }
}
