//! Binary logistic regression with an L2 or L1 penalty.
//!
//! ```text
//! l2:  F(w) = C Σ_i v_i ln(1 + exp(−y_i w·x_i)) + ½ ‖w‖²
//! l1:  F(w) = C Σ_i v_i ln(1 + exp(−y_i w·x_i)) + ‖w‖₁
//! ```
//!
//! y_i is 1 for the positive class (the label that sorts last) and −1 for the other. v_i is the weight of
//! row i, or 1 for unweighted data. Every solver multiplies v_i into C, so the other formulas omit it.
//!
//! # Solvers
//!
//! With an unpenalized intercept, `solver=newton` uses the quasi-Newton method of `linear/quasi_newton.rs`.
//! It supports `l2` under `allreduce` and `bsp`, works in double precision and accepts features of any scale.
//! The default, `bias=auto`, fits such an intercept if that method suits the data, and no intercept
//! otherwise.
//!
//! Without an unpenalized intercept, there are four solvers:
//!
//! - `newton` ([`newton`]): each clock accumulates the loss, the gradient and a sampled Hessian, and
//!   `end_clock` solves for the step. It needs synchronous updates and one clock per epoch, takes few passes
//!   and supports both penalties.
//! - `dual` ([`dual`]): dual coordinate ascent for `l2`, under `allreduce` and `bsp`. On several lanes it is
//!   CoCoA+.
//! - `coordinate` ([`scheduled`]): updates one weight, or a set of nearly independent weights, at a time. It
//!   is the solver of `--strategy scheduled`, where `auto` selects it.
//! - `proximal` ([`proximal`]): proximal gradient for both penalties. It takes more passes but tolerates
//!   stale reads. `auto` selects it under `ssp:S`, `essp:S` and `asp`, and for `l1` under `bsp`.
//!
//! Under `allreduce`, `auto` selects `newton` for `l1`, and for `l2` if there are at most
//! [`newton::MAX_WORKING_SET`] weights and at least as many rows. Otherwise it selects `dual`, whose cost
//! does not grow with the square of the number of features.
//!
//! Every solver computes a lower bound on the optimum, so `relative_gap` bounds the distance from it.
//! [`softmax`](crate::softmax) explains why dual ascent does not support bounded staleness.
//!
//! The solvers above are those of the public [`Config`]. The entry in [`crate::MODELS`] differs in two ways:
//! it has an intercept by default, and it also offers preconditioned L-BFGS (`linear/plbfgs.rs`) and
//! conjugate gradients on sharded features (`linear/pcg.rs`), which `solver=auto` then prefers
//! (`linear/selection.rs`).

mod details;
pub mod dual;
mod kernel;
pub mod newton;
pub mod proximal;
pub mod scheduled;
mod settings;
#[cfg(test)]
pub(crate) mod tests;

use crate::eval_cache::EvalCache;
use crate::kernel::Rows;
pub use crate::linear::Bias;
use crate::linear::log_loss::{Entropy, Losses};
use crate::linear::losses::LogLoss;
use crate::linear::plbfgs;
use crate::linear::preconditioned::Preconditioned;
use crate::linear::settings::{BaseConfig, ExtendedConfig};
use crate::linear::standardization::ScaleCheck;
use crate::linear::{
    add_accuracy_counts, check, check_rows, is_within_tolerance, listed_features, mean_per_row, quasi_newton,
    relative_gap, test_metrics, weights_tsv,
};
use crate::proximal::ProximalState;
use crate::staleness::max_delay;
use dual::{Duals, Pass};
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::warm_start::{RowInitializer, WarmStart};
use dunlin::algorithm::{Build, Measured, Plan, StrategyKind, Survey, TrainingContext};
use dunlin::data::{Names, ReadOptions};
use dunlin::sharding::DynSharded;
use dunlin::{Algorithm, Block, Error, Merge, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa::{self, Isa, run_at, run_wide};
use kernel::Margins;
use serde::{Deserialize, Serialize};
pub use settings::{Config, Penalty, Solver};
use std::sync::Arc;

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model =
    dunlin::model::model_with::<Logistic, ExtendedConfig<Config>>();

/// Binary logistic regression.
#[derive(Clone, Debug)]
pub struct Logistic {
    config: Config,
    /// The resolved solver. It is [`Solver::Auto`] only with `plbfgs` and `pcg`.
    solver: Solver,
    /// The resolved kind of intercept, which is never [`Bias::Auto`].
    bias: Bias,
    /// Number of training rows.
    train_rows: usize,
    features: usize,
    isa: Isa,
    preconditioned: Option<Preconditioned>,
    /// For `solver=proximal`: the maximum age, in clocks, of the weights that a step is computed from.
    max_delay: u64,
    scale_check: Option<ScaleCheck>,
}

/// Index of the weight table, which has shape (features + bias, 1).
pub const WEIGHTS: usize = 0;

/// The solver state of one data block.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Local {
    /// The dual variables of `solver=dual`.
    duals: Duals,
    /// The row scores of `solver=coordinate`.
    scores: scheduled::Scores,
    /// The block's last contribution to the shared tables of `solver=proximal`.
    proximal_state: ProximalState,
    /// The row scores from the last evaluation, which `solver=newton` reuses.
    #[serde(skip)]
    cached_scores: EvalCache<Vec<f32>>,
}

