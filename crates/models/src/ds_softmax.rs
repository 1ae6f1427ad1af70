//! Doubly separable multinomial logistic regression (DS-MLR, Raman et al. 2019): softmax regression with many classes,
//! data and model both cut up.
//!
//! ```text
//! F(W) = C Σ_i [ln Σ_k exp(w_k·x_i) − w_{y_i}·x_i] + ½ Σ_k ‖w_k‖²
//! ```
//!
//! the objective of [`crate::softmax`], with the same optimum. Under `rotation` rows of data stay with their lane and
//! blocks of classes go round; a lane sees all classes once a lap, a block at a time. With one lane all classes are at
//! hand.
//!
//! Three solvers. `newton` (`linear/primal.rs`) takes quasi-Newton steps that know the curvature of the data, so that features may
//! have any units; it needs all classes and rows at hand, so one lane. `dual` is dual ascent on (row, block of classes), and the dual objective bounds the distance to
//! the optimum. With one lane it never falls (`ds_softmax/dual.rs`); with more, mass moves between blocks of classes by
//! an augmented Lagrangian, safeguarded against steps too long (`ds_softmax/reserve.rs`). `stochastic` is the paper's
//! method: gradient steps on f(W, b) = Σ_i Σ_k exp(w_k·x_i + b_i) − b_i − w_{y_i}·x_i, with b_i = −ln Σ_k exp(w_k·x_i)
//! exact once a lap, from sums that were taken as blocks came by.
//!
//! The above describes [`Config`]. The entry in [`crate::MODELS`] also offers preconditioned L-BFGS (`linear/plbfgs.rs`), which its
//! `auto` prefers (`linear/selection.rs`), and has an intercept by default.

mod details;
mod dual;
mod local;
mod reserve;
mod seen;
mod settings;
mod stochastic;
#[cfg(test)]
mod tests;
mod tile;

pub use local::{Local, Part};
pub use reserve::Reserve;

