//! Non-negative matrix factorization, which approximates each row of the data X by a non-negative combination
//! of K components. The rows of H are the components, and each row of W holds the weights of a data row.
//!
//! ```text
//! F(W, H) = ½ ‖X − W H‖² + l1 (Σ W + Σ H) + ½ l2 (‖W‖² + ‖H‖²),   W ≥ 0 (rows, K), H ≥ 0 (K, features)
//! ```
//!
//! Each clock (training step) is one pass over all rows. Every lane (logical worker) updates the weights W of
//! its rows for fixed H, and accumulates WᵀW and WᵀX. `end_clock` then updates H from the sums of all lanes.
//! Both updates solve the same kind of problem (`nmf/sweep.rs`). Each makes `inner` *sweeps* over the K
//! components, which share a single pass over X (Gillis and Glineur 2012).
//!
//! `hals` minimizes exactly over one component at a time (Cichocki and Phan 2009), and `multiplicative` uses
//! the updates of Lee and Seung (2001). A sparse X is never densified, because the error is computed as
//!
//! ```text
//! ‖X − W H‖² = ‖X‖² − 2 ⟨WᵀX, H⟩ + ⟨WᵀW, H Hᵀ⟩
//! ```
//!
//! W and H start as absolute values of normal noise, scaled to the mean of X, like scikit-learn's `random`
//! initialization. A component that is unused or all zero is replaced by the worst-fitting row
//! (`factors/reseed.rs`). Random components explain so little that a penalty would remove them all, so the first
//! `warmup` epochs ignore it.
//!
//! For wide sparse data, `nmf/sharded.rs` runs the same updates on tables that hold only a lane's features.

mod details;
pub(crate) mod product;
mod settings;
mod sharded;
mod sweep;
#[cfg(test)]
mod tests;

use crate::factors::active_set::Problem;
use crate::factors::{
    ReseedSlot, check_initial, check_rows, components_tsv, emit_coefficients, flat, listed_features,
    parent_factors, sparsify, squared_errors, worst_row, zero_baseline,
};
use crate::sparse_sharding;
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::warm_start::{RowInitializer, WarmStart};
use dunlin::algorithm::{Baseline, Build, Measured, Plan, TrainingContext};
use dunlin::data::Rows;
use dunlin::data::{Kind, Names};
use dunlin::sharding::DynSharded;
use dunlin::table::{Init, Type};
use dunlin::{Algorithm, Axis, Block, Error, Params, Result, Shape, Sums, TableSpec, Unit};
use product::{add_products, products};
use serde::{Deserialize, Serialize};
use settings::Options;
pub use settings::{Config, Solver};
use sharded::ShardedNmf;
use std::sync::Arc;
use sweep::{Subproblem, sweep};

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model_with::<Nmf, Options>();

/// The index of the table of components, Hᵀ, of shape (features, K).
pub const COMPONENTS: usize = 0;
/// The table that accumulates XᵀW during a clock, of shape (features, K).
const WEIGHT_DATA_PRODUCTS: usize = 1;
/// The table that accumulates WᵀW during a clock, of shape (K, K).
const WEIGHT_GRAM: usize = 2;
/// The table that holds H Hᵀ, of shape (K, K).
const COMPONENT_GRAM: usize = 3;
/// The table that holds the row that will replace an unused component, of shape (features, 1).
const RESEED_ROW: usize = 4;
/// The table of scalar state, whose columns are the constants below. They hold Σ X, ‖X‖², the objective, the
/// squared error of the factorization, the number of unused components, the error of the row in
/// [`RESEED_ROW`], the number of initializations and reseeds, the number of consecutive epochs that met the
/// tolerance, and the number of remaining epochs without a penalty. The last two columns exist only if they are needed, so that
/// earlier checkpoints keep their shape.
const STATE: usize = 5;

