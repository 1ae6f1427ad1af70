//! Feature sharding, for solvers whose vectors are too long to replicate or to exchange in full.
//!
//! Every feature that occurs in the training data has an *owner*: one of the lanes whose rows use it. The owner
//! holds the feature's weight and solver state. A lane numbers the features that it uses from 0, starting with
//! those that it owns, and a *local vector* has one entry for each of them. Lanes exchange only the entries of
//! features that they share ([`ShardGroup::reduce`] and [`ShardGroup::distribute`]), and send no indices
//! after the first exchange.
//!
//! Owners and the order of all sums depend only on the lanes, so results are bitwise identical on any number
//! of workers.

mod exchange;
mod ownership;

pub(crate) use exchange::Exchange;
pub(crate) use ownership::Shard;

use crate::Result;
use crate::data::{Block, Contents};
use crate::table::Params;
use bytemuck::Pod;
use ownership::Routes;

/// A solver that runs on sharded features. `Local` is the state of a block.
///
/// The model's first table must have one `f32` per feature, followed by any rows that belong to no feature,
/// such as an intercept. The solver keeps all its state in the blocks' `Local` values, and the engine fills the
/// table from [`Sharded::weights`]: for the features of held-out rows before an evaluation, and completely on
/// rank 0 before it saves the model. Training blocks must therefore be evaluated from their local state and their
/// [labels](ShardGroup::labels). The model must not reorder rows in [`arrange`](crate::Algorithm::arrange).
pub trait Sharded<Local> {
    /// Runs one epoch on this worker's lanes. `locals` holds the state of each block, by hosted lane. All
    /// workers must call the collective methods of `group` in the same order.
    ///
    /// # Errors
    /// Returns [`crate::Error::Diverged`] if training cannot continue, or any error from `group`.
    fn epoch(&self, group: &mut ShardGroup, locals: &mut [Vec<&mut Local>]) -> Result<()>;

    /// Returns the peak bytes of solver state for a lane that uses `used` features and owns `owned` of them. With
    /// `--memory`, the engine checks them once the features are assigned, and the plan should not count them.
    fn feature_bytes(&self, used: usize, owned: usize) -> usize;

    /// Writes the weights of a lane's features to `owned`, and the table's rows after the features to
    /// `trailing`. `first` is the state of the lane's first block.
    fn weights(&self, first: &Local, owned: &mut [f32], trailing: &mut [f32]);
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
    /// Returns the block, for its labels and row numbers. A sparse block has local column indices.
    pub fn block(&self) -> &'a Block {
        self.block
    }

    /// Returns the local feature indices and the values of `row`, which may include zeros.
    #[inline(always)]
    pub fn row(&self, row: usize) -> (&'a [u32], &'a [f32]) {
        match &self.block.contents {
            Contents::Sparse(rows) => {
                let range = rows.offsets[row] as usize..rows.offsets[row + 1] as usize;
                (&rows.columns[range.clone()], &rows.values[range])
            }
            Contents::Dense(rows) => (self.dense_columns, &rows.values[row * rows.width..][..rows.width]),
            _ => (&[], &[]),
        }
    }
}

/// The lanes of one worker, and their collective operations with all other lanes.
///
/// Arguments with one element per lane cover the hosted lanes, in order. Collective methods wait for all
/// workers, and return an error on a worker failure, a timeout or an invalid message.
pub struct ShardGroup<'a> {
    pub(crate) exchange: Exchange<'a>,
    pub(crate) shards: &'a [Shard],
    pub(crate) blocks: HostedBlocks<'a>,
}