use crate::kernel::Rows;
use crate::linear::losses::CrossEntropy;
use crate::linear::plbfgs::{self, Plbfgs};
use crate::linear::selection::is_normalized_text;
use crate::linear::settings::{BaseConfig, Extended};
use crate::linear::{Bias, check, check_rows, is_near, mean_of, primal, test_metrics};
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::{Build, Measured, Plan, TrainingContext};
use dunlin::data::{Names, ReadOptions};
use dunlin::{Algorithm, Axis, Block, Error, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa::{self, Isa, run_at, run_wide};
use reserve::Prices;
use seen::{finish, macro_f1, nothing};
pub use settings::{Config, Solver};
use tile::Tile;

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model_with::<DsSoftmax, Extended<Config>>();

/// Doubly separable multinomial logistic regression.
#[derive(Clone, Debug)]
pub struct DsSoftmax {
    config: Config,
    /// Never [`Bias::Auto`].
    bias: Bias,
    rows: usize,
    /// There are the tables of `newton`.
    may_search: bool,
    /// Columns of the data.
    features: usize,
    classes: usize,
    isa: Isa,
    /// The solver, if it is `plbfgs`; [`Solver`] cannot name it and stays `Auto`.
    plbfgs: Option<Plbfgs>,
}

/// Number of the table of weights: (classes, features + bias).
pub const WEIGHTS: usize = 0;

/// What is wrong where the first pass of all leaves the weights at zero.
const STUCK: &str = "no weight has moved after the first pass: single precision cannot hold its steps";

impl DsSoftmax {
    /// A stochastic step reads all classes of a feature.
    fn plan(&self) -> Plan {
        let weights = TableSpec::new("weights", self.classes, self.width()).axis(Axis::Output);
        if let Some(solver) = &self.plbfgs {
            return Plan::new(solver.tables(weights));
        }
        let tables =
            if self.may_search { self.problem().tables(weights, self.width()) } else { vec![weights] };
        let tile = self.width() as f64 * self.classes as f64 / 2.0;
        let local_bytes = 4.0 * (self.rows as f64 * (self.classes + 4 + seen::FIELDS) as f64 + tile);
        Plan {
            local_bytes,
            keeps_to_its_features: self.config.solver != Solver::Stochastic,
            ..Plan::new(tables)
        }
    }

    /// Weights of a class.
    fn width(&self) -> usize {
        self.features + usize::from(self.config.bias)
    }

    /// The column of the bias.
    fn bias(&self) -> Option<usize> {
        self.bias.is_there().then_some(self.features)
    }

    fn diverged(&self, unit: &Unit, what: &str) -> Error {
        let advice = match self.config.solver {
            Solver::Stochastic => "lower `rate`",
            _ => "scale the features down or lower `c`",
        };
        Error::Diverged(format!(
            "ds-softmax: block {} in epoch {}: {what}; {advice}",
            unit.block.id, unit.epoch
        ))
    }

    /// What `newton` minimises.
    fn problem(&self) -> primal::Problem<CrossEntropy> {
        let (c, columns, isa) = (self.config.c, self.classes, self.isa);
        let (bias, rows) = (self.bias, self.rows);
        primal::Problem { model: "ds-softmax", c, loss: CrossEntropy, columns, bias, rows, turned: true, isa }
    }

    /// True if the work is that of `newton`: one lane has all rows, and all classes at hand.
    fn searches(&self, unit: &Unit) -> bool {
        unit.lanes == 1 && unit.visits == 1 && self.may_search
    }

    /// The weights of classes `first..first + classes`, turned over.
    fn tile(&self, params: &Params, first: usize, classes: usize) -> Tile {
        let weights = params.table::<f32>(WEIGHTS);
        let stride = weights.stride();
        let rows = &weights.flat()[(first - weights.range().start) * stride..];
        let mut tile = Tile::new(self.width(), classes);
        tile.gather(rows, stride, classes, 0);
        tile
    }

    fn dual_visit(&self, unit: &Unit, params: &mut Params, local: &mut Local) -> Result<()> {
        let Some((rows, labels)) = Rows::new(unit.block) else { return Ok(()) };
        if unit.visit == 0 {
            self.move_prices(unit.block, local);
        }
        let Some(part) = local.parts.get_mut(unit.row_block).filter(|part| part.classes > 0) else {
            return Ok(());
        };
        if labels.is_empty() {
            return Ok(());
        }
        let mut order: Vec<u32> = (0..labels.len() as u32).collect();
        unit.rng("ds-softmax order").shuffle(&mut order);
        let classes = part.classes;
        let width = self.width();
        let mut tile = Tile::new(width, classes + usize::from(local.reserve.is_some()));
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
            squares: &local.squares,
            duals: &mut part.duals,
            classes,
            reserve: local.reserve.as_mut(),
            tile: &mut tile,
            bias: self.bias(),
            c: self.config.c as f32,
            least_move: (0.05 * self.config.tolerance / self.classes.div_ceil(16) as f64) as f32,
        };
        let is_stuck = match run_wide(self.isa, pass) {
            None => return Err(self.diverged(unit, "scores are no finite numbers")),
            // All duals start one step from where they are wanted.
            Some(moved) => !moved && (unit.epoch, unit.visit) == (0, 0),
        };
        if is_stuck && tile.flat().iter().all(|weight| *weight == 0.0) {
            return Err(self.diverged(unit, STUCK));
        }
        let mut weights = params.table_mut::<f32>(WEIGHTS);
        let stride = weights.stride();
        tile.scatter(weights.flat_mut(), stride, classes, 0, 1.0);
        if let Some(reserve) = &mut local.reserve {
            tile.scatter(&mut reserve.weights, width, 1, classes, 1.0);
        }
        Ok(())
    }

    /// Between two laps.
    fn move_prices(&self, block: &Block, local: &mut Local) {
        let (Some(reserve), Some((rows, _))) = (&mut local.reserve, Rows::new(block)) else { return };
        if reserve.look() {
            run_at(self.isa, Prices { rows, reserve, bias: self.bias() });
        }
    }
}

impl BaseConfig for Config {
    const HAS_BOOLEAN_BIAS: bool = true;

    fn extend_reading(settings: &Extended<Config>, options: &mut ReadOptions) {
        options.from_origins = settings.is_bias_auto;
    }
}