const DATA_SUM: usize = 0;
const SQUARED_NORM: usize = 1;
const OBJECTIVE: usize = 2;
const SQUARED_ERROR: usize = 3;
const UNUSED_COUNT: usize = 4;
const RESEED_ERROR: usize = 5;
const SEED_COUNT: usize = 6;
const STALLED_EPOCHS: usize = 7;
const WARMUP_EPOCHS: usize = 8;

const RESEED: ReseedSlot = ReseedSlot { table: RESEED_ROW, state_table: STATE, error_column: RESEED_ERROR };

/// The maximum number of elements in the components, which take 1 GiB, plus 2 GiB for the totals.
const MAX_ELEMENTS: usize = 1 << 28;
/// The number of stalled epochs that end a run. A reseeded component first lowers the objective in the third.
const MAX_STALLED_EPOCHS: f64 = 3.0;
/// The number of reseeds per component in a run with a penalty, which can remove a new component again and again.
const MAX_RESEEDS_PER_COMPONENT: usize = 2;
/// The fraction of ‖X‖² up to which a change of the objective is due to rounding.
const ROUNDING_ERROR: f64 = 1e-13;
/// The number of sweeps that approximate the weights of new rows for the exact solver.
const INFERENCE_SWEEPS: usize = 50;
/// The maximum number of components in the text output.
const MAX_EXPORTED_COMPONENTS: usize = 10_000;
/// A row counts as fitted if its squared error is below this fraction of its squared norm.
const FIT_TOLERANCE: f64 = 1e-6;
/// The number of rows per block whose residuals may reseed a component.
const MAX_RESIDUAL_ROWS: usize = 1024;
/// The smallest initial weight, as a fraction of the largest in its row. Weights must start positive, because
/// multiplicative updates cannot leave 0.
const MIN_INITIAL_WEIGHT: f32 = 0.01;

/// The non-negative matrix factorization model.
#[derive(Clone, Debug)]
pub struct Nmf {
    config: Config,
    /// The L1 and L2 penalties of H; `config` has those of W.
    component_penalties: [f64; 2],
    initial: Option<Vec<Vec<f32>>>,
    tolerance: f64,
    warmup: usize,
    /// The maximum number of epochs of the run.
    epochs: usize,
    refit: bool,
    rows: usize,
    features: usize,
    /// The solver that trains instead of `step` and `end_clock`, if the features are sharded.
    sharded: Option<Box<ShardedNmf>>,
}

/// The weights W of a block's rows, of shape (rows, K).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Weights(Vec<f32>);

impl Nmf {
    fn plan(&self) -> Plan {
        let local_bytes = 4.0 * self.rows as f64 * self.config.components as f64;
        if self.sharded.is_none() {
            return Plan { rounds: 2, local_bytes, ..Plan::new(self.tables(self.features)) };
        }
        let mut tables = self.tables(1);
        (tables[COMPONENTS].rows, tables[COMPONENTS].init) = (self.features, Init::Zero);
        Plan { local_bytes, ..Plan::new(tables) }
    }

    fn tables(&self, features: usize) -> Vec<TableSpec> {
        let rank = self.config.components;
        let working_table =
            |name: &str, rows, width| TableSpec::new(name, rows, width).axis(Axis::Whole).working();
        let working_f64 = |name: &str, rows, width| working_table(name, rows, width).element(Type::F64);
        let state_width = match self.has_warmup() {
            true => WARMUP_EPOCHS + 1,
            false => STALLED_EPOCHS + usize::from(self.tolerance > 0.0),
        };
        vec![
            TableSpec::new("components", features, rank).init(Init::Normal { deviation: 1.0 }),
            working_f64("nmf_totals", features, rank).axis(Axis::Feature),
            working_f64("nmf_squares", rank, rank),
            // This table is saved because predictions need it.
            TableSpec::new("gram", rank, rank).axis(Axis::Whole).element(Type::F64),
            working_table("nmf_seed", features, 1).axis(Axis::Feature),
            working_f64("nmf_state", 1, state_width),
        ]
    }

