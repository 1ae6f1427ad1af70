//! Training on [sharded items](dunlin::sharding), for large catalogs.
//!
//! A lane holds only the items of its users. It solves for an item that no other block has as it does for a user, with all
//! steps in the CPU cache. For each step of any other item, the owner receives the lanes' partial sums and returns the new
//! direction. The users stay in the model's table, and items without training data are zero.

mod layout;

use super::rows::{CHUNK_LEN, CountLists, PaddedRows};
use super::solve::{ItemStep, PartialSums, SolveRows, SumKind};
use super::{ITEMS, Implicit, USERS, diverged};
use dunlin::sharding::{ShardGroup, Sharded, first_states};
use dunlin::table::vec_to_fill;
use dunlin::{Block, Params, Result, Sums};
use dunlin_math::reduce::add_squares;
use dunlin_math::{isa, simd};
use layout::Layout;
use serde::{Deserialize, Serialize};
use std::sync::OnceLock;

#[derive(Clone, Debug)]
pub(super) struct ShardedImplicit {
    pub(super) model: Implicit,
    /// The conjugate-gradient steps per epoch, which `--clocks-per-epoch` may override.
    pub(super) steps: OnceLock<usize>,
}

/// The state of a block. Only a lane's first block has any.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct State {
    /// The factors of the items that the lane owns, between two epochs. They start in the model's table.
    owned_factors: Option<Vec<f32>>,
    #[serde(skip)]
    lane: Option<Lane>,
}

/// A lane's working state.
struct Lane {
    layout: Layout,
    items: PaddedRows,
    /// The Gram matrix of all lanes' items.
    item_gram: PaddedRows,
    /// The lane's terms of the objective in the current evaluation.
    objective: Sums,
}

/// The vectors of the conjugate-gradient method for a lane's shared items. They exist only during an epoch, so that the copies
/// for evaluations and checkpoints can use their memory.
struct StepVectors {
    sums: PaddedRows,
    direction: PaddedRows,
    /// Only the items that the lane owns have a residual.
    residual: PaddedRows,
}

impl Sharded for ShardedImplicit {
    type State = State;
    type Weight = f32;

    const WEIGHT_TABLE: usize = ITEMS;
    const EVALUATES_ALL_WEIGHTS: bool = true;

    fn begin(&self, _: &Block) -> State {
        State::default()
    }

    fn initialize(
        &self,
        group: &mut ShardGroup,
        states: Vec<Vec<&mut State>>,
        params: &mut Params,
    ) -> Result<()> {
        let mut first = first_states(states);
        let (rank, layouts) = (self.model.config.rank, Layout::of_lanes(group, self.model.items)?);
        let table = params.table(ITEMS);
        for (index, (state, layout)) in first.iter_mut().zip(layouts).enumerate() {
            let initial = group.features(index).iter().map(|item| table.row(*item as usize));
            state.lane = Some(match &state.owned_factors {
                Some(restored) => Lane::new(layout, restored.chunks_exact(rank), rank),
                None => Lane::new(layout, initial, rank),
            });
            state.store_owned_factors();
        }
        params.table_mut::<f32>(ITEMS).flat_mut().fill(0.0);
        self.model.store_penalty(params);
        self.publish_items(group, &mut lanes_of(&mut first))
    }

    fn pass(&self, group: &mut ShardGroup, states: Vec<Vec<&mut State>>, params: &mut Params) -> Result<()> {
        let mut first = first_states(states);
        first.iter_mut().for_each(|state| state.owned_factors = None);
        let mut lanes = lanes_of(&mut first);
        let user_gram = self.solve_users(group, &lanes, params)?;
        for (index, lane) in lanes.iter_mut().enumerate().filter(|(_, lane)| lane.layout.private_count > 0) {
            self.solve_private_items(group, index, lane, &user_gram, params)?;
        }
        self.solve_shared_items(group, &mut lanes, &user_gram, params)?;
        self.publish_items(group, &mut lanes)?;
        first.into_iter().for_each(State::store_owned_factors);
        Ok(())
    }

    fn prepare_measure(&self, group: &ShardGroup, first: &mut [&mut State], params: &Params) -> Result<()> {
        for (index, lane) in lanes_of(first).into_iter().enumerate() {
            lane.objective = self.objective(group, index, lane, params)?;
        }
        Ok(())
    }

    fn measure(&self, _: &Block, state: &State, _: bool, sums: &mut Sums) {
        state.lane.iter().for_each(|lane| sums.merge(&lane.objective));
    }

