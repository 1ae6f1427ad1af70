//! A complete custom model: least squares by stochastic gradient descent. CONTRIBUTING.md walks through it.
//!
//! ```text
//! F(w) = 1/(2n) Σ_i (x_i·w − y_i)²        w ← w − rate (x_i·w − y_i) x_i
//! ```

#![allow(clippy::print_stdout, reason = "the example prints its results")]

use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::{ANY_TABLE_STRATEGY, Measured, Plan, Settings, TrainingContext};
use dunlin::comm::Cluster;
use dunlin::data::{Kind, ReadOptions, Rows, read};
use dunlin::run::Run;
use dunlin::train::Source;
use dunlin::{Algorithm, Axis, Block, Error, Merge, Params, Result, Sums, TableSpec, Unit};
use serde::{Deserialize, Serialize};

/// The settings that `--set` can change.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Learning rate, above 0. Default 0.01.
    pub rate: f64,
}

impl Default for Config {
    fn default() -> Config {
        Config { rate: 0.01 }
    }
}

impl Settings for Config {
    fn reading(&self, options: &mut ReadOptions) {
        options.targets = true; // labels are numbers to predict
    }
}

/// Least squares.
pub struct LeastSquares {
    rate: f32,
}

/// Returns x·w for `row`.
fn score(rows: &Rows, row: usize, weights: &[f32]) -> f32 {
    let mut sum = 0.0;
    rows.for_each_entry(row, |column, value| sum += value * weights[column]);
    sum
}

impl Algorithm for LeastSquares {
    const ABOUT: &'static ModelInfo = &ModelInfo::new(
        "least-squares",
        "least squares by stochastic gradient steps",
        Kind::Labelled,
        ANY_TABLE_STRATEGY,
    );
    type Config = Config;
    type Local = (); // no per-block state

    fn new(config: &Config, context: &TrainingContext) -> Result<(LeastSquares, Plan)> {
        // Validate the data here too: `context.shape` has its size, classes and target range.
        if !(config.rate > 0.0 && config.rate.is_finite()) {
            return Err(Error::Usage(format!("rate = {}; allowed: above 0", config.rate)));
        }
        // All lanes read and write one table, and their results are averaged after each clock.
        let weights =
            TableSpec::new("weights", 1, context.shape.columns).axis(Axis::Whole).merge(Merge::Mean);
        Ok((LeastSquares { rate: config.rate as f32 }, Plan::new(vec![weights])))
    }

    fn begin(&self, _: &Unit, _: &mut Params, _: Option<()>) -> Result<()> {
        Ok(())
    }

    fn step(&self, unit: &Unit, params: &mut Params, _: &mut (), _: &mut Sums) -> Result<()> {
        let Some(rows) = Rows::of(unit.block) else { return Ok(()) };
        let mut table = params.table_mut::<f32>(0);
        let weights = table.row_mut(0);
        for (row, target) in unit.block.targets().iter().enumerate() {
            let error = score(&rows, row, weights) - target;
            rows.for_each_entry(row, |column, value| weights[column] -= self.rate * error * value);
        }
        Ok(())
    }

    fn measure(&self, unit: &Unit, params: &Params, _: Option<&()>, sums: &mut Sums) {
        let Some(rows) = Rows::of(unit.block) else { return };
        for (row, target) in unit.block.targets().iter().enumerate() {
            let error = f64::from(score(&rows, row, params.table(0).row(0)) - target);
            sums.add("squares", error * error);
            sums.add("rows", 1.0);
        }
    }

    fn metrics(&self, train: &Sums, _: Option<&Sums>, _: &Params) -> Measured {
        vec![("train_objective", 0.5 * train.get("squares") / train.get("rows"))].into()
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        let Some(rows) = Rows::of(block) else { return Ok(()) };
        (0..rows.count()).for_each(|row| out(row, &[score(&rows, row, params.table(0).row(0))]));
        Ok(())
    }
}

fn main() -> Result<()> {
    let model = dunlin::model::model::<LeastSquares>();
    for strategy in ["bsp", "ssp:2", "allreduce"] {
        let run = model.run("synth:lasso?n=400&columns=20")?;
        let run = Run { workers: 2, lanes: 2, strategy: strategy.parse()?, ..run };
        let source = Source::new(read(&run.train, &run.read, None)?, None);
        let outcome = model.train_on(&Cluster::Threads(run.workers), &run, &source)?;
        println!("{strategy:10} train_objective {:.6}", outcome.metrics["train_objective"]);
    }
    Ok(())
}