impl Build<DsSoftmax> for Extended<Config> {
    fn build(&self, at: &TrainingContext) -> Result<(DsSoftmax, Plan)> {
        let bias = if self.is_bias_auto && !self.is_legacy { Bias::Auto } else { self.base.bias.into() };
        let (config, shape) = (&Config { bias: bias.is_there(), ..self.base.clone() }, at.shape);
        let usage = |text: String| Err(Error::Usage(format!("ds-softmax: {text}")));
        check("ds-softmax", config.c, config.tolerance, shape)?;
        if !(1..=100).contains(&config.passes) {
            return usage(format!("passes = {}; allowed: 1 to 100", config.passes));
        }
        if !(config.rate > 0.0 && config.rate.is_finite()) {
            return usage(format!("rate = {}; allowed: a finite number above 0", config.rate));
        }
        let (rows, features, classes) = (shape.rows, shape.columns, shape.classes.len());
        let width = features + usize::from(config.bias);
        let objective = self.objective("ds-softmax", plbfgs::Loss::Softmax, config.c, bias);
        let plbfgs = self.select(objective, config.solver == Solver::Auto, at)?.map(Plbfgs::transposed);
        let may_search = match config.solver {
            Solver::Auto if plbfgs.is_some() || (at.lanes > 1 && !self.is_legacy) => false,
            Solver::Auto => primal::suits(width, classes, config.c, shape),
            solver => solver == Solver::Newton,
        };
        if config.solver == Solver::Newton {
            primal::check("ds-softmax", width, classes)?;
        }
        let bias = match bias {
            // A column of ones would dominate such rows and stall the reserve. Its weights stay in the table, at zero.
            Bias::Auto if at.lanes > 1 && is_normalized_text(shape) => Bias::None,
            _ => bias.with("ds-softmax", may_search || plbfgs.is_some())?,
        };
        let model = DsSoftmax {
            config: config.clone(),
            rows,
            may_search,
            features,
            classes,
            isa: isa::level(),
            plbfgs,
            bias,
        };
        if config.solver == Solver::Stochastic && config.rate * model.lambda() >= 1.0 {
            let least = config.rate / rows.max(1) as f64;
            return usage(format!(
                "rate = {} overshoots zero by the penalty alone; allowed with it: c above {least:e}",
                config.rate
            ));
        }
        let plan = model.plan();
        Ok((model, plan))
    }
}

impl Algorithm for DsSoftmax {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    type Config = Config;
    type Local = Local;

