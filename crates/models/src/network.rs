//! Networks of layers that go one after the other, trained on batches by the gradient of the loss:
//!
//! ```text
//! f = mean over a batch of −ln p(class)        p = softmax(last layer)
//! ```
//! where a row of weight v counts like v rows. For regression, f is half the squared error of the standardized target (`task`).
//! All parameters lie in one flat array, so that strategies, optimisers and files need know nothing of layers. A model is a list of
//! layers ([`Architecture`]); the rest is here: `layers` (what a layer computes), `pass` (forward, loss, backward), `input` (batches, and the
//! units of columns), `optimiser` (steps), `settings` (what users say of these).

pub(crate) mod convolution;
pub(crate) mod dense;
pub(crate) mod details;
mod input;
pub(crate) mod layers;
mod optimiser;
mod pass;
pub(crate) mod pool;
pub(crate) mod settings;
pub(crate) mod task;
#[cfg(test)]
mod tests;

use crate::linear::{per_row, test_metrics};
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::{LaneBlocks, Measured, Plan, Replicated, Settings, TrainingContext};
use dunlin::data::{ClassWeights, Kind, Names};
use dunlin::placement::share;
use dunlin::{Algorithm, Axis, Block, Error, Params, Result, Shape, Sums, TableSpec, Unit};
use input::{Input, Scale};
use layers::Layer;
use optimiser::Step;
use pass::{Found, Pass};
use serde::{Deserialize, Serialize};
use settings::Training;
use std::marker::PhantomData;
use std::sync::{Mutex, OnceLock, PoisonError};
use task::{TargetMoments, TargetScale, Task};

/// Number of the table of parameters: one row, layer after layer.
pub(crate) const PARAMETERS: usize = 0;
/// Number of the table of their gradient, of the samples that it is the sum over, and of the sum of their losses.
const GRADIENT: usize = 1;
/// What is taken from each column, then what it is multiplied by. For regression, an extra column has the mean and the standard
/// deviation of the target.
const INPUT: usize = 2;
/// What the optimiser knows beside its moments: the steps done.
const PROGRESS: usize = 3;
/// The first of the optimiser's tables; the last is the mean of parameters, if that is wanted.
const MOMENTS: usize = 4;

/// Rows that are evaluated at a time.
const ROWS: usize = 128;

/// What makes a network another one than the next.
pub(crate) trait Architecture: Send + Sync + 'static {
    /// What it tells of itself.
    const ABOUT: &'static ModelInfo;
    /// Its settings.
    type Config: Settings;
    /// True if the columns are pixels.
    const IS_IMAGE: bool;

    /// How it is trained.
    fn training(config: &Self::Config) -> &Training;

    /// Returns what the network predicts.
    fn task(_config: &Self::Config) -> Task {
        Task::Classification
    }

    /// Its layers, for rows of `columns` numbers and so many classes.
    ///
    /// # Errors
    /// [`Error::Usage`] with the setting, what was given and what is allowed.
    fn layers(config: &Self::Config, columns: usize, classes: usize) -> Result<Vec<Box<dyn Layer>>>;
}

/// A network as a model.
pub(crate) struct Network<A> {
    layers: Vec<Box<dyn Layer>>,
    training: Training,
    /// Samples of a step in all lanes together.
    batch: usize,
    epochs: usize,
    /// The width of the last layer: the number of classes, or 1 for regression.
    outputs: usize,
    is_regression: bool,
    columns: usize,
    /// How all begins: known once the data have been looked over.
    start: OnceLock<(Scale, TargetScale, u64)>,
    /// Memory of passes that are over.
    spare: Mutex<Vec<Pass>>,
    architecture: PhantomData<A>,
}

/// What was found on a block while it was trained on in an epoch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Seen {
    epoch: usize,
    found: Found,
}

impl<A: Architecture> Network<A> {
    fn tables(&self) -> Vec<TableSpec> {
        let length = layers::length(&self.layers);
        let working = |name: &str, width: usize| TableSpec::new(name, 1, width).axis(Axis::Whole).working();
        let parameters = TableSpec::new("parameters", 1, length).axis(Axis::Whole);
        let mut tables = vec![
            parameters.parts(layers::parts(&self.layers)),
            working("gradient", length + 2),
            TableSpec::new("input", 2, self.columns + usize::from(self.is_regression)).axis(Axis::Whole),
            working("progress", 1).element(dunlin::table::Type::F64),
        ];
        tables.extend(self.training.moments().iter().map(|name| working(name, length)));
        if self.training.average > 0.0 {
            tables.push(TableSpec::new("average", 1, length).axis(Axis::Whole));
        }
        tables
    }

    /// Returns the scale of the target, or `None` for classification.
    fn target_scale(&self, params: &Params) -> Option<TargetScale> {
        let value = |row| params.table::<f32>(INPUT).row(row)[self.columns];
        self.is_regression.then(|| TargetScale { mean: value(0), deviation: value(1) })
    }

