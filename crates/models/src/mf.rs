//! Biased matrix factorization by stochastic gradient descent.
//!
//! User u has the factors p_u and the bias b_u, and item i has the factors q_i and the bias b_i. Each rating
//! r triggers one gradient step on its loss, so the penalty λ applies once per rating. With learning rate η:
//!
//! ```text
//! error:  e = r − (mean + b_u + b_i + p_u · q_i)
//! loss:   ½ e² + ½ λ (b_u² + b_i² + |p_u|² + |q_i|²)
//! step:   p_u ← (1 − η λ) p_u + η e q_i      b_u ← (1 − η λ) b_u + η e      (q_i and b_i likewise)
//! ```
//!
//! These formulas assume ratings from 1 to 5. Other ratings are learned as if divided by a scale s (the
//! `unit` setting): factors use the learning rate η / s, and |p_u|² and |q_i|² are multiplied by s in the
//! penalty. Ratings from 0 to 100 therefore train like ratings from 0 to 5. Tables, predictions and metrics
//! stay in the original units.
//!
//! Each user row belongs to one lane. Item rows are shared, and the lanes' updates are summed. Summed updates
//! diverge if a clock is too long; [`Mf::suggested_clocks`] computes the clocks needed per epoch.
//!
//! On large data, on several lanes that rotate the items, and with stale reads or too few clocks, frequent items get a lower
//! learning rate. So do frequent users if the items are visited in order; see `damping.rs`.
//!
//! A row stores the factors followed by the bias, so that one fetch retrieves both.

pub(crate) mod als;
mod damping;
mod details;
mod dot;
mod item_trend;
mod kernel;
mod predict;
mod settings;
#[cfg(test)]
mod tests;

