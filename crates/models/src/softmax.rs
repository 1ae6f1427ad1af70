//! Multinomial logistic regression (softmax regression).
//!
//! ```text
//! F(W) = C Σ_i v_i [ln Σ_k exp(w_k·x_i) − w_{y_i}·x_i] + ½ Σ_k ‖w_k‖²
//! ```
//!
//! v_i is the weight of row i, or 1 for unweighted data. Every solver multiplies it into C, so the other
//! formulas omit it.
//!
//! There is one weight vector per class, even with two classes. A binary model with the single vector
//! w = w_1 − w_0 and penalty ½‖w‖² has the same solution at twice this C, because the two penalties here sum
//! to ¼‖w‖². The weights have the layout (features, classes), so each nonzero of the data touches one
//! contiguous row.
//!
//! # Solvers
//!
//! - `newton` (`linear/quasi_newton.rs`): a quasi-Newton method that uses the curvature of the data, so
//!   features can have any scales and correlations. It evaluates one point per clock (training step) and
//!   needs one clock per epoch.
//! - `dual` ([`dual`]): stochastic dual coordinate ascent. Each example has a distribution over the classes,
//!   and the duality gap bounds the distance from the optimum. On several lanes (logical workers), it
//!   combines their updates by CoCoA+ (Ma et al. 2015).
//! - `lbfgs` ([`lbfgs`]): limited-memory BFGS, for any number of features. It also needs one clock per epoch.
//!
//! `auto` selects `newton` if there are few features. Otherwise it selects `dual`, or `lbfgs` for unscaled
//! data.
//!
//! # Strategies
//!
//! On V lanes, the dual solver relies on the bound ‖Σ_v u_v‖² ≤ V Σ ‖u_v‖² for the concurrent updates u_v.
//! Under synchronous strategies, only the V updates of one clock are concurrent. Under `ssp`, `essp` and
//! `asp`, a staleness of S makes updates from up to S + 1 clocks concurrent. The bound would then need a
//! scale of V (S + 1), which averaging over V lanes does not cancel. Ascent would not be guaranteed, so these
//! strategies are not supported.
//!
//! The solvers above are those of the public [`Config`]. The entry in [`crate::MODELS`], which the command
//! line and Python use, also offers preconditioned L-BFGS (`linear/plbfgs.rs`) and conjugate gradients on
//! sharded features (`linear/pcg.rs`), which `solver=auto` then prefers (`linear/selection.rs`). That entry
//! has an intercept by default.

mod details;
pub(crate) mod double_precision;
pub mod dual;
mod evaluate;
pub mod lbfgs;
#[cfg(test)]
pub(crate) mod tests;

use crate::kernel::{Rows, dispatch_width};
pub use crate::linear::Bias;
use crate::linear::losses::CrossEntropy;
use crate::linear::plbfgs;
use crate::linear::preconditioned::Preconditioned;
use crate::linear::settings::{BaseConfig, ExtendedConfig};
use crate::linear::standardization::ScaleCheck;
use crate::linear::{
    check, check_rows, dual_plan, is_within_tolerance, listed_features, mean_per_row, quasi_newton,
    relative_gap, test_metrics, weights_tsv,
};
use dual::{Duals, Pass};
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::warm_start::{RowInitializer, WarmStart};
use dunlin::algorithm::{Build, Measured, Plan, Settings, Survey, TrainingContext};
use dunlin::data::{ClassWeights, Names, ReadOptions, ScaleSensitivity};
use dunlin::sharding::DynSharded;
use dunlin::{Algorithm, Block, Error, Merge, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa::{self, Isa};
use evaluate::Evaluation;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model_with::<Softmax, ExtendedConfig<Config>>();

/// Settings of [`Softmax`].
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// The weight C of the loss, which is summed over examples, relative to the penalty ½‖W‖². Above 0, at
    /// most 10⁹. Default 1.
    pub c: f64,
    /// `auto`, `free`, `true` or `false`. `free` adds an unpenalized intercept as the last row of the table,
    /// which `newton` supports. `true` adds a column of ones whose weights are penalized like the others.
    /// Default `auto`: `free` with `newton`, otherwise `true`.
    pub bias: Bias,
    /// `auto`, `newton`, `dual` or `lbfgs`. Default `auto`.
    pub solver: Solver,
    /// Training has converged when the relative duality gap (primal − dual) / primal is at most this value.
    /// Above 0, below 1; single precision reaches about 10⁻⁶. Default 0.001.
    pub tolerance: f64,
    /// The number of steps in the history of `lbfgs`, 1 to 100. Each takes two copies of the weights. Default
    /// 10.
    pub history: usize,
    /// The weight of each class's rows: `none`, `balanced` or a list such as `a=2,b=1`. Default `none`.
    pub class_weight: ClassWeights,
}

