//! Multinomial logistic regression (softmax regression).
//!
//! ```text
//! F(W) = C Σ_i v_i [ln Σ_k exp(w_k·x_i) − w_{y_i}·x_i] + ½ Σ_k ‖w_k‖²
//! ```
//!
//! with v_i the weight of a row, 1 where rows have none (every solver has it where a row's C is, and it is left out below), and
//! with one weight vector per class, also for two classes (where a peer with a single vector w and penalty
//! ½‖w‖² has the same solution at half our C: w = w_1 − w_0, ½‖w_0‖² + ½‖w_1‖² = ¼‖w‖²). Weights are kept feature by
//! feature, (features, classes), so that a non-zero of the data touches one contiguous row.
//!
//! Three solvers. `newton` (`linear/primal.rs`): quasi-Newton steps that know the curvature of the data, so that features may
//! have any units and correlations; one evaluation a clock, so it needs one clock per epoch.
//! `dual`: stochastic dual coordinate ascent ([`dual`]); each example keeps a
//! distribution over the classes, and the difference between the primal and the dual objective, the gap, bounds
//! the distance from the optimum. With V lanes it is CoCoA+. `lbfgs`: limited-memory BFGS ([`lbfgs`]), under the same
//! conditions as `newton`, for any number of features. `auto` takes `newton` where features are few, else `dual`, or `lbfgs` on unscaled data.
//!
//! Which strategies: over lanes the dual solver relies on ‖Σ_v u_v‖² ≤ V Σ ‖u_v‖² over the updates that are in
//! flight together. Lock-step keeps these to one clock of V lanes. Under `ssp`, `essp` and `asp` up to S + 1
//! clocks are in flight, the bound would need a scale of V (S + 1) that the mean over V lanes does not undo, and
//! ascent is not assured, so they are not offered.
//!
//! The above describes [`Config`]. The entry in [`crate::MODELS`] also offers preconditioned L-BFGS (`linear/plbfgs.rs`), which its
//! `auto` prefers (`linear/selection.rs`), and has an intercept by default.

mod details;
pub(crate) mod double;
pub mod dual;
pub mod lbfgs;
mod measure;
#[cfg(test)]
pub(crate) mod tests;

use crate::kernel::{Rows, dispatch_width};
pub use crate::linear::Bias;
use crate::linear::losses::CrossEntropy;
use crate::linear::plbfgs::{self, Plbfgs};
use crate::linear::settings::{BaseConfig, Extended};
use crate::linear::{check, check_rows, is_near, per_row, primal, test_metrics, weights_text};
use dual::{Duals, Pass};
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::{Build, Measured, Plan, Settings, TrainingContext};
use dunlin::data::{ClassWeights, Names, ReadOptions, Units};
use dunlin::{Algorithm, Block, Error, Merge, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa::{self, Isa};
use measure::Measure;
use serde::{Deserialize, Serialize};

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model_with::<Softmax, Extended<Config>>();

/// Settings of [`Softmax`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// C, the weight of the loss against the penalty ½‖W‖²; the loss is a sum, not a mean, over examples.
    /// Above 0, at most 10⁹. Default 1.
    pub c: f64,
    /// `auto`, `free`, `true` or `false`. `free` adds an intercept (the last row of the table), which `newton` leaves out of the
    /// penalty; `true` a column of ones, whose weights are penalised like all others. Default `auto`: `free` with `newton`, else
    /// `true`.
    pub bias: Bias,
    /// `auto`, `newton`, `dual` or `lbfgs`. Default `auto`.
    pub solver: Solver,
    /// The run has converged when the relative duality gap (primal − dual) / primal is at most this. Above 0,
    /// below 1; single precision allows about 10⁻⁶. Default 0.001.
    pub tolerance: f64,
    /// For `lbfgs`: how many steps it remembers, 1 to 100; each costs two copies of the weights. Default 10.
    pub history: usize,
    /// `none`, `balanced` or `a=2,b=1`: what the rows of each class count. Default `none`.
    pub class_weight: ClassWeights,
}

/// How the optimum is sought.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Solver {
    /// What suits the number of features and the strategy.
    Auto,
    /// Quasi-Newton steps with the curvature of the data, one evaluation of the whole data a clock.
    Newton,
    /// Stochastic dual coordinate ascent.
    Dual,
    /// Limited-memory BFGS, one evaluation of the whole data a clock.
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
    /// With `auto` resolved, except as noted at `plbfgs`.
    config: Config,
    examples: usize,
    /// Columns of the data.
    features: usize,
    classes: usize,
    isa: Isa,
    /// The solver, if it is `plbfgs`; [`Solver`] cannot name it and stays `Auto`.
    plbfgs: Option<Plbfgs>,
}