use crate::exports::factors_tsv;
use crate::radix_sort::sort_indices;
use crate::staleness::concurrent_clocks;
use als::{AlsState, Layout};
use damping::{Damping, FrequentUsers, MAX_GAIN, Multipliers, max_stable_rate_sum, overshoots};
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::warm_start::{Absent, RowInitializer, WarmStart, WarmStartRules};
use dunlin::algorithm::{
    Build, LaneBlocks, Measured, Plan, Settings, StrategyKind, Survey, TableAccess, TrainingContext,
};
use dunlin::data::{Contents, Kind, Names, Ratings};
use dunlin::{Algorithm, Axis, Block, Error, Init, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa::Isa;
use kernel::{Pass, Step};
use predict::{Model, Rows, predict};
pub(crate) use settings::Options;
use settings::outlier_warning;
pub use settings::{Config, Schedule, Solver};
use std::sync::{Arc, OnceLock};

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model_with::<Mf, Options>();

const USERS: usize = 0;
const ITEMS: usize = 1;
/// For `solver=als`: each item's normal-equation sums, followed by its total number of ratings.
const ITEM_SUMS: usize = 2;

/// The maximum combined table size that is assumed to fit in the CPU cache.
const CACHED_BYTES: usize = 4 << 20;
/// The size of a group of user rows that are processed together. The first value, the size of an L1 cache,
/// applies if the tables fit in [`CACHED_BYTES`]. The second, part of an L2 cache, applies otherwise.
const GROUP_BYTES: [usize; 2] = [32 << 10, 256 << 10];

/// The default number of epochs of SGD from a parent. Many more overfit the new ratings, because the parent's
/// ratings no longer balance them.
const WARM_START_EPOCHS: usize = 3;

/// Biased matrix factorization. See the module documentation.
#[derive(Clone, Debug)]
pub struct Mf {
    config: Config,
    isa: Isa,
    users: usize,
    items: usize,
    rating_count: usize,
    mean: f32,
    /// See [`Options::min_first_factor`].
    min_first_factor: Option<f32>,
    range: (f32, f32),
    /// The rating scale s.
    unit: f32,
    outlier_warning: Option<String>,
    lanes: usize,
    /// Whether item rows rotate between lanes.
    rotates: bool,
    /// Whether the ratings are in memory, so that indices of them may be too.
    is_in_memory: bool,
    /// The epoch of the learning rate schedule at which training starts.
    first_epoch: usize,
    damping: Damping,
    /// Whether frequent items are damped even if their updates are stable.
    reduces_noise: bool,
    /// See [`concurrent_clocks`].
    concurrent_clocks: usize,
    staleness_warning: OnceLock<Option<&'static str>>,
    /// The items' learning rate multipliers, if the survey has found that any are needed.
    multipliers: OnceLock<Multipliers>,
    /// The result of the survey, if users are damped.
    frequent_users: OnceLock<FrequentUsers>,
    /// Whether the survey has found that the ratings depend on the items' indices; see `item_trend.rs`.
    has_item_trend: OnceLock<bool>,
}

impl Mf {
    fn plan(&self) -> Plan {
        let mut plan = Plan { keeps_to_its_features: true, ..Plan::new(self.specs().into()) };
        if self.config.solver == Solver::Als {
            let width = self.layout().width();
            plan.tables.push(TableSpec::new("item_sums", self.items, width + 1).working());
            if self.rotates && self.lanes > 1 {
                plan.local_bytes = 4.0 * self.users as f64 * width as f64;
            }
        }
        plan
    }

    /// Returns this model with a different instruction set. Results are bitwise identical.
    pub fn with_isa(self, isa: Isa) -> Mf {
        Mf { isa, ..self }
    }

    /// Returns the maximum number of updates that any item receives per epoch from one lane's `blocks`.
    pub fn max_item_updates<'a>(&self, blocks: impl IntoIterator<Item = &'a Block>) -> usize {
        let mut counts = vec![0; self.items];
        blocks.into_iter().for_each(|block| count_items(block, &mut counts));
        counts.into_iter().max().unwrap_or(0)
    }

    /// Returns the number of clocks per epoch that keeps the summed updates of `lanes` lanes from diverging.
    ///
    /// The condition is lanes · (1 − (1 − rate)^n) ≤ 1.5, where n is the number of updates of the most
    /// frequent item per lane and clock. `max_updates` is the maximum of [`Mf::max_item_updates`] over
    /// all lanes. The result is 1 if any clock length is safe, and `max_updates` (one update per clock) if there
    /// are too many lanes to meet the condition.
    pub fn suggested_clocks(&self, lanes: usize, max_updates: usize) -> usize {
        let max_gain_per_lane = MAX_GAIN / lanes as f64;
        let rate = self.config.rate_at(0).min(1.0);
        if max_gain_per_lane >= 1.0 || max_updates == 0 {
            return 1;
        }
        let updates = (1.0 - max_gain_per_lane).ln() / (1.0 - rate).ln();
        (max_updates as f64 / updates.max(1.0)).ceil() as usize
    }

    /// Returns [`Mf::suggested_clocks`] for the data of a run.
    fn required_clocks(&self, data: &mut Survey) -> Result<usize> {
        let max_counts = data.reduce(
            vec![0; self.items],
            |counts, block| count_items(block, counts),
            |counts, others| {
                counts.iter_mut().zip(others).for_each(|(count, other)| *count = other.max(*count))
            },
        )?;
        Ok(self.suggested_clocks(data.lanes, max_counts.into_iter().max().unwrap_or(0)))
    }

    fn layout(&self) -> Layout {
        Layout::new(self.config.rank, self.config.bias)
    }

    fn specs(&self) -> [TableSpec; 2] {
        // Predictions contain a product of two factors, so factors scale with √unit and biases with the unit.
        let (unit, scale) = (f64::from(self.unit), self.config.scale / (self.config.rank as f64).sqrt());
        let init = match self.config.bias {
            true => Init::UniformAnd { scale: scale * unit.sqrt(), last: scale * unit },
            false => Init::Uniform { scale: scale * unit.sqrt() },
        };
        let width = self.config.rank + usize::from(self.config.bias);
        [
            TableSpec::new("users", self.users, width).axis(Axis::Example).init(init),
            TableSpec::new("items", self.items, width).init(init),
        ]
    }

    /// Returns whether both tables together fit in the CPU cache.
    fn fits_in_cache(&self) -> bool {
        let stride = self.specs()[USERS].stride();
        (self.users + self.items) * stride * size_of::<f32>() <= CACHED_BYTES
    }

    fn model<'a>(&self, params: &'a Params) -> Model<'a> {
        Model {
            users: Rows::new(params.table(USERS), self.users),
            items: Rows::new(params.table(ITEMS), self.items),
            rank: self.config.rank,
            has_bias: self.config.bias,
            mean: self.mean,
        }
    }
}

