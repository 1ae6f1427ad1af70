//! Feature sharding, for solvers whose vectors are too long to replicate or to exchange in full.
//!
//! Every feature that occurs in the training data has an *owner*: one of the lanes whose rows use it. The owner
//! holds the feature's weights and solver state. A lane numbers the features that it uses from 0, starting with
//! those that it owns, and a *local vector* has a row of entries for each. Lanes exchange only the rows of
//! features that they share ([`ShardGroup::reduce`] and [`ShardGroup::distribute`]), and send no indices
//! after the first exchange.
//!
//! Owners and the order of all sums depend only on the lanes, so results are bitwise identical on any number
//! of workers.

mod erased;
mod exchange;
mod ownership;
mod subset;

pub use erased::{DynSharded, LaneStates, ShardedState, WeightRows};
pub(crate) use exchange::Exchange;
pub(crate) use ownership::Shard;
pub use subset::Subset;

use crate::data::{Block, Rows};
use crate::table::{Element, Params, TableMut};
use crate::{Result, Sums};
use bytemuck::Pod;
use ownership::Routes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::{AddAssign, Deref, DerefMut, Range};

/// A solver that runs on sharded features.
///
/// The model's [weight table](Sharded::WEIGHT_TABLE) must start with one row per feature. The solver keeps their state with
/// the blocks, and the engine fills those rows from [`Sharded::weights`]: for the features of held-out rows before an evaluation,
/// and completely on rank 0 before it saves the model. The model must not reorder rows in [`arrange`](crate::Algorithm::arrange), nor
/// [refit](crate::Algorithm::refits_training_rows) them. The engine does not call its `step` and `end_clock`, and ignores its
/// `working_bytes`.
pub trait Sharded {
    /// The state of a training block. It is checkpointed.
    type State: Serialize + DeserializeOwned + Send + 'static;
    /// The element type of the weight table.
    type Weight: Element;

    /// The index of the model's table that has a row of weights for each feature.
    const WEIGHT_TABLE: usize = 0;
    /// Whether evaluating held-out rows needs the weights of all features, not only those of its own.
    const EVALUATES_ALL_WEIGHTS: bool = false;

    /// Returns the initial state of `block`.
    fn begin(&self, block: &Block) -> Self::State;

    /// Completes the `states` that [`Sharded::begin`] has created or a checkpoint has restored, so that they describe a valid
    /// model. The engine calls it on all workers when a run starts or resumes. A run may end without a pass.
    ///
    /// # Errors
    /// Returns any error from `group`.
    fn initialize(
        &self,
        _: &mut ShardGroup,
        _states: Vec<Vec<&mut Self::State>>,
        _: &mut Params,
    ) -> Result<()> {
        Ok(())
    }

    /// Makes one pass over this worker's lanes: once per epoch, or per clock if the model
    /// [needs a full pass](crate::Algorithm::needs_full_pass). `states` holds the state of each block, by hosted lane.
    /// All workers must call the collective methods of `group` in the same order. The solver may train the lanes' own rows of
    /// [per-example](crate::Axis::Example) tables in `params`.
    ///
    /// # Errors
    /// Returns [`crate::Error::Diverged`] if training cannot continue, or any error from `group`.
    fn pass(
        &self,
        group: &mut ShardGroup,
        states: Vec<Vec<&mut Self::State>>,
        params: &mut Params,
    ) -> Result<()>;

    /// Computes what [`Sharded::measure`] reads, if a pass does not. The engine calls it on all workers before an evaluation and
    /// after [`Sharded::publish`], with the state of each hosted lane's first block.
    ///
    /// # Errors
    /// Returns any error from `group`.
    fn prepare_measure(&self, _: &ShardGroup, _first: &mut [&mut Self::State], _: &Params) -> Result<()> {
        Ok(())
    }

    /// Evaluates a training block from its [`labels`](ShardGroup::labels) and its state. If it `is_first_block` of the
    /// dataset, this also adds the sums that describe the whole model.
    fn measure(&self, labels: &Block, state: &Self::State, is_first_block: bool, sums: &mut Sums);

    /// Returns the peak bytes of solver state for a lane that uses `used` features and owns `owned` of them. The
    /// engine adds them to the plan.
    fn feature_bytes(&self, used: usize, owned: usize) -> usize;

