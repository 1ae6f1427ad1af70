//! Collective operations over a sequence of items, such as splits or blocks, that are assigned to ranks.
//!
//! Results depend only on the order of the items, never on which rank has which.

use super::group::{Group, doubling, malformed_message};
use dunlin_error::Result;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

/// A set of keys that are indexed in order of first appearance.
pub(crate) trait Indexer {
    /// The keys in index order.
    type Keys: Serialize + DeserializeOwned;

    fn into_keys(self) -> Self::Keys;

    /// Adds `keys` and returns the index of each. Existing keys keep their indices.
    fn absorb(&mut self, keys: Self::Keys) -> Result<Vec<u32>>;
}

/// The rank that owns each item of a non-empty sequence. Methods take and return this rank's items as lists in
/// sequence order.
#[derive(Clone)]
pub(crate) struct Assignment<'a> {
    pub(crate) group: Group<'a>,
    pub(crate) owners: Vec<usize>,
}

/// The message that passes from owner to owner in [`Assignment::fold_until`].
#[derive(Serialize, Deserialize)]
enum Relay<S> {
    Running(S),
    /// The fold has ended, and the rank with this index has its result.
    Done(usize),
}

impl<'a> Assignment<'a> {
    /// Returns the assignment of one item to the caller.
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

    /// Returns the values of all items on all ranks.
    pub(crate) fn all_gather<T: Serialize + DeserializeOwned>(&self, local: Vec<T>) -> Result<Vec<T>> {
        self.in_order(self.group.concat(local)?)
    }

    /// Returns the values of all items on rank 0.
    pub(crate) fn gather<T: Serialize + DeserializeOwned>(&self, local: Vec<T>) -> Result<Option<Vec<T>>> {
        self.group
            .reduce(local, |all, more| all.extend(more))?
            .map(|values| self.in_order(values))
            .transpose()
    }

    /// Sorts values that are grouped by rank into sequence order.
    fn in_order<T>(&self, by_rank: Vec<T>) -> Result<Vec<T>> {
        let mut items: Vec<usize> = (0..self.owners.len()).collect();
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
        let (mut relay, mut result) = (Relay::Running(state), None);
        for (position, item) in self.local().enumerate() {
            if item > 0 && self.owners[item - 1] != rank {
                relay = self.group.receive(self.owners[item - 1])?;
            }
            if let Relay::Running(state) = &mut relay
                && (step(position, state)?.is_break() || item == last)
                && let Relay::Running(state) = std::mem::replace(&mut relay, Relay::Done(rank))
            {
                result = Some(state);
            }
            self.group.report_progress();
            if item < last && self.owners[item + 1] != rank {
                self.group.send(self.owners[item + 1], &relay)?;
            }
        }
        let holder = if let Relay::Done(holder) = relay { Some(holder) } else { None };
        self.group.broadcast(self.group.broadcast(self.owners[last], holder)?, result)
    }

    /// Merges the dictionaries of all items in order, and returns for each `local` one a map from its indices
    /// to the final ones.
    ///
    /// Dictionaries are merged pairwise along a binary tree whose root is rank 0. There, `resolve` maps the
    /// indices of the merged dictionary to the final ones. These flow back down the tree as integers, so no
    /// other rank holds all keys. `empty` creates an empty dictionary.
    pub(crate) fn unify<I: Indexer>(
        &self,
        local: Vec<I>,
        empty: impl FnOnce() -> I,
        resolve: impl FnOnce(I) -> Result<Vec<u32>>,
    ) -> Result<Vec<Vec<u32>>> {
        let (group, rank) = (self.group, self.group.rank());
        let mut owners = self.owners.clone();
        let mut nodes: Vec<Option<I>> = owners.iter().map(|_| None).collect();
        self.local().zip(local).for_each(|(item, dictionary)| nodes[item] = Some(dictionary));
        let padding = usize::from(owners[0] != 0);
        if padding > 0 {
            owners.insert(0, 0);
            nodes.insert(0, (rank == 0).then(empty));
        }
        let count = owners.len();
        let edges = |distance: usize| {
            (distance..count).step_by(2 * distance).map(move |child| (child - distance, child))
        };
        // For each child whose parent is local: the indices of its keys in the parent.
        let mut in_parent = vec![Vec::new(); count];
        for distance in doubling(count) {
            for (parent, child) in edges(distance) {
                if let Some(dictionary) = nodes[child].take() {
                    group.send(owners[parent], &dictionary.into_keys())?;
                }
            }
            for (parent, child) in edges(distance) {
                if let Some(dictionary) = &mut nodes[parent] {
                    in_parent[child] = dictionary.absorb(group.receive(owners[child])?)?;
                }
            }
        }
        let mut maps = vec![Vec::new(); count];
        maps[0] = group.agree(nodes[0].take().map_or(Ok(Vec::new()), resolve))?;
        for distance in doubling(count).rev() {
            for (parent, child) in edges(distance).filter(|(parent, _)| owners[*parent] == rank) {
                let map = std::mem::take(&mut in_parent[child]).into_iter();
                let map: Option<Vec<u32>> =
                    map.map(|index| maps[parent].get(index as usize).copied()).collect();
                group.send(owners[child], &map.ok_or_else(malformed_message)?)?;
            }
            for (parent, child) in edges(distance).filter(|(_, child)| owners[*child] == rank) {
                maps[child] = group.receive(owners[parent])?;
            }
        }
        Ok(self.local().map(|item| std::mem::take(&mut maps[item + padding])).collect())
    }
}
