//! Sequential neural networks, trained by mini-batch gradient descent on the loss
//!
//! ```text
//! f = mean over a batch of −ln p(class)        p = softmax(last layer)
//! ```
//!
//! A row of weight v counts as v rows. For regression, f is half the squared error of the standardized target
//! (see `task`).
//!
//! All parameters are stored in one flat table, so that synchronization strategies, optimizers and
//! checkpoints need no knowledge of layers.
//!
//! A model only supplies its list of layers ([`Architecture`]). The rest is shared: `layers` defines the
//! layer interface, `pass` runs the forward and backward passes, `input` builds and scales batches,
//! `optimizer` applies updates, `lr_schedule` computes the learning rate, and `settings` holds the
//! hyperparameters.

pub(crate) mod convolution;
pub(crate) mod dense;
pub(crate) mod details;
mod input;
pub(crate) mod layers;
mod lr_schedule;
mod optimizer;
mod pass;
pub(crate) mod pool;
pub(crate) mod settings;
pub(crate) mod task;
#[cfg(test)]
mod tests;
mod warm_start;

use crate::linear::{mean_per_row, test_metrics};
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::warm_start::{RowInitializer, WarmStart};
use dunlin::algorithm::{LaneBlocks, Measured, Plan, Replicated, Settings, Survey, TrainingContext};
use dunlin::data::{ClassWeights, Kind, Names};
use dunlin::placement::share;
use dunlin::{Algorithm, Axis, Block, Error, Params, Result, Shape, Sums, TableSpec, Unit};
use input::{Input, InputMoments, InputScale};
use layers::Layer;
use optimizer::OptimizerStep;
use pass::{BatchStats, Pass};
use serde::{Deserialize, Serialize};
use settings::TrainingConfig;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use task::{TargetMoments, TargetScale, Task};

/// The index of the parameter table, a single row that concatenates all layers.
pub(crate) const PARAMETERS: usize = 0;
/// The index of the table that holds the summed gradient, then the sample count and the summed loss.
const GRADIENT: usize = 1;
/// The index of the input scaling table: row 0 is subtracted from each column, and row 1 is the multiplier.
/// For regression, an extra column holds the target's mean and standard deviation.
const INPUT_SCALE: usize = 2;
/// The index of the table that counts optimizer steps.
const STEP_COUNT: usize = 3;
/// The index of the first optimizer state table. The averaged parameters, if enabled, are the last table.
const OPTIMIZER_STATE: usize = 4;

/// The number of rows per evaluation batch.
const EVAL_BATCH_ROWS: usize = 128;

/// The definition of a specific neural network.
pub(crate) trait Architecture: Send + Sync + 'static {
    /// The model's metadata.
    const ABOUT: &'static ModelInfo;
    /// The model's settings.
    type Config: Settings;
    /// Whether the columns are pixels.
    const IS_IMAGE: bool;

    /// Returns the training hyperparameters.
    fn training(config: &Self::Config) -> &TrainingConfig;

    /// Returns what the network predicts.
    fn task(_config: &Self::Config) -> Task {
        Task::Classification
    }

    /// Builds the layers for `columns` inputs and `classes` outputs.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if a setting is invalid.
    fn layers(config: &Self::Config, columns: usize, classes: usize) -> Result<Vec<Box<dyn Layer>>>;
}

/// The [`Algorithm`] that trains an [`Architecture`].
pub(crate) struct Network<A> {
    layers: Vec<Box<dyn Layer>>,
    training: TrainingConfig,
    /// The global batch size, summed over all lanes.
    batch_size: usize,
    epochs: usize,
    /// The width of the last layer: the number of classes, or 1 for regression.
    outputs: usize,
    is_regression: bool,
    columns: usize,
    /// The input scale, target scale and initialization seed, set by `survey_lanes`.
    initialization: OnceLock<(InputScale, TargetScale, u64)>,
    /// See [`TrainingConfig::rate_factor`]. `survey_lanes` sets it if the strategy averages replicas.
    rate_factor: OnceLock<f64>,
    /// The parent, whose parameters replace the random ones.
    parent: Option<Arc<WarmStart>>,
    /// Reusable buffers from finished passes.
    pass_pool: Mutex<Vec<Pass>>,
    architecture: PhantomData<A>,
}

/// The state of training on a block during one epoch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct BlockEpoch {
    epoch: usize,
    #[serde(rename = "found")]
    stats: BatchStats,
    /// The shuffled row indices. They are computed again after a checkpoint is loaded.
    #[serde(skip)]
    order: Vec<u32>,
}