impl Logistic {
    fn plan(&self, context: &TrainingContext) -> Plan {
        let weights = TableSpec::new("weights", self.weight_rows(), 1);
        if let Some(solver) = &self.preconditioned {
            return solver.plan(weights, context);
        }
        if let Some(problem) = self.newton_problem() {
            return Plan::new(problem.tables(weights, self.weight_rows()));
        }
        let rounds = if self.solver == Solver::Proximal { proximal::init_rounds() } else { 1 };
        let tables = match self.solver {
            Solver::Coordinate => scheduled::tables(self),
            Solver::Proximal => proximal::tables(self),
            Solver::Dual => vec![weights.merge(Merge::Mean)],
            _ => newton::tables(self),
        };
        let local_bytes = match self.solver {
            Solver::Coordinate => 24 * self.train_rows + 8 * context.shape.entries, // It copies the data by columns.
            Solver::Proximal => 0,
            _ => 8 * self.train_rows,
        };
        Plan { rounds, local_bytes: local_bytes as f64, ..Plan::new(tables) }
    }

    /// Returns the number of rows of the weight table.
    fn weight_rows(&self) -> usize {
        self.features + usize::from(self.bias.is_enabled())
    }

    /// Returns the row of the intercept, if there is one.
    fn bias_index(&self) -> Option<usize> {
        self.bias.is_enabled().then_some(self.features)
    }

    /// Returns the problem for the quasi-Newton solver if the intercept is unpenalized.
    fn newton_problem(&self) -> Option<quasi_newton::Problem<LogLoss>> {
        let (c, bias, rows, isa) = (self.config.c, self.bias, self.train_rows, self.isa);
        let (model, loss) = (Logistic::ABOUT.name, LogLoss);
        (bias == Bias::Free).then_some(quasi_newton::Problem {
            model,
            c,
            loss,
            columns: 1,
            bias,
            rows,
            is_transposed: false,
            isa,
        })
    }

    fn divergence_error(&self, cause: &str) -> Error {
        Error::Diverged(format!(
            "logistic: {cause}; scale the features down or lower `c` (it is {})",
            self.config.c
        ))
    }

    /// Returns w·x for every row of the block.
    fn margins(&self, block: &Block, params: &Params) -> Vec<f32> {
        let Some((rows, labels)) = Rows::new(block) else { return Vec::new() };
        let weights = params.table::<f32>(WEIGHTS).flat();
        run_at(self.isa, Margins { rows, row_count: labels.len(), weights, bias: self.bias_index() })
    }

    /// Returns the penalty and a lower bound on the optimum.
    fn penalty_and_bound(&self, train: &Sums, params: &Params) -> (f64, f64) {
        if let Some(solver) = &self.preconditioned {
            return solver.penalty_and_bound(train, params);
        }
        let weights = params.table::<f32>(WEIGHTS).flat();
        let penalized_weights = if self.bias == Bias::Free { &weights[..self.features] } else { weights };
        let penalty = match self.config.penalty {
            Penalty::L2 => 0.5 * penalized_weights.iter().map(|w| f64::from(*w) * f64::from(*w)).sum::<f64>(),
            Penalty::L1 => weights.iter().map(|w| f64::from(w.abs())).sum(),
        };
        let bound = match self.solver {
            _ if self.bias == Bias::Free => quasi_newton::lower_bound(params),
            Solver::Dual => self.config.c * train.get("entropy") - penalty,
            Solver::Coordinate => train.get("bound"),
            Solver::Proximal => proximal::lower_bound(self, params),
            _ => newton::lower_bound(params),
        };
        (penalty, bound)
    }

