//! Linear regression: lasso, elastic net, ridge and least squares.
//!
//! ```text
//! 1/(2n) ‖y − X w − b‖² + λ (ratio ‖w‖₁ + (1 − ratio)/2 ‖w‖²)
//! ```
//!
//! With sample weights v_i, the first term is Σ v_i (y_i − x_i·w − b)² / (2 Σ v_i). Columns are centered with
//! weighted means, and each row is then multiplied by its *root weight* √(n v_i / Σ v), which reduces the
//! problem to the unweighted one.
//!
//! With `standardise`, the penalty applies to the coefficients of columns scaled to unit variance. Sparse
//! columns are centered implicitly, so they stay sparse. Throughout this module and its children, x̃ is a
//! centered and scaled column, y the centered targets, r the residual and n the number of rows.
//!
//! The working-set solver (Johnson and Guestrin 2015; Massias et al. 2018) repeatedly solves a subproblem on
//! a growing set of columns, using only their Gram matrix (`lasso/working_set.rs`). It stops on the duality
//! gap over all columns. It has three variants:
//!
//! - A single lane (logical worker) holds all the data (`lasso/outer_loop.rs`).
//! - Lanes partition the rows, and sum the correlations and new Gram matrix entries (`lasso/by_rows.rs`).
//! - Lanes partition the columns, and exchange those that enter the working set (`lasso/by_columns.rs`). This
//!   suits data with more columns than rows.
//!
//! `--strategy scheduled` selects coordinate descent, with either partitioning (`lasso/scheduled.rs`).
//! `solver=proximal` tolerates the stale reads of the parameter server ([`proximal`](crate::proximal)).
//!
//! `solver=cg` (`lasso/cg.rs`) adds ridge, least squares, nonnegative coefficients and the selection of λ by
//! cross-validation. It is available through [`crate::MODELS`], whose settings are a superset of [`Config`].

mod by_columns;
mod by_rows;
mod cg;
mod cholesky;
mod columns;
mod details;
mod input;
mod kernel;
mod moments;
mod outer_loop;
pub mod problem;
mod protocol;
mod proximal;
mod scheduled;
mod settings;
#[cfg(test)]
mod tests;
mod working_set;

use crate::linear::{is_within_tolerance, mean_per_row};
use crate::penalty::Penalty;
use crate::proximal::{POWER_ITERATIONS, POWER_VECTORS, ProximalState};
use crate::sparse_sharding::check_sparse;
use crate::staleness::max_delay;
use cg::Selection;
use cg::sharded::ShardedCg;
use columns::Columns;
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::warm_start::{RowInitializer, WarmStart};
use dunlin::algorithm::{self, LaneBlocks, Measured, Plan, Settings, StrategyKind, Survey, TrainingContext};
use dunlin::data::{Contents, Kind, Names, ReadOptions};
use dunlin::placement::share;
use dunlin::sharding::DynSharded;
use dunlin::table::Type;
use dunlin::{Algorithm, Axis, Block, Error, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa::{self, Isa};
use input::{PreparedBlock, for_each_value, targets};
use outer_loop::Progress;
use problem::{Point, Scale};
use protocol::{ClockContext, RoundState};
use serde::{Deserialize, Serialize};
use settings::LassoSettings;
pub use settings::{Config, Cut, Screening, Solver};
use std::ops::Range;
use std::sync::{Arc, OnceLock};

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model_with::<Lasso, LassoSettings>();

/// The index of the coefficient table, of shape (columns, 1). Coefficients apply to the unscaled columns.
pub const COEFFICIENTS: usize = 0;
/// The index of the intercept table, of shape (1, 1).
pub const INTERCEPT: usize = 1;
/// The index of the path table. It has one row per λ: λ, the number of nonzeros, the objective and the
/// relative gap.
pub const PATH: usize = 2;
/// The index of the table with Σ x, Σ (x − center)² and Σ x (y − mean y) of each column.
const COLUMN_SUMS: usize = 3;
/// The index of the table of scalar state, whose fields are [`TARGET_SUM`] through [`RESIDUAL_SUMS`].
const STATE: usize = 4;
/// The index of the table with each column's correlation x̃ᵀ r with the residual, summed over lanes.
const CORRELATIONS: usize = 5;
/// The index of the table with the new rows of the Gram matrix, summed over lanes.
const PRODUCTS: usize = 6;
/// The index of the table with the residual, for scheduled updates on data partitioned by columns. It holds
/// the fields of a [`scheduled::ResidualView`]. In other runs it is a single zero.
const RESIDUAL_TABLE: usize = 7;

/// The weighted sum of the targets. This and the following constants are column indices of the [`STATE`]
/// table.
const TARGET_SUM: usize = 0;
/// The number of data blocks.
const BLOCK_COUNT: usize = 1;
/// The current λ.
const LAMBDA: usize = 2;
/// The number of λs solved so far.
const LAMBDAS_SOLVED: usize = 3;
/// 1 once the duality gap has been computed.
const HAS_GAP: usize = 4;
/// The first of two fields, which hold ‖r‖² and yᵀr, both summed over lanes.
const RESIDUAL_SUMS: usize = 5;
/// The number of fields in the [`STATE`] table.
const STATE_FIELDS: usize = 7;

/// Lasso and elastic net.
#[derive(Clone, Debug)]
pub struct Lasso {
    config: Config,
    /// The resolved solver, which is never [`Solver::Auto`].
    solver: Solver,
    rows: usize,
    /// The number of feature columns.
    width: usize,
    /// The mean sample weight over all rows.
    mean_weight: f64,
    isa: Isa,
    /// For `solver=proximal`: the maximum staleness of the coefficients, in clocks.
    max_delay: u64,
    /// If the data is partitioned by rows, the maximum number of new columns per round and the maximum working set size.
    column_limits: (usize, usize),
    strategy: StrategyKind,
    /// The number of lanes, if the data is partitioned by columns.
    column_lanes: Option<usize>,
    /// The settings of the conjugate gradient solver. If they are set, that solver runs instead of `solver`.
    cg: Option<LassoSettings>,
    /// That solver on sharded columns, if the data suits it.
    sharded_cg: Option<Box<ShardedCg>>,
    /// A second model that selects λ by cross-validation before `solver` starts, if no penalty is given.
    lambda_selector: Option<Box<Lasso>>,
    /// The result of `lambda_selector`.
    selected_lambda: OnceLock<Selection>,
    /// The coefficients of a parent, from which the conjugate gradient solver starts.
    initial_weights: Option<Vec<f64>>,
}

/// The solver state of one block.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Local {
    progress: Progress,
    row_state: RoundState<by_rows::RowPartitioning>,
    column_state: RoundState<by_columns::ColumnPartitioning>,
    residual: scheduled::Residual,
    proximal_state: ProximalState,
    /// The centered and scaled block. It is not checkpointed, but rebuilt on resume.
    #[serde(skip)]
    prepared_block: Option<PreparedBlock>,
}