/// Adds each item's number of ratings to `counts`, ignoring items that are out of range.
fn count_items(block: &Block, counts: &mut [usize]) {
    for item in ratings(block).into_iter().flat_map(|ratings| &ratings.items) {
        if let Some(count) = counts.get_mut(*item as usize) {
            *count += 1;
        }
    }
}

/// Returns the ratings of `block`, or `None` if it holds another kind of data.
pub(crate) fn ratings(block: &Block) -> Option<&Ratings> {
    match &block.contents {
        Contents::Ratings(ratings) => Some(ratings),
        _ => None,
    }
}

impl Settings for Config {
    /// Estimates the work as rank + 1 products per rating. The threshold is about 60,000 ratings at rank 32,
    /// where a pass on two lanes takes as long as its synchronization.
    fn gains_from_workers(&self, shape: Option<&Shape>) -> bool {
        shape.is_none_or(|shape| shape.entries * (self.rank + 1) >= 2_000_000)
    }

    /// Requires the earlier data for ALS, which replaces a row with the solution for the ratings that it is given.
    fn prepare_warm_start(&mut self) -> Result<Option<WarmStartRules>> {
        let rules = |absent| WarmStartRules::new(absent, &["rank", "bias", "center"]);
        Ok(Some(match self.solver {
            Solver::Sgd => rules(Absent::Unchanged).with_epochs(WARM_START_EPOCHS),
            Solver::Als => rules(Absent::Rejected),
        }))
    }
}

impl Settings for Options {
    fn gains_from_workers(&self, shape: Option<&Shape>) -> bool {
        self.config.gains_from_workers(shape)
    }

    fn prepare_warm_start(&mut self) -> Result<Option<WarmStartRules>> {
        self.config.prepare_warm_start()
    }
}

impl Build<Mf> for Options {
    fn build(&self, context: &TrainingContext) -> Result<(Mf, Plan)> {
        let &TrainingContext { shape, strategy, lanes, at_hand: is_in_memory, .. } = context;
        let config = &self.config;
        config.check()?;
        if shape.kind != Kind::Ratings {
            return Err(Error::Usage(format!("mf requires ratings, but got {:?} data", shape.kind)));
        }
        let model = Mf {
            config: config.clone(),
            isa: dunlin_math::isa::level(),
            users: shape.rows,
            items: shape.columns,
            rating_count: shape.samples,
            mean: self.mean(shape),
            min_first_factor: self.min_first_factor(shape),
            range: (shape.min_target, shape.max_target),
            unit: self.unit(shape),
            outlier_warning: outlier_warning(shape),
            lanes,
            rotates: strategy == StrategyKind::Rotation,
            is_in_memory,
            first_epoch: 0,
            reduces_noise: self.damping.applies_to(shape, strategy == StrategyKind::Rotation && lanes > 1),
            damping: self.damping,
            staleness_warning: OnceLock::new(),
            concurrent_clocks: concurrent_clocks(context),
            multipliers: OnceLock::new(),
            frequent_users: OnceLock::new(),
            has_item_trend: OnceLock::new(),
        };
        let plan = model.plan();
        Ok((model, plan))
    }
}

