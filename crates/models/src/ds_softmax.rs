//! Doubly separable multinomial logistic regression (DS-MLR, Raman et al. 2019): softmax regression for many
//! classes, with both the data and the model partitioned.
//!
//! ```text
//! F(W) = C Σ_i [ln Σ_k exp(w_k·x_i) − w_{y_i}·x_i] + ½ Σ_k ‖w_k‖²
//! ```
//!
//! The objective and its optimum are those of [`crate::softmax`]. Under `rotation`, data rows stay on their
//! lane while blocks of classes rotate between lanes. A lane holds one class block at a time, the *resident*
//! classes, and visits every block once per epoch. With one lane, all classes are resident.
//!
//! # Solvers
//!
//! - `newton` (`linear/quasi_newton.rs`): a quasi-Newton method that uses the curvature of the data, so
//!   features can have any scale. It needs all classes and rows together, and therefore a single lane.
//! - `dual` (`ds_softmax/dual.rs`): dual ascent on one (row, class block) pair at a time. The duality gap
//!   bounds the distance from the optimum. On one lane the dual objective never decreases.
//! - `stochastic`: the method of the paper. It gives each row an auxiliary variable b_i and takes gradient
//!   steps on the loss Σ_k exp(w_k·x_i + b_i) − b_i − w_{y_i}·x_i, which separates over classes. Once per
//!   epoch, it sets b_i = −ln Σ_k exp(w_k·x_i) from sums collected during the visits.
//!
//! The solvers above are those of the public [`Config`]. The entry in [`crate::MODELS`] also offers
//! preconditioned L-BFGS (`linear/plbfgs.rs`), which `solver=auto` then prefers on one lane
//! (`linear/selection.rs`). On several lanes, `auto` prefers conjugate gradients (`ds_softmax/pcg.rs`), which
//! need the same number of epochs on any number of lanes. Dense features get a stronger preconditioner, and
//! scaled ones a warm start by dual ascent. That entry has an intercept by default.
//!
//! # Dual ascent on several lanes
//!
//! Probability mass has to move between class blocks that are never resident together. On several lanes,
//! `dual` is therefore an augmented Lagrangian method in which the mass passes through an extra, always
//! resident slack class, the *reserve* (`ds_softmax/reserve.rs`). The number of passes grows with the number
//! of lanes, and the dual objective is no longer proven to increase. It remains a valid lower bound, and a
//! safeguard shortens multiplier steps that are too long.

mod compact;
mod details;
mod dual;
mod evaluate;
mod local;
mod pcg;
mod reserve;
mod settings;
mod stochastic;
#[cfg(test)]
mod tests;
mod tile;

pub use local::{Local, Part};
pub use reserve::Reserve;