    fn dual_pass(&self, unit: &Unit, params: &mut Params, duals: &mut Duals) -> Result<()> {
        let Some((rows, classes)) = Rows::new(unit.block) else { return Ok(()) };
        let mut order: Vec<u32> = (0..classes.len() as u32).collect();
        unit.rng("logistic order").shuffle(&mut order);
        let pass = Pass {
            rows,
            classes,
            order: &order,
            duals,
            weights: params.table_mut::<f32>(WEIGHTS),
            bias: self.bias_index(),
            c: self.config.c as f32,
            cocoa_scale: unit.lanes as f32,
            min_change: dual::min_change(self.config.tolerance),
        };
        if run_wide(self.isa, pass) {
            return Ok(());
        }
        Err(self.divergence_error(&format!(
            "the scores of block {} are not finite in epoch {}",
            unit.block.id, unit.epoch
        )))
    }

    /// Resolves the `bias` setting for the solvers other than `plbfgs`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if an unpenalized intercept is requested but not supported.
    fn resolve_bias(config: &Config, context: &TrainingContext) -> Result<Bias> {
        let name = Logistic::ABOUT.name;
        let check_size = || quasi_newton::check(name, context.shape.columns + 1, 1);
        let is_smooth =
            config.penalty == Penalty::L2 && matches!(config.solver, Solver::Auto | Solver::Newton);
        let is_synchronous = matches!(context.strategy, StrategyKind::AllReduce | StrategyKind::Bsp);
        match (config.bias, config.solver) {
            (Bias::Free, _) if is_smooth && !is_synchronous => strategy_error(
                context,
                "bias = free does not support stale reads; allowed: auto, true or false",
            ),
            (Bias::Free, _) if is_smooth => check_size().map(|()| Bias::Free),
            (Bias::Auto, _) if !is_smooth || !is_synchronous => Ok(Bias::None),
            (Bias::Auto, Solver::Newton) => Ok(check_size().map_or(Bias::None, |()| Bias::Free)),
            (Bias::Auto, _)
                if quasi_newton::is_suitable(context.shape.columns + 1, 1, config.c, context.shape) =>
            {
                Ok(Bias::Free)
            }
            (Bias::Auto, _) => Ok(Bias::None),
            (bias, _) => bias.resolve(name, is_smooth),
        }
    }

    /// Returns the solver to use, which is never [`Solver::Auto`].
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the requested solver is incompatible with the strategy, the penalty or the
    /// number of weights.
    fn choose_solver(config: &Config, bias: Bias, context: &TrainingContext) -> Result<Solver> {
        use StrategyKind::{AllReduce, Bsp, Scheduled};
        let weight_count = context.shape.columns + usize::from(bias.is_enabled());
        let has_few_weights = weight_count <= newton::MAX_WORKING_SET.min(context.shape.rows);
        let solver = match (context.strategy, config.solver, config.penalty) {
            (Scheduled, Solver::Auto | Solver::Coordinate, _) => Solver::Coordinate,
            (Scheduled, ..) => {
                return strategy_error(context, "this strategy requires solver = coordinate or auto");
            }
            (_, Solver::Coordinate, _) => return Err(requires_scheduled_error()),
            (_, Solver::Auto, _) if bias == Bias::Free => Solver::Newton,
            (AllReduce, Solver::Auto, Penalty::L1) => Solver::Newton,
            (AllReduce, Solver::Auto, Penalty::L2) if has_few_weights => Solver::Newton,
            // Newton's method could run under `bsp`, but stored runs with `auto` must resume with the same
            // solver.
            (AllReduce | Bsp, Solver::Auto, Penalty::L2) => Solver::Dual,
            (_, Solver::Auto, _) => Solver::Proximal,
            (AllReduce | Bsp, solver, _) | (_, solver @ Solver::Proximal, _) => solver,
            _ => {
                return strategy_error(
                    context,
                    "newton and dual do not support stale reads; allowed: solver = proximal or auto",
                );
            }
        };
        let usage_error = |text: String| Err(Error::Usage(format!("logistic: {text}")));
        match (solver, config.penalty) {
            (Solver::Dual, Penalty::L1) => usage_error(
                "solver = dual requires penalty = l2; allowed for l1: proximal, newton or auto".into(),
            ),
            (Solver::Newton, Penalty::L2) if bias != Bias::Free && weight_count > newton::MAX_L2_WEIGHTS => {
                usage_error(format!(
                    "solver = newton cannot handle {weight_count} weights; allowed for l2: at most {}, or \
                     solver = dual",
                    newton::MAX_L2_WEIGHTS
                ))
            }
            _ => Ok(solver),
        }
    }
}