    /// Returns the subproblem of this epoch for W or H, given the Gram matrix of the other factor.
    fn training_subproblem<'a>(
        &self,
        gram: &'a [f32],
        penalties: [f64; 2],
        params: &Params,
    ) -> Subproblem<'a> {
        let is_warmup = self.has_warmup() && params.table::<f64>(STATE).row(0)[WARMUP_EPOCHS] > 0.0;
        let [l1, l2] = penalties.map(|penalty| if is_warmup { 0.0 } else { penalty as f32 });
        let Config { components: rank, solver, inner: sweeps, .. } = self.config;
        Subproblem { gram, rank, solver, sweeps, l1, l2 }
    }

    /// Returns the optimal weights of `rows` for fixed H, of shape (rows, K), and the sum of their objectives.
    fn fit_weights(&self, rows: Rows, params: &Params) -> (Vec<f32>, f64) {
        let rank = self.config.components;
        let linear_terms = products(rows, params.table(COMPONENTS), rank);
        let mut weights = vec![0.0; rows.count() * rank];
        let (gram, stride) = (flat(params.table(COMPONENT_GRAM)), params.table::<f32>(COMPONENTS).stride());
        let gram_f32 = to_f32(&gram);
        let Config { l1, l2, .. } = self.config;
        let (solver, sweeps) = (Solver::Hals, INFERENCE_SWEEPS);
        let subproblem = Subproblem { gram: &gram_f32, rank, solver, sweeps, l1: l1 as f32, l2: l2 as f32 };
        sweep(&subproblem, &linear_terms, stride, &mut weights, rank);
        let problem = Problem { gram: &gram, rank, l1, l2, is_non_negative: true };
        let objective = problem.solve(rows, params.table(COMPONENTS), &mut weights);
        (weights, objective)
    }

    /// Sets the initial components, or scales the noise to the data, after the first round of `begin`. The first rows of the
    /// table belong to `features`.
    fn initialize(&self, features: impl Iterator<Item = usize>, params: &mut Params) {
        let scale = self.initial_scale(params) as f32;
        let mut components = params.table_mut::<f32>(COMPONENTS);
        for (row, feature) in features.enumerate() {
            for (component, value) in components.row_mut(row).iter_mut().enumerate() {
                *value =
                    self.initial.as_ref().map_or(scale * value.abs(), |initial| initial[component][feature]);
            }
        }
        let squared_norm = params.table::<f64>(STATE).row(0)[SQUARED_NORM];
        let mut state = params.table_mut::<f64>(STATE);
        let state = state.row_mut(0);
        (state[OBJECTIVE], state[SQUARED_ERROR], state[SEED_COUNT]) = (0.5 * squared_norm, squared_norm, 1.0);
        if self.has_warmup() && self.initial.is_none() {
            state[WARMUP_EPOCHS] = self.warmup as f64;
        }
    }

    /// Returns the scale of the random initial values, √(mean(X) / K).
    fn initial_scale(&self, params: &Params) -> f64 {
        let total = params.table::<f64>(STATE).row(0)[DATA_SUM];
        (total / self.rows as f64 / self.features as f64 / self.config.components as f64).sqrt()
    }

    /// Computes H Hᵀ over the first `features`.
    fn update_gram(&self, features: usize, params: &mut Params) {
        let (table, rank) = (params.table::<f32>(COMPONENTS), self.config.components);
        let mut values = Vec::with_capacity(features * rank);
        for feature in 0..features {
            values.extend_from_slice(table.row(feature));
        }
        let mut gram = params.table_mut::<f64>(COMPONENT_GRAM);
        gram.flat_mut().fill(0.0);
        add_products(Rows::Dense { width: rank, values: &values, count: features }, &values, &mut gram);
    }

    /// Updates the first `features` of H from WᵀX and WᵀW.
    fn update_components(&self, features: usize, params: &mut Params) {
        let weight_data_products = params.table::<f64>(WEIGHT_DATA_PRODUCTS);
        let (stride, weight_gram) = (weight_data_products.stride(), to_f32(&flat(params.table(WEIGHT_GRAM))));
        let linear_terms = to_f32(&weight_data_products.flat()[..features * stride]);
        let subproblem = self.training_subproblem(&weight_gram, self.component_penalties, params);
        let mut components = params.table_mut::<f32>(COMPONENTS);
        let component_stride = components.stride();
        sweep(
            &subproblem,
            &linear_terms,
            stride,
            &mut components.flat_mut()[..features * component_stride],
            component_stride,
        );
    }

    /// Returns the penalties of H.
    fn component_penalty(&self, params: &Params) -> f64 {
        let components = params.table::<f32>(COMPONENTS);
        (0..self.features).map(|feature| penalty_of(self.component_penalties, components.row(feature))).sum()
    }

    /// Returns ⟨WᵀX, H⟩ and Σ H over the first `features`.
    fn component_sums(features: usize, params: &Params) -> [f64; 2] {
        let (weight_data_products, components) =
            (params.table::<f64>(WEIGHT_DATA_PRODUCTS), params.table::<f32>(COMPONENTS));
        let (mut cross_term, mut component_sum) = (0.0, 0.0);
        for feature in 0..features {
            for (sum, value) in weight_data_products.row(feature).iter().zip(components.row(feature)) {
                cross_term += sum * f64::from(*value);
                component_sum += f64::from(*value);
            }
        }
        [cross_term, component_sum]
    }

    /// Stores the objective for W and the updated H, given Σ W and the [`Nmf::component_sums`], and counts the epochs in which
    /// it has stalled.
    fn update_objective(
        &self,
        weight_sum: f64,
        [cross_term, component_sum]: [f64; 2],
        params: &mut Params,
    ) -> Result<()> {
        let (weight_gram, gram) = (flat(params.table(WEIGHT_GRAM)), flat(params.table(COMPONENT_GRAM)));
        let quadratic: f64 = weight_gram.iter().zip(&gram).map(|(left, right)| left * right).sum();
        let diagonal_step = self.config.components + 1;
        let penalty = |[l1, l2]: [f64; 2], sum: f64, gram: &[f64]| {
            l1 * sum + 0.5 * l2 * gram.iter().step_by(diagonal_step).sum::<f64>()
        };
        let penalties = penalty([self.config.l1, self.config.l2], weight_sum, &weight_gram)
            + penalty(self.component_penalties, component_sum, &gram);
        let mut state = params.table_mut::<f64>(STATE);
        let state = state.row_mut(0);
        state[SQUARED_ERROR] = (state[SQUARED_NORM] - 2.0 * cross_term + quadratic).max(0.0);
        let objective = 0.5 * state[SQUARED_ERROR] + penalties;
        if self.tolerance > 0.0 {
            let threshold = self.tolerance * objective + ROUNDING_ERROR * state[SQUARED_NORM];
            let is_stalled = (state[OBJECTIVE] - objective).abs() <= threshold;
            state[STALLED_EPOCHS] = if is_stalled { state[STALLED_EPOCHS] + 1.0 } else { 0.0 };
        }
        if self.has_warmup() && state[WARMUP_EPOCHS] > 0.0 {
            (state[WARMUP_EPOCHS], state[STALLED_EPOCHS]) = (state[WARMUP_EPOCHS] - 1.0, 0.0);
        }
        state[OBJECTIVE] = objective;
        match state[OBJECTIVE].is_finite() {
            true => Ok(()),
            false => Err(Error::Diverged("nmf: the objective is not finite".into())),
        }
    }

    /// Stores the largest positive residual among the first rows for reseeding. With one large column, such as a year,
    /// all rows are nearly parallel and count as fitted, although their other values are not.
    fn store_residual(&self, rows: Rows, weights: &[f32], params: &mut Params) {
        let (rank, components) = (self.config.components, params.table::<f32>(COMPONENTS));
        let for_each_residual = |row: usize, visit: &mut dyn FnMut(usize, f64)| {
            rows.for_each_entry(row, |feature, value| {
                let terms = components.row(feature).iter().zip(&weights[row * rank..][..rank]);
                let fit: f64 = terms.map(|(entry, weight)| f64::from(*entry) * f64::from(*weight)).sum();
                if f64::from(value) - fit > FIT_TOLERANCE.sqrt() * f64::from(value) {
                    visit(feature, f64::from(value) - fit);
                }
            });
        };
        let errors = (0..rows.count().min(MAX_RESIDUAL_ROWS)).map(|row| {
            let mut error = 0.0;
            for_each_residual(row, &mut |_, residual| error += residual * residual);
            error
        });
        let Some((row, error)) = worst_row(errors, 0.0) else { return };
        let mut values = vec![0.0; components.rows()];
        for_each_residual(row, &mut |feature, residual| values[feature] = residual as f32);
        RESEED.store(params, Rows::Dense { width: values.len(), values: &values, count: 1 }, 0, error);
    }

    /// Returns whether a component is unused and may be replaced.
    fn wants_reseed(&self, params: &Params) -> bool {
        let state = params.table::<f64>(STATE).row(0);
        let is_exhausted = state[SEED_COUNT] > (MAX_RESEEDS_PER_COMPONENT * self.config.components) as f64;
        state[UNUSED_COUNT] > 0.0 && !(self.has_penalty() && is_exhausted)
    }

    fn has_penalty(&self) -> bool {
        [self.config.l1, self.config.l2] != [0.0; 2] || self.component_penalties != [0.0; 2]
    }

    fn has_warmup(&self) -> bool {
        self.warmup > 0 && self.has_penalty()
    }

    /// Replaces the first unused component with the row in [`RESEED_ROW`], if one is stored. Returns how much that has
    /// increased the penalty of the first `features`.
    fn reseed(&self, features: usize, params: &mut Params) -> Option<f64> {
        let diagonal_step = self.config.components + 1;
        let (weight_gram, gram) = (flat(params.table(WEIGHT_GRAM)), flat(params.table(COMPONENT_GRAM)));
        let diagonals = weight_gram.iter().step_by(diagonal_step).zip(gram.iter().step_by(diagonal_step));
        let unused: Vec<usize> =
            diagonals.enumerate().filter(|(_, (w, h))| **w <= 0.0 || **h <= 0.0).map(|(k, _)| k).collect();
        params.table_mut::<f64>(STATE).row_mut(0)[UNUSED_COUNT] = unused.len() as f64;
        let (row, first_unused) = (RESEED.take(params)?, *unused.first()?);
        params.table_mut::<f64>(STATE).row_mut(0)[SEED_COUNT] += 1.0;
        let mut components = params.table_mut::<f32>(COMPONENTS);
        let replace = |(feature, value): (usize, &f32)| {
            std::mem::replace(&mut components.row_mut(feature)[first_unused], *value)
        };
        let previous: Vec<f32> = row.iter().enumerate().map(replace).collect();
        let penalty = |values: &[f32]| penalty_of(self.component_penalties, &values[..features]);
        Some(penalty(&row) - penalty(&previous))
    }

    /// Adds the `increase` from [`Nmf::reseed`] to the objective, because the run may end with this component. It has not
    /// converged while a penalty may still remove it.
    fn add_reseed_penalty(&self, increase: f64, params: &mut Params) {
        let mut state = params.table_mut::<f64>(STATE);
        state.row_mut(0)[OBJECTIVE] += increase;
        if self.has_penalty() && self.tolerance > 0.0 {
            state.row_mut(0)[STALLED_EPOCHS] = 0.0;
        }
    }

    fn check_block(&self, block: &Block) -> Result<()> {
        let is_valid = |value: f32| value.is_finite() && value >= 0.0;
        check_rows(block, "nmf", self.features, is_valid, "finite numbers of at least 0")
    }
}