impl Lasso {
    fn from_config(config: &Config, sparse_by_rows: bool, context: &TrainingContext) -> Result<Lasso> {
        let &TrainingContext { shape, strategy, staleness, .. } = context;
        let reject = |text: &str| Err(Error::Usage(format!("lasso: {text}")));
        if shape.kind != Kind::Labelled {
            let kind = shape.kind;
            return reject(&format!(
                "expected labeled rows with a target each, but the data is of kind {kind:?}"
            ));
        }
        config.check()?;
        let strategy_name = strategy.name();
        let is_synchronous = matches!(strategy, StrategyKind::AllReduce | StrategyKind::Scheduled);
        let solver = match config.solver {
            Solver::Auto if is_synchronous => Solver::WorkingSet,
            Solver::Auto => Solver::Proximal,
            Solver::WorkingSet if !is_synchronous => {
                return reject(&format!(
                    "solver = workingset needs --strategy allreduce or scheduled; under {strategy_name}, use \
                     solver = proximal or auto"
                ));
            }
            Solver::Proximal if strategy == StrategyKind::Scheduled => {
                return reject(&format!(
                    "--strategy {strategy_name} uses coordinate descent; remove solver = proximal"
                ));
            }
            solver => solver,
        };
        if solver == Solver::Proximal && config.path > 1 {
            return reject(&format!("path = {} with solver = proximal; allowed: 1", config.path));
        }
        let avoids_columns = sparse_by_rows
            && config.cut == Cut::Auto
            && shape.columns > shape.rows
            && by_columns::is_too_sparse(shape);
        let (column_lanes, column_limits) = match avoids_columns {
            // These limits allow every solution that partitioning by columns would.
            true => (None, (by_columns::MAX_NEW_COLUMNS, by_columns::MAX_COLUMNS)),
            false => (column_lanes(config, solver, context)?, by_rows::column_limits(shape.columns)),
        };
        Ok(Lasso {
            config: config.clone(),
            solver,
            rows: shape.rows,
            width: shape.columns,
            mean_weight: shape.mean_weight(),
            isa: isa::level(),
            max_delay: max_delay(staleness),
            strategy,
            column_lanes,
            column_limits,
            cg: None,
            sharded_cg: None,
            lambda_selector: None,
            selected_lambda: OnceLock::new(),
            initial_weights: None,
        })
    }