fn strategy_error<T>(context: &TrainingContext, text: &str) -> Result<T> {
    Err(Error::Usage(format!("logistic: --strategy {}: {text}", context.strategy.name())))
}

fn requires_scheduled_error() -> Error {
    Error::Usage(
        "logistic: solver = coordinate requires --strategy scheduled; other strategies allow auto, newton, \
     dual or proximal"
            .into(),
    )
}

impl BaseConfig for Config {
    fn extend_read_options(settings: &ExtendedConfig<Config>, options: &mut ReadOptions) {
        options.from_origins = settings.base.bias.may_be_unpenalized();
        settings.disable_scale_warning(settings.base.solver == Solver::Auto, settings.base.bias, options);
    }
}

impl Build<Logistic> for ExtendedConfig<Config> {
    fn build(&self, context: &TrainingContext) -> Result<(Logistic, Plan)> {
        let (config, shape) = (&self.base, context.shape);
        check("logistic", config.c, config.tolerance, shape)?;
        if shape.classes.len() > 2 {
            let class_count = shape.classes.len();
            return Err(Error::Usage(format!(
                "logistic: the data has {class_count} classes, but this model supports only two; use softmax \
                 instead"
            )));
        }
        let mut objective =
            self.objective("logistic", plbfgs::Loss::Logistic, config.c, config.bias, context.shape);
        objective.is_l1 = config.penalty == Penalty::L1;
        let preconditioned =
            self.select_preconditioned(objective, config.tolerance, config.solver == Solver::Auto, context)?;
        let is_preconditioned = preconditioned.is_some();
        let scale_check = ScaleCheck::new(objective, context)
            .filter(|_| !is_preconditioned && config.solver == Solver::Auto);
        let bias = match is_preconditioned {
            true => config.bias.resolve("logistic", true)?,
            false => match Logistic::resolve_bias(config, context)? {
                Bias::None if config.bias == Bias::Auto && !self.is_legacy() => Bias::Costly,
                bias => bias,
            },
        };
        let model = Logistic {
            config: config.clone(),
            solver: if is_preconditioned {
                Solver::Auto
            } else {
                Logistic::choose_solver(config, bias, context)?
            },
            preconditioned,
            bias,
            train_rows: shape.rows,
            features: shape.columns,
            isa: isa::level(),
            max_delay: max_delay(context.staleness),
            scale_check,
        };
        let plan = model.plan(context);
        Ok((model, plan))
    }
}