use crate::kernel::Rows;
use crate::linear::losses::CrossEntropy;
use crate::linear::plbfgs::{self, Objective, Plbfgs};
use crate::linear::selection::{MAX_CORRELATED_FEATURES, STANDARDIZE_ADVICE, check_condition};
use crate::linear::settings::{BaseConfig, ExtendedConfig, ExtraSolver};
use crate::linear::standardization::ScaleCheck;
use crate::linear::{
    Bias, check, check_rows, inherited_weight, is_within_tolerance, mean_metric, quasi_newton, relative_gap,
    test_metrics,
};
use compact::CompactBlock;
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::warm_start::{RowInitializer, WarmStart};
use dunlin::algorithm::{Build, Measured, Plan, Survey, TableAccess, TrainingContext};
use dunlin::data::{Names, ReadOptions};
use dunlin::{Algorithm, Axis, Block, Error, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa::{self, Isa, run_at, run_wide};
use evaluate::{CLASSES_PER_TILE, Scores, finish_statistics, initial_statistics, macro_f1};
use pcg::Standardization;
use reserve::MultiplierUpdate;
pub use settings::{Config, Solver};
use std::ops::Range;
use std::sync::{Arc, OnceLock};

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model =
    dunlin::model::model_with::<DsSoftmax, ExtendedConfig<Config>>();

/// Doubly separable multinomial logistic regression.
#[derive(Clone, Debug)]
pub struct DsSoftmax {
    config: Config,
    /// The resolved kind of intercept, which is never [`Bias::Auto`].
    bias: Bias,
    rows: usize,
    /// Whether the plan includes the working tables of `newton`.
    has_newton_tables: bool,
    features: usize,
    classes: usize,
    isa: Isa,
    /// The preconditioned L-BFGS solver, if it is in use. [`Solver`] has no variant for it and stays `Auto`.
    plbfgs: Option<Plbfgs>,
    /// Whether conjugate gradients are in use. [`Solver`] has no variant for them either.
    uses_pcg: bool,
    /// Whether their preconditioner includes the correlations between features, as under `solver=block-pcg`.
    uses_correlations: bool,
    /// Number of ring passes (full rotations of the class blocks) that conjugate gradients spend on
    /// initialization.
    pcg_init_passes: usize,
    /// Number of ring passes that prepare the starting point of conjugate gradients.
    warm_start_passes: usize,
    /// Whether that point is the weights of a parent model, instead of the result of dual ascent.
    has_parent: bool,
    /// The objective, if conjugate gradients may standardize the features.
    standardized_objective: Option<Objective>,
    /// Whether `auto` has chosen the solver, and must reject large features that are not standardized.
    is_solver_auto: bool,
    /// Set by the survey of the training data.
    standardization: OnceLock<Standardization>,
    scale_check: Option<ScaleCheck>,
}

/// Index of the weight table, which has shape (classes, features + bias).
pub const WEIGHTS: usize = 0;

/// The maximum number of scores that prediction holds in memory at once.
const MAX_BUFFERED_SCORES: usize = 1 << 24;

/// The error cause reported when the first pass leaves all weights at zero.
const NO_PROGRESS_CAUSE: &str =
    "no weight changed in the first pass, because the steps are too small for single precision";

impl DsSoftmax {
    /// Returns the plan. The stochastic solver decays every weight, so unlike the others it also writes the
    /// weights of features that do not occur in a lane's data.
    fn plan(&self, lanes: usize) -> Plan {
        let weights = TableSpec::new("weights", self.classes, self.width()).axis(Axis::Output);
        if let Some(solver) = &self.plbfgs {
            return solver.plan(weights, self.rows);
        }
        if self.uses_pcg {
            let plan = pcg::plan(self, weights, lanes);
            return Plan { rounds: self.pcg_init_passes, ..plan };
        }
        let tables = if self.has_newton_tables {
            self.newton_problem().tables(weights, self.width())
        } else {
            vec![weights]
        };
        let tile_values = self.width() as f64 * self.classes as f64 / 2.0;
        let local_bytes =
            4.0 * (self.rows as f64 * (self.classes + 4 + evaluate::ROW_STATISTICS) as f64 + tile_values);
        Plan {
            local_bytes,
            keeps_to_its_features: self.config.solver != Solver::Stochastic,
            ..Plan::new(tables)
        }
    }

    /// Returns the number of weights per class.
    fn width(&self) -> usize {
        self.features + usize::from(self.config.bias)
    }

    /// Returns the column of the intercept, if there is one.
    fn bias_index(&self) -> Option<usize> {
        self.bias.is_enabled().then_some(self.features)
    }

    fn divergence_error(&self, unit: &Unit, cause: &str) -> Error {
        let advice = match self.config.solver {
            Solver::Stochastic => "lower `rate`",
            _ => "scale the features down or lower `c`",
        };
        Error::Diverged(format!(
            "ds-softmax: block {} in epoch {}: {cause}; {advice}",
            unit.block.id, unit.epoch
        ))
    }

    /// Returns the problem that `newton` solves.
    fn newton_problem(&self) -> quasi_newton::Problem<CrossEntropy> {
        let (c, columns, isa) = (self.config.c, self.classes, self.isa);
        let (bias, rows) = (self.bias, self.rows);
        quasi_newton::Problem {
            model: "ds-softmax",
            c,
            loss: CrossEntropy,
            columns,
            bias,
            rows,
            is_transposed: true,
            isa,
        }
    }

    /// Returns whether this unit runs `newton`, which requires one lane with all rows and all classes.
    fn uses_newton(&self, unit: &Unit) -> bool {
        unit.lanes == 1 && unit.visits == 1 && self.has_newton_tables
    }

    fn dual_visit(&self, unit: &Unit, params: &mut Params, local: &mut Local) -> Result<()> {
        if unit.visit == 0 {
            self.update_multipliers(unit.block, local);
        }
        let Some(part) = local.parts.get_mut(unit.row_block).filter(|part| part.classes > 0) else {
            return Ok(());
        };
        let block = CompactBlock::new(self, unit.block, part.classes);
        let Some((rows, labels)) = block.rows() else { return Ok(()) };
        if labels.is_empty() {
            return Ok(());
        }
        let mut order: Vec<u32> = (0..labels.len() as u32).collect();
        unit.rng("ds-softmax order").shuffle(&mut order);
        let classes = part.classes;
        let width = self.width();
        let mut tile = block.zeroed_tile(classes + usize::from(local.reserve.is_some()));
        let weights = params.table::<f32>(WEIGHTS);
        tile.gather(weights.flat(), weights.stride(), classes, 0);
        if let Some(reserve) = &local.reserve {
            tile.gather(&reserve.weights, width, 1, classes);
        }
        let pass = dual::Pass {
            rows,
            labels,
            order: &order,
            passes: if unit.visits == 1 { 1 } else { self.config.passes },
            squared_norms: &local.squares,
            duals: &mut part.duals,
            classes,
            reserve: local.reserve.as_mut(),
            tile: &mut tile,
            bias: block.bias,
            c: self.config.c as f32,
            min_change: (0.05 * self.config.tolerance / self.classes.div_ceil(16) as f64) as f32,
        };
        let is_stuck = match run_wide(self.isa, pass) {
            None => return Err(self.divergence_error(unit, "the scores are not finite")),
            // The initial dual variables are never optimal, so the first pass must change the weights.
            Some(has_changed) => !has_changed && (unit.epoch, unit.visit) == (0, 0),
        };
        let mut weights = params.table_mut::<f32>(WEIGHTS);
        let stride = weights.stride();
        tile.scatter(weights.flat_mut(), stride, classes, 0, 1.0);
        if let Some(reserve) = &mut local.reserve {
            tile.scatter(&mut reserve.weights, width, 1, classes, 1.0);
        }
        let reserve_weights = local.reserve.iter().flat_map(|reserve| &reserve.weights);
        if is_stuck && weights.flat_mut().iter().chain(reserve_weights).all(|weight| *weight == 0.0) {
            return Err(self.divergence_error(unit, NO_PROGRESS_CAUSE));
        }
        Ok(())
    }

    /// Updates the Lagrange multipliers between epochs, unless the safeguard holds them fixed.
    fn update_multipliers(&self, block: &Block, local: &mut Local) {
        let (Some(reserve), Some((rows, _))) = (&mut local.reserve, Rows::new(block)) else { return };
        if reserve.check_residual() {
            run_at(self.isa, MultiplierUpdate { rows, reserve, bias: self.bias_index() });
        }
    }
}

impl BaseConfig for Config {
    const EXTRA_SOLVERS: &[ExtraSolver] =
        &[ExtraSolver::Plbfgs, ExtraSolver::Pcg, ExtraSolver::DualPcg, ExtraSolver::BlockPcg];
    const HAS_BOOLEAN_BIAS: bool = true;
    const WARM_START_SOLVERS: &[ExtraSolver] =
        &[ExtraSolver::Pcg, ExtraSolver::Plbfgs, ExtraSolver::BlockPcg];

    fn extend_read_options(settings: &ExtendedConfig<Config>, options: &mut ReadOptions) {
        options.from_origins = settings.is_bias_auto;
        if settings.rules_version >= 7 {
            settings.disable_scale_warning(settings.base.solver == Solver::Auto, settings.bias(), options);
        }
    }
}

impl ExtendedConfig<Config> {
    fn bias(&self) -> Bias {
        if self.is_bias_auto && !self.is_legacy() { Bias::Auto } else { self.base.bias.into() }
    }
}

impl Build<DsSoftmax> for ExtendedConfig<Config> {
    fn build(&self, context: &TrainingContext) -> Result<(DsSoftmax, Plan)> {
        if self.has_parent && self.extra_solver.is_none() {
            // Of the solvers that can start from a parent, use the one with the same objective as a new run.
            let (new, _) = ExtendedConfig { has_parent: false, ..self.clone() }.build(context)?;
            let uses_plbfgs = new.plbfgs.is_some() || (new.has_newton_tables && context.lanes == 1);
            let solver = match uses_plbfgs {
                true => ExtraSolver::Plbfgs,
                false if new.uses_correlations => ExtraSolver::BlockPcg,
                false => ExtraSolver::Pcg,
            };
            return ExtendedConfig { extra_solver: Some(solver), ..self.clone() }.build(context);
        }
        let is_pcg_requested = matches!(
            self.extra_solver,
            Some(ExtraSolver::Pcg | ExtraSolver::DualPcg | ExtraSolver::BlockPcg)
        );
        let bias = self.bias();
        let (config, shape) = (&Config { bias: bias.is_enabled(), ..self.base.clone() }, context.shape);
        let usage_error = |text: String| Err(Error::Usage(format!("ds-softmax: {text}")));
        check("ds-softmax", config.c, config.tolerance, shape)?;
        if !(1..=100).contains(&config.passes) {
            return usage_error(format!("passes = {}; allowed: 1 to 100", config.passes));
        }
        if !(config.rate > 0.0 && config.rate.is_finite()) {
            return usage_error(format!("rate = {}; allowed: a finite number above 0", config.rate));
        }
        let (rows, features, classes) = (shape.rows, shape.columns, shape.classes.len());
        let width = features + usize::from(config.bias);
        let objective = self.objective("ds-softmax", plbfgs::Loss::Softmax, config.c, bias, context.shape);
        let is_solver_auto = config.solver == Solver::Auto && !is_pcg_requested;
        let may_use_pcg =
            is_pcg_requested || (is_solver_auto && self.extra_solver.is_none() && context.lanes > 1);
        let may_standardize = may_use_pcg && self.may_standardize_rotating_pcg(&objective, context);
        let plbfgs = match may_standardize {
            true => None,
            false => self.select_plbfgs(objective, is_solver_auto, context)?.map(Plbfgs::transposed),
        };
        let uses_pcg = is_pcg_requested
            || may_standardize
            || (is_solver_auto && self.prefers_rotating_pcg(&objective, context));
        let is_auto_pcg = is_solver_auto && uses_pcg;
        let uses_correlations = self.extra_solver == Some(ExtraSolver::BlockPcg)
            || (is_auto_pcg && self.prefers_block_pcg(&objective, context));
        let has_warm_start = self.extra_solver == Some(ExtraSolver::DualPcg)
            || (is_auto_pcg && self.prefers_warm_start(&objective, context));
        if uses_correlations && features > MAX_CORRELATED_FEATURES {
            return usage_error(format!(
                "solver = block-pcg allows {MAX_CORRELATED_FEATURES} features, but the data has {features}; use solver = pcg"
            ));
        }
        let has_newton_tables = match config.solver {
            Solver::Auto if plbfgs.is_some() || uses_pcg || (context.lanes > 1 && !self.is_legacy()) => false,
            Solver::Auto => quasi_newton::is_suitable(width, classes, config.c, shape),
            solver => solver == Solver::Newton,
        };
        if config.solver == Solver::Newton {
            quasi_newton::check("ds-softmax", width, classes)?;
        }
        let bias = match bias {
            // A column of ones would dominate rows of unit norm and slow the convergence of the reserve
            // class, so no intercept is fitted. The table keeps its intercept column, which stays zero.
            Bias::Auto if context.lanes > 1 && !uses_pcg && objective.is_text => Bias::None,
            _ => bias.resolve("ds-softmax", has_newton_tables || plbfgs.is_some())?,
        };
        let model = DsSoftmax {
            config: config.clone(),
            rows,
            has_newton_tables,
            features,
            classes,
            isa: isa::level(),
            plbfgs,
            uses_pcg,
            uses_correlations,
            // A second ring pass gives a trained model after one epoch. Stored runs of `solver=pcg` lack it.
            pcg_init_passes: if self.extra_solver == Some(ExtraSolver::Pcg) || has_warm_start {
                1
            } else {
                2
            },
            warm_start_passes: if has_warm_start { pcg::WARM_START_PASSES } else { 0 },
            has_parent: false,
            standardized_objective: may_standardize.then_some(objective),
            is_solver_auto,
            standardization: OnceLock::new(),
            scale_check: ScaleCheck::new(objective, context)
                .filter(|_| is_solver_auto && plbfgs.is_none() && !may_standardize),
            bias,
        };
        if config.solver == Solver::Stochastic && config.rate * model.lambda() >= 1.0 {
            let min_c = config.rate / rows.max(1) as f64;
            return usage_error(format!(
                "rate = {} is so large that the penalty alone overshoots zero; lower it, or use c above \
                 {min_c:e}",
                config.rate
            ));
        }
        let plan = model.plan(context.lanes);
        Ok((model, plan))
    }
}

impl Algorithm for DsSoftmax {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    const EXPORTS: &'static [&'static str] = &["weights.tsv"];
    type Config = Config;
    type Local = Local;

    fn new(config: &Config, context: &TrainingContext) -> Result<(DsSoftmax, Plan)> {
        ExtendedConfig::from(config).build(context)
    }

    /// Starts `plbfgs` from the parent's weights, and conjugate gradients from their best multiple.
    fn warm_start(&mut self, start: &Arc<WarmStart>, plan: &mut Plan) -> Result<Vec<RowInitializer>> {
        if self.uses_pcg {
            // Initialization includes the rescaling pass and the first gradient pass, which leave a usable model.
            (self.has_parent, self.warm_start_passes, self.pcg_init_passes) = (true, 1, 3);
            plan.rounds = self.pcg_init_passes;
        } else if self.plbfgs.is_none() {
            return Err(Error::Usage("--from needs solver=pcg or solver=plbfgs".into()));
        }
        let (start, intercept) = (start.clone(), self.bias_index());
        Ok(vec![RowInitializer::new(WEIGHTS, move |class, values| {
            let Some(class) = start.class(class) else { return false };
            let row = start.params().table::<f32>(WEIGHTS).row(class);
            let parent_weight = |input: usize| row.get(input).copied().map_or(0.0, f64::from);
            for (input, value) in values.iter_mut().enumerate() {
                *value = inherited_weight(&start, input, intercept, parent_weight);
            }
            true
        })])
    }

    fn survey_lanes(&self, data: &mut Survey) -> Result<usize> {
        self.scale_check.as_ref().map_or(Ok(()), |check| check.survey(data))?;
        let Some(objective) = &self.standardized_objective else { return Ok(1) };
        let standardization = Standardization::measure(self, objective, data)?;
        if let Some(mean_square) = standardization.unscaled_mean_square.filter(|_| self.is_solver_auto) {
            let run_description = format!("on {} lanes", data.lanes);
            check_condition(
                objective,
                objective.c * mean_square,
                (&run_description, STANDARDIZE_ADVICE, "pcg"),
            )?;
        }
        self.standardization.get_or_init(|| standardization);
        Ok(1)
    }

    fn settings_warning(&self, _: &Params) -> Option<String> {
        self.scale_check.as_ref()?.warning()
    }

    fn changes_model(&self, epoch: usize) -> bool {
        !self.uses_pcg || self.ring_pass_kind(epoch + self.pcg_init_passes) != pcg::RingPassKind::Search
    }

    fn needs_merged_tables(&self) -> bool {
        self.uses_pcg
    }

    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<Local>) -> Result<Local> {
        let mut local = match local {
            Some(local) => local,
            None => {
                check_rows("ds-softmax", unit.block, self.features, self.classes)?;
                let standardized =
                    self.active_standardization().map(|standardization| standardization.apply(unit.block));
                Rows::new(standardized.as_ref().unwrap_or(unit.block))
                    .map_or_else(Local::default, |(mut rows, labels)| {
                        Local::new(&mut rows, labels.len(), self.bias.is_enabled())
                    })
            }
        };
        if let Some(solver) = &self.plbfgs {
            solver.begin(unit.block, params);
            return Ok(local);
        }
        if self.uses_pcg {
            self.pcg_visit(unit, unit.epoch, params, &mut local)?;
            return Ok(local);
        }
        if self.uses_newton(unit) {
            return Ok(local);
        }
        if self.config.solver == Solver::Newton {
            let lanes = unit.lanes;
            return Err(Error::Usage(format!(
                "ds-softmax: solver = newton cannot run on {lanes} lanes; use --lanes 1 or solver = dual"
            )));
        }
        let Some((_, labels)) = Rows::new(unit.block) else { return Ok(local) };
        let range = params.table::<f32>(WEIGHTS).range();
        if local.parts.len() < unit.visits {
            local.parts.resize(unit.visits, Part::default());
        }
        let has_duals = self.config.solver != Solver::Stochastic;
        if has_duals && unit.visits > 1 && local.reserve.is_none() {
            reserve::check(&local.squares, self.config.c)?;
            let block_count = self.rows as f64 / labels.len().max(1) as f64;
            local.reserve = Some(Reserve::new(labels.len(), self.width(), block_count, self.classes));
        }
        local.parts[unit.row_block] = Part::new(range.start, range.len(), labels, has_duals);
        Ok(local)
    }

    fn step(&self, unit: &Unit, params: &mut Params, local: &mut Local, sums: &mut Sums) -> Result<()> {
        if let Some(solver) = &self.plbfgs {
            solver.evaluate(unit.block, params, &mut Vec::new(), sums);
            return Ok(());
        }
        if self.uses_pcg {
            return self.pcg_visit(unit, unit.epoch + self.pcg_init_passes, params, local);
        }
        if self.uses_newton(unit) {
            return self.newton_problem().evaluate(unit, params, sums);
        }
        if self.config.solver == Solver::Stochastic {
            return self.stochastic_visit(unit, params, local);
        }
        self.dual_visit(unit, params, local)
    }

    fn working_bytes(&self, _: usize) -> usize {
        self.plbfgs.map_or(0, Plbfgs::working_bytes)
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        if let Some(solver) = &self.plbfgs {
            return solver.end_clock(sums, params);
        }
        if self.has_newton_tables { self.newton_problem().end_clock(sums, params) } else { Ok(()) }
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&Local>, sums: &mut Sums) {
        if unit.counts_rows {
            let weights = params.table::<f32>(WEIGHTS);
            let squared_norm = |values: &[f32]| crate::softmax::lbfgs::dot_f64(self.isa, values, values);
            let weight_norm_squared = match self.active_standardization() {
                Some(standardization) => weights
                    .range()
                    .map(|class| squared_norm(&standardization.standardized_weights(weights.row(class))))
                    .sum(),
                None if self.bias == Bias::Free => {
                    weights.range().map(|class| squared_norm(&weights.row(class)[..self.features])).sum()
                }
                None => squared_norm(weights.flat()),
            };
            sums.add("square_norm", weight_norm_squared);
            if self.uses_pcg && local.is_some() {
                self.measure_gradient(params, sums);
            }
        }
        let Some((_, labels)) = Rows::new(unit.block) else { return };
        let mut statistics = std::mem::take(&mut sums.carried);
        if statistics.is_empty() {
            statistics = initial_statistics(labels.len());
        }
        let range = params.table::<f32>(WEIGHTS).range();
        let reserve = local.and_then(|local| local.reserve.as_ref());
        let parts = local.filter(|_| !self.uses_pcg).map_or(&[][..], |local| &local.parts);
        // Only the class block being visited is resident, unless this worker has gathered the entire table.
        let resident_parts = parts.iter().filter(|part| part.classes > 0 && range.contains(&part.first));
        let mut excess_norm_squared = 0.0;
        for part in resident_parts {
            let classes = (part.first, part.classes);
            excess_norm_squared +=
                self.evaluate_classes(unit.block, params, classes, (Some(part), reserve), &mut statistics);
        }
        if parts.is_empty() {
            self.evaluate_classes(
                unit.block,
                params,
                (range.start, range.len()),
                (None, None),
                &mut statistics,
            );
        }
        // The lower bound needs ‖Σ_b u_b‖², where u_b is the vector whose squared norm `evaluate_classes`
        // returns for data block b. This is at most Σ_b ‖u_b‖² / ω_b for any weights ω_b that sum to 1. Here
        // ω_b is block b's fraction of the rows.
        sums.add("shift_square", excess_norm_squared * self.rows as f64 / labels.len().max(1) as f64);
        match unit.is_last_visit() {
            true => finish_statistics(&statistics, labels, local.is_none(), sums),
            false => sums.carried = statistics,
        }
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        let (penalty, bound) = match &self.plbfgs {
            _ if train.is_empty() => (0.0, None), // The tables of a saved model may be on disk.
            Some(solver) => {
                let (penalty, bound) = solver.penalty_and_bound(params);
                (penalty, Some(bound))
            }
            None => {
                let has_bound = self.has_newton_tables && quasi_newton::has_started(params);
                (0.5 * train.get("square_norm"), has_bound.then(|| quasi_newton::lower_bound(params)))
            }
        };
        let primal_objective = self.config.c * train.get("loss") + penalty;
        let mut metrics = vec![("train_objective", primal_objective)];
        if self.config.solver != Solver::Stochastic {
            let c = self.config.c;
            let shift = c * train.get("shift") + 0.5 * c * c * train.get("shift_square");
            let dual_objective = match self.uses_pcg {
                true => pcg::lower_bound(primal_objective, train, self.classes),
                false => bound.unwrap_or(c * train.get("entropy") - penalty - shift),
            };
            metrics.push(("dual_objective", dual_objective));
            metrics.push(("relative_gap", relative_gap(primal_objective, dual_objective)));
        }
        let objective_at_zero = self.config.c * train.get("rows") * (self.classes as f64).ln();
        if self.config.solver == Solver::Stochastic && primal_objective > objective_at_zero {
            metrics.push(("objective_of_zero_weights", objective_at_zero));
        }
        metrics.push(("train_accuracy", train.get("correct") / train.get("rows").max(1.0)));
        if let Some(test) = test {
            let (correct, rows) = (test.get("correct"), test.get("rows"));
            metrics.extend(test_metrics(test));
            // Every row has one class and one prediction, so micro-averaged precision and recall equal
            // accuracy.
            metrics.extend(mean_metric("micro_f1", correct, rows));
            metrics.extend(macro_f1(test, self.classes).map(|f1| ("macro_f1", f1)));
        }
        Measured { converged: is_within_tolerance(&metrics, self.config.tolerance), metrics }
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        let Some((_, labels)) = Rows::new(block) else {
            return Err(Error::Data(format!("ds-softmax: block {} contains no labeled rows", block.id)));
        };
        let rows_per_batch = MAX_BUFFERED_SCORES.div_ceil(self.classes);
        let mut scores = vec![0.0; rows_per_batch.min(labels.len()) * self.classes];
        for first_row in (0..labels.len()).step_by(rows_per_batch) {
            let rows = first_row..labels.len().min(first_row + rows_per_batch);
            self.class_scores(block, rows.clone(), params, &mut scores);
            for (row, scores) in rows.zip(scores.chunks_exact_mut(self.classes)) {
                self.finish_scores(scores);
                out(row, scores);
            }
        }
        Ok(())
    }

    fn table_access(&self) -> TableAccess {
        TableAccess::ClassBlocks(CLASSES_PER_TILE)
    }

    fn class_scores(&self, block: &Block, range: Range<usize>, params: &Params, scores: &mut [f32]) {
        let available = params.table::<f32>(WEIGHTS).range();
        let block = CompactBlock::new(self, block, available.len().min(CLASSES_PER_TILE));
        for first_class in available.clone().step_by(CLASSES_PER_TILE) {
            let Some((rows, _)) = block.rows() else { return };
            let classes = first_class..available.end.min(first_class + CLASSES_PER_TILE);
            let (tile, range) = (&block.weight_tile(params, classes.clone()), range.clone());
            run_at(
                self.isa,
                Scores { rows, range, tile, classes, bias: block.bias, scores, stride: self.classes },
            );
        }
    }

    fn finish_scores(&self, scores: &mut [f32]) {
        let max = scores.iter().fold(f32::NEG_INFINITY, |max, margin| max.max(*margin));
        scores.iter_mut().for_each(|margin| *margin = (*margin - max).exp());
        let inverse = 1.0 / scores.iter().sum::<f32>();
        scores.iter_mut().for_each(|p| *p *= inverse);
    }

    /// Writes `weights.tsv`, which lists the features with the 20 largest and the 20 smallest weights for
    /// each class.
    fn readable(&self, shape: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        let weights = params.table::<f32>(WEIGHTS);
        let feature = |column: usize| match column == self.features {
            true => "(bias)".to_string(),
            false => names.column(column),
        };
        let mut text = String::from(if weights.range().start == 0 { "class\tfeature\tweight\n" } else { "" });
        for class in weights.range() {
            let row = weights.row(class);
            // The intercept is reported for the values in the input file, even if the reader subtracted an
            // origin from the features.
            let offset: f64 =
                names.origins.iter().zip(row).map(|(origin, weight)| origin * f64::from(*weight)).sum();
            for column in crate::linear::extreme_indices(row, 20) {
                let weight = match column == self.features && offset != 0.0 {
                    true => (f64::from(row[column]) - offset).to_string(),
                    false => row[column].to_string(),
                };
                text += &format!("{}\t{}\t{weight}\n", names.class(shape, class), feature(column));
            }
        }
        out("weights.tsv", text);
    }
}