    fn cg(&self) -> Option<cg::Cg<'_>> {
        self.cg.as_ref().map(|settings| cg::Cg { model: self, settings })
    }

    /// Returns the settings with the selected λ, if there is one.
    fn resolved_config(&self) -> Config {
        let selected_lambda = self.selected_lambda.get().map(|selection| selection.lambda);
        Config { lambda: self.config.lambda.or(selected_lambda), ..self.config.clone() }
    }

    fn plan(&self) -> Plan {
        let table = |name: &str, rows, width| TableSpec::new(name, rows, width).element(Type::F64);
        let (product_rows, product_width) = match (self.solver, self.column_lanes) {
            (Solver::Proximal, _) => (self.width, POWER_VECTORS),
            (_, Some(lanes)) => (by_columns::slot_count(lanes), self.rows),
            _ => self.column_limits,
        };
        let correlation_rows = self.column_lanes.map_or(self.width, |lanes| product_rows + lanes);
        let product_type = if self.column_lanes.is_some() { Type::F32 } else { Type::F64 };
        let mut tables = vec![
            table("coefficients", self.width, 1),
            table("intercept", 1, 1).axis(Axis::Whole),
            table("path", self.config.path, 4).axis(Axis::Whole),
            table("squares", self.width, 3).working(),
            table("lasso_state", 1, STATE_FIELDS).axis(Axis::Whole).working(),
            table("correlations", correlation_rows, 1).working(),
            table("products", product_rows, product_width).axis(Axis::Whole).working().element(product_type),
            table("residual", 1, 1).axis(Axis::Whole).working(),
        ];
        if let Some(cg) = self.cg() {
            return cg.plan(tables);
        }
        if self.is_scheduled_by_columns() {
            tables[COLUMN_SUMS] = table("squares", self.width, scheduled::by_columns::COLUMN_STATS).working();
            tables[CORRELATIONS] = table("correlations", 1, 1).working();
            tables[PRODUCTS] = table("products", 1, 1).axis(Axis::Whole).working();
            tables[RESIDUAL_TABLE] = table("residual", self.rows + 2, 1).axis(Axis::Whole).working();
        }
        let cut = if self.column_lanes.is_some() { algorithm::Cut::Columns } else { algorithm::Cut::Rows };
        let init_rounds =
            if self.solver == Solver::Proximal { proximal::FIRST_POWER_CLOCK + POWER_ITERATIONS } else { 2 };
        Plan { cut, rounds: init_rounds, ..Plan::new(tables) }
    }

    /// Returns the range of columns that `lane` holds.
    fn column_range(&self, lane: usize) -> Range<usize> {
        self.column_lanes.map_or(0..self.width, |lanes| share(self.width, lanes, lane))
    }

    /// Returns whether `lane` contributes to sums over the targets. If every lane has all rows, only lane 0
    /// does.
    fn contributes_target_sums(&self, lane: usize) -> bool {
        lane == 0 || self.column_lanes.is_none()
    }

    /// Returns whether the run uses scheduled updates on data partitioned by columns.
    fn is_scheduled_by_columns(&self) -> bool {
        self.column_lanes.is_some() && self.strategy == StrategyKind::Scheduled
    }
}

/// Returns the number of lanes if the data is to be partitioned by columns.
///
/// # Errors
/// Returns [`Error::Usage`] if `cut = columns` is requested but not supported for this run.
fn column_lanes(config: &Config, solver: Solver, context: &TrainingContext) -> Result<Option<usize>> {
    let &TrainingContext {
        shape: Shape { rows, columns, total_weight, .. },
        strategy,
        lanes,
        at_hand: is_in_memory,
        ..
    } = context;
    let is_supported =
        solver == Solver::WorkingSet && matches!(strategy, StrategyKind::AllReduce | StrategyKind::Scheduled);
    let reject = |text: &str| Err(Error::Usage(format!("lasso: cut = columns: {text}")));
    let uses_columns = match config.cut {
        Cut::Rows => false,
        Cut::Columns if !is_supported => {
            return reject("needs --strategy allreduce or scheduled, and solver = workingset or auto");
        }
        Cut::Columns if *total_weight > 0.0 => {
            return reject("sample weights are not supported; use cut = rows");
        }
        Cut::Columns if !is_in_memory => return reject("needs all rows in memory; remove --memory"),
        Cut::Columns if lanes > *columns => {
            return reject(&format!("{columns} columns for {lanes} lanes; use fewer --lanes"));
        }
        Cut::Columns => true,
        Cut::Auto if is_supported && strategy == StrategyKind::AllReduce => {
            is_in_memory && columns > rows && *total_weight == 0.0
        }
        Cut::Auto => false,
    };
    Ok((uses_columns && lanes > 1 && lanes <= *columns).then_some(lanes))
}