/// Adds the block's part of Σ X and ‖X‖² to the state table.
fn add_data_sums(block: &Block, params: &mut Params) {
    let Some(rows) = Rows::of(block) else { return };
    let (mut total, mut squared_norm) = (0.0, 0.0);
    for row in 0..rows.count() {
        rows.for_each_entry(row, |_, value| total += f64::from(value));
        squared_norm += rows.squared_norm(row);
    }
    let mut state = params.table_mut::<f64>(STATE);
    state.row_mut(0)[DATA_SUM] += total;
    state.row_mut(0)[SQUARED_NORM] += squared_norm;
}

/// Zeroes the tables in which lanes accumulate products.
fn clear_products(params: &mut Params) {
    params.table_mut::<f64>(WEIGHT_DATA_PRODUCTS).flat_mut().fill(0.0);
    params.table_mut::<f64>(WEIGHT_GRAM).flat_mut().fill(0.0);
}

/// Returns l1 Σ v + ½ l2 ‖v‖².
fn penalty_of([l1, l2]: [f64; 2], values: &[f32]) -> f64 {
    values.iter().map(|value| f64::from(*value)).map(|value| value * (l1 + 0.5 * l2 * value)).sum()
}

fn to_f32(values: &[f64]) -> Vec<f32> {
    values.iter().map(|value| *value as f32).collect()
}

