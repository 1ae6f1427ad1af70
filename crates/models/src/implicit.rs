//! Recommendation from implicit feedback by weighted alternating least squares (Hu, Koren and Volinsky 2008).
//!
//! Let c_ui count the interactions of user u with item i. A pair with c_ui > 0 has preference 1 and
//! confidence 1 + α c_ui. All other pairs have preference 0 and confidence 1. Counts of the same pair are
//! summed, so a returned product (−1) cancels its purchase, and a total of 0 or less means no interaction.
//! The user factors p_u and the item factors q_i minimize
//!
//! ```text
//! Σ_{u,i} (1 + α c_ui) ([c_ui > 0] − p_u · q_i)² + λ (Σ |p_u|² + Σ |q_i|²)
//! ```
//!
//! The automatic penalty can be larger for popular items; see `implicit/penalty.rs`.
//!
//! With `weighted_penalty`, each squared norm is multiplied by the number of pairs of its user or item, as in Spark MLlib.
//! Training then also starts as it does there, from random users, so the first epoch updates only the items. On very
//! sparse data, random items need about three times as many epochs under this penalty.
//!
//! Each epoch updates the users with the items fixed, and then the items. A few conjugate-gradient steps
//! solve the linear system of each user or item, starting from its previous factors (Takács, Pilászy and Tikk
//! 2011). The Gram matrix of the fixed factors, G = Σ q qᵀ, accounts for the unobserved pairs and is shared
//! by all systems. Only observed pairs are therefore visited, and a step costs
//!
//! ```text
//! O(counts · rank + (users + items) · rank²)
//! ```
//!
//! Each lane holds its users' counts in one block and solves for those users locally. An item's system has
//! terms in every lane. The first clock of an epoch therefore updates the users and computes the items'
//! residuals, and each further clock is one conjugate-gradient step: the lanes sum their matrix-vector
//! products, and [`Algorithm::end_clock`] applies the step.
//!
//! For large catalogs, `implicit/sharded.rs` takes the same steps, but divides the items among the lanes.

mod details;
mod penalty;
mod rows;
mod settings;
mod sharded;
mod solve;
#[cfg(test)]
mod tests;

use crate::exports::factors_tsv;
use crate::mf::ratings;
use crate::ranking;
use crate::sparse_sharding;
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::warm_start::{RowInitializer, WarmStart};
use dunlin::algorithm::{Baseline, Build, LaneBlocks, Measured, Plan, Survey, TableAccess, TrainingContext};
use dunlin::data::{Kind, Names};
use dunlin::sharding::DynSharded;
use dunlin::table::Type;
use dunlin::{Algorithm, Axis, Block, Error, Init, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::{isa, simd};
use penalty::AutoPenalty;
pub(crate) use penalty::Penalty;
use rows::{CountLists, PaddedRows};
use serde::{Deserialize, Serialize};
pub use settings::Config;
use settings::Density;
pub(crate) use settings::Options;
use sharded::ShardedImplicit;
use solve::{ItemStep, PartialSums, SolveRows, SumKind, WeightedLoss};
use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model_with::<Implicit, Options>();

const USERS: usize = 0;
const ITEMS: usize = 1;
/// Each item's partial sums, accumulated over lanes.
const ITEM_SUMS: usize = 2;
/// The residual of each item's linear system.
const ITEM_RESIDUAL: usize = 3;
/// Each item's search direction.
const ITEM_DIRECTION: usize = 4;
/// The Gram matrix of the user factors, Σ p pᵀ.
const USER_GRAM: usize = 5;
/// The number of distinct pairs, if λ depends on it. It is saved because new users are solved with the same
/// λ.
const PAIR_COUNT: usize = 6;
/// The automatic λ and κ, if they depend on the users of each item; see `implicit/penalty.rs`.
const PENALTY: usize = 7;

/// The number of items that are updated together. The copies of their rows stay in the CPU cache.
const UPDATED_ITEMS: usize = 128;
/// √3, the bound at which uniform values have a mean square of 1.
const UNIT_NORM_SCALE: f64 = 1.732;

/// Weighted alternating least squares. See the module documentation.
#[derive(Clone, Debug)]
pub struct Implicit {
    config: Config,
    users: usize,
    items: usize,
    shape: Shape,
    /// The number of conjugate-gradient steps per epoch, and whether the user has set it. Otherwise,
    /// `--clocks-per-epoch` may override it.
    cg_steps: usize,
    has_explicit_steps: bool,
    /// What λ depends on, or [`Density::Lines`] if it is explicit.
    density: Density,
    /// The result of the survey, which the run copies to the tables [`PAIR_COUNT`] and [`PENALTY`].
    surveyed: OnceLock<AutoPenalty>,
    /// See [`Options::weighted_penalty`].
    is_penalty_weighted: bool,
    /// Whether the run ends before the users have their first update.
    keeps_random_users: bool,
    /// Whether the pairs are in memory, so that their [`BlockCounts`] may be too.
    is_in_memory: bool,
    /// The solver that trains instead of `step` and `end_clock`, if the items are sharded.
    sharded: Option<Box<ShardedImplicit>>,
}

/// A block's counts, indexed by user (relative to the block's first user) and by item. They are rebuilt after
/// a resume or a lane migration, and for each use if the data is on disk.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BlockCounts {
    #[serde(skip)]
    lists: [OnceLock<CountLists>; 2],
}