impl Settings for Config {
    fn reading(&self, options: &mut ReadOptions) {
        options.targets = true;
        options.from_origins = self.intercept;
    }
}

impl Algorithm for Lasso {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    const EXPORTS: &'static [&'static str] = &["coefficients.tsv", "path.tsv"];
    type Config = Config;
    type Local = Local;

    fn new(config: &Config, context: &TrainingContext) -> Result<(Lasso, Plan)> {
        let model = Lasso::from_config(config, false, context)?;
        let plan = model.plan();
        Ok((model, plan))
    }

    /// Starts from the parent's coefficients, which are in the units of the data. The intercept follows from them.
    fn warm_start(&mut self, start: &Arc<WarmStart>, _: &mut Plan) -> Result<Vec<RowInitializer>> {
        if self.cg.is_none() {
            return Err(Error::Usage("--from needs solver=cg".into()));
        }
        let table = start.params().table::<f64>(COEFFICIENTS);
        let weight = |column| start.column(column).map_or(0.0, |column| table.row(column)[0]);
        let weights = Some((0..self.width).map(weight).collect());
        match &mut self.sharded_cg {
            Some(solver) => solver.0.initial_weights = weights,
            None => self.initial_weights = weights,
        }
        Ok(Vec::new())
    }

    fn survey(&self, lanes: usize, seed: u64, blocks: &mut LaneBlocks) -> Result<usize> {
        self.survey_lanes(&mut Survey::new(lanes, seed, blocks))
    }

    fn survey_lanes(&self, data: &mut Survey) -> Result<usize> {
        if let (Some(lambda_selector), None) = (&self.lambda_selector, self.selected_lambda.get()) {
            let selected_lambda = cg::select_lambda(lambda_selector, data)?;
            self.selected_lambda.get_or_init(|| selected_lambda);
        }
        Ok(if self.cg.is_some() { cg::CLOCKS_PER_EPOCH } else { 1 })
    }

    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<Local>) -> Result<Local> {
        let mut local = local.unwrap_or_default();
        match unit.epoch {
            _ if self.sharded_cg.is_some() => {
                check_sparse(unit.block).and_then(|()| input::check(unit.block, self.width))?
            }
            0 => self.add_column_sums(unit, params)?,
            1 => self.add_centered_squares(unit, params)?,
            _ => proximal::begin(self, unit, params, &mut local)?,
        }
        Ok(local)
    }

    fn step(&self, unit: &Unit, params: &mut Params, local: &mut Local, sums: &mut Sums) -> Result<()> {
        if let Some(cg) = self.cg() {
            cg.step(unit.block, params, sums);
            return Ok(());
        }
        if local.progress.is_done() {
            return Ok(());
        }
        if local.prepared_block.is_none() {
            // A single lane computes correlations directly from the row-major data, so it needs column-major
            // copies only of the columns in its working set.
            let is_single_lane = unit.lanes == 1 && self.solver == Solver::WorkingSet;
            let build_columns = if is_single_lane { Columns::lazy } else { Columns::new };
            local.prepared_block =
                Some(self.prepare_block(unit.block, params, self.column_range(unit.lane), build_columns)?);
        }
        if self.solver == Solver::Proximal {
            proximal::step(self, unit, params, local);
            return Ok(());
        }
        let Local { progress, row_state, column_state, prepared_block: Some(prepared_block), .. } = local
        else {
            return Ok(());
        };
        if unit.lanes > 1 {
            let context = ClockContext { model: self, unit, params, progress, prepared_block, sums };
            return if self.column_lanes.is_some() {
                column_state.step(context)
            } else {
                row_state.step(context)
            };
        }
        let mut statuses = Vec::new();
        outer_loop::advance(
            &self.resolved_config(),
            self.isa,
            unit.block,
            prepared_block,
            progress,
            |index, status| statuses.push((index, status)),
        )?;
        self.publish(params, progress, &statuses);
        Ok(())
    }

    fn working_bytes(&self, blocks: usize) -> usize {
        if let Some(cg) = self.cg() {
            return cg.working_bytes();
        }
        let selection = self.lambda_selector.as_ref().map_or(0, |selector| {
            let tables = selector.plan().tables.into_iter().map(|spec| spec.rows * spec.bytes_per_row());
            tables.sum::<usize>() + selector.working_bytes(blocks)
        });
        // Each `PreparedBlock` has about eight values per column, and an epoch six temporary ones.
        let prepared = 8 * blocks * self.column_range(0).len();
        selection.max(size_of::<f64>() * (prepared + 6 * self.width))
    }

    fn needs_full_pass(&self, params: &Params) -> bool {
        self.cg().is_some_and(|cg| cg.reads_data(params))
    }

    fn end_clock_tables(&self) -> &'static [usize] {
        if self.cg.is_some() { &cg::END_CLOCK_TABLES } else { &[] }
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        if let Some(cg) = self.cg() {
            cg.end_clock(sums, params)?;
        }
        self.column_lanes.into_iter().for_each(|lanes| by_columns::end_clock(lanes, sums, params));
        Ok(())
    }

    fn scheduled(&self) -> Option<&dyn dunlin::schedule::Scheduled<Local>> {
        (self.cg.is_none() && self.config.path == 1 && self.solver == Solver::WorkingSet).then_some(self)
    }

    fn sharded(&self) -> Option<&dyn DynSharded> {
        Some(self.sharded_cg.as_deref()?)
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&Local>, sums: &mut Sums) {
        let Some(targets) = targets(unit.block) else { return };
        if let (Some(lanes), Some(local)) = (self.column_lanes, local) {
            let rows = share(targets.len(), lanes, unit.block.id as usize);
            sums.add("squares", self.squared_error_by_columns(rows.clone(), targets, params, local));
            sums.add("rows", rows.len() as f64);
            return;
        }
        let weight = |row: usize| unit.block.weight(row);
        let errors = self.predictions(unit.block, params).into_iter().zip(targets).enumerate();
        let squared_error =
            |(row, (value, target)): (usize, (f64, &f32))| weight(row) * (value - f64::from(*target)).powi(2);
        sums.add("squares", errors.map(squared_error).sum());
        sums.add("rows", (0..targets.len()).map(weight).sum());
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        let mean_squared_error = |sums: &Sums| mean_per_row(sums, "squares");
        let nonzeros = match self.sharded_cg {
            Some(_) => params.table::<f64>(PATH).row(0)[1] as usize,
            None => params.table::<f64>(COEFFICIENTS).flat().iter().filter(|weight| **weight != 0.0).count(),
        };
        let objective = 0.5 * mean_squared_error(train) + self.total_penalty(params);
        let mut metrics = vec![
            ("train_objective", objective),
            ("relative_gap", self.relative_gap(objective, train, params)),
            ("nonzeros", nonzeros as f64),
            ("train_rmse", mean_squared_error(train).sqrt()),
        ];
        if let Some(Selection { lambda, rmse, .. }) = self.cv_selection(params) {
            // Until the first λ has been scored, the model is a constant, which fits held-out rows no better.
            let rmse = if rmse > 0.0 { rmse } else { mean_squared_error(train).sqrt() };
            metrics.extend([("lambda", lambda), ("cv_rmse", rmse)]);
        }
        metrics.extend(test.map(|test| ("test_rmse", mean_squared_error(test).sqrt())));
        Measured { converged: is_within_tolerance(&metrics, self.config.tolerance), metrics }
    }

    fn result_warning(&self, params: &Params) -> Option<String> {
        self.cv_selection(params)?.warning()
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        if !matches!(block.contents, Contents::Dense(_) | Contents::Sparse(_)) {
            return Err(Error::Data(format!("lasso: block {} contains no feature rows", block.id)));
        }
        for (row, value) in self.predictions(block, params).into_iter().enumerate() {
            out(row, &[value as f32]);
        }
        Ok(())
    }

    fn named_columns(&self, params: &Params) -> Option<Vec<usize>> {
        let coefficients = params.table::<f64>(COEFFICIENTS).flat();
        let nonzero: Vec<usize> = (0..self.width).filter(|column| coefficients[*column] != 0.0).collect();
        // Looking up a listed column costs more than creating its name.
        (nonzero.len() <= self.width / 10).then_some(nonzero)
    }

    /// Writes `coefficients.tsv` with the intercept and the nonzero coefficients, and `path.tsv` if there are
    /// several λs.
    fn readable(&self, shape: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        out("coefficients.tsv", self.coefficients_tsv(shape, names, params));
        if self.config.path > 1 {
            out("path.tsv", self.path_tsv(params));
        }
    }
}