/// C ‖x‖² from which dual ascent would not come near the optimum in any time: features are in units of their own.
const FAR: f64 = 1e4;
/// Weights up to which L-BFGS is then taken by itself; it keeps some twenty copies.
const MOST: usize = 1 << 20;

/// Number of the table of weights: (features + bias, classes).
pub const WEIGHTS: usize = 0;

impl Softmax {
    fn plan(&self) -> Plan {
        if let Some(solver) = &self.plbfgs {
            return Plan::new(solver.tables(TableSpec::new("weights", self.rows(), self.classes)));
        }
        Plan::new(match self.config.solver {
            Solver::Auto | Solver::Dual => {
                vec![TableSpec::new("weights", self.rows(), self.classes).merge(Merge::Mean)]
            }
            Solver::Newton => {
                self.problem().tables(TableSpec::new("weights", self.rows(), self.classes), self.rows())
            }
            Solver::Lbfgs => lbfgs::tables(self.rows(), self.classes, self.config.history),
        })
    }

    /// Rows of the table of weights.
    fn rows(&self) -> usize {
        self.features + usize::from(self.config.bias.is_there())
    }

    /// The row of the bias.
    fn bias(&self) -> Option<usize> {
        self.config.bias.is_there().then_some(self.features)
    }

    fn diverged(&self, what: &str) -> Error {
        Error::Diverged(format!(
            "softmax: {what}; scale the features down, lower `c` (it is {}), or take solver=newton or lbfgs",
            self.config.c
        ))
    }

    /// What `newton` minimises.
    fn problem(&self) -> primal::Problem<CrossEntropy> {
        let Config { c, bias, .. } = self.config;
        let (columns, rows, isa) = (self.classes, self.examples, self.isa);
        primal::Problem { model: "softmax", c, loss: CrossEntropy, columns, bias, rows, turned: false, isa }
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
            bias: self.bias(),
            c: self.config.c as f32,
            scale: unit.lanes as f32,
            least_move: dual::least_move(self.config.tolerance),
        };
        let (block, epoch) = (unit.block.id, unit.epoch);
        match dispatch_width(self.isa, stride, pass) {
            None => Err(self
                .diverged(&format!("scores of block {block} are no finite numbers in epoch {epoch}"))),
            // All duals start one step from where they are wanted.
            Some(false) if epoch == 0 && is_zero(params) => Err(self.diverged(&format!(
                "no weight has moved after the first pass over block {block}: single precision cannot hold its steps"
            ))),
            Some(_) => Ok(()),
        }
    }
}

/// True while no weight has moved.
fn is_zero(params: &Params) -> bool {
    params.table::<f32>(WEIGHTS).flat().iter().all(|weight| *weight == 0.0)
}

impl Settings for Config {
    /// With an intercept of its own no column needs to keep its place.
    fn reading(&self, options: &mut ReadOptions) {
        options.from_origins = self.bias.may_be_free();
        options.units = Units::Weights;
        options.class_weight = self.class_weight.clone();
    }
}

impl BaseConfig for Config {
    fn extend_reading(settings: &Extended<Config>, options: &mut ReadOptions) {
        settings.allow_any_units(settings.base.solver == Solver::Auto, settings.base.bias, options);
    }
}

impl Build<Softmax> for Extended<Config> {
    fn build(&self, at: &TrainingContext) -> Result<(Softmax, Plan)> {
        let (config, shape) = (&self.base, at.shape);
        let usage = |text: String| Err(Error::Usage(format!("softmax: {text}")));
        check("softmax", config.c, config.tolerance, shape)?;
        if !(1..=100).contains(&config.history) {
            return usage(format!("history = {}; allowed: 1 to 100", config.history));
        }
        let isa = isa::level();
        let (features, classes) = (shape.columns, shape.classes.len());
        let rows = features + usize::from(config.bias.is_there());
        let is_far = config.c * shape.mean_weight() * shape.mean_square > FAR;
        let objective = self.objective("softmax", plbfgs::Loss::Softmax, config.c, config.bias);
        let plbfgs = self.select(objective, config.solver == Solver::Auto, at)?;
        let solver = match config.solver {
            _ if plbfgs.is_some() => Solver::Auto,
            Solver::Auto if primal::suits(rows, classes, config.c, shape) => Solver::Newton,
            Solver::Auto if is_far && rows * classes <= MOST => Solver::Lbfgs,
            Solver::Auto => Solver::Dual,
            solver => solver,
        };
        if solver == Solver::Newton {
            primal::check("softmax", rows, classes)?;
        }
        let bias = config.bias.with("softmax", plbfgs.is_some() || solver == Solver::Newton)?;
        let config = Config { solver, bias, ..config.clone() };
        let model = Softmax { config, examples: shape.rows, features, classes, isa, plbfgs };
        let plan = model.plan();
        Ok((model, plan))
    }
}

