//! Linear support vector machines.
//!
//! ```text
//! F(w) = C Σ_i v_i ξ(1 − y_i w·x_i) + ½ ‖w‖²        ξ(t) = max(0, t) (hinge) or its square (squared_hinge)
//! ```
//!
//! v_i is the weight of row i, or 1 for unweighted data.
//!
//! With two classes there is one weight vector, and y = 1 for the positive class (the label that sorts last).
//! With more, each class has a one-vs-rest vector, and F is the sum over classes. All vectors are trained in
//! the same pass over the data.
//!
//! # Solvers
//!
//! - `newton` (`linear/quasi_newton.rs`), for the squared hinge: a quasi-Newton method that uses the
//!   curvature of the data, so features can have any scale. It evaluates one point per clock (training step)
//!   and needs one clock per epoch.
//! - `dual` ([`ascent`]): dual coordinate ascent (Hsieh et al. 2008), which visits rows in random order and
//!   solves exactly for one dual variable at a time. The duality gap bounds the distance from the optimum. On
//!   several lanes (logical workers), it combines their updates by CoCoA+ (Ma et al. 2015);
//!   [`softmax`](crate::softmax) explains why it does not support bounded staleness.
//!
//! `auto` selects `newton` for the squared hinge with few features, and `dual` otherwise.
//!
//! The solvers above are those of the public [`Config`]. The entry in [`crate::MODELS`], which the command
//! line and Python use, also offers preconditioned L-BFGS (`linear/plbfgs.rs`) and conjugate gradients on
//! sharded features (`linear/pcg.rs`), which `solver=auto` then prefers (`linear/selection.rs`). That entry
//! has an intercept by default.

pub mod ascent;
mod details;
#[cfg(test)]
pub(crate) mod tests;

use crate::kernel::{Rows, dispatch_width};
pub use crate::linear::Bias;
use crate::linear::losses::SquaredHinge;
use crate::linear::plbfgs;
use crate::linear::preconditioned::Preconditioned;
use crate::linear::settings::{BaseConfig, ExtendedConfig};
use crate::linear::standardization::ScaleCheck;
use crate::linear::{
    check, check_rows, dual_plan, is_within_tolerance, listed_features, mean_per_row, quasi_newton,
    relative_gap, test_metrics, weights_tsv,
};
use ascent::{Duals, Evaluation, Pass};
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::warm_start::{RowInitializer, WarmStart};
use dunlin::algorithm::{Build, Measured, Plan, Settings, Survey, TrainingContext};
use dunlin::data::{ClassWeights, Names, ReadOptions, ScaleSensitivity};
use dunlin::sharding::DynSharded;
use dunlin::{Algorithm, Block, Error, Merge, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa::{self, Isa};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model_with::<Svm, ExtendedConfig<Config>>();

/// Settings of [`Svm`].
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// The weight C of the loss, which is summed over examples, relative to ½‖w‖². Above 0, at most 10⁹.
    /// Default 1.
    pub c: f64,
    /// `hinge` or `squared_hinge`. Default `squared_hinge`, which converges faster.
    pub loss: Loss,
    /// `auto`, `free`, `true` or `false`. `free` adds an unpenalized intercept as the last row of the table,
    /// which `newton` supports. `true` adds a column of ones whose weights are penalized like the others.
    /// Default `auto`: `free` with `newton`, otherwise `true`.
    pub bias: Bias,
    /// `auto`, `newton` (squared hinge only) or `dual`. Default `auto`.
    pub solver: Solver,
    /// Training has converged when the relative duality gap (primal − dual) / primal is at most this value.
    /// Above 0, below 1; single precision reaches about 10⁻⁶. Default 0.001.
    pub tolerance: f64,
    /// The weight of each class's rows: `none`, `balanced` or a list such as `a=2,b=1`. Default `none`.
    pub class_weight: ClassWeights,
}

/// The loss of a row whose margin is below 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Loss {
    /// max(0, 1 − y w·x).
    Hinge,
    /// max(0, 1 − y w·x)².
    SquaredHinge,
}

/// The optimization method.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Solver {
    /// Selected from the loss, the number of features and the strategy.
    Auto,
    /// A quasi-Newton method that uses the curvature of the data, with one pass over the data per clock.
    Newton,
    /// Dual coordinate ascent.
    Dual,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            c: 1.0,
            loss: Loss::SquaredHinge,
            bias: Bias::Auto,
            solver: Solver::Auto,
            tolerance: 1e-3,
            class_weight: ClassWeights::None,
        }
    }
}

/// Linear support vector machines.
#[derive(Clone, Debug)]
pub struct Svm {
    /// The settings with `auto` resolved, except that `solver` stays `Auto` with `plbfgs` and `pcg`.
    config: Config,
    train_rows: usize,
    features: usize,
    labels: Vec<i64>,
    isa: Isa,
    preconditioned: Option<Preconditioned>,
    scale_check: Option<ScaleCheck>,
}