impl Build<Nmf> for Options {
    fn build(&self, context: &TrainingContext) -> Result<(Nmf, Plan)> {
        let (config, shape) = (&self.config, context.shape);
        let usage = |text: String| Err(Error::Usage(format!("nmf: {text}")));
        let (components, rows, features) = (config.components, shape.rows, shape.columns);
        if shape.kind != Kind::Labelled {
            return usage(format!("expected rows of features, but the data is of kind {:?}", shape.kind));
        }
        if components == 0 || components > rows.min(features) {
            return usage(format!(
                "components = {components}; allowed: 1 to the smaller of {rows} rows and {features} features"
            ));
        }
        if components.saturating_mul(features) > MAX_ELEMENTS {
            return usage(format!(
                "{components} components of {features} features need too much memory; use fewer components"
            ));
        }
        if !(1..=100).contains(&config.inner) {
            return usage(format!("inner = {}; allowed: 1 to 100", config.inner));
        }
        let [l1, l2] = [self.l1_components.unwrap_or(config.l1), self.l2_components.unwrap_or(config.l2)];
        for (name, value) in [
            ("l1", config.l1),
            ("l2", config.l2),
            ("l1_components", l1),
            ("l2_components", l2),
            ("tolerance", self.tolerance),
        ] {
            if !(value.is_finite() && value >= 0.0) {
                return usage(format!("{name} = {value}; allowed: finite, at least 0"));
            }
        }
        if let Some(initial) = &self.initial {
            if let Err(text) = check_initial(initial, components, features) {
                return usage(text);
            }
            if let Some(value) = initial.iter().flatten().find(|value| **value < 0.0) {
                return usage(format!("initial contains {value}; components must not be negative"));
            }
        }
        let mut model = Nmf {
            config: config.clone(),
            component_penalties: [l1, l2],
            initial: self.initial.clone(),
            tolerance: self.tolerance,
            warmup: self.warmup,
            epochs: context.epochs,
            refit: self.refit,
            rows,
            features,
            sharded: None,
        };
        if self.shard_features && !self.refit && context.lanes > 1 && sparse_sharding::suits(shape) {
            model.sharded =
                Some(Box::new(ShardedNmf(Nmf { initial: model.initial.take(), ..model.clone() })));
        }
        let plan = model.plan();
        Ok((model, plan))
    }
}