    /// Computes the loss of a forward pass over `rows`, and its gradient with respect to the outputs.
    fn loss(
        &self,
        pass: &mut Pass,
        block: &Block,
        rows: impl Iterator<Item = usize>,
        scale: Option<TargetScale>,
    ) -> Found {
        match scale {
            Some(scale) => pass.squared_loss(block, rows, scale),
            None => pass.loss(block, rows, self.outputs),
        }
    }

    /// Has `work` done with memory of a pass.
    fn with_pass<T>(&self, work: impl FnOnce(&mut Pass) -> T) -> T {
        let lock = || self.spare.lock().unwrap_or_else(PoisonError::into_inner);
        let free = lock().pop();
        let mut pass = free.unwrap_or_else(|| Pass::new(&self.layers));
        let out = work(&mut pass);
        lock().push(pass);
        out
    }

    /// The parameters that are measured and predict: their mean over the last steps, if there is one.
    fn best<'a>(&self, params: &'a Params) -> &'a [f32] {
        let table = if self.training.average > 0.0 { params.replicas.len() - 1 } else { PARAMETERS };
        params.table::<f32>(table).row(0)
    }

    /// Gives what the last layer makes of each row of `block` to `take`, some rows at a time.
    fn evaluate(
        &self,
        block: &Block,
        params: &Params,
        mut take: impl FnMut(&mut Pass, std::ops::Range<usize>),
    ) {
        let input = Input::new(block, params.table(INPUT), self.columns);
        self.with_pass(|pass| {
            for start in (0..block.rows()).step_by(ROWS) {
                let rows = start..(start + ROWS).min(block.rows());
                input.fill(&mut pass.input, rows.clone());
                pass.forward(&self.layers, self.best(params), rows.len());
                take(pass, rows);
            }
        });
    }

    /// The rows of a unit: of its block in an order that is drawn afresh for each epoch, the part that is due.
    fn batch(unit: &Unit) -> Vec<usize> {
        let mut order: Vec<usize> = (0..unit.block.rows()).collect();
        unit.rng("network batches").shuffle(&mut order);
        order[share(unit.block.rows(), unit.visits, unit.visit)].to_vec()
    }
}

impl<A: Architecture> Algorithm for Network<A> {
    const ABOUT: &'static ModelInfo = A::ABOUT;
    type Config = A::Config;
    type Local = Seen;

    fn new(config: &A::Config, at: &TrainingContext) -> Result<(Network<A>, Plan)> {
        let Shape { kind, rows, columns, .. } = at.shape;
        let name = A::ABOUT.name;
        if *kind != Kind::Labelled {
            return Err(Error::Usage(format!(
                "{name}: data of kind {kind:?}; needed: rows with a class each (Labelled)"
            )));
        }
        let task = A::task(config);
        let outputs = task.outputs(name, at.shape)?;
        let training = A::training(config).clone();
        training.check(name)?;
        if task == Task::Regression && training.class_weight != ClassWeights::None {
            return Err(Error::Usage(format!(
                "{name}: class_weight does not apply to task = regression; remove it"
            )));
        }
        let network = Network {
            layers: A::layers(config, *columns, outputs)?,
            batch: training.batch.of(name, *rows)?,
            training,
            epochs: at.epochs,
            outputs,
            is_regression: task == Task::Regression,
            columns: *columns,
            start: OnceLock::new(),
            spare: Mutex::default(),
            architecture: PhantomData,
        };
        let replicas = Some(Replicated { parameters: PARAMETERS, gradient: GRADIENT });
        let plan = Plan { in_parts: true, replicas, ..Plan::new(network.tables()) };
        Ok((network, plan))
    }

    fn survey(&self, lanes: usize, seed: u64, blocks: &mut LaneBlocks) -> Result<usize> {
        let (mut scale, mut most) = (Scale::new(self.columns), 0);
        let mut targets = TargetMoments::default();
        for lane in 0..lanes {
            let mut rows = 0;
            blocks(lane, &mut |block| {
                rows += block.rows();
                scale.add(block);
                targets.add(block);
                std::ops::ControlFlow::Continue(())
            })?;
            most = most.max(rows);
        }
        scale.finish(A::IS_IMAGE);
        let _ = self.start.set((scale, targets.scale(), seed)); // of another look at the same data
        Ok(most.div_ceil((self.batch / lanes).max(1)))
    }

    fn begin(&self, unit: &Unit, _: &mut Params, _: Option<Seen>) -> Result<Seen> {
        crate::linear::check_rows(A::ABOUT.name, unit.block, self.columns, self.outputs)?;
        if self.is_regression && unit.block.targets().len() != unit.block.rows() {
            return Err(Error::Data(format!(
                "{}: task = regression needs a numeric target for each row",
                A::ABOUT.name
            )));
        }
        Ok(Seen::default())
    }