impl Algorithm for Softmax {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    type Config = Config;
    type Local = Duals;

    fn new(config: &Config, at: &TrainingContext) -> Result<(Softmax, Plan)> {
        Extended::from(config).build(at)
    }

    fn begin(&self, unit: &Unit, params: &mut Params, _: Option<Duals>) -> Result<Duals> {
        check_rows("softmax", unit.block, self.features, self.classes)?;
        if let Some(solver) = &self.plbfgs {
            solver.begin(unit.block, params);
        }
        let (Solver::Dual, Some((mut rows, classes))) = (self.config.solver, Rows::new(unit.block)) else {
            return Ok(Duals::default());
        };
        let stride = params.table::<f32>(WEIGHTS).stride();
        Ok(Duals::start(&mut rows, classes, stride, self.config.bias.is_there()))
    }

    fn step(&self, unit: &Unit, params: &mut Params, duals: &mut Duals, sums: &mut Sums) -> Result<()> {
        if let Some(solver) = &self.plbfgs {
            solver.evaluate(unit.block, params, &mut Vec::new(), sums);
            return Ok(());
        }
        match self.config.solver {
            Solver::Auto | Solver::Dual => self.dual_pass(unit, params, duals),
            Solver::Newton => self.problem().evaluate(unit, params, sums),
            Solver::Lbfgs => lbfgs::evaluate(self, unit, params, sums),
        }
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        if let Some(solver) = &self.plbfgs {
            return solver.end_clock(sums, params);
        }
        match self.config.solver {
            Solver::Auto | Solver::Dual => Ok(()),
            Solver::Newton => self.problem().end_clock(sums, params),
            Solver::Lbfgs => lbfgs::end_clock(self, sums, params),
        }
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&Duals>, sums: &mut Sums) {
        let Some((rows, classes)) = Rows::new(unit.block) else { return };
        let weights = params.table::<f32>(WEIGHTS);
        let probabilities = local.map_or(&[][..], |duals| &duals.probabilities);
        let measure = Measure {
            rows,
            labels: classes,
            probabilities,
            weights,
            classes: self.classes,
            bias: self.bias(),
            each: None,
        };
        let found = dispatch_width(self.isa, weights.stride(), measure);
        sums.add("rows", found.rows);
        sums.add("known", found.known);
        sums.add("correct", found.correct);
        sums.add("loss", found.loss);
        sums.add("entropy", found.entropy);
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        let weights = params.table::<f32>(WEIGHTS);
        let costly = self.features + usize::from(self.config.bias == Bias::Costly);
        let flat = &weights.flat()[..costly * weights.stride()];
        let penalty = 0.5 * lbfgs::inner(self.isa, flat, flat);
        let dual = match self.config.solver {
            Solver::Newton => primal::lower_bound(params),
            Solver::Auto | Solver::Dual => self.config.c * train.get("entropy") - penalty,
            Solver::Lbfgs => lbfgs::lower_bound(params).max(0.0),
        };
        let (penalty, dual) = self.plbfgs.map_or((penalty, dual), |solver| solver.penalty_and_bound(params));
        let primal = self.config.c * train.get("loss") + penalty;
        let mut metrics = vec![
            ("train_objective", primal),
            ("dual_objective", dual),
            ("relative_gap", (primal - dual) / primal.abs().max(f64::MIN_POSITIVE)),
            ("train_accuracy", per_row(train, "correct")),
        ];
        metrics.extend(test.into_iter().flat_map(test_metrics));
        Measured { converged: is_near(&metrics, self.config.tolerance), metrics }
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        let Some((rows, classes)) = Rows::new(block) else {
            return Err(Error::Data(format!("softmax: block {} holds no labelled rows", block.id)));
        };
        let weights = params.table::<f32>(WEIGHTS);
        let (known, bias) = (self.classes, self.bias());
        let measure = Measure {
            rows,
            labels: classes,
            probabilities: &[],
            weights,
            classes: known,
            bias,
            each: Some(out),
        };
        dispatch_width(self.isa, weights.stride(), measure);
        Ok(())
    }

    /// `weights.tsv`: of every class the features with the 20 largest and the 20 smallest weights.
    fn readable(&self, shape: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        let columns: Vec<(usize, usize)> = (0..self.classes).map(|class| (class, class)).collect();
        out("weights.tsv", weights_text(shape, names, params.table(WEIGHTS), self.bias(), &columns));
    }
}