impl Lasso {
    /// Returns a block's sample weights, normalized to a mean of 1 over the dataset. The result is empty if
    /// the rows are unweighted.
    fn sample_weights(&self, block: &Block) -> Vec<f64> {
        block.weights().iter().map(|weight| f64::from(*weight) / self.mean_weight).collect()
    }

    /// Adds the block's column sums and target sum, in the first round of `begin`.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the block is invalid.
    fn add_column_sums(&self, unit: &Unit, params: &mut Params) -> Result<()> {
        let range = self.column_range(unit.lane);
        input::check(unit.block, range.len())?;
        let mut column_sums = params.table_mut::<f64>(COLUMN_SUMS);
        let weights = self.sample_weights(unit.block);
        let sums = moments::sums(unit.block, &weights, range.len(), self.isa);
        if sums.iter().any(|sum| !sum.is_finite()) {
            input::check_values(unit.block, range.len())?;
        }
        range.clone().zip(&sums).for_each(|(column, sum)| column_sums.row_mut(column)[0] += sum);
        if self.is_scheduled_by_columns() {
            scheduled::by_columns::count_stored_values(unit.block, range.start, range.len(), params);
        }
        let mut state = params.table_mut::<f64>(STATE);
        let targets = targets(unit.block).unwrap_or_default().iter().enumerate();
        let sum: f64 =
            targets.map(|(row, target)| weights.get(row).unwrap_or(&1.0) * f64::from(*target)).sum();
        state.row_mut(0)[TARGET_SUM] += if self.contributes_target_sums(unit.lane) { sum } else { 0.0 };
        state.row_mut(0)[BLOCK_COUNT] += 1.0;
        Ok(())
    }

