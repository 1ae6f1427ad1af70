//! Type erasure for the state of sharded solvers, so that several models can share a solver.

use super::{ShardGroup, Sharded};
use crate::data::Block;
use crate::util::state_encoding::write_state;
use crate::{Result, Sums};
use std::any::Any;
use std::io::Write;

/// A type-erased [`Sharded::State`].
#[derive(Debug)]
pub struct ShardedState(Box<dyn Any + Send>);

impl ShardedState {
    fn get<T: 'static>(&self) -> &T {
        self.0.downcast_ref().expect("a block's state belongs to the solver of the run")
    }

    fn get_mut<T: 'static>(&mut self) -> &mut T {
        self.0.downcast_mut().expect("a block's state belongs to the solver of the run")
    }
}

/// The object-safe version of [`Sharded`], which every such solver implements.
pub trait DynSharded {
    /// Calls [`Sharded::begin`].
    fn begin(&self, block: &Block) -> ShardedState;
    /// Calls [`Sharded::epoch`].
    ///
    /// # Errors
    /// Returns its errors.
    fn epoch(&self, group: &mut ShardGroup, states: Vec<Vec<&mut ShardedState>>) -> Result<()>;
    /// Calls [`Sharded::measure`].
    fn measure(&self, labels: &Block, state: &ShardedState, is_first_block: bool, sums: &mut Sums);
    /// Calls [`Sharded::feature_bytes`].
    fn feature_bytes(&self, used: usize, owned: usize) -> usize;
    /// Calls [`Sharded::weights`].
    fn weights(&self, first: &ShardedState, owned: &mut [f32], trailing: &mut [f32]);
    /// Serializes a state.
    ///
    /// # Errors
    /// Returns an error if `out` fails.
    fn write_state(&self, state: &ShardedState, out: &mut dyn Write) -> Result<()>;
    /// Deserializes a state. Returns `None` if the bytes are not one.
    fn read_state(&self, bytes: &[u8]) -> Option<ShardedState>;
}

impl<S: Sharded> DynSharded for S {
    fn begin(&self, block: &Block) -> ShardedState {
        ShardedState(Box::new(Sharded::begin(self, block)))
    }

    fn epoch(&self, group: &mut ShardGroup, states: Vec<Vec<&mut ShardedState>>) -> Result<()> {
        let lanes = states.into_iter().map(|lane| lane.into_iter().map(ShardedState::get_mut).collect());
        Sharded::epoch(self, group, lanes.collect())
    }

    fn measure(&self, labels: &Block, state: &ShardedState, is_first_block: bool, sums: &mut Sums) {
        Sharded::measure(self, labels, state.get(), is_first_block, sums);
    }

    fn feature_bytes(&self, used: usize, owned: usize) -> usize {
        Sharded::feature_bytes(self, used, owned)
    }

    fn weights(&self, first: &ShardedState, owned: &mut [f32], trailing: &mut [f32]) {
        Sharded::weights(self, first.get(), owned, trailing);
    }

    fn write_state(&self, state: &ShardedState, out: &mut dyn Write) -> Result<()> {
        write_state::<S::State>(Some(state.get()), out)
    }

    fn read_state(&self, bytes: &[u8]) -> Option<ShardedState> {
        Some(ShardedState(Box::new(postcard::from_bytes::<Option<S::State>>(bytes).ok()??)))
    }
}