/// The optimization method.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Solver {
    /// Selected from the number of features and the strategy.
    Auto,
    /// A quasi-Newton method that uses the curvature of the data, with one pass over the data per clock.
    Newton,
    /// Stochastic dual coordinate ascent.
    Dual,
    /// Limited-memory BFGS, with one pass over the data per clock.
    Lbfgs,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            c: 1.0,
            bias: Bias::Auto,
            solver: Solver::Auto,
            tolerance: 1e-3,
            history: 10,
            class_weight: ClassWeights::None,
        }
    }
}

/// Multinomial logistic regression.
#[derive(Clone, Debug)]
pub struct Softmax {
    /// The settings with `auto` resolved, except that `solver` stays `Auto` with `plbfgs` and `pcg`.
    config: Config,
    train_rows: usize,
    features: usize,
    classes: usize,
    isa: Isa,
    preconditioned: Option<Preconditioned>,
    scale_check: Option<ScaleCheck>,
}

/// Above this value of C ‖x‖², which indicates unscaled features, dual ascent does not converge in a
/// practical time.
const MAX_DUAL_CONDITION: f64 = 1e4;
/// The maximum number of weights for which `auto` selects L-BFGS on unscaled data. L-BFGS keeps about twenty
/// copies of the weights.
const MAX_LBFGS_WEIGHTS: usize = 1 << 20;

/// Index of the weight table, which has shape (features + bias, classes).
pub const WEIGHTS: usize = 0;

impl Softmax {
    fn plan(&self, context: &TrainingContext) -> Plan {
        let (rows, history) = (self.weight_rows(), self.config.history);
        let weights = TableSpec::new("weights", rows, self.classes);
        match (&self.preconditioned, self.config.solver) {
            (Some(solver), _) => solver.plan(weights, context),
            (None, Solver::Auto | Solver::Dual) => dual_plan(weights.merge(Merge::Mean), self.train_rows),
            (None, Solver::Newton) => Plan::new(self.newton_problem().tables(weights, rows)),
            (None, Solver::Lbfgs) => Plan::new(lbfgs::tables(rows, self.classes, history)),
        }
    }

    /// Returns the number of rows of the weight table.
    fn weight_rows(&self) -> usize {
        self.features + usize::from(self.config.bias.is_enabled())
    }

    /// Returns the row of the intercept, if there is one.
    fn bias_index(&self) -> Option<usize> {
        self.config.bias.is_enabled().then_some(self.features)
    }

    fn divergence_error(&self, cause: &str) -> Error {
        Error::Diverged(format!(
            "softmax: {cause}; scale the features down, lower `c` (it is {}), or use solver=newton or \
             lbfgs",
            self.config.c
        ))
    }

    /// Returns the penalty and a lower bound on the optimum.
    fn penalty_and_bound(&self, train: &Sums, params: &Params) -> (f64, f64) {
        if let Some(solver) = &self.preconditioned {
            return solver.penalty_and_bound(train, params);
        }
        let weights = params.table::<f32>(WEIGHTS);
        let penalized_rows = self.features + usize::from(self.config.bias == Bias::Costly);
        let penalized_weights = &weights.flat()[..penalized_rows * weights.stride()];
        let penalty = 0.5 * lbfgs::dot_f64(self.isa, penalized_weights, penalized_weights);
        let dual_objective = match self.config.solver {
            Solver::Newton => quasi_newton::lower_bound(params),
            Solver::Auto | Solver::Dual => self.config.c * train.get("entropy") - penalty,
            Solver::Lbfgs => lbfgs::lower_bound(params).max(0.0),
        };
        (penalty, dual_objective)
    }

    /// Returns the problem that `newton` solves.
    fn newton_problem(&self) -> quasi_newton::Problem<CrossEntropy> {
        let Config { c, bias, .. } = self.config;
        let (columns, rows, isa) = (self.classes, self.train_rows, self.isa);
        quasi_newton::Problem {
            model: "softmax",
            c,
            loss: CrossEntropy,
            columns,
            bias,
            rows,
            is_transposed: false,
            isa,
        }
    }