impl Implicit {
    fn plan(&self) -> Plan {
        let rank = self.config.rank;
        let uniform = |scale: f64| Init::Uniform { scale: scale / (rank as f64).sqrt() };
        let (user_init, item_init) = match self.is_penalty_weighted {
            true => (uniform(UNIT_NORM_SCALE), Init::Zero),
            false => (uniform(0.1), uniform(0.1)),
        };
        // The sharded solver has its own working memory.
        let working_rows = if self.sharded.is_some() { 1 } else { self.items };
        let mut tables = vec![
            TableSpec::new("users", self.users, rank).axis(Axis::Example).init(user_init),
            TableSpec::new("items", self.items, rank).init(item_init),
            TableSpec::new("item_sums", working_rows, rank).working(),
            TableSpec::new("item_rest", working_rows, rank).working(),
            TableSpec::new("item_along", working_rows, rank).working(),
            TableSpec::new("user_gram", rank, rank).axis(Axis::Whole).working(),
        ];
        let one_row = |name, width| TableSpec::new(name, 1, width).axis(Axis::Whole).element(Type::F64);
        tables.extend((self.density != Density::Lines).then(|| one_row("pairs", 1)));
        tables.extend((self.density == Density::PerItem).then(|| one_row("penalty", 2)));
        Plan { in_parts: true, ..Plan::new(tables) }
    }

    /// Returns the weights of the L2 penalty on a user.
    pub(crate) fn user_penalty(&self, params: &Params) -> Penalty {
        let lambda = match self.config.regularisation {
            0.0 => self.auto_penalty(params).lambda as f32,
            explicit => explicit as f32,
        };
        match self.is_penalty_weighted {
            true => Penalty { per_row: 0.0, per_pair: lambda },
            false => Penalty { per_row: lambda, per_pair: 0.0 },
        }
    }

    fn item_penalty(&self, params: &Params) -> Penalty {
        let Penalty { per_row, per_pair } = self.user_penalty(params);
        Penalty { per_row, per_pair: per_pair + self.auto_penalty(params).kappa as f32 }
    }

    fn auto_penalty(&self, params: &Params) -> AutoPenalty {
        let row = |table| params.table::<f64>(table).row(0);
        match self.density {
            Density::Lines => self.uniform_penalty(self.shape.entries as f64),
            Density::Pairs => self.uniform_penalty(row(PAIR_COUNT)[0]),
            Density::PerItem => {
                AutoPenalty { pairs: row(PAIR_COUNT)[0], lambda: row(PENALTY)[0], kappa: row(PENALTY)[1] }
            }
        }
    }

    fn uniform_penalty(&self, pairs: f64) -> AutoPenalty {
        AutoPenalty::uniform(pairs, &self.shape, self.config.alpha)
    }

    /// Writes the tables that [`Implicit::auto_penalty`] reads. A library's own training loop may skip the survey.
    fn store_penalty(&self, params: &mut Params) {
        let AutoPenalty { pairs, lambda, kappa } =
            self.surveyed.get().copied().unwrap_or_else(|| self.uniform_penalty(self.shape.entries as f64));
        if self.density != Density::Lines {
            params.table_mut::<f64>(PAIR_COUNT).row_mut(0)[0] = pairs;
        }
        if self.density == Density::PerItem {
            params.table_mut::<f64>(PENALTY).row_mut(0).copy_from_slice(&[lambda, kappa]);
        }
    }