impl Algorithm for Nmf {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    const EXPORTS: &'static [&'static str] = &["components.tsv"];
    type Config = Config;
    type Local = Weights;

    fn new(config: &Config, context: &TrainingContext) -> Result<(Nmf, Plan)> {
        Options::from(config.clone()).build(context)
    }

    /// Starts from the parent's components, so they keep their numbers.
    fn warm_start(&mut self, start: &Arc<WarmStart>, _: &mut Plan) -> Result<Vec<RowInitializer>> {
        let mut components = parent_factors(start, COMPONENTS, self.config.components, self.features);
        if self.config.solver == Solver::Multiplicative {
            // These updates cannot leave 0, so a feature that no component uses would never be fitted.
            let is_unused = |feature: &usize| components.iter().all(|component| component[*feature] == 0.0);
            let unused: Vec<usize> = (0..self.features).filter(is_unused).collect();
            for component in &mut components {
                let floor = MIN_INITIAL_WEIGHT * component.iter().copied().fold(0.0, f32::max);
                unused.iter().for_each(|feature| component[*feature] = floor);
            }
        }
        match &mut self.sharded {
            Some(solver) => solver.0.initial = Some(components),
            None => self.initial = Some(components),
        }
        Ok(Vec::new())
    }

    fn arrange(&self, block: &mut Block, _: u64) {
        sparsify(block);
    }

    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<Weights>) -> Result<Weights> {
        if self.sharded.is_some() {
            sparse_sharding::check_sparse(unit.block)?;
            return self.check_block(unit.block).map(|()| Weights::default());
        }
        let mut rng = unit.rng("nmf weights");
        if let Some(rows) = Rows::of(unit.block).filter(|_| local.is_some() && self.initial.is_some()) {
            let (mut weights, _) = self.fit_weights(rows, params);
            if self.config.solver == Solver::Multiplicative {
                for row in weights.chunks_exact_mut(self.config.components) {
                    let floor = MIN_INITIAL_WEIGHT * row.iter().copied().fold(0.0, f32::max);
                    row.iter_mut().for_each(|weight| *weight = weight.max(floor));
                }
            }
            return Ok(Weights(weights));
        }
        if local.is_some() {
            let (scale, count) = (self.initial_scale(params), unit.block.rows() * self.config.components);
            return Ok(Weights((0..count).map(|_| (scale * rng.normal().abs()) as f32).collect()));
        }
        self.check_block(unit.block)?;
        add_data_sums(unit.block, params);
        Ok(Weights::default())
    }

    fn step(&self, unit: &Unit, params: &mut Params, local: &mut Weights, sums: &mut Sums) -> Result<()> {
        if unit.clock != unit.epoch {
            return Err(Error::Usage(
                "nmf: each clock processes all rows; leave --clocks-per-epoch at 1".into(),
            ));
        }
        let Some(rows) = Rows::of(unit.block) else { return Ok(()) };
        let rank = self.config.components;
        let stride = params.table::<f32>(COMPONENTS).stride();
        let linear_terms = products(rows, params.table(COMPONENTS), rank);
        let gram_f64 = flat(params.table(COMPONENT_GRAM));
        let gram_f32 = to_f32(&gram_f64);
        let subproblem = self.training_subproblem(&gram_f32, [self.config.l1, self.config.l2], params);
        sweep(&subproblem, &linear_terms, stride, &mut local.0, rank);
        if unit.lane == 0 && self.wants_reseed(params) {
            let min_error = RESEED.error(params);
            let candidate = worst_row(squared_errors(rows, &local.0, &linear_terms, &gram_f64), min_error);
            if let Some((row, error)) =
                candidate.filter(|(row, error)| *error > FIT_TOLERANCE * rows.squared_norm(*row))
            {
                RESEED.store(params, rows, row, error);
            } else if min_error == 0.0 {
                self.store_residual(rows, &local.0, params);
            }
        }
        add_products(rows, &local.0, &mut params.table_mut(WEIGHT_DATA_PRODUCTS));
        let weights = Rows::Dense { width: rank, values: &local.0, count: rows.count() };
        add_products(weights, &local.0, &mut params.table_mut(WEIGHT_GRAM));
        sums.add("rows", rows.count() as f64);
        sums.add("weights", local.0.iter().map(|weight| f64::from(*weight)).sum());
        Ok(())
    }

    fn settings_warning(&self, _: &Params) -> Option<String> {
        let is_random = self.sharded.as_ref().map_or(self, |solver| &solver.0).initial.is_none();
        (self.has_warmup() && is_random && self.epochs <= self.warmup)
            .then(|| format!("the first {} epochs ignore the penalties; train for longer", self.warmup))
    }

    fn result_warning(&self, params: &Params) -> Option<String> {
        let (unused, rank) = (params.table::<f64>(STATE).row(0)[UNUSED_COUNT], self.config.components);
        (self.has_penalty() && unused > 0.0).then(|| {
            format!(
                "{unused} of the {rank} components are unused; weaken the penalty, or use fewer components"
            )
        })
    }

    fn end_clock_tables(&self) -> &'static [usize] {
        &[COMPONENTS]
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        if sums.get("rows") == 0.0 {
            // This clock belongs to initialization. After its first round, the sums over X are known.
            if params.table::<f64>(STATE).row(0)[SEED_COUNT] == 0.0 {
                self.initialize(0..self.features, params);
                self.update_gram(self.features, params);
            }
            return Ok(());
        }
        self.update_components(self.features, params);
        self.update_gram(self.features, params);
        self.update_objective(sums.get("weights"), Nmf::component_sums(self.features, params), params)?;
        if let Some(increase) = self.reseed(self.features, params) {
            self.add_reseed_penalty(increase, params);
            self.update_gram(self.features, params);
        }
        clear_products(params);
        Ok(())
    }

    fn sharded(&self) -> Option<&dyn DynSharded> {
        Some(self.sharded.as_deref()?)
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&Weights>, sums: &mut Sums) {
        // The last clock already computed the metrics of the training rows.
        let (None, Some(rows)) = (local, Rows::of(unit.block)) else { return };
        let (weights, objective) = self.fit_weights(rows, params);
        sums.add("objective", objective);
        sums.add("penalty", penalty_of([self.config.l1, self.config.l2], &weights));
        sums.add("rows", rows.count() as f64);
    }

    /// Allows a sample, because solving for a row's weights takes over ten times as long as training on it.
    fn test_sample_size(&self) -> Option<usize> {
        Some((self.rows / 200).max(1000))
    }

    fn refits_training_rows(&self) -> bool {
        self.refit
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        let state = params.table::<f64>(STATE).row(0);
        let is_refitted = self.refit && train.get("rows") > 0.0;
        let (objective, squared_error) = match is_refitted {
            true => (
                train.get("objective") + self.component_penalty(params),
                2.0 * (train.get("objective") - train.get("penalty")).max(0.0),
            ),
            false => (state[OBJECTIVE], state[SQUARED_ERROR]),
        };
        let relative_error =
            if state[SQUARED_NORM] > 0.0 { (squared_error / state[SQUARED_NORM]).sqrt() } else { 0.0 };
        let mut metrics =
            vec![("train_objective", objective / self.rows as f64), ("relative_error", relative_error)];
        metrics
            .extend(test.map(|test| ("test_objective", test.get("objective") / test.get("rows").max(1.0))));
        let converged = (self.tolerance > 0.0).then(|| state[STALLED_EPOCHS] >= MAX_STALLED_EPOCHS);
        Measured { metrics, converged }
    }

    fn baseline(&self, _: &Params, _: &[u32]) -> Option<Baseline> {
        Some(zero_baseline())
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        self.check_block(block)?;
        let Some(rows) = Rows::of(block) else { return Ok(()) };
        let (weights, _) = self.fit_weights(rows, params);
        emit_coefficients("nmf", block, &weights, self.config.components, out)
    }

    fn named_columns(&self, params: &Params) -> Option<Vec<usize>> {
        Some(listed_features(params.table(COMPONENTS)))
    }

    /// Writes `components.tsv`, with the norm and the ten largest features of one component per line.
    fn readable(&self, _: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        let count = self.config.components.min(MAX_EXPORTED_COMPONENTS);
        let norms =
            (0..count).map(|component| params.table::<f64>(COMPONENT_GRAM).row(component)[component].sqrt());
        out("components.tsv", components_tsv("component", params.table(COMPONENTS), norms, names));
    }
}