    /// Assumes that all items are shared.
    fn feature_bytes(&self, used: usize, owned: usize) -> usize {
        let row_bytes = size_of::<f32>() * self.model.config.rank.next_multiple_of(CHUNK_LEN);
        // Owned items also have a residual, and a copy whose memory the allocator may keep. The others are in two messages.
        let rows = 3 * used + 2 * owned + 2 * (used - owned);
        let indices = 3 * used + self.model.items;
        rows * row_bytes + CountLists::BYTES_PER_ROW * used + size_of::<u32>() * indices
    }

    /// Every item is used, because the items are those of the training data.
    fn min_feature_bytes(&self) -> usize {
        self.feature_bytes(self.model.items, self.model.items)
    }

    fn weights(&self, first: &State, owned: &mut [f32]) {
        first.owned_factors.iter().for_each(|factors| owned.copy_from_slice(factors));
    }
}

impl State {
    fn store_owned_factors(&mut self) {
        let Some(Lane { layout, items, .. }) = &self.lane else { return };
        let mut factors = vec_to_fill(layout.owned_rows.len() * items.rank);
        layout.owned_rows.iter().for_each(|row| factors.extend_from_slice(items.unpadded_row(*row as usize)));
        self.owned_factors = Some(factors);
    }
}

fn lanes_of<'a>(first: &'a mut [&mut State]) -> Vec<&'a mut Lane> {
    first.iter_mut().filter_map(|state| state.lane.as_mut()).collect()
}

impl Lane {
    /// Creates a state that has only the `owned_factors` of the lane's own items.
    fn new<'a>(layout: Layout, owned_factors: impl Iterator<Item = &'a [f32]>, rank: usize) -> Lane {
        let mut items = PaddedRows::new(layout.used_count, rank);
        for (row, factors) in layout.owned_rows.iter().zip(owned_factors) {
            items.set_row(*row as usize, factors);
        }
        Lane { layout, items, item_gram: PaddedRows::new(rank, rank), objective: Sums::default() }
    }
}

impl StepVectors {
    fn new(Lane { layout, items, .. }: &Lane) -> StepVectors {
        let shared_among = |count: usize| PaddedRows::new(count - layout.private_count, items.rank);
        let [sums, direction, residual] =
            [layout.used_count, layout.used_count, layout.owned_rows.len()].map(shared_among);
        StepVectors { sums, direction, residual }
    }
}

impl ShardedImplicit {
    fn steps(&self) -> usize {
        self.steps.get().copied().unwrap_or(self.model.cg_steps)
    }

    /// Updates the users, and returns their Gram matrix.
    fn solve_users(
        &self,
        group: &mut ShardGroup,
        lanes: &[&mut Lane],
        params: &mut Params,
    ) -> Result<PaddedRows> {
        let (model, mut grams) = (&self.model, Vec::new());
        for (index, Lane { layout, items, item_gram, .. }) in lanes.iter().map(|lane| &**lane).enumerate() {
            let (settings, mut gram) =
                ((model.user_penalty(params), self.steps()), vec![0.0; items.rank.pow(2)]);
            group.for_each_block(index, &mut |index, rows| {
                let lists = layout.lists(model, USERS, index, rows.block());
                let users = model.solve_users(rows.block(), &lists, (items, item_gram), settings, params);
                gram.iter_mut().zip(users.gram().values()).for_each(|(sum, value)| *sum += f64::from(value));
            })?;
            grams.push(gram);
        }
        self.sum_grams(group, &grams)
    }

    /// Updates the private items of the hosted lane at `index`, which has one block.
    fn solve_private_items(
        &self,
        group: &ShardGroup,
        index: usize,
        Lane { layout, items, .. }: &mut Lane,
        gram: &PaddedRows,
        params: &Params,
    ) -> Result<()> {
        let (count, penalty, steps) = (layout.private_count, self.model.item_penalty(params), self.steps());
        group.for_each_block(index, &mut |index, rows| {
            let lists = &layout.lists(&self.model, ITEMS, index, rows.block());
            let fixed = &self.model.users_of(rows.block(), params);
            simd::run(isa::level(), SolveRows { lists, unknowns: items, count, fixed, gram, penalty, steps });
        })
    }