    /// Adds the block's centered sums of squares and products with the targets, in the second round of
    /// `begin`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the number of blocks differs from the number of lanes, except for `solver=cg`.
    fn add_centered_squares(&self, unit: &Unit, params: &mut Params) -> Result<()> {
        let blocks = params.table::<f64>(STATE).row(0)[BLOCK_COUNT];
        if self.cg.is_none() && blocks != unit.lanes as f64 {
            return Err(Error::Usage(format!(
                "lasso: {blocks} blocks for {} lanes; only solver=cg supports several blocks per lane. Use that, \
                 or remove --blocks and give --memory enough room for all rows of a lane",
                unit.lanes
            )));
        }
        let range = self.column_range(unit.lane);
        let centers: Vec<f64> = range.clone().map(|column| self.scale(params, column).centre).collect();
        let targets = targets(unit.block).unwrap_or_default();
        let mut weighted_targets = self.centered_targets(targets, params);
        let weights = self.sample_weights(unit.block);
        weighted_targets
            .iter_mut()
            .zip(&weights)
            .for_each(|(weighted_targets, weight)| *weighted_targets *= weight);
        let [sums, products] = moments::squares(unit.block, &weights, &centers, &weighted_targets, self.isa);
        let mut column_sums = params.table_mut::<f64>(COLUMN_SUMS);
        for ((column, sum), product) in range.zip(&sums).zip(&products) {
            let row = column_sums.row_mut(column);
            (row[1], row[2]) = (row[1] + sum, row[2] + product);
        }
        if self.is_scheduled_by_columns() && unit.lane == 0 {
            scheduled::by_columns::init_residual(&self.centered_targets(targets, params), params);
        }
        Ok(())
    }

    /// Returns the center and scale factor of a column. Requires the sums of all lanes.
    fn scale(&self, params: &Params, column: usize) -> Scale {
        let Config { intercept, standardise, .. } = self.config;
        let row = params.table::<f64>(COLUMN_SUMS).row(column);
        Scale::new(self.rows, row[0], row[1], intercept, standardise)
    }

    /// Returns the centers and scale factors of all columns.
    fn scales(&self, params: &Params) -> Vec<Scale> {
        let Config { intercept, standardise, .. } = self.config;
        let column_sums = params.table::<f64>(COLUMN_SUMS);
        let scale = |column: usize| {
            let row = column_sums.row(column);
            Scale::new(self.rows, row[0], row[1], intercept, standardise)
        };
        (0..self.width).map(scale).collect()
    }

    /// Returns the offset that is subtracted from every target.
    fn target_center(&self, params: &Params) -> f64 {
        if !self.config.intercept {
            return 0.0;
        }
        params.table::<f64>(STATE).row(0)[TARGET_SUM] / self.rows.max(1) as f64
    }

    /// Returns the centered targets. A target within rounding error of the mean becomes 0, so that constant
    /// targets leave no residual.
    fn centered_targets(&self, targets: &[f32], params: &Params) -> Vec<f64> {
        let center = self.target_center(params);
        let subtract_center =
            |target: f64| if (target - center).abs() <= 1e-13 * center.abs() { 0.0 } else { target - center };
        targets.iter().map(|target| subtract_center(f64::from(*target))).collect()
    }