impl BlockEpoch {
    /// Returns the row indices of this step's batch. A block is visited several times per epoch, and each
    /// visit trains on another slice of its rows, which are reshuffled every epoch.
    fn next_batch(&mut self, unit: &Unit) -> Vec<usize> {
        if self.epoch != unit.epoch || unit.visit == 0 {
            *self = BlockEpoch { epoch: unit.epoch, ..BlockEpoch::default() };
        }
        if self.order.is_empty() {
            self.order = (0..unit.block.rows() as u32).collect();
            unit.rng("network batches").shuffle(&mut self.order);
        }
        let batch = self.order[share(self.order.len(), unit.visits, unit.visit)]
            .iter()
            .map(|row| *row as usize)
            .collect();
        if unit.is_last_visit() {
            self.order = Vec::new();
        }
        batch
    }
}

impl<A: Architecture> Network<A> {
    fn tables(&self) -> Vec<TableSpec> {
        let parameter_count = layers::total_parameters(&self.layers);
        let working_table =
            |name: &str, width: usize| TableSpec::new(name, 1, width).axis(Axis::Whole).working();
        let parameters = TableSpec::new("parameters", 1, parameter_count).axis(Axis::Whole);
        let mut tables = vec![
            parameters.parts(layers::named_shapes(&self.layers)),
            working_table("gradient", parameter_count + 2),
            TableSpec::new("input", 2, self.columns + usize::from(self.is_regression)).axis(Axis::Whole),
            working_table("progress", 1).element(dunlin::table::Type::F64),
        ];
        tables.extend(
            self.training.state_table_names().iter().map(|name| working_table(name, parameter_count)),
        );
        if self.training.average > 0.0 {
            tables.push(TableSpec::new("average", 1, parameter_count).axis(Axis::Whole));
        }
        tables
    }

    /// Returns the scale of the target, or `None` for classification.
    fn target_scale(&self, params: &Params) -> Option<TargetScale> {
        let value = |row| params.table::<f32>(INPUT_SCALE).row(row)[self.columns];
        self.is_regression.then(|| TargetScale { mean: value(0), deviation: value(1) })
    }

    /// Computes the loss of a forward pass over `rows`, and its gradient with respect to the outputs.
    fn loss(
        &self,
        pass: &mut Pass,
        block: &Block,
        rows: impl Iterator<Item = usize>,
        scale: Option<TargetScale>,
    ) -> BatchStats {
        match scale {
            Some(scale) => pass.squared_loss(block, rows, scale),
            None => pass.cross_entropy_loss(block, rows, self.outputs),
        }
    }

    /// Runs `work` with pass buffers from the pool.
    fn with_pass<T>(&self, work: impl FnOnce(&mut Pass) -> T) -> T {
        let lock = || self.pass_pool.lock().unwrap_or_else(PoisonError::into_inner);
        let pooled = lock().pop();
        let mut pass = pooled.unwrap_or_else(|| Pass::new(&self.layers));
        let result = work(&mut pass);
        lock().push(pass);
        result
    }

    /// Returns the parameters used for evaluation and prediction: the moving average, if enabled.
    fn eval_parameters<'a>(&self, params: &'a Params) -> &'a [f32] {
        let table = if self.training.average > 0.0 { params.replicas.len() - 1 } else { PARAMETERS };
        params.table::<f32>(table).row(0)
    }

    /// Runs the forward pass over `block` in batches and calls `on_batch` after each batch.
    fn evaluate(
        &self,
        block: &Block,
        params: &Params,
        mut on_batch: impl FnMut(&mut Pass, std::ops::Range<usize>),
    ) {
        let input = Input::new(block, params, INPUT_SCALE, self.columns);
        self.with_pass(|pass| {
            for start in (0..block.rows()).step_by(EVAL_BATCH_ROWS) {
                let rows = start..(start + EVAL_BATCH_ROWS).min(block.rows());
                input.fill(&mut pass.input, rows.clone());
                pass.forward(&self.layers, self.eval_parameters(params), rows.len());
                on_batch(pass, rows);
            }
        });
    }
}