    fn survey_penalty(&self, data: &mut Survey) -> Result<AutoPenalty> {
        let add = |counts: &mut Vec<u32>, block: &Block| {
            // `begin` reports an invalid block.
            if self.check_block(block).is_ok() {
                let cache = BlockCounts::default();
                self.count_lists(USERS, block, &cache)
                    .ids()
                    .iter()
                    .for_each(|item| counts[*item as usize] += 1);
            }
        };
        let merge = |counts: &mut Vec<u32>, others: Vec<u32>| {
            counts.iter_mut().zip(others).for_each(|(count, other)| *count = count.saturating_add(other));
        };
        let users_per_item = data.all_reduce(vec![0; self.items], add, merge)?;
        Ok(AutoPenalty::new(&users_per_item, &self.shape, self.config.alpha))
    }

    fn check_block(&self, block: &Block) -> Result<()> {
        let Some(ratings) = ratings(block) else {
            return Err(Error::Data(format!("implicit: block {} contains no pairs", block.id)));
        };
        let rows = block.first_row..block.end_row.min(self.users);
        let is_known = ratings.users.iter().all(|user| rows.contains(&(*user as usize)))
            && ratings.items.iter().all(|item| (*item as usize) < self.items);
        if !is_known || [ratings.users.len(), ratings.items.len()] != [ratings.ratings.len(); 2] {
            return Err(Error::Data(format!(
                "implicit: block {}: a user or item ID is missing or out of range ({} users, {} items)",
                block.id, self.users, self.items
            )));
        }
        Ok(())
    }

    /// Returns the conjugate-gradient steps of an epoch with this number of `clocks`.
    fn steps_in(&self, clocks: usize) -> Result<usize> {
        let required = 1 + self.cg_steps;
        if clocks < 2 || self.has_explicit_steps && clocks != required {
            return Err(Error::Usage(format!(
                "implicit: requires {required} clocks per epoch; omit --clocks-per-epoch"
            )));
        }
        Ok(clocks - 1)
    }

    /// Returns the padded copy of a table with one row per item, which all blocks share.
    fn item_rows(&self, params: &Params, table: usize) -> Arc<PaddedRows> {
        struct ItemRows(Arc<PaddedRows>);
        let copy = || PaddedRows::from_table(params.table(table), 0..self.items, self.config.rank);
        params.derived(table, || ItemRows(Arc::new(copy()))).0.clone()
    }

    /// Returns the Gram matrix of the item factors.
    fn item_gram<'a>(&self, params: &'a Params) -> &'a PaddedRows {
        struct Gram(PaddedRows);
        &params.derived(ITEMS, || Gram(self.item_rows(params, ITEMS).gram())).0
    }

    /// Returns the counts of a block by the rows of `table`, which is [`USERS`] or [`ITEMS`].
    fn count_lists<'a>(&self, table: usize, block: &Block, cache: &'a BlockCounts) -> Cow<'a, CountLists> {
        self.renumbered_lists(table, block, cache, self.items, |item| item)
    }

    /// Works like [`Implicit::count_lists`], and replaces each item by its `index` among `items` items.
    fn renumbered_lists<'a>(
        &self,
        table: usize,
        block: &Block,
        cache: &'a BlockCounts,
        items: usize,
        index: impl Fn(u32) -> u32 + Copy,
    ) -> Cow<'a, CountLists> {
        let (first, alpha) = (block.first_row as u32, self.config.alpha as f32);
        let build = || {
            let Some(ratings) = ratings(block) else { return CountLists::default() };
            let counts = ratings.users.iter().zip(&ratings.items).zip(&ratings.ratings);
            let counts = counts.map(|((user, item), count)| (*user - first, index(*item), *count));
            match table {
                USERS => CountLists::new(block.rows(), counts, alpha),
                _ => CountLists::new(items, counts.map(|(user, item, count)| (item, user, count)), alpha),
            }
        };
        if self.is_in_memory {
            Cow::Borrowed(cache.lists[table].get_or_init(build))
        } else {
            Cow::Owned(build())
        }
    }

    fn users_of(&self, block: &Block, params: &Params) -> PaddedRows {
        PaddedRows::from_table(params.table(USERS), block.first_row..block.end_row, self.config.rank)
    }

    /// Updates the users of `block`, given the `items` and their Gram matrix, and returns their new factors.
    fn solve_users(
        &self,
        block: &Block,
        lists: &CountLists,
        (items, gram): (&PaddedRows, &PaddedRows),
        (penalty, steps): (Penalty, usize),
        params: &mut Params,
    ) -> PaddedRows {
        let mut users = self.users_of(block, params);
        if self.is_penalty_weighted && gram.values().all(|value| value == 0.0) {
            return users; // The items have not had their first update.
        }
        simd::run(
            isa::level(),
            SolveRows {
                lists,
                unknowns: &mut users,
                count: block.rows(),
                fixed: items,
                gram,
                penalty,
                steps,
            },
        );
        users.copy_to(params.table_mut(USERS), block.first_row);
        users
    }

    /// Adds the terms of the objective for the users of `block`, given the `items` and their Gram matrix.
    fn add_user_terms(
        &self,
        block: &Block,
        lists: &CountLists,
        (items, gram): (&PaddedRows, &PaddedRows),
        params: &Params,
        sums: &mut Sums,
    ) {
        let users = &self.users_of(block, params);
        let pair_penalties = [self.user_penalty(params).per_pair, self.item_penalty(params).per_pair];
        sums.add(
            "objective",
            simd::run(isa::level(), WeightedLoss { lists, users, items, gram, pair_penalties }),
        );
        sums.add("squares", users.squared_norm());
    }

    /// Adds this lane's terms of each item's residual or matrix-vector product, as `kind` selects, to the
    /// shared sums. They are evaluated at the rows `unknowns`.
    fn add_item_sums(
        &self,
        kind: SumKind,
        lists: &CountLists,
        unknowns: &PaddedRows,
        users: &PaddedRows,
        params: &mut Params,
    ) {
        let penalty = self.item_penalty(params);
        let mut sums = params.table_mut::<f32>(ITEM_SUMS);
        let out = |item: usize, partial_sums: &[f32]| {
            sums.row_mut(item).iter_mut().zip(partial_sums).for_each(|(sum, value)| *sum += value);
        };
        simd::run(
            isa::level(),
            PartialSums {
                lists,
                first: 0,
                unknowns: unknowns.rows_from(0),
                fixed: users,
                kind,
                penalty,
                out,
            },
        );
    }
}