impl Algorithm for Mf {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    const EXPORTS: &'static [&'static str] = &["users.tsv", "items.tsv"];
    type Config = Config;
    type Local = AlsState;

    /// Creates a model without damping, for which [`Config`] has no field.
    fn new(config: &Config, context: &TrainingContext) -> Result<(Mf, Plan)> {
        Options { config: config.clone(), damping: Damping::Off, ..Options::default() }.build(context)
    }

    /// Continues the learning rate schedule where a default run ends. The initial rate would undo the parent's fit.
    fn warm_start(&mut self, start: &Arc<WarmStart>, _: &mut Plan) -> Result<Vec<RowInitializer>> {
        (self.first_epoch, self.min_first_factor) = (Self::ABOUT.epochs, None);
        Ok(vec![start.copy_rows(USERS), start.copy_rows(ITEMS)])
    }

    fn survey(&self, lanes: usize, seed: u64, blocks: &mut LaneBlocks) -> Result<usize> {
        self.survey_lanes(&mut Survey::new(lanes, seed, blocks))
    }

    /// Returns enough clocks that updates of the most frequent item do not overshoot, and damps the items for which the
    /// run has too few. Under `rotation` one clock suffices, because only one lane holds a row at a time.
    fn survey_lanes(&self, data: &mut Survey) -> Result<usize> {
        if self.config.solver == Solver::Als {
            if data.lanes > 1 && !self.rotates {
                return Err(Error::Usage(
                    "mf: solver=als with several lanes requires exclusive access to item rows; use \
                     --strategy rotation, or --lanes 1"
                        .into(),
                ));
            }
            return Ok(1);
        }
        let has_item_trend = item_trend::is_strong(data, self.items, self.rating_count, self.mean)?;
        self.has_item_trend.get_or_init(|| has_item_trend);
        let (rate, mut clocks, mut max_rate_sum) = (self.config.rate_at(0), 1, f64::INFINITY);
        if !self.rotates && data.lanes > 1 {
            clocks = self.required_clocks(data)?;
            let limit =
                max_stable_rate_sum(data.lanes, data.clocks_per_epoch(clocks), self.concurrent_clocks);
            if self.concurrent_clocks > 1
                && overshoots(data.column_counts(self.items)?.as_slice(), rate, limit)
            {
                self.staleness_warning.get_or_init(|| self.damping.staleness_warning(limit));
            }
            if self.damping != Damping::Off {
                (clocks, max_rate_sum) = (data.clocks_per_epoch(clocks), limit);
            }
        }
        let visits_items_in_order = (self.rotates && data.lanes > 1) || !self.fits_in_cache();
        if visits_items_in_order && self.damping != Damping::Off {
            let frequent_users = FrequentUsers::find(data, rate)?;
            self.frequent_users.get_or_init(|| frequent_users);
        }
        if self.reduces_noise || max_rate_sum.is_finite() {
            let counts = data.column_counts(self.items)?;
            if let Some(multipliers) =
                Multipliers::new(counts.as_slice(), rate, self.reduces_noise, max_rate_sum)
            {
                self.multipliers.get_or_init(|| multipliers);
            }
        }
        Ok(clocks)
    }

    /// Orders ratings by groups of users whose rows fit in the L1 or L2 cache.
    ///
    /// If the tables fit in the cache, dot-product latency is the bottleneck, and consecutive ratings that
    /// share a row would stall each other, so each group is shuffled. Otherwise memory is the bottleneck,
    /// so each group is sorted by item, unless that would also sort it by rating.
    fn arrange(&self, block: &mut Block, seed: u64) {
        if self.config.solver == Solver::Als {
            return;
        }
        let (id, first_row, fits_in_cache) = (u64::from(block.id), block.first_row, self.fits_in_cache());
        let row_bytes = self.specs()[USERS].stride() * size_of::<f32>();
        let users_per_group = (GROUP_BYTES[usize::from(!fits_in_cache)] / row_bytes).max(1);
        let Contents::Ratings(ratings) = &mut block.contents else { return };
        let group_of =
            |index: u32| (ratings.users[index as usize] as usize).saturating_sub(first_row) / users_per_group;
        let mut order: Vec<u32> = (0..ratings.ratings.len() as u32).collect();
        let mut rng = dunlin::rng::stream(seed, "mf-order", &[id]);
        // Users are sorted, so each group is contiguous.
        let mut rest = &mut order[..];
        while let Some(group) = rest.first().copied().map(group_of) {
            let run;
            (run, rest) = rest.split_at_mut(rest.partition_point(|index| group_of(*index) == group).max(1));
            if fits_in_cache || self.has_item_trend.get() == Some(&true) {
                rng.shuffle(run);
            } else {
                sort_indices(run, &ratings.items);
            }
        }
        ratings.users = order.iter().map(|index| ratings.users[*index as usize]).collect();
        ratings.items = order.iter().map(|index| ratings.items[*index as usize]).collect();
        ratings.ratings = order.iter().map(|index| ratings.ratings[*index as usize]).collect();
    }

    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<AlsState>) -> Result<AlsState> {
        let Some(ratings) = ratings(unit.block) else {
            return Err(Error::Data(format!("mf: block {} contains no ratings", unit.block.id)));
        };
        let in_range = |ids: &[u32], bound: usize| ids.iter().all(|id| (*id as usize) < bound);
        let lengths_match = [ratings.users.len(), ratings.items.len()] == [ratings.ratings.len(); 2];
        if !lengths_match || !in_range(&ratings.users, self.users) || !in_range(&ratings.items, self.items) {
            return Err(Error::Data(format!(
                "mf: block {}: a user or item ID is missing or out of range ({} users, {} items)",
                unit.block.id, self.users, self.items
            )));
        }
        let local = local.unwrap_or_default();
        if self.config.solver == Solver::Als {
            self.als_begin(ratings, params);
        }
        Ok(local)
    }

    fn settings_warning(&self, _: &Params) -> Option<String> {
        // Rotating row blocks are ranges of items, so shuffling cannot remove the trend between them.
        let keeps_trend = self.rotates && self.lanes > 1 && self.has_item_trend.get() == Some(&true);
        let warnings = [
            self.outlier_warning.as_deref(),
            self.staleness_warning.get().copied().flatten(),
            keeps_trend.then_some(item_trend::WARNING),
        ];
        warnings.into_iter().flatten().map(String::from).reduce(|first, second| format!("{first}; {second}"))
    }

    fn begin_uses_tables(&self) -> bool {
        self.config.solver == Solver::Als
    }

    /// Trains on one block and adds `squared_error` (measured before each update) and `ratings` to `sums`.
    fn step(&self, unit: &Unit, params: &mut Params, local: &mut AlsState, sums: &mut Sums) -> Result<()> {
        let Some(ratings) = ratings(unit.block) else { return Ok(()) };
        if self.config.solver == Solver::Als {
            self.als_step(unit, ratings, params, local);
            sums.add("ratings", ratings.ratings.len() as f64);
            return Ok(());
        }
        let epoch = self.first_epoch + unit.epoch;
        let rate = self.config.rate_at(epoch);
        let unit_step = Step::new(rate, self.config.regularisation, self.unit);
        if let Some(users) = self.frequent_users.get()
            && local.user_steps.as_ref().is_none_or(|(cached, _)| *cached != epoch)
        {
            local.user_steps = Some((epoch, users.steps(unit.block, epoch, unit_step)));
        }
        let user_steps = local.user_steps.as_ref().filter(|(_, steps)| !steps.is_empty());
        let pass = Pass {
            users: &ratings.users,
            items: &ratings.items,
            ratings: &ratings.ratings,
            rank: self.config.rank,
            mean: self.mean,
            unit_step,
            prefetches: !self.fits_in_cache(),
            damping: self.multipliers.get().map(|multipliers| multipliers.in_epoch(epoch, rate)),
            user_steps: user_steps.map(|(_, steps)| (unit.block.first_row as u32, &steps[..])),
        };
        let loss = kernel::run(self.isa, &pass, params.tables_mut([USERS, ITEMS]));
        let count = ratings.ratings.len() as f64;
        let rating_span = f64::from(self.range.1 - self.range.0).max(f64::from(self.unit));
        if !loss.is_finite() || loss > count * (100.0 * rating_span).powi(2) {
            return Err(Error::Diverged(format!(
                "mf: squared error per rating reached {:.3e} in epoch {} with rate = {rate}; use \
                 a lower rate or more clocks per epoch",
                loss / count,
                unit.epoch
            )));
        }
        sums.add("squared_error", loss);
        sums.add("ratings", count);
        Ok(())
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&AlsState>, sums: &mut Sums) {
        let Some(ratings) = ratings(unit.block) else { return };
        let (low, high) = self.range;
        let (mut clipped, mut squared) = (0.0, 0.0);
        let mut add_errors = |start: usize, predictions: &[f32]| {
            let errors = predictions.iter().zip(&ratings.ratings[start..]).map(|(predicted, rating)| {
                (f64::from(rating - predicted.clamp(low, high)), f64::from(rating - predicted))
            });
            (clipped, squared) =
                errors.fold((clipped, squared), |(clipped, squared), (clipped_error, error)| {
                    (clipped + clipped_error * clipped_error, squared + error * error)
                });
        };
        let norms = predict(self.isa, self.model(params), [&ratings.users, &ratings.items], &mut add_errors);
        if local.is_some() {
            let penalty = f64::from(self.unit) * norms.factors + norms.biases;
            sums.add("objective", 0.5 * (squared + self.config.regularisation * penalty));
        }
        sums.add("clipped_squared_error", clipped);
        sums.add("ratings", ratings.ratings.len() as f64);
    }

    /// Returns `train_rmse` and `test_rmse`, with predictions clipped to the range of the training ratings,
    /// and `train_objective`, the regularized objective per rating.
    fn metrics(&self, train: &Sums, test: Option<&Sums>, _: &Params) -> Measured {
        let mean = |sums: &Sums, name| sums.get(name) / sums.get("ratings").max(1.0);
        let mut metrics = vec![
            ("train_rmse", mean(train, "clipped_squared_error").sqrt()),
            ("train_objective", mean(train, "objective")),
        ];
        let test = test.filter(|test| test.get("ratings") > 0.0);
        metrics.extend(test.map(|test| ("test_rmse", mean(test, "clipped_squared_error").sqrt())));
        metrics.into()
    }

    /// Predicts the rating of each (user, item) pair, clipped to the range of the training ratings.
    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        let Some(ratings) = ratings(block) else {
            return Err(Error::Usage(
                "mf predicts ratings, but the file contains another kind of data".into(),
            ));
        };
        let (low, high) = self.range;
        predict(self.isa, self.model(params), [&ratings.users, &ratings.items], &mut |start, predictions| {
            for (row, predicted) in (start..).zip(predictions) {
                out(row, &[predicted.clamp(low, high)]);
            }
        });
        Ok(())
    }

    /// Returns a sixteenth of the ratings, because a prediction takes almost as long as a step. The limits keep the standard
    /// error of an RMSE between about 0.15% and 0.4%.
    fn evaluation_sample_size(&self) -> Option<usize> {
        Some((self.rating_count / 16).clamp(32_000, 250_000))
    }

    fn table_access(&self) -> TableAccess {
        TableAccess::RatedRows
    }

    /// Writes `users.tsv` and `items.tsv` with the original ID, bias and factors. The global mean is
    /// `mean_target` in the model card.
    fn readable(&self, _: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        let rank = self.config.rank;
        for (index, file) in [(USERS, "users.tsv"), (ITEMS, "items.tsv")] {
            let (table, name) =
                (params.table(index), |row| if index == USERS { names.row(row) } else { names.column(row) });
            if table.rows() > 0 {
                out(file, factors_tsv(table, ("id\tbias", rank), &name, &[rank..rank + 1, 0..rank]));
            }
        }
    }
}