impl Algorithm for Logistic {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    const EXPORTS: &'static [&'static str] = &["weights.tsv"];
    type Config = Config;
    type Local = Local;

    fn new(config: &Config, context: &TrainingContext) -> Result<(Logistic, Plan)> {
        ExtendedConfig::from(config).build(context)
    }

    fn warm_start(&mut self, start: &Arc<WarmStart>, _: &mut Plan) -> Result<Vec<RowInitializer>> {
        Preconditioned::warm_start(self.preconditioned.as_ref(), start)
    }

    fn survey_lanes(&self, data: &mut Survey) -> Result<usize> {
        self.scale_check.as_ref().map_or(Ok(()), |check| check.survey(data))?;
        Ok(1)
    }

    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<Local>) -> Result<Local> {
        if unit.epoch > 0 {
            proximal::power_iteration(self, unit, params);
            return Ok(local.unwrap_or_default());
        }
        check_rows("logistic", unit.block, self.features, 2)?;
        if let Some(solver) = &self.preconditioned {
            solver.begin(unit.block, params);
        }
        if self.solver == Solver::Newton && self.bias != Bias::Free {
            newton::begin(self, unit, params);
        }
        let (Solver::Dual, Some((mut rows, classes))) = (self.solver, Rows::new(unit.block)) else {
            return Ok(Local::default());
        };
        let duals = Duals::new(&mut rows, classes.len(), self.bias.is_enabled());
        Ok(Local { duals, ..Local::default() })
    }

    fn step(&self, unit: &Unit, params: &mut Params, local: &mut Local, sums: &mut Sums) -> Result<()> {
        if let Some(solver) = &self.preconditioned {
            solver.step(unit.block, params, &mut Vec::new(), sums);
            return Ok(());
        }
        if let Some(problem) = self.newton_problem() {
            return problem.evaluate(unit, params, sums);
        }
        match self.solver {
            Solver::Dual => self.dual_pass(unit, params, &mut local.duals),
            Solver::Coordinate => Err(requires_scheduled_error()),
            Solver::Proximal => {
                proximal::step(self, unit, params, local);
                Ok(())
            }
            _ => {
                let cached_scores = local.cached_scores.take(params, &[WEIGHTS]);
                let scores = cached_scores.unwrap_or_else(|| self.margins(unit.block, params));
                newton::evaluate(self, unit, scores, params, sums)
            }
        }
    }

    fn settings_warning(&self, _: &Params) -> Option<String> {
        self.scale_check.as_ref()?.warning()
    }

    fn needs_full_pass(&self, _: &Params) -> bool {
        self.solver == Solver::Proximal
    }

    fn working_bytes(&self, blocks: usize) -> usize {
        let vector_bytes = size_of::<f64>() * self.weight_rows();
        match self.solver {
            Solver::Proximal => (blocks + 4) * vector_bytes, // The gradient of each block.
            Solver::Coordinate => (blocks + 2) * vector_bytes, // The column offsets of each block.
            _ => self.preconditioned.map_or(0, Preconditioned::working_bytes),
        }
    }

    fn end_clock_tables(&self) -> &'static [usize] {
        self.preconditioned.map_or(&[], Preconditioned::end_clock_tables)
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        if let Some(solver) = &self.preconditioned {
            return solver.end_clock(sums, params);
        }
        if let Some(problem) = self.newton_problem() {
            return problem.end_clock(sums, params);
        }
        match self.solver {
            Solver::Dual | Solver::Coordinate | Solver::Proximal => Ok(()),
            _ => newton::end_clock(self, sums, params),
        }
    }

    fn scheduled(&self) -> Option<&dyn dunlin::schedule::Scheduled<Local>> {
        (self.solver == Solver::Coordinate).then_some(self)
    }

    fn sharded(&self) -> Option<&dyn DynSharded> {
        self.preconditioned.as_ref()?.sharded()
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&Local>, sums: &mut Sums) {
        let Some((_, classes)) = Rows::new(unit.block) else { return };
        let mut margins = self.margins(unit.block, params);
        if let Some(local) = local.filter(|_| self.solver == Solver::Newton && self.bias != Bias::Free) {
            local.cached_scores.put(params, &[WEIGHTS], margins.clone());
        }
        add_accuracy_counts(unit.block, |row| u32::from(margins[row] > 0.0) == classes[row], sums);
        let weights = unit.block.weights();
        let loss = run_at(self.isa, Losses { margins: &mut margins, classes, weights, curvatures: &mut [] });
        sums.add("loss", loss);
        if let Some(local) = local {
            sums.add("entropy", run_at(self.isa, Entropy(&local.duals.logits, weights)));
        }
    }

    fn training_sums(&self, params: &Params) -> Option<Sums> {
        self.preconditioned?.training_sums(params)
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        let (penalty, dual_objective) = self.penalty_and_bound(train, params);
        let nonzeros = match self.sharded() {
            Some(_) => train.get("nonzeros"),
            None => params.table::<f32>(WEIGHTS).flat().iter().filter(|w| **w != 0.0).count() as f64,
        };
        let primal_objective = self.config.c * train.get("loss") + penalty;
        let mut metrics = vec![
            ("train_objective", primal_objective),
            ("dual_objective", dual_objective),
            ("relative_gap", relative_gap(primal_objective, dual_objective)),
            ("nonzeros", nonzeros),
            ("train_accuracy", mean_per_row(train, "correct")),
        ];
        metrics.extend(test.into_iter().flat_map(test_metrics));
        Measured { converged: is_within_tolerance(&metrics, self.config.tolerance), metrics }
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        if Rows::new(block).is_none() {
            return Err(Error::Data(format!("logistic: block {} contains no labeled rows", block.id)));
        }
        for (row, margin) in self.margins(block, params).into_iter().enumerate() {
            out(row, &[kernel::sigmoid(-margin), kernel::sigmoid(margin)]);
        }
        Ok(())
    }

    fn named_columns(&self, params: &Params) -> Option<Vec<usize>> {
        Some(listed_features(params.table(WEIGHTS)))
    }

    /// Writes `weights.tsv`, which lists the features with the 20 largest and the 20 smallest weights for the
    /// positive class.
    fn readable(&self, shape: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        out("weights.tsv", weights_tsv(shape, names, params.table(WEIGHTS), self.bias_index(), &[(1, 0)]));
    }
}