    /// Computes the residuals of the shared items, and takes the conjugate-gradient steps on their owners.
    fn solve_shared_items(
        &self,
        group: &mut ShardGroup,
        lanes: &mut [&mut Lane],
        gram: &PaddedRows,
        params: &Params,
    ) -> Result<()> {
        let mut vectors: Vec<StepVectors> = lanes.iter().map(|lane| StepVectors::new(lane)).collect();
        for step in 0..=self.steps() {
            let kind = if step == 0 { SumKind::Residual } else { SumKind::Product };
            for (index, vectors) in
                vectors.iter_mut().enumerate().filter(|(_, vectors)| vectors.sums.count() > 0)
            {
                self.compute_item_sums(group, index, (lanes[index], vectors), kind, params)?;
            }
            let mut sums = Vec::from_iter(vectors.iter_mut().map(|vectors| vectors.sums.rows_from_mut(0)));
            group
                .restricted_to(lanes.iter().map(|lane| &lane.layout.shared))
                .reduce(&mut sums, gram.chunks)?;
            for (lane, StepVectors { sums, direction, residual }) in lanes.iter_mut().zip(&mut vectors) {
                let (is_first_clock, penalty) = (step == 0, self.model.item_penalty(params));
                let x = lane.items.rows_from_mut(lane.layout.private_count);
                simd::run(
                    isa::level(),
                    ItemStep { is_first_clock, gram, penalty, x, residual, direction, sums },
                );
            }
            if step < self.steps() {
                let mut directions =
                    Vec::from_iter(vectors.iter_mut().map(|vectors| vectors.direction.rows_from_mut(0)));
                let subsets = lanes.iter().map(|lane| &lane.layout.shared);
                group.restricted_to(subsets).distribute(&mut directions, gram.chunks)?;
            }
        }
        Ok(())
    }

    /// Computes a lane's terms of the shared items' residuals or matrix-vector products, as `kind` selects.
    fn compute_item_sums(
        &self,
        group: &ShardGroup,
        index: usize,
        (Lane { layout, items, .. }, StepVectors { sums, direction, .. }): (&Lane, &mut StepVectors),
        kind: SumKind,
        params: &Params,
    ) -> Result<()> {
        let (first, penalty) = (layout.private_count, self.model.item_penalty(params));
        let unknowns =
            if kind == SumKind::Residual { items.rows_from(first) } else { direction.rows_from(0) };
        sums.rows_from_mut(0).fill([0.0; CHUNK_LEN]);
        group.for_each_block(index, &mut |index, rows| {
            let lists = &layout.lists(&self.model, ITEMS, index, rows.block());
            let fixed = &self.model.users_of(rows.block(), params);
            let out = |item: usize, terms: &[f32]| {
                let row = sums.row_mut(item).as_flattened_mut();
                row.iter_mut().zip(terms).for_each(|(sum, term)| *sum += term);
            };
            simd::run(isa::level(), PartialSums { lists, first, unknowns, fixed, kind, penalty, out });
        })
    }

    /// Gives every lane the current factors of its items, and the Gram matrix of all items.
    fn publish_items(&self, group: &mut ShardGroup, lanes: &mut [&mut Lane]) -> Result<()> {
        let owned_gram = |lane: &&mut Lane| lane.items.gram_of_first(lane.layout.owned_rows.len());
        let grams = lanes.iter().map(|lane| owned_gram(lane).values().map(f64::from).collect());
        let item_gram = self.sum_grams(group, &Vec::from_iter(grams))?;
        let (mut subsets, mut shared_items) = (Vec::new(), Vec::new());
        for lane in lanes.iter_mut() {
            lane.item_gram = item_gram.clone();
            subsets.push(&lane.layout.shared);
            shared_items.push(lane.items.rows_from_mut(lane.layout.private_count));
        }
        group.restricted_to(subsets.into_iter()).distribute(&mut shared_items, item_gram.chunks)
    }

    /// Returns the sum of the Gram matrices of all lanes.
    fn sum_grams(&self, group: &mut ShardGroup, grams: &[Vec<f64>]) -> Result<PaddedRows> {
        let sum: Vec<f32> = group.sum(grams)?.into_iter().map(|value| value as f32).collect();
        let gram = PaddedRows::from_rows(sum.chunks_exact(self.model.config.rank), self.model.config.rank);
        if gram.is_finite() { Ok(gram) } else { Err(diverged()) }
    }

    /// Returns the terms of the objective for a lane's users and for the items that it owns.
    fn objective(&self, group: &ShardGroup, index: usize, lane: &Lane, params: &Params) -> Result<Sums> {
        let (Lane { layout, items, item_gram, .. }, mut sums) = (lane, Sums::default());
        group.for_each_block(index, &mut |index, rows| {
            let lists = layout.lists(&self.model, USERS, index, rows.block());
            self.model.add_user_terms(rows.block(), &lists, (items, item_gram), params, &mut sums);
        })?;
        let owned = &items.rows_from(0)[..layout.owned_rows.len() * items.chunks];
        sums.add("squares", add_squares([0.0; 8], owned.as_flattened()).iter().sum());
        Ok(sums)
    }
}