impl ShardGroup<'_> {
    /// Returns the global index of each local feature of the hosted lane `lane`. The owned ones come first, in
    /// ascending order.
    pub fn features(&self, lane: usize) -> &[u32] {
        &self.shards[lane].training.features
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

    /// Returns the `parts` of all lanes, concatenated in lane order. This is a collective.
    ///
    /// # Errors
    /// Returns an error if communication fails.
    pub fn concatenate(&mut self, parts: &[Vec<f64>]) -> Result<Vec<f64>> {
        self.exchange.concatenate(&parts.concat())
    }

    /// Adds every lane's entries of the local `vectors` to those of the features' owners. The other entries
    /// keep their values. This is a collective.
    ///
    /// # Errors
    /// Returns an error if communication fails.
    pub fn reduce<const N: usize>(&mut self, vectors: &mut [Vec<[f64; N]>]) -> Result<()> {
        let (shards, first_lane) = (self.shards, self.exchange.hosted().start);
        let inbox = self.exchange.all_to_all(&mut |lane, owner, out: &mut Vec<f64>| {
            if owner != first_lane + lane {
                let values = vectors[lane][shards[lane].training.requested[owner].clone()].as_flattened();
                // Statistics that only a few features have are mostly trailing zeros.
                let length = values.iter().rposition(|value| *value != 0.0).map_or(0, |last| last / N + 1);
                out.extend_from_slice(&values[..length * N]);
            }
        })?;
        for (lane, (vector, shard)) in vectors.iter_mut().zip(shards).enumerate() {
            for (reader, served) in shard.training.served.iter().enumerate() {
                let (values, _) = inbox.get::<f64>(lane, reader, 0..=served.len() * N)?.as_chunks::<N>();
                for (index, values) in served.iter().zip(values) {
                    vector[*index as usize].iter_mut().zip(values).for_each(|(sum, value)| *sum += value);
                }
            }
        }
        Ok(())
    }

    /// Copies the owners' entries of the local `vectors` to the other lanes that use those features. This is a
    /// collective.
    ///
    /// # Errors
    /// Returns an error if communication fails.
    pub fn distribute(&mut self, vectors: &mut [Vec<f32>]) -> Result<()> {
        let routes: Vec<&Routes> = self.shards.iter().map(|shard| &shard.training).collect();
        let inbox = self.send_owned(&routes, vectors)?;
        let first_lane = self.exchange.hosted().start;
        for (lane, (vector, routes)) in vectors.iter_mut().zip(routes).enumerate() {
            for (owner, range) in
                routes.requested.iter().enumerate().filter(|(owner, _)| *owner != first_lane + lane)
            {
                vector[range.clone()].copy_from_slice(inbox.get(lane, owner, range.len()..=range.len())?);
            }
        }
        Ok(())
    }

    /// Sends each lane the entries of `owned` that it has requested in `routes`.
    fn send_owned<T: Pod>(&mut self, routes: &[&Routes], owned: &[Vec<T>]) -> Result<exchange::Inbox> {
        self.exchange.all_to_all(&mut |lane, reader, out: &mut Vec<T>| {
            out.extend(routes[lane].served[reader].iter().map(|index| owned[lane][*index as usize]));
        })
    }

    /// Writes the weights of the features in this worker's held-out rows to the model's table. `owned` holds
    /// the weights of each lane's own features. This is a collective.
    pub(crate) fn fetch_held_out(&mut self, owned: &[Vec<f32>], params: &mut Params) -> Result<()> {
        let routes: Vec<&Routes> = self.shards.iter().map(|shard| &shard.held_out).collect();
        let inbox = self.send_owned(&routes, owned)?;
        let mut table = params.table_mut::<f32>(0);
        for (lane, routes) in routes.into_iter().enumerate() {
            for (owner, range) in routes.requested.iter().enumerate() {
                let weights = inbox.get::<f32>(lane, owner, range.len()..=range.len())?;
                for (feature, weight) in routes.features[range.clone()].iter().zip(weights) {
                    *table.at_mut(*feature as usize, 0) = *weight;
                }
            }
        }
        Ok(())
    }

    /// Writes the weights of all features to the model's table on rank 0. `owned` holds the weights of each
    /// lane's own features. This is a collective.
    pub(crate) fn gather(&mut self, owned: &[Vec<f32>], params: &mut Params) -> Result<()> {
        let lanes = self.shards.iter().zip(owned);
        let pairs = lanes.flat_map(|(shard, weights)| shard.training.features.iter().zip(weights));
        let pairs: Vec<[u32; 2]> = pairs.map(|(feature, weight)| [*feature, weight.to_bits()]).collect();
        let mut table = params.table_mut::<f32>(0);
        for message in self.exchange.gather(&pairs)? {
            for [feature, bits] in message.numbers::<[u32; 2]>(0, message.body.len() / 8)? {
                if *feature as usize >= table.rows() {
                    return Err(message.bad(format!("a weight for the unknown feature {feature}")).into());
                }
                *table.at_mut(*feature as usize, 0) = f32::from_bits(*bits);
            }
        }
        Ok(())
    }
}