    fn step(&self, unit: &Unit, params: &mut Params, seen: &mut Seen, sums: &mut Sums) -> Result<()> {
        let rows = Self::batch(unit);
        if seen.epoch != unit.epoch || unit.visit == 0 {
            *seen = Seen { epoch: unit.epoch, found: Found::default() };
        }
        let scale = self.target_scale(params);
        let found = self.with_pass(|pass| {
            Input::new(unit.block, params.table(INPUT), self.columns)
                .fill(&mut pass.input, rows.iter().copied());
            let [parameters, mut gradient] = params.tables_mut([PARAMETERS, GRADIENT]);
            let gradient = gradient.row_mut(0);
            pass.forward(&self.layers, parameters.row(0), rows.len());
            let found = self.loss(pass, unit.block, rows.iter().copied(), scale);
            if let [.., samples, loss] = gradient {
                (*samples, *loss) = (*samples + found.rows as f32, *loss + found.loss as f32);
            }
            let leave = |gradient: &[f32], start| {
                unit.leaving.into_iter().for_each(|leaving| leaving.release_from(gradient, start));
            };
            pass.backward(&self.layers, parameters.row(0), gradient, rows.len(), leave);
            found
        });
        if !found.loss.is_finite() {
            let (name, lane, epoch) = (A::ABOUT.name, unit.lane, unit.epoch);
            let (block, advice) = (unit.block.id, A::ABOUT.diverged_advice);
            return Err(Error::Diverged(format!(
                "{name}: the loss of a batch is {} in lane {lane}, block {block}, epoch {epoch}; {advice}",
                found.loss
            )));
        }
        seen.found.add(&found);
        sums.add("epoch", unit.epoch as f64);
        sums.add("units", 1.0);
        Ok(())
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        let samples = params.table::<f32>(GRADIENT).row(0)[layers::length(&self.layers)];
        if samples > 0.0 {
            let epoch = sums.get("epoch") / sums.get("units").max(1.0);
            return Step { training: &self.training, epoch, epochs: self.epochs }.take(A::ABOUT.name, params);
        }
        // Before the first step; a run that goes on from a checkpoint has all this.
        if let Some((scale, target, seed)) =
            self.start.get().filter(|_| params.table::<f64>(PROGRESS).row(0)[0] == 0.0)
        {
            let mut input = params.table_mut::<f32>(INPUT);
            input.row_mut(0)[..self.columns].copy_from_slice(&scale.origins);
            input.row_mut(1)[..self.columns].copy_from_slice(&scale.factors);
            if self.is_regression {
                input.row_mut(0)[self.columns] = target.mean;
                input.row_mut(1)[self.columns] = target.deviation;
            }
            layers::start(
                &self.layers,
                *seed,
                self.is_regression,
                params.table_mut::<f32>(PARAMETERS).row_mut(0),
            );
            if self.training.average > 0.0 {
                let [from, mut to] = params.tables_mut::<f32, 2>([PARAMETERS, params.replicas.len() - 1]);
                to.row_mut(0).copy_from_slice(from.row(0));
            }
        }
        Ok(())
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&Seen>, sums: &mut Sums) {
        let mut found = Found::default();
        let is_first = unit.epoch + unit.clock == 0;
        match local {
            // Of this epoch, or of the one that has ended just now; a block that was left out has nothing to tell.
            Some(seen) if !is_first => {
                let now = unit.epoch - usize::from(unit.clock == 0);
                found.add(&if seen.epoch == now { seen.found } else { Found::default() });
            }
            _ => self.evaluate(unit.block, params, |pass, rows| {
                found.add(&self.loss(pass, unit.block, rows, self.target_scale(params)));
            }),
        }
        let score = if self.is_regression { "squares" } else { "correct" };
        for (name, value) in
            [("rows", found.rows), ("known", found.known), (score, found.score), ("loss", found.loss)]
        {
            sums.add(name, value);
        }
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, _: &Params) -> Measured {
        if self.is_regression {
            let rmse = |sums: &Sums| per_row(sums, "squares").sqrt();
            let mut metrics = vec![("train_objective", per_row(train, "loss")), ("train_rmse", rmse(train))];
            metrics.extend(test.map(|test| ("test_rmse", rmse(test))));
            return metrics.into();
        }
        let mut metrics =
            vec![("train_objective", per_row(train, "loss")), ("train_accuracy", per_row(train, "correct"))];
        metrics.extend(test.into_iter().flat_map(test_metrics));
        metrics.into()
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        self.evaluate(block, params, |pass, rows| {
            if let Some(scale) = self.target_scale(params) {
                return rows.zip(pass.output()).for_each(|(row, output)| out(row, &[scale.restore(*output)]));
            }
            let chances = pass.chances(self.outputs);
            rows.zip(chances.chunks(self.outputs)).for_each(|(row, chances)| out(row, chances));
        });
        Ok(())
    }

    fn readable(&self, _: &Shape, _: &Names, _: &Params, out: &mut dyn FnMut(&str, String)) {
        out("layers.txt", layers::told(&self.layers));
    }
}