    /// Prepares a block for the solver, building its columns with `build_columns`.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the block has no rows with targets.
    fn prepare_block(
        &self,
        block: &Block,
        params: &Params,
        range: Range<usize>,
        build_columns: impl FnOnce(&Block, &[Scale], Vec<f64>, Isa) -> Option<Columns>,
    ) -> Result<PreparedBlock> {
        let scales: Vec<Scale> = range.clone().map(|column| self.scale(params, column)).collect();
        let root_weights: Vec<f64> = self.sample_weights(block).iter().map(|weight| weight.sqrt()).collect();
        let columns = build_columns(block, &scales, root_weights, self.isa);
        let (Some(columns), Some(targets)) = (columns, targets(block)) else {
            return Err(Error::Data(format!("lasso: block {} has no rows with targets", block.id)));
        };
        let mut target = self.centered_targets(targets, params);
        target.iter_mut().zip(&columns.root_weights).for_each(|(target, root_weight)| *target *= root_weight);
        let column_sums = params.table::<f64>(COLUMN_SUMS);
        let norm = |(column, scale): (usize, &Scale)| {
            (column_sums.row(range.start + column)[1] / self.rows.max(1) as f64).sqrt() * scale.factor
        };
        let column_norms = scales.iter().enumerate().map(norm).collect();
        let product =
            |(column, scale): (usize, &Scale)| column_sums.row(range.start + column)[2] * scale.factor;
        let target_products = scales.iter().enumerate().map(product).collect();
        Ok(PreparedBlock {
            columns,
            target,
            all_columns: (0..range.len() as u32).collect(),
            scales,
            column_norms,
            target_products,
        })
    }
}

/// The status of one λ at the current coefficients.
#[derive(Clone, Copy, Debug)]
struct LambdaStatus {
    lambda: f64,
    nonzeros: usize,
    gap_terms: Point,
    gap: f64,
}

impl Lasso {
    /// Writes the coefficients, converted to the unscaled columns, with the intercept and the path.
    fn publish(&self, params: &mut Params, progress: &Progress, statuses: &[(usize, LambdaStatus)]) {
        let active_columns = progress.working_set.iter().filter(|(_, weight)| *weight != 0.0);
        let active_columns: Vec<(u32, f64, Scale)> = active_columns
            .map(|(column, weight)| (column, weight, self.scale(params, column as usize)))
            .collect();
        let mut intercept = self.target_center(params);
        let mut table = params.table_mut::<f64>(COEFFICIENTS);
        let flat = table.flat_mut();
        flat.fill(0.0);
        for (column, weight, Scale { centre: center, factor }) in active_columns {
            flat[column as usize] = weight * factor;
            intercept -= center * weight * factor;
        }
        params.table_mut::<f64>(INTERCEPT).row_mut(0)[0] = intercept;
        let mut path = params.table_mut::<f64>(PATH);
        for (index, status) in statuses {
            path.row_mut(*index).copy_from_slice(&[
                status.lambda,
                status.nonzeros as f64,
                status.gap_terms.primal(),
                status.gap,
            ]);
        }
        let mut state = params.table_mut::<f64>(STATE);
        if let Some((_, last)) = statuses.last() {
            state.row_mut(0)[LAMBDA] = last.lambda;
            state.row_mut(0)[HAS_GAP] = 1.0;
        }
        state.row_mut(0)[LAMBDAS_SOLVED] = progress.lambdas_solved as f64;
    }

    /// Returns ‖r‖² over `rows` for data partitioned by columns, where no lane has a complete row.
    fn squared_error_by_columns(
        &self,
        rows: Range<usize>,
        targets: &[f32],
        params: &Params,
        local: &Local,
    ) -> f64 {
        if self.is_scheduled_by_columns() {
            let residual = scheduled::by_columns::residual(params, self.rows);
            return residual.unshifted[rows].iter().map(|r| (r + residual.shift).powi(2)).sum();
        }
        let intercept = params.table::<f64>(INTERCEPT).row(0)[0];
        match local.column_state.partitioning.published_residual() {
            Some(residual) => residual[rows].iter().map(|r| r * r).sum(),
            None => targets[rows].iter().map(|target| (f64::from(*target) - intercept).powi(2)).sum(),
        }
    }

    /// Returns the result of the cross-validation, unless the penalty is explicit.
    fn cv_selection(&self, params: &Params) -> Option<Selection> {
        match self.cg() {
            Some(cg) => cg.settings.selects_penalty().then(|| cg.selection(params)),
            None => self.selected_lambda.get().copied(),
        }
    }

    /// Returns the total penalty of the coefficients.
    fn total_penalty(&self, params: &Params) -> f64 {
        if self.cg.is_some() {
            return params.table::<f64>(STATE).row(0)[cg::PENALTY];
        }
        let penalty = Penalty::new(params.table::<f64>(STATE).row(0)[LAMBDA], self.config.l1_ratio);
        let (coefficients, scales) = (params.table::<f64>(COEFFICIENTS), self.scales(params));
        let column_penalty = |(column, scale): (usize, &Scale)| {
            let weight = coefficients.row(column)[0];
            if weight == 0.0 || scale.factor == 0.0 { 0.0 } else { penalty.value(weight / scale.factor) }
        };
        scales.iter().enumerate().map(column_penalty).sum()
    }

