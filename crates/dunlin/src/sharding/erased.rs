//! Type erasure for the state of sharded solvers, so that several models can share a solver.

use super::{ShardGroup, Sharded, first_states};
use crate::data::Block;
use crate::util::state_encoding::write_state;
use crate::{Params, Result, Sums};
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

/// The state of each block, by hosted lane.
pub type LaneStates<'a> = Vec<Vec<&'a mut ShardedState>>;

/// The features whose weights are needed in the model's weight table.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub enum WeightRows {
    /// No features.
    None,
    /// On each worker, the features of its held-out rows.
    HeldOut,
    /// All features, on rank 0.
    AllOnRank0,
    /// All features, on all workers.
    All,
}

/// The object-safe version of [`Sharded`], which every such solver implements.
pub trait DynSharded {
    /// Calls [`Sharded::begin`].
    fn begin(&self, block: &Block) -> ShardedState;
    /// Calls [`Sharded::initialize`].
    ///
    /// # Errors
    /// Returns its errors.
    fn initialize(&self, group: &mut ShardGroup, states: LaneStates, params: &mut Params) -> Result<()>;
    /// Calls [`Sharded::pass`].
    ///
    /// # Errors
    /// Returns its errors.
    fn pass(&self, group: &mut ShardGroup, states: LaneStates, params: &mut Params) -> Result<()>;
    /// Calls [`Sharded::prepare_measure`].
    ///
    /// # Errors
    /// Returns its errors.
    fn prepare_measure(&self, group: &ShardGroup, states: LaneStates, params: &Params) -> Result<()>;
    /// Returns the rows that an evaluation of held-out data needs.
    fn held_out_rows(&self) -> WeightRows;
    /// Calls [`Sharded::measure`].
    fn measure(&self, labels: &Block, state: &ShardedState, is_first_block: bool, sums: &mut Sums);
    /// Calls [`Sharded::feature_bytes`].
    fn feature_bytes(&self, used: usize, owned: usize) -> usize;
    /// Calls [`Sharded::min_feature_bytes`].
    fn min_feature_bytes(&self) -> usize;
    /// Calls [`Sharded::publish`], and fills `rows` of the weight table from [`Sharded::weights`]. This is a collective.
    ///
    /// # Errors
    /// Returns an error if communication fails.
    fn update_tables(
        &self,
        group: &mut ShardGroup,
        states: LaneStates,
        rows: WeightRows,
        params: &mut Params,
    ) -> Result<()>;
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

    fn initialize(&self, group: &mut ShardGroup, states: LaneStates, params: &mut Params) -> Result<()> {
        Sharded::initialize(self, group, downcast(states), params)
    }

    fn pass(&self, group: &mut ShardGroup, states: LaneStates, params: &mut Params) -> Result<()> {
        Sharded::pass(self, group, downcast(states), params)
    }

    fn prepare_measure(&self, group: &ShardGroup, states: LaneStates, params: &Params) -> Result<()> {
        Sharded::prepare_measure(self, group, &mut first_states(downcast(states)), params)
    }

    fn held_out_rows(&self) -> WeightRows {
        if S::EVALUATES_ALL_WEIGHTS { WeightRows::All } else { WeightRows::HeldOut }
    }

    fn measure(&self, labels: &Block, state: &ShardedState, is_first_block: bool, sums: &mut Sums) {
        Sharded::measure(self, labels, state.get(), is_first_block, sums);
    }

    fn feature_bytes(&self, used: usize, owned: usize) -> usize {
        Sharded::feature_bytes(self, used, owned)
    }

    fn min_feature_bytes(&self) -> usize {
        Sharded::min_feature_bytes(self)
    }

    fn update_tables(
        &self,
        group: &mut ShardGroup,
        states: LaneStates,
        rows: WeightRows,
        params: &mut Params,
    ) -> Result<()> {
        let mut first = first_states(downcast(states));
        self.publish(group, &mut first, params)?;
        if rows == WeightRows::None {
            return Ok(());
        }
        let width = params.replicas[S::WEIGHT_TABLE].spec.width;
        let mut owned: Vec<Vec<S::Weight>> =
            (0..first.len()).map(|lane| bytemuck::zeroed_vec(group.owned(lane) * width)).collect();
        first.iter().zip(&mut owned).for_each(|(state, owned)| self.weights(state, owned));
        let table = params.table_mut(S::WEIGHT_TABLE);
        match rows {
            WeightRows::HeldOut => group.fetch_held_out(&owned, table),
            _ => group.gather(&owned, rows == WeightRows::All, table),
        }
    }

    fn write_state(&self, state: &ShardedState, out: &mut dyn Write) -> Result<()> {
        write_state::<S::State>(Some(state.get()), out)
    }

    fn read_state(&self, bytes: &[u8]) -> Option<ShardedState> {
        Some(ShardedState(Box::new(postcard::from_bytes::<Option<S::State>>(bytes).ok()??)))
    }
}

fn downcast<T: 'static>(states: LaneStates<'_>) -> Vec<Vec<&mut T>> {
    states.into_iter().map(|lane| lane.into_iter().map(ShardedState::get_mut).collect()).collect()
}