    /// Returns a lower bound on the [`Sharded::feature_bytes`] of all lanes together, which `--memory` checks before the
    /// features are assigned.
    fn min_feature_bytes(&self) -> usize {
        0
    }

    /// Writes the parts of the model that belong to no feature, such as an intercept, to this worker's tables. The engine
    /// calls it on all workers before it evaluates or saves the model, with the state of each hosted lane's first block.
    ///
    /// # Errors
    /// Returns any error from `group`.
    fn publish(&self, _: &mut ShardGroup, _first: &mut [&mut Self::State], _: &mut Params) -> Result<()> {
        Ok(())
    }

    /// Writes the weight table's rows for the features that a lane owns. `first` is the state of its first block.
    fn weights(&self, first: &Self::State, owned: &mut [Self::Weight]);
}

/// Returns the state of each hosted lane's first block, given the `states` of all blocks.
pub fn first_states<T>(states: Vec<Vec<&mut T>>) -> Vec<&mut T> {
    states.into_iter().filter_map(|blocks| blocks.into_iter().next()).collect()
}

/// A function that takes the index of a hosted lane and passes each of its blocks to a callback.
pub(crate) type HostedBlocks<'a> = &'a dyn Fn(usize, &mut dyn FnMut(&Block)) -> Result<()>;

/// The rows of a block, with local feature indices.
#[derive(Clone, Copy, Debug)]
pub struct LocalRows<'a> {
    block: &'a Block,
    /// The local index of each column, if the block is dense.
    dense_columns: &'a [u32],
}

impl<'a> LocalRows<'a> {
    /// Returns the block, for its labels and row numbers. A sparse block has local column indices, but ratings keep their
    /// items.
    pub fn block(&self) -> &'a Block {
        self.block
    }

    /// Returns the local feature indices and the values of `row`, which may include zeros.
    #[inline(always)]
    pub fn row(&self, row: usize) -> (&'a [u32], &'a [f32]) {
        match Rows::of(self.block) {
            Some(Rows::Dense { width, values, .. }) => (self.dense_columns, &values[row * width..][..width]),
            rows => rows.map(|rows| rows.sparse_entries(row)).unwrap_or_default(),
        }
    }
}

/// The lanes of one worker, and their collective operations with all other lanes.
///
/// Arguments with one element per lane cover the hosted lanes, in order. Collective methods wait for all
/// workers, and return an error on a worker failure, a timeout or an invalid message.
pub struct ShardGroup<'a> {
    exchange: Exchange<'a>,
    shards: &'a [Shard],
    /// The routes of the local vectors: those for training, or those of a [`Subset`].
    routes: Vec<&'a Routes>,
    blocks: HostedBlocks<'a>,
    seed: u64,
}

impl<'a> ShardGroup<'a> {
    pub(crate) fn new(
        exchange: Exchange<'a>,
        shards: &'a [Shard],
        blocks: HostedBlocks<'a>,
        seed: u64,
    ) -> Self {
        ShardGroup {
            exchange,
            shards,
            routes: shards.iter().map(|shard| &shard.training).collect(),
            blocks,
            seed,
        }
    }

    /// Returns the indices of the hosted lanes, which start at 0.
    pub fn lanes(&self) -> Range<usize> {
        0..self.shards.len()
    }

    /// Returns the number that the hosted lane `lane` has among all lanes.
    pub fn lane_number(&self, lane: usize) -> usize {
        self.exchange.hosted().start + lane
    }

    /// Returns the seed of the run.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the global index of each local feature of the hosted lane `lane`. The owned ones come first, in
    /// ascending order.
    pub fn features(&self, lane: usize) -> &[u32] {
        &self.shards[lane].training.features
    }

    /// Returns the position of `feature` among the [features](ShardGroup::features) of the hosted lane `lane`, if it uses it.
    pub fn local_index(&self, lane: usize, feature: u32) -> Option<usize> {
        let Routes { features, requested, .. } = &self.shards[lane].training;
        requested
            .iter()
            .find_map(|range| Some(range.start + features[range.clone()].binary_search(&feature).ok()?))
    }

    /// Returns the ascending local indices of the features that the hosted lane `lane` owns and another lane uses.
    pub fn shared_features(&self, lane: usize) -> Vec<u32> {
        let mut is_shared = vec![false; self.owned(lane)];
        self.shards[lane]
            .training
            .served
            .iter()
            .flatten()
            .for_each(|index| is_shared[*index as usize] = true);
        (0..).zip(is_shared).filter_map(|(index, is_shared)| is_shared.then_some(index)).collect()
    }