fn diverged() -> Error {
    Error::Diverged("implicit: a factor is not finite; if the counts are very large, lower `alpha`".into())
}

impl Build<Implicit> for Options {
    fn build(
        &self,
        &TrainingContext { shape, at_hand: is_in_memory, epochs, .. }: &TrainingContext,
    ) -> Result<(Implicit, Plan)> {
        self.check()?;
        if shape.kind != Kind::Ratings {
            return Err(Error::Usage(format!(
                "implicit requires user-item pairs, but got {:?} data",
                shape.kind
            )));
        }
        let mut model = Implicit {
            config: self.config.clone(),
            users: shape.rows,
            items: shape.columns,
            shape: shape.clone(),
            cg_steps: self.resolve_cg_steps(shape),
            has_explicit_steps: self.cg_steps > 0,
            is_in_memory,
            density: if self.config.regularisation == 0.0 { self.density } else { Density::Lines },
            surveyed: OnceLock::new(),
            is_penalty_weighted: self.weighted_penalty,
            keeps_random_users: self.weighted_penalty && epochs == 1,
            sharded: None,
        };
        if self.shard_features && sparse_sharding::suits(shape) {
            model.sharded = Some(Box::new(ShardedImplicit { model: model.clone(), steps: OnceLock::new() }));
        }
        let plan = model.plan();
        Ok((model, plan))
    }
}