    fn dual_pass(&self, unit: &Unit, params: &mut Params, duals: &mut Duals) -> Result<()> {
        let Some((rows, classes)) = Rows::new(unit.block) else { return Ok(()) };
        let mut order: Vec<u32> = (0..classes.len() as u32).collect();
        unit.rng("softmax order").shuffle(&mut order);
        let weights = params.table_mut::<f32>(WEIGHTS);
        let stride = weights.stride();
        let pass = Pass {
            rows,
            labels: classes,
            order: &order,
            duals,
            weights,
            classes: self.classes,
            bias: self.bias_index(),
            c: self.config.c as f32,
            cocoa_scale: unit.lanes as f32,
            min_change: dual::min_change(self.config.tolerance),
        };
        let (block, epoch) = (unit.block.id, unit.epoch);
        match dispatch_width(self.isa, stride, pass) {
            None => Err(self
                .divergence_error(&format!("the scores of block {block} are not finite in epoch {epoch}"))),
            // The initial dual variables are never optimal, so the first pass must change the weights.
            Some(false) if epoch == 0 && are_weights_zero(params) => Err(self.divergence_error(&format!(
                "no weight changed in the first pass over block {block}, because the steps are too \
                 small for single precision"
            ))),
            Some(_) => Ok(()),
        }
    }
}

/// Returns whether all weights are zero.
fn are_weights_zero(params: &Params) -> bool {
    params.table::<f32>(WEIGHTS).flat().iter().all(|weight| *weight == 0.0)
}

impl Settings for Config {
    /// Lets the reader shift features if an unpenalized intercept can absorb the shift.
    fn reading(&self, options: &mut ReadOptions) {
        options.from_origins = self.bias.may_be_unpenalized();
        options.units = ScaleSensitivity::Weights;
        options.class_weight = self.class_weight.clone();
    }
}

impl BaseConfig for Config {
    fn extend_read_options(settings: &ExtendedConfig<Config>, options: &mut ReadOptions) {
        settings.disable_scale_warning(settings.base.solver == Solver::Auto, settings.base.bias, options);
    }
}

impl Build<Softmax> for ExtendedConfig<Config> {
    fn build(&self, context: &TrainingContext) -> Result<(Softmax, Plan)> {
        let (config, shape) = (&self.base, context.shape);
        let usage_error = |text: String| Err(Error::Usage(format!("softmax: {text}")));
        check("softmax", config.c, config.tolerance, shape)?;
        if !(1..=100).contains(&config.history) {
            return usage_error(format!("history = {}; allowed: 1 to 100", config.history));
        }
        let isa = isa::level();
        let (features, classes) = (shape.columns, shape.classes.len());
        let rows = features + usize::from(config.bias.is_enabled());
        let is_ill_conditioned = config.c * shape.mean_weight() * shape.mean_square > MAX_DUAL_CONDITION;
        let objective =
            self.objective("softmax", plbfgs::Loss::Softmax, config.c, config.bias, context.shape);
        let preconditioned =
            self.select_preconditioned(objective, config.tolerance, config.solver == Solver::Auto, context)?;
        let is_preconditioned = preconditioned.is_some();
        let scale_check = ScaleCheck::new(objective, context)
            .filter(|_| !is_preconditioned && config.solver == Solver::Auto);
        let solver = match config.solver {
            _ if is_preconditioned => Solver::Auto,
            Solver::Auto if quasi_newton::is_suitable(rows, classes, config.c, shape) => Solver::Newton,
            Solver::Auto if is_ill_conditioned && rows * classes <= MAX_LBFGS_WEIGHTS => Solver::Lbfgs,
            Solver::Auto => Solver::Dual,
            solver => solver,
        };
        if solver == Solver::Newton {
            quasi_newton::check("softmax", rows, classes)?;
        }
        let bias = config.bias.resolve("softmax", is_preconditioned || solver == Solver::Newton)?;
        let config = Config { solver, bias, ..config.clone() };
        let model =
            Softmax { config, train_rows: shape.rows, features, classes, isa, preconditioned, scale_check };
        let plan = model.plan(context);
        Ok((model, plan))
    }
}