    /// Returns the number of features that the hosted lane `lane` owns.
    pub fn owned(&self, lane: usize) -> usize {
        self.shards[lane].owned
    }

    /// Returns the training blocks of the hosted lane `lane` without their features. They are always in memory.
    pub fn labels(&self, lane: usize) -> &[Block] {
        &self.shards[lane].labels
    }

    /// Calls `visit` with the index and rows of each training block of the hosted lane `lane`, in order.
    ///
    /// # Errors
    /// Returns an error if a block cannot be read from disk.
    pub fn for_each_block(&self, lane: usize, visit: &mut dyn FnMut(usize, LocalRows)) -> Result<()> {
        let mut index = 0;
        (self.blocks)(lane, &mut |block| {
            visit(index, LocalRows { block, dense_columns: &self.shards[lane].dense_columns });
            index += 1;
        })
    }

    /// Returns the elementwise sum of equally long `parts` over all lanes. This is a collective.
    ///
    /// # Errors
    /// Returns an error if communication fails.
    pub fn sum(&mut self, parts: &[Vec<f64>]) -> Result<Vec<f64>> {
        self.exchange.sum(parts)
    }

    /// Works like [`ShardGroup::sum`], and computes each `part` from a hosted lane's index and [labels](ShardGroup::labels).
    ///
    /// # Errors
    /// Returns an error if communication fails.
    pub fn sum_each<const N: usize>(
        &mut self,
        part: impl Fn(usize, &[Block]) -> [f64; N],
    ) -> Result<[f64; N]> {
        let parts: Vec<Vec<f64>> = self.lanes().map(|lane| part(lane, self.labels(lane)).into()).collect();
        let sums = self.sum(&parts)?;
        Ok(std::array::from_fn(|index| sums[index]))
    }

    /// Returns the `parts` of all lanes, concatenated in lane order. This is a collective.
    ///
    /// # Errors
    /// Returns an error if communication fails.
    pub fn concatenate(&mut self, parts: &[Vec<f64>]) -> Result<Vec<f64>> {
        self.exchange.concatenate(&parts.concat())
    }

    /// Adds every lane's entries of the local `vectors` to those of the features' owners. The other entries
    /// keep their values. Each feature has `width` entries. This is a collective.
    ///
    /// # Errors
    /// Returns an error if communication fails.
    pub fn reduce<T: Pod + PartialEq + AddAssign, const N: usize>(
        &mut self,
        vectors: &mut [impl DerefMut<Target = [[T; N]]>],
        width: usize,
    ) -> Result<()> {
        let (routes, first_lane) = (&self.routes, self.exchange.hosted().start);
        let inbox = self.exchange.all_to_all(&mut |lane, owner, out: &mut Vec<T>| {
            if owner != first_lane + lane {
                let values = vectors[lane][entries(&routes[lane].requested[owner], width)].as_flattened();
                // Statistics that only a few features have are mostly trailing zeros.
                let length =
                    values.iter().rposition(|value| *value != T::zeroed()).map_or(0, |last| last + 1);
                out.extend_from_slice(&values[..length.next_multiple_of(N * width)]);
            }
        })?;
        for (lane, (vector, routes)) in vectors.iter_mut().zip(routes).enumerate() {
            for (reader, served) in routes.served.iter().enumerate() {
                let (values, sums) =
                    (inbox.get(lane, reader, 0..=served.len() * N * width)?, vector.as_flattened_mut());
                match width {
                    1 => add_rows(sums, served, values, N), // A constant width removes the inner loop.
                    _ => add_rows(sums, served, values, N * width),
                }
            }
        }
        Ok(())
    }

    /// Copies the owners' entries of the local `vectors` to the other lanes that use those features. Each
    /// feature has `width` entries. This is a collective.
    ///
    /// # Errors
    /// Returns an error if communication fails.
    pub fn distribute<T: Pod>(
        &mut self,
        vectors: &mut [impl DerefMut<Target = [T]>],
        width: usize,
    ) -> Result<()> {
        let routes = self.routes.clone();
        let inbox = self.send_owned(&routes, vectors, width)?;
        let first_lane = self.exchange.hosted().start;
        for (lane, (vector, routes)) in vectors.iter_mut().zip(routes).enumerate() {
            for (owner, range) in
                routes.requested.iter().enumerate().filter(|(owner, _)| *owner != first_lane + lane)
            {
                let range = entries(range, width);
                vector[range.clone()].copy_from_slice(inbox.get(lane, owner, range.len()..=range.len())?);
            }
        }
        Ok(())
    }