/// Index of the weight table, which has shape (features + bias, 1 or classes).
pub const WEIGHTS: usize = 0;

impl Svm {
    fn plan(&self, context: &TrainingContext) -> Plan {
        let weights = TableSpec::new("weights", self.weight_rows(), self.weight_columns());
        match (&self.preconditioned, self.config.solver) {
            (Some(solver), _) => solver.plan(weights, context),
            (None, Solver::Newton) => Plan::new(self.newton_problem().tables(weights, self.weight_rows())),
            (None, _) => dual_plan(weights.merge(Merge::Mean), self.train_rows),
        }
    }

    /// Returns the number of rows of the weight table.
    fn weight_rows(&self) -> usize {
        self.features + usize::from(self.config.bias.is_enabled())
    }

    /// Returns the number of weight columns: one for two classes, otherwise one per class.
    fn weight_columns(&self) -> usize {
        if self.labels.len() == 2 { 1 } else { self.labels.len() }
    }

    /// Returns the row of the intercept, if there is one.
    fn bias_index(&self) -> Option<usize> {
        self.config.bias.is_enabled().then_some(self.features)
    }

    /// Returns the penalty and a lower bound on the optimum.
    fn penalty_and_bound(&self, train: &Sums, params: &Params) -> (f64, f64) {
        if let Some(solver) = &self.preconditioned {
            return solver.penalty_and_bound(train, params);
        }
        let weights = params.table::<f32>(WEIGHTS);
        let penalized_rows = self.features + usize::from(self.config.bias == Bias::Costly);
        let penalized_weights = &weights.flat()[..penalized_rows * weights.stride()];
        let penalty = 0.5 * penalized_weights.iter().map(|w| f64::from(*w) * f64::from(*w)).sum::<f64>();
        let dual_objective = match self.config.solver {
            Solver::Newton => quasi_newton::lower_bound(params),
            _ => train.get("duals") - penalty,
        };
        (penalty, dual_objective)
    }

    /// Returns the problem that `newton` solves.
    fn newton_problem(&self) -> quasi_newton::Problem<SquaredHinge> {
        let Config { c, bias, .. } = self.config;
        let (columns, rows, isa) = (self.weight_columns(), self.train_rows, self.isa);
        quasi_newton::Problem {
            model: "svm",
            c,
            loss: SquaredHinge,
            columns,
            bias,
            rows,
            is_transposed: false,
            isa,
        }
    }

    /// Returns the upper bound on a dual variable and the curvature that the loss adds to the dual objective
    /// (D in [`ascent`]). Both are for a row of weight 1.
    fn dual_parameters(&self) -> (f32, f32) {
        match self.config.loss {
            Loss::Hinge => (self.config.c as f32, 0.0),
            Loss::SquaredHinge => (f32::INFINITY, (0.5 / self.config.c) as f32),
        }
    }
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

impl Build<Svm> for ExtendedConfig<Config> {
    fn build(&self, context: &TrainingContext) -> Result<(Svm, Plan)> {
        let (config, shape) = (&self.base, context.shape);
        check("svm", config.c, config.tolerance, shape)?;
        let (features, labels) = (shape.columns, shape.classes.clone());
        let is_smooth = config.loss == Loss::SquaredHinge;
        let loss = if is_smooth { plbfgs::Loss::SquaredHinge } else { plbfgs::Loss::Hinge };
        let objective = self.objective("svm", loss, config.c, config.bias, context.shape);
        let preconditioned =
            self.select_preconditioned(objective, config.tolerance, config.solver == Solver::Auto, context)?;
        let is_preconditioned = preconditioned.is_some();
        let scale_check = ScaleCheck::new(objective, context)
            .filter(|_| !is_preconditioned && config.solver == Solver::Auto);
        let mut model = Svm {
            config: config.clone(),
            train_rows: shape.rows,
            features,
            labels,
            isa: isa::level(),
            preconditioned,
            scale_check,
        };
        let (rows, columns) = (model.weight_rows(), model.weight_columns());
        match config.solver {
            _ if is_preconditioned => {}
            Solver::Auto if is_smooth && quasi_newton::is_suitable(rows, columns, config.c, shape) => {
                model.config.solver = Solver::Newton
            }
            Solver::Auto => model.config.solver = Solver::Dual,
            Solver::Newton if !is_smooth => {
                let text = "svm: solver = newton does not support loss = hinge, which is not differentiable; use \
                 solver = plbfgs or dual, or loss = squared_hinge";
                return Err(Error::Usage(text.into()));
            }
            Solver::Newton => quasi_newton::check("svm", rows, columns)?,
            Solver::Dual => {}
        }
        model.config.bias =
            config.bias.resolve("svm", is_preconditioned || model.config.solver == Solver::Newton)?;
        let plan = model.plan(context);
        Ok((model, plan))
    }
}

impl Algorithm for Svm {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    const EXPORTS: &'static [&'static str] = &["weights.tsv"];
    type Config = Config;
    type Local = Duals;