impl<A: Architecture> Algorithm for Network<A> {
    const ABOUT: &'static ModelInfo = A::ABOUT;
    const EXPORTS: &'static [&'static str] = &["layers.txt"];
    type Config = A::Config;
    type Local = BlockEpoch;

    fn new(config: &A::Config, context: &TrainingContext) -> Result<(Network<A>, Plan)> {
        let Shape { kind, rows, columns, .. } = context.shape;
        let name = A::ABOUT.name;
        if *kind != Kind::Labelled {
            return Err(Error::Usage(format!("{name}: requires labeled rows, but got {kind:?} data")));
        }
        let task = A::task(config);
        let outputs = task.outputs(name, context.shape)?;
        let training = A::training(config).clone();
        training.check(name)?;
        if task == Task::Regression && training.class_weight != ClassWeights::None {
            return Err(Error::Usage(format!(
                "{name}: class_weight does not apply to task = regression; remove it"
            )));
        }
        let network = Network {
            layers: A::layers(config, *columns, outputs)?,
            batch_size: training.batch.batch_size(name, *rows)?,
            training,
            epochs: context.epochs,
            outputs,
            is_regression: task == Task::Regression,
            columns: *columns,
            initialization: OnceLock::new(),
            rate_factor: OnceLock::new(),
            parent: None,
            pass_pool: Mutex::default(),
            architecture: PhantomData,
        };
        let replicas = Some(Replicated { parameters: PARAMETERS, gradient: GRADIENT });
        let plan = Plan { in_parts: true, replicas, ..Plan::new(network.tables()) };
        Ok((network, plan))
    }

    fn warm_start(&mut self, start: &Arc<WarmStart>, _: &mut Plan) -> Result<Vec<RowInitializer>> {
        if let Some(problem) = warm_start::incompatibility(start, &self.layers, (self.columns, A::IS_IMAGE)) {
            return Err(Error::Usage(format!("--from: {}: {problem}", A::ABOUT.name)));
        }
        self.parent = Some(start.clone());
        Ok(Vec::new())
    }

    fn survey(&self, lanes: usize, seed: u64, blocks: &mut LaneBlocks) -> Result<usize> {
        self.survey_lanes(&mut Survey::new(lanes, seed, blocks))
    }

    fn survey_lanes(&self, data: &mut Survey) -> Result<usize> {
        let (inputs, targets, max_rows) = data.reduce(
            (InputMoments::new(self.columns), TargetMoments::default(), 0usize),
            |(inputs, targets, rows), block| {
                inputs.add(block);
                targets.add(block);
                *rows += block.rows();
            },
            |(inputs, targets, max_rows), (other_inputs, other_targets, rows)| {
                inputs.merge(&other_inputs);
                targets.merge(&other_targets);
                *max_rows = rows.max(*max_rows);
            },
        )?;
        let scale = InputScale::new(&inputs, self.columns, A::IS_IMAGE);
        // Another call computes the same values, so the first result can stay.
        let _ = self.initialization.set((scale, targets.scale(), data.seed));
        if data.averages_replicas {
            self.rate_factor.get_or_init(|| self.training.rate_factor(data.lanes));
        }
        Ok(max_rows.div_ceil((self.batch_size / data.lanes).max(1)))
    }

    fn begin(&self, unit: &Unit, _: &mut Params, _: Option<BlockEpoch>) -> Result<BlockEpoch> {
        crate::linear::check_rows(A::ABOUT.name, unit.block, self.columns, self.outputs)?;
        if self.is_regression && unit.block.targets().len() != unit.block.rows() {
            return Err(Error::Data(format!(
                "{}: task = regression needs a numeric target for each row",
                A::ABOUT.name
            )));
        }
        Ok(BlockEpoch::default())
    }

    fn step(
        &self,
        unit: &Unit,
        params: &mut Params,
        block_epoch: &mut BlockEpoch,
        sums: &mut Sums,
    ) -> Result<()> {
        let rows = block_epoch.next_batch(unit);
        let scale = self.target_scale(params);
        let stats = self.with_pass(|pass| {
            Input::new(unit.block, params, INPUT_SCALE, self.columns)
                .fill(&mut pass.input, rows.iter().copied());
            let [parameters, mut gradient] = params.tables_mut([PARAMETERS, GRADIENT]);
            let gradient = gradient.row_mut(0);
            pass.forward(&self.layers, parameters.row(0), rows.len());
            let stats = self.loss(pass, unit.block, rows.iter().copied(), scale);
            if let [.., samples, loss] = gradient {
                (*samples, *loss) = (*samples + stats.rows as f32, *loss + stats.loss as f32);
            }
            let release_bucket = |gradient: &[f32], start| {
                unit.leaving
                    .into_iter()
                    .for_each(|bucket_sender| bucket_sender.release_from(gradient, start));
            };
            pass.backward(&self.layers, parameters.row(0), gradient, rows.len(), release_bucket);
            stats
        });
        if !stats.loss.is_finite() {
            let (name, lane, epoch) = (A::ABOUT.name, unit.lane, unit.epoch);
            let (block, advice) = (unit.block.id, A::ABOUT.diverged_advice);
            return Err(Error::Diverged(format!(
                "{name}: the loss of a batch is {} in lane {lane}, block {block}, epoch {epoch}; {advice}",
                stats.loss
            )));
        }
        block_epoch.stats.add(&stats);
        sums.add("epoch", unit.epoch as f64);
        sums.add("units", 1.0);
        Ok(())
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        let samples = params.table::<f32>(GRADIENT).row(0)[layers::total_parameters(&self.layers)];
        if samples > 0.0 {
            let epoch = sums.get("epoch") / sums.get("units").max(1.0);
            let rate_factor = self.rate_factor.get().copied().unwrap_or(1.0);
            return OptimizerStep { training: &self.training, epoch, epochs: self.epochs, rate_factor }
                .apply(A::ABOUT.name, params);
        }
        // Initialize before the first step. A resumed run restores these tables from its checkpoint.
        if let Some((scale, target, seed)) =
            self.initialization.get().filter(|_| params.table::<f64>(STEP_COUNT).row(0)[0] == 0.0)
        {
            let mut input = params.table_mut::<f32>(INPUT_SCALE);
            input.row_mut(0)[..self.columns].copy_from_slice(&scale.offsets);
            input.row_mut(1)[..self.columns].copy_from_slice(&scale.factors);
            if self.is_regression {
                input.row_mut(0)[self.columns] = target.mean;
                input.row_mut(1)[self.columns] = target.deviation;
            }
            layers::initialize(
                &self.layers,
                *seed,
                self.is_regression,
                params.table_mut::<f32>(PARAMETERS).row_mut(0),
            );
            if let Some(start) = &self.parent {
                warm_start::inherit(start, (self.columns, A::IS_IMAGE), self.is_regression, params);
            }
            if self.training.average > 0.0 {
                let [from, mut to] = params.tables_mut::<f32, 2>([PARAMETERS, params.replicas.len() - 1]);
                to.row_mut(0).copy_from_slice(from.row(0));
            }
        }
        Ok(())
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&BlockEpoch>, sums: &mut Sums) {
        let mut stats = BatchStats::default();
        let is_before_training = unit.epoch + unit.clock == 0;
        match local {
            // Use the statistics of the current or just-finished epoch. A skipped block contributes nothing.
            Some(block_epoch) if !is_before_training => {
                let current_epoch = unit.epoch - usize::from(unit.clock == 0);
                stats.add(&if block_epoch.epoch == current_epoch {
                    block_epoch.stats
                } else {
                    BatchStats::default()
                });
            }
            _ => self.evaluate(unit.block, params, |pass, rows| {
                stats.add(&self.loss(pass, unit.block, rows, self.target_scale(params)));
            }),
        }
        let score_name = if self.is_regression { "squares" } else { "correct" };
        for (name, value) in [
            ("rows", stats.rows),
            ("known", stats.known_class_rows),
            (score_name, stats.score),
            ("loss", stats.loss),
        ] {
            sums.add(name, value);
        }
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, _: &Params) -> Measured {
        if self.is_regression {
            let rmse = |sums: &Sums| mean_per_row(sums, "squares").sqrt();
            let mut metrics =
                vec![("train_objective", mean_per_row(train, "loss")), ("train_rmse", rmse(train))];
            metrics.extend(test.map(|test| ("test_rmse", rmse(test))));
            return metrics.into();
        }
        let mut metrics = vec![
            ("train_objective", mean_per_row(train, "loss")),
            ("train_accuracy", mean_per_row(train, "correct")),
        ];
        metrics.extend(test.into_iter().flat_map(test_metrics));
        metrics.into()
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        self.evaluate(block, params, |pass, rows| {
            if let Some(scale) = self.target_scale(params) {
                return rows
                    .zip(pass.output())
                    .for_each(|(row, output)| out(row, &[scale.unstandardize(*output)]));
            }
            let probabilities = pass.probabilities(self.outputs);
            rows.zip(probabilities.chunks(self.outputs))
                .for_each(|(row, probabilities)| out(row, probabilities));
        });
        Ok(())
    }

    fn named_columns(&self, _: &Params) -> Option<Vec<usize>> {
        Some(Vec::new())
    }

    fn readable(&self, _: &Shape, _: &Names, _: &Params, out: &mut dyn FnMut(&str, String)) {
        out("layers.txt", layers::summary(&self.layers));
    }
}