    /// Sends each lane the entries of `owned` that it has requested in `routes`.
    fn send_owned<T: Pod>(
        &mut self,
        routes: &[&Routes],
        owned: &[impl Deref<Target = [T]>],
        width: usize,
    ) -> Result<exchange::Inbox> {
        self.exchange.all_to_all(&mut |lane, reader, out: &mut Vec<T>| {
            let starts = routes[lane].served[reader].iter().map(|index| *index as usize * width);
            match width {
                1 => out.extend(starts.map(|start| owned[lane][start])),
                _ => starts.for_each(|start| out.extend_from_slice(&owned[lane][start..][..width])),
            }
        })
    }

    /// Writes the weights of the features in this worker's held-out rows to the model's table. `owned` holds
    /// the weights of each lane's own features. This is a collective.
    fn fetch_held_out<T: Element>(&mut self, owned: &[Vec<T>], mut table: TableMut<T>) -> Result<()> {
        let routes: Vec<&Routes> = self.shards.iter().map(|shard| &shard.held_out).collect();
        let width = table.width();
        let inbox = self.send_owned(&routes, owned, width)?;
        for (lane, routes) in routes.into_iter().enumerate() {
            for (owner, range) in routes.requested.iter().enumerate() {
                let length = range.len() * width;
                let rows = inbox.get::<T>(lane, owner, length..=length)?.chunks_exact(width);
                for (feature, weights) in routes.features[range.clone()].iter().zip(rows) {
                    table.row_mut(*feature as usize).copy_from_slice(weights);
                }
            }
        }
        Ok(())
    }

    /// Writes the weights of all features to the model's table on rank 0, or `on_all_ranks`. `owned` holds the
    /// weights of each lane's own features. This is a collective.
    fn gather<T: Element>(
        &mut self,
        owned: &[Vec<T>],
        on_all_ranks: bool,
        mut table: TableMut<T>,
    ) -> Result<()> {
        // A record is a feature followed by the bits of its weights.
        let width = table.width();
        let record_length = 1 + width * size_of::<T>() / size_of::<u32>();
        let rank = self.exchange.comm.rank();
        let receivers = 0..if on_all_ranks { self.exchange.placement.workers() } else { 1 };
        let (is_kept, is_sent) = (receivers.contains(&rank), receivers.clone().any(|other| other != rank));
        let owned_count: usize = self.shards.iter().map(|shard| shard.owned).sum();
        let mut records = Vec::with_capacity(if is_sent { owned_count * record_length } else { 0 });
        for (shard, owned) in self.shards.iter().zip(owned) {
            for (feature, weights) in shard.training.features.iter().zip(owned.chunks_exact(width)) {
                if is_sent {
                    records.push(*feature);
                    records.extend_from_slice(bytemuck::cast_slice(weights));
                }
                if is_kept {
                    table.row_mut(*feature as usize).copy_from_slice(weights);
                }
            }
        }
        let messages = self.exchange.gather(&records, on_all_ranks)?.into_iter().enumerate();
        for (_, message) in messages.filter(|(sender, _)| *sender != rank) {
            for record in message.numbers::<u32>(0, message.body.len() / 4)?.chunks_exact(record_length) {
                let feature = record[0] as usize;
                if feature >= table.rows() {
                    return Err(message.bad(format!("a weight for the unknown feature {feature}")).into());
                }
                bytemuck::cast_slice_mut(table.row_mut(feature)).copy_from_slice(&record[1..]);
            }
        }
        Ok(())
    }
}

/// Returns the entries of `features` in a local vector with `width` entries per feature.
fn entries(features: &Range<usize>, width: usize) -> Range<usize> {
    features.start * width..features.end * width
}

/// Adds the consecutive rows of `values` to the rows of `sums` at `indices`.
#[inline(always)]
fn add_rows<T: Copy + AddAssign>(sums: &mut [T], indices: &[u32], values: &[T], width: usize) {
    for (index, values) in indices.iter().zip(values.chunks_exact(width)) {
        sums[*index as usize * width..][..width]
            .iter_mut()
            .zip(values)
            .for_each(|(sum, value)| *sum += *value);
    }
}