    /// Returns the terms of the duality gap at the current coefficients, given ‖r‖², yᵀ r and x̃ᵀ r for every
    /// column. The lower bound is valid for any r.
    fn gap_terms(
        &self,
        penalty: Penalty,
        residual_sums: [f64; 2],
        products: &[f64],
        params: &Params,
    ) -> Point {
        let (rows, coefficients) = (self.rows.max(1) as f64, params.table::<f64>(COEFFICIENTS));
        let mut terms = Point::from_residual_sums(rows, residual_sums);
        for (column, (product, scale)) in products.iter().zip(self.scales(params)).enumerate() {
            let unscaled_weight = coefficients.row(column)[0];
            let weight = if scale.factor > 0.0 { unscaled_weight / scale.factor } else { 0.0 };
            terms.weights_square += weight * weight;
            terms.penalty += penalty.value(weight);
            terms.greatest = terms.greatest.max((product / rows - penalty.l2 * weight).abs());
        }
        terms
    }

    /// Returns the largest gap along the path, or 1 until the whole path is solved.
    fn path_gap(&self, params: &Params) -> f64 {
        let state = params.table::<f64>(STATE).row(0);
        let is_known = if self.config.path == 1 {
            state[HAS_GAP] > 0.0
        } else {
            state[LAMBDAS_SOLVED] >= self.config.path as f64
        };
        let path = params.table::<f64>(PATH);
        let gaps = (0..path.rows()).map(|row| path.row(row)[3]);
        if is_known { gaps.fold(0.0, f64::max) } else { 1.0 }
    }

    /// Returns the predictions for a block's rows.
    fn predictions(&self, block: &Block, params: &Params) -> Vec<f64> {
        let coefficients = params.table::<f64>(COEFFICIENTS).flat();
        let mut out = vec![params.table::<f64>(INTERCEPT).row(0)[0]; block.rows()];
        if let Contents::Dense(rows) = &block.contents {
            let active: Vec<usize> =
                (0..self.width.min(rows.width)).filter(|column| coefficients[*column] != 0.0).collect();
            for (out, values) in out.iter_mut().zip(rows.values.chunks_exact(rows.width.max(1))) {
                *out += active
                    .iter()
                    .map(|column| coefficients[*column] * f64::from(values[*column]))
                    .sum::<f64>();
            }
            return out;
        }
        for_each_value(block, |row, column, value| {
            if let (Some(out), Some(coefficient)) = (out.get_mut(row), coefficients.get(column)) {
                *out += coefficient * value;
            }
        });
        out
    }

    /// Returns the relative duality gap: from `train` if scheduled updates reported one, and otherwise from
    /// the tables.
    fn relative_gap(&self, objective: f64, train: &Sums, params: &Params) -> f64 {
        let state = params.table::<f64>(STATE).row(0);
        match self.solver {
            _ if train.get("gaps") > 0.0 => train.get("gap"),
            Solver::Proximal if self.cg.is_none() && state[HAS_GAP] > 0.0 => {
                let penalty = Penalty::new(state[LAMBDA], self.config.l1_ratio);
                let residual_sums = [state[RESIDUAL_SUMS], state[RESIDUAL_SUMS + 1]];
                let products = params.table::<f64>(CORRELATIONS).flat();
                problem::relative_gap(
                    objective,
                    self.gap_terms(penalty, residual_sums, products, params).dual(penalty),
                )
            }
            _ => self.path_gap(params),
        }
    }

    /// Formats the intercept and the nonzero coefficients as TSV.
    fn coefficients_tsv(&self, shape: &Shape, names: &Names, params: &Params) -> String {
        let coefficients = params.table::<f64>(COEFFICIENTS);
        // Report the intercept for the values in the input file, even if the reader subtracted an origin from
        // the columns.
        let offset: f64 =
            names.origins.iter().zip(coefficients.flat()).map(|(origin, weight)| origin * weight).sum();
        let intercept = params.table::<f64>(INTERCEPT).row(0)[0] + names.target_origin(shape) - offset;
        let mut text = format!("feature\tcoefficient\n(intercept)\t{intercept}\n");
        for (column, weight) in coefficients.flat().iter().enumerate() {
            if *weight != 0.0 {
                text += &format!("{}\t{weight}\n", names.column(column));
            }
        }
        text
    }

    /// Formats the path as TSV, with one line per λ.
    fn path_tsv(&self, params: &Params) -> String {
        let path = params.table::<f64>(PATH);
        let mut text = String::from("lambda\tnonzeros\tobjective\trelative_gap\n");
        for row in 0..path.rows() {
            let [lambda, nonzeros, objective, gap] = std::array::from_fn(|field| path.row(row)[field]);
            text += &format!("{lambda}\t{nonzeros}\t{objective}\t{gap:e}\n");
        }
        text
    }
}