impl Algorithm for Softmax {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    const EXPORTS: &'static [&'static str] = &["weights.tsv"];
    type Config = Config;
    type Local = Duals;

    fn new(config: &Config, context: &TrainingContext) -> Result<(Softmax, Plan)> {
        ExtendedConfig::from(config).build(context)
    }

    fn warm_start(&mut self, start: &Arc<WarmStart>, _: &mut Plan) -> Result<Vec<RowInitializer>> {
        Preconditioned::warm_start(self.preconditioned.as_ref(), start)
    }

    fn survey_lanes(&self, data: &mut Survey) -> Result<usize> {
        self.scale_check.as_ref().map_or(Ok(()), |check| check.survey(data))?;
        Ok(1)
    }

    fn settings_warning(&self, _: &Params) -> Option<String> {
        self.scale_check.as_ref()?.warning()
    }

    fn begin(&self, unit: &Unit, params: &mut Params, _: Option<Duals>) -> Result<Duals> {
        check_rows("softmax", unit.block, self.features, self.classes)?;
        if let Some(solver) = &self.preconditioned {
            solver.begin(unit.block, params);
        }
        let (Solver::Dual, Some((mut rows, classes))) = (self.config.solver, Rows::new(unit.block)) else {
            return Ok(Duals::default());
        };
        let stride = params.table::<f32>(WEIGHTS).stride();
        Ok(Duals::new(&mut rows, classes, stride, self.config.bias.is_enabled()))
    }

    fn step(&self, unit: &Unit, params: &mut Params, duals: &mut Duals, sums: &mut Sums) -> Result<()> {
        if let Some(solver) = &self.preconditioned {
            solver.step(unit.block, params, &mut Vec::new(), sums);
            return Ok(());
        }
        match self.config.solver {
            Solver::Auto | Solver::Dual => self.dual_pass(unit, params, duals),
            Solver::Newton => self.newton_problem().evaluate(unit, params, sums),
            Solver::Lbfgs => lbfgs::evaluate(self, unit, params, sums),
        }
    }

    fn working_bytes(&self, _: usize) -> usize {
        self.preconditioned.map_or(0, Preconditioned::working_bytes)
    }

    fn end_clock_tables(&self) -> &'static [usize] {
        self.preconditioned.map_or(&[], Preconditioned::end_clock_tables)
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        if let Some(solver) = &self.preconditioned {
            return solver.end_clock(sums, params);
        }
        match self.config.solver {
            Solver::Auto | Solver::Dual => Ok(()),
            Solver::Newton => self.newton_problem().end_clock(sums, params),
            Solver::Lbfgs => lbfgs::end_clock(self, sums, params),
        }
    }

    fn sharded(&self) -> Option<&dyn DynSharded> {
        self.preconditioned.as_ref()?.sharded()
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&Duals>, sums: &mut Sums) {
        let Some((rows, classes)) = Rows::new(unit.block) else { return };
        let weights = params.table::<f32>(WEIGHTS);
        let probabilities = local.map_or(&[][..], |duals| &duals.probabilities);
        let evaluation = Evaluation {
            rows,
            labels: classes,
            probabilities,
            weights,
            classes: self.classes,
            bias: self.bias_index(),
            on_row: None,
        };
        let totals = dispatch_width(self.isa, weights.stride(), evaluation);
        sums.add("rows", totals.rows);
        sums.add("known", totals.known_class_rows);
        sums.add("correct", totals.correct_rows);
        sums.add("loss", totals.loss);
        sums.add("entropy", totals.entropy);
    }

    fn training_sums(&self, params: &Params) -> Option<Sums> {
        self.preconditioned?.training_sums(params)
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        let (penalty, dual_objective) = self.penalty_and_bound(train, params);
        let primal_objective = self.config.c * train.get("loss") + penalty;
        let mut metrics = vec![
            ("train_objective", primal_objective),
            ("dual_objective", dual_objective),
            ("relative_gap", relative_gap(primal_objective, dual_objective)),
            ("train_accuracy", mean_per_row(train, "correct")),
        ];
        metrics.extend(test.into_iter().flat_map(test_metrics));
        Measured { converged: is_within_tolerance(&metrics, self.config.tolerance), metrics }
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        let Some((rows, classes)) = Rows::new(block) else {
            return Err(Error::Data(format!("softmax: block {} contains no labeled rows", block.id)));
        };
        let weights = params.table::<f32>(WEIGHTS);
        let (class_count, bias) = (self.classes, self.bias_index());
        let evaluation = Evaluation {
            rows,
            labels: classes,
            probabilities: &[],
            weights,
            classes: class_count,
            bias,
            on_row: Some(out),
        };
        dispatch_width(self.isa, weights.stride(), evaluation);
        Ok(())
    }

    fn named_columns(&self, params: &Params) -> Option<Vec<usize>> {
        Some(listed_features(params.table(WEIGHTS)))
    }

    /// Writes `weights.tsv`, which lists the features with the 20 largest and the 20 smallest weights for
    /// each class.
    fn readable(&self, shape: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        let columns: Vec<(usize, usize)> = (0..self.classes).map(|class| (class, class)).collect();
        out("weights.tsv", weights_tsv(shape, names, params.table(WEIGHTS), self.bias_index(), &columns));
    }
}