impl Algorithm for Implicit {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    const EXPORTS: &'static [&'static str] = &["users.tsv", "items.tsv"];
    type Config = Config;
    type Local = BlockCounts;

    fn new(config: &Config, context: &TrainingContext) -> Result<(Implicit, Plan)> {
        Options { config: config.clone(), shard_features: false, ..Options::default() }.build(context)
    }

    fn warm_start(&mut self, start: &Arc<WarmStart>, _: &mut Plan) -> Result<Vec<RowInitializer>> {
        self.keeps_random_users = false;
        Ok(vec![start.copy_rows(USERS), start.copy_rows(ITEMS)])
    }

    /// Returns one clock for the users plus one per conjugate-gradient step of the items.
    fn survey(&self, _: usize, _: u64, _: &mut LaneBlocks) -> Result<usize> {
        Ok(1 + self.cg_steps)
    }

    /// Also chooses the penalty, and tells the sharded solver its steps, because it runs a whole epoch in the first clock.
    fn survey_lanes(&self, data: &mut Survey) -> Result<usize> {
        if self.density != Density::Lines {
            let penalty = self.survey_penalty(data)?;
            self.sharded.as_ref().map_or(self, |solver| &solver.model).surveyed.get_or_init(|| penalty);
        }
        if let Some(solver) = &self.sharded {
            let steps = self.steps_in(data.clocks_per_epoch(1 + self.cg_steps))?;
            solver.steps.get_or_init(|| steps);
        }
        Ok(1 + self.cg_steps)
    }

    fn begin(&self, unit: &Unit, params: &mut Params, _: Option<BlockCounts>) -> Result<BlockCounts> {
        self.check_block(unit.block)?;
        // The lanes' changes to a table are summed.
        if unit.block.id == 0 && self.sharded.is_none() {
            self.store_penalty(params);
        }
        Ok(BlockCounts::default())
    }

    /// Updates the users and adds to the items' residuals in the first clock of an epoch, and adds to the
    /// items' matrix-vector products in the other clocks. The sums `residual` and `product` tell `end_clock`
    /// which of the two was done, and `last` marks the last clock of the epoch.
    fn step(&self, unit: &Unit, params: &mut Params, local: &mut BlockCounts, sums: &mut Sums) -> Result<()> {
        let (rank, steps) = (self.config.rank, self.steps_in(unit.visits)?);
        let lists_by = |table| self.count_lists(table, unit.block, local);
        if unit.is_last_visit() {
            sums.add("last", 1.0);
        }
        if unit.visit > 0 {
            let (direction, users) =
                (self.item_rows(params, ITEM_DIRECTION), self.users_of(unit.block, params));
            self.add_item_sums(SumKind::Product, &lists_by(ITEMS), &direction, &users, params);
            sums.add("product", 1.0);
            return Ok(());
        }
        let (items, gram) = (self.item_rows(params, ITEMS), self.item_gram(params).clone());
        let settings = (self.user_penalty(params), steps);
        let users = self.solve_users(unit.block, &lists_by(USERS), (&items, &gram), settings, params);
        let (gram, mut table) = (users.gram(), params.table_mut::<f32>(USER_GRAM));
        for row in 0..rank {
            let gram_row = gram.row(row).as_flattened();
            table.row_mut(row).iter_mut().zip(gram_row).for_each(|(sum, value)| *sum += value);
        }
        self.add_item_sums(SumKind::Residual, &lists_by(ITEMS), &items, &users, params);
        sums.add("residual", 1.0);
        Ok(())
    }

    fn needs_full_pass(&self, _: &Params) -> bool {
        self.sharded.is_none()
    }

    fn sharded(&self) -> Option<&dyn DynSharded> {
        Some(self.sharded.as_deref()?)
    }

    /// Counts the padded item factors and directions, and the offsets for sorting a block by item.
    fn working_bytes(&self, _: usize) -> usize {
        self.items
            * (2 * size_of::<f32>() * self.config.rank.next_multiple_of(rows::CHUNK_LEN)
                + CountLists::BYTES_PER_ROW)
    }

    fn ranking_bytes(&self, users: usize) -> usize {
        let scoring = ranking::working_bytes(users, (self.items, self.config.rank), self.config.k);
        scoring + ranking::NormTiers::BYTES_PER_ITEM * self.items
    }

    fn end_clock_tables(&self) -> &'static [usize] {
        &[ITEMS, ITEM_RESIDUAL, ITEM_DIRECTION]
    }

    /// Advances the items by one conjugate-gradient step, using the sums of all lanes.
    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        let is_first_clock = sums.get("residual") > 0.0;
        if !is_first_clock && sums.get("product") == 0.0 {
            return Ok(()); // Only `begin` has run so far.
        }
        let rank = self.config.rank;
        let gram = PaddedRows::from_table(params.table(USER_GRAM), 0..rank, rank);
        let penalty = self.item_penalty(params);
        for first in (0..self.items).step_by(UPDATED_ITEMS) {
            let items = first..self.items.min(first + UPDATED_ITEMS);
            let read = |table: usize| PaddedRows::from_table(params.table(table), items.clone(), rank);
            let [mut x, mut item_sums, mut residual, mut direction] =
                [ITEMS, ITEM_SUMS, ITEM_RESIDUAL, ITEM_DIRECTION].map(read);
            simd::run(
                isa::level(),
                ItemStep {
                    is_first_clock,
                    gram: &gram,
                    penalty,
                    x: x.rows_from_mut(0),
                    residual: &mut residual,
                    direction: &mut direction,
                    sums: &mut item_sums,
                },
            );
            if !x.is_finite() {
                return Err(diverged());
            }
            x.copy_to(params.table_mut(ITEMS), first);
            residual.copy_to(params.table_mut(ITEM_RESIDUAL), first);
            direction.copy_to(params.table_mut(ITEM_DIRECTION), first);
        }
        params.table_mut::<f32>(ITEM_SUMS).flat_mut().fill(0.0);
        if sums.get("last") > 0.0 {
            params.table_mut::<f32>(USER_GRAM).flat_mut().fill(0.0);
        }
        Ok(())
    }

    /// Computes the terms of the objective on training data, or ranking metrics on test data.
    fn measure(&self, unit: &Unit, params: &Params, local: Option<&BlockCounts>, sums: &mut Sums) {
        let Some(ratings) = ratings(unit.block) else { return };
        let Some(local) = local else {
            let (users, items) = (params.table::<f32>(USERS), params.table::<f32>(ITEMS));
            let row = |user: u32| users.row(user as usize);
            return ranking::add_ranking_metrics((ratings, unit.beside), &row, &items, self.config.k, sums);
        };
        let (lists, items) = (self.count_lists(USERS, unit.block, local), self.item_rows(params, ITEMS));
        self.add_user_terms(unit.block, &lists, (&items, self.item_gram(params)), params, sums);
        if unit.counts_rows {
            sums.add("squares", items.squared_norm());
        }
    }

    /// Allows a sample, because each test user is scored against all items.
    fn test_sample_size(&self) -> Option<usize> {
        Some(1000)
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        let objective =
            train.get("objective") + f64::from(self.user_penalty(params).per_row) * train.get("squares");
        let mut metrics = vec![("train_objective", objective / self.users.max(1) as f64)];
        let names = ["test_precision", "test_recall", "test_ndcg", "test_map"];
        metrics.extend(
            test.and_then(ranking::mean_metrics).into_iter().flat_map(|means| names.into_iter().zip(means)),
        );
        metrics.into()
    }

    fn baseline(&self, _: &Params, users_per_item: &[u32]) -> Option<Baseline> {
        ranking::popularity_baseline(users_per_item, self.config.k)
    }

    fn settings_warning(&self, params: &Params) -> Option<String> {
        if self.keeps_random_users {
            return Some(
                "with weighted_penalty, the first epoch leaves the users random; train for longer".into(),
            );
        }
        let pairs = Some(self.auto_penalty(params).pairs).filter(|pairs| *pairs > 0.0)?;
        let mean_count = self.shape.mean_target * self.shape.entries as f64 / pairs;
        let cg_steps = self.config.cg_steps_warning(mean_count, self.cg_steps);
        self.config.confidence_warning(mean_count).or(cg_steps.filter(|_| !self.has_explicit_steps))
    }

    /// Predicts the score of each (user, item) pair, or 0 if either was not seen in training.
    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        let Some(ratings) = ratings(block) else {
            return Err(Error::Usage(
                "implicit predicts scores of user-item pairs, but the file contains another kind of data"
                    .into(),
            ));
        };
        let (users, items) = (params.table::<f32>(USERS), params.table::<f32>(ITEMS));
        for (index, (user, item)) in ratings.users.iter().zip(&ratings.items).enumerate() {
            let is_known = (*user as usize) < self.users && (*item as usize) < self.items;
            let score = match is_known {
                true => {
                    users.row(*user as usize).iter().zip(items.row(*item as usize)).map(|(p, q)| p * q).sum()
                }
                false => 0.0,
            };
            out(index, &[score]);
        }
        Ok(())
    }

    fn table_access(&self) -> TableAccess {
        TableAccess::RatedRows
    }

    /// Writes `users.tsv` and `items.tsv` with the original ID and the factors.
    fn readable(&self, _: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        let rank = self.config.rank;
        for (index, file) in [(USERS, "users.tsv"), (ITEMS, "items.tsv")] {
            let (table, name) =
                (params.table(index), |row| if index == USERS { names.row(row) } else { names.column(row) });
            if table.rows() > 0 {
                out(file, factors_tsv(table, ("id", rank), &name, std::slice::from_ref(&(0..rank))));
            }
        }
    }
}

// The names of earlier releases.
#[doc(hidden)]
pub use self::BlockCounts as Sides;