    fn new(config: &Config, context: &TrainingContext) -> Result<(Svm, Plan)> {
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
        check_rows("svm", unit.block, self.features, self.labels.len())?;
        if let Some(solver) = &self.preconditioned {
            solver.begin(unit.block, params);
        }
        let (Solver::Dual, Some((mut rows, classes))) = (self.config.solver, Rows::new(unit.block)) else {
            return Ok(Duals::default());
        };
        let stride = params.table::<f32>(WEIGHTS).stride();
        Ok(Duals::new(&mut rows, classes.len(), stride, self.config.bias.is_enabled()))
    }

    fn step(&self, unit: &Unit, params: &mut Params, duals: &mut Duals, sums: &mut Sums) -> Result<()> {
        if let Some(solver) = &self.preconditioned {
            solver.step(unit.block, params, &mut duals.alphas, sums);
            return Ok(());
        }
        if self.config.solver == Solver::Newton {
            return self.newton_problem().evaluate(unit, params, sums);
        }
        let Some((rows, classes)) = Rows::new(unit.block) else { return Ok(()) };
        let order = duals.active_rows(unit.epoch, &mut unit.rng("svm order"));
        let weights = params.table_mut::<f32>(WEIGHTS);
        let stride = weights.stride();
        let (max_dual, curvature) = self.dual_parameters();
        let pass = Pass {
            rows,
            classes,
            order: &order,
            duals,
            weights,
            columns: self.weight_columns(),
            bias: self.bias_index(),
            max_dual,
            curvature,
            cocoa_scale: unit.lanes as f32,
        };
        if dispatch_width(self.isa, stride, pass) {
            return Ok(());
        }
        Err(Error::Diverged(format!(
            "svm: the scores of block {} are not finite in epoch {}; scale the features down or lower \
             `c` (it is {})",
            unit.block.id, unit.epoch, self.config.c
        )))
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
            Solver::Newton => self.newton_problem().end_clock(sums, params),
            _ => Ok(()),
        }
    }

    fn sharded(&self) -> Option<&dyn DynSharded> {
        self.preconditioned.as_ref()?.sharded()
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&Duals>, sums: &mut Sums) {
        let Some((rows, classes)) = Rows::new(unit.block) else { return };
        let weights = params.table::<f32>(WEIGHTS);
        let (columns, bias) = (self.weight_columns(), self.bias_index());
        let evaluation = Evaluation { rows, classes, weights, columns, bias, on_row: None };
        let totals = dispatch_width(self.isa, weights.stride(), evaluation);
        sums.add("rows", totals.rows);
        sums.add("known", totals.known_class_rows);
        sums.add("correct", totals.correct_rows);
        sums.add(
            "loss",
            match self.config.loss {
                Loss::Hinge => totals.hinge,
                Loss::SquaredHinge => totals.squared_hinge,
            },
        );
        if let (Some(duals), Solver::Dual) = (local, self.config.solver) {
            let (_, curvature) = self.dual_parameters();
            let row_weights = unit.block.weights();
            sums.add(
                "duals",
                duals.objective_term(columns, weights.stride(), f64::from(curvature), row_weights),
            );
        }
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
        // The summed loss is a hinge loss, not a log loss.
        metrics.extend(test.into_iter().flat_map(test_metrics).filter(|(name, _)| *name != "test_log_loss"));
        Measured { converged: is_within_tolerance(&metrics, self.config.tolerance), metrics }
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        let Some((rows, classes)) = Rows::new(block) else {
            return Err(Error::Data(format!("svm: block {} contains no labeled rows", block.id)));
        };
        let weights = params.table::<f32>(WEIGHTS);
        let (columns, bias) = (self.weight_columns(), self.bias_index());
        dispatch_width(
            self.isa,
            weights.stride(),
            Evaluation { rows, classes, weights, columns, bias, on_row: Some(out) },
        );
        Ok(())
    }

    fn named_columns(&self, params: &Params) -> Option<Vec<usize>> {
        Some(listed_features(params.table(WEIGHTS)))
    }

    /// Writes `weights.tsv`, which lists the features with the 20 largest and the 20 smallest weights for
    /// each class. With two classes, it lists only the positive class.
    fn readable(&self, shape: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        let is_binary = self.weight_columns() == 1;
        let columns: Vec<(usize, usize)> =
            (0..self.weight_columns()).map(|column| (if is_binary { 1 } else { column }, column)).collect();
        out("weights.tsv", weights_tsv(shape, names, params.table(WEIGHTS), self.bias_index(), &columns));
    }
}