    fn new(config: &Config, at: &TrainingContext) -> Result<(DsSoftmax, Plan)> {
        Extended::from(config).build(at)
    }

    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<Local>) -> Result<Local> {
        let found = Rows::new(unit.block);
        let mut local = match (local, found) {
            (Some(local), _) => local,
            (None, found) => {
                check_rows("ds-softmax", unit.block, self.features, self.classes)?;
                let count = found.as_ref().map_or(0, |(_, labels)| labels.len());
                found.map_or_else(Local::default, |(mut rows, _)| {
                    Local::start(&mut rows, count, self.bias.is_there())
                })
            }
        };
        if let Some(solver) = &self.plbfgs {
            solver.begin(unit.block, params);
            return Ok(local);
        }
        if self.searches(unit) {
            return Ok(local);
        }
        if self.config.solver == Solver::Newton {
            let lanes = unit.lanes;
            return Err(Error::Usage(format!(
                "ds-softmax: solver = newton on {lanes} lanes; allowed: --lanes 1, or solver = dual"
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
            let blocks = self.rows as f64 / labels.len().max(1) as f64;
            local.reserve = Some(Reserve::start(labels.len(), self.width(), blocks, self.classes));
        }
        local.parts[unit.row_block] = Part::start(range.start, range.len(), labels, has_duals);
        Ok(local)
    }

    fn step(&self, unit: &Unit, params: &mut Params, local: &mut Local, sums: &mut Sums) -> Result<()> {
        if let Some(solver) = &self.plbfgs {
            solver.evaluate(unit.block, params, &mut Vec::new(), sums);
            return Ok(());
        }
        if self.searches(unit) {
            return self.problem().evaluate(unit, params, sums);
        }
        if self.config.solver == Solver::Stochastic {
            return self.stochastic_visit(unit, params, local);
        }
        self.dual_visit(unit, params, local)
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        if let Some(solver) = &self.plbfgs {
            return solver.end_clock(sums, params);
        }
        if self.may_search { self.problem().end_clock(sums, params) } else { Ok(()) }
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&Local>, sums: &mut Sums) {
        if unit.counts_rows {
            let weights = params.table::<f32>(WEIGHTS);
            let square = |values: &[f32]| crate::softmax::lbfgs::inner(self.isa, values, values);
            let penalized = match self.bias {
                Bias::Free => weights.range().map(|class| square(&weights.row(class)[..self.features])).sum(),
                _ => square(weights.flat()),
            };
            sums.add("square_norm", penalized);
        }
        let Some((_, labels)) = Rows::new(unit.block) else { return };
        let mut seen = std::mem::take(&mut sums.carried);
        if seen.is_empty() {
            seen = nothing(labels.len());
        }
        let range = params.table::<f32>(WEIGHTS).range();
        let reserve = local.and_then(|local| local.reserve.as_ref());
        let parts = local.map_or(&[][..], |local| &local.parts);
        // Blocks of classes whose weights are at hand: the one that visits, or all if they are whole in one place.
        let at_hand = parts.iter().filter(|part| part.classes > 0 && range.contains(&part.first));
        let mut square = 0.0;
        for part in at_hand {
            let classes = (part.first, part.classes);
            square += self.see(unit.block, params, classes, (Some(part), reserve), &mut seen);
        }
        if parts.is_empty() {
            self.see(unit.block, params, (range.start, range.len()), (None, None), &mut seen);
        }
        // ‖Σ_b u_b‖² ≤ Σ_b ‖u_b‖² / ω_b for weights ω_b of blocks of rows that add up to 1: their shares of the rows.
        sums.add("shift_square", square * self.rows as f64 / labels.len().max(1) as f64);
        match unit.is_last_visit() {
            true => finish(&seen, labels, local.is_none(), sums),
            false => sums.carried = seen,
        }
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        let (penalty, bound) = match &self.plbfgs {
            Some(solver) => {
                let (penalty, bound) = solver.penalty_and_bound(params);
                (penalty, Some(bound))
            }
            None => {
                let has_bound = self.may_search && primal::is_begun(params);
                (0.5 * train.get("square_norm"), has_bound.then(|| primal::lower_bound(params)))
            }
        };
        let primal = self.config.c * train.get("loss") + penalty;
        let mut metrics = vec![("train_objective", primal)];
        if self.config.solver != Solver::Stochastic {
            let c = self.config.c;
            let shift = c * train.get("shift") + 0.5 * c * c * train.get("shift_square");
            let dual = bound.unwrap_or(c * train.get("entropy") - penalty - shift);
            metrics.push(("dual_objective", dual));
            metrics.push(("relative_gap", (primal - dual).max(0.0) / primal.abs().max(f64::MIN_POSITIVE)));
        }
        let at_zero = self.config.c * train.get("rows") * (self.classes as f64).ln();
        if self.config.solver == Solver::Stochastic && primal > at_zero {
            metrics.push(("objective_of_zero_weights", at_zero));
        }
        metrics.push(("train_accuracy", train.get("correct") / train.get("rows").max(1.0)));
        if let Some(test) = test {
            let (correct, rows) = (test.get("correct"), test.get("rows"));
            metrics.extend(test_metrics(test));
            // Every row has one class and one prediction: summed over classes, precision, recall and accuracy are one.
            metrics.extend(mean_of("micro_f1", correct, rows));
            metrics.extend(macro_f1(test, self.classes).map(|f1| ("macro_f1", f1)));
        }
        Measured { converged: is_near(&metrics, self.config.tolerance), metrics }
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        let Some((mut rows, labels)) = Rows::new(block) else {
            return Err(Error::Data(format!("ds-softmax: block {} holds no labelled rows", block.id)));
        };
        let tile = self.tile(params, 0, self.classes);
        let mut margins = vec![0.0; tile.width];
        for row in 0..labels.len() {
            let (columns, values) = rows.row(row);
            tile.dot(columns, values, self.bias(), &mut margins);
            let likely = &mut margins[..self.classes];
            let top = likely.iter().fold(f32::NEG_INFINITY, |top, margin| top.max(*margin));
            likely.iter_mut().for_each(|margin| *margin = (*margin - top).exp());
            let inverse = 1.0 / likely.iter().sum::<f32>();
            likely.iter_mut().for_each(|p| *p *= inverse);
            out(row, likely);
        }
        Ok(())
    }

    /// `weights.tsv`: of every class the features with the 20 largest and the 20 smallest weights.
    fn readable(&self, shape: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        let weights = params.table::<f32>(WEIGHTS);
        let feature = |column: usize| match column == self.features {
            true => "(bias)".to_string(),
            false => names.column(column),
        };
        let mut text = String::from("class\tfeature\tweight\n");
        for class in 0..self.classes {
            let row = weights.row(class);
            // The intercept is reported for the values in the file, also where features were read relative to an origin.
            let offset: f64 =
                names.origins.iter().zip(row).map(|(origin, weight)| origin * f64::from(*weight)).sum();
            for column in crate::linear::extremes(row, 20) {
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
