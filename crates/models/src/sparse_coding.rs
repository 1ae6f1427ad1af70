//! Sparse coding, which approximates each row by a few atoms of a learned dictionary (Mairal, Bach, Ponce and
//! Sapiro 2009). The K *atoms* d_k are the columns of the dictionary D, and a row's *code* a holds its K
//! coefficients. For n rows x_i, the objective is
//!
//! ```text
//! F(D) = 1/n Σ_i min_a ½ ‖x_i − D a‖² + λ ‖a‖₁,   D (features, K), ‖d_k‖ ≤ 1
//! ```
//!
//! Each clock (training step) processes one mini-batch, which is spread over the lanes (logical workers).
//! Every lane computes the codes of its rows by coordinate descent on DᵀD (`sparse_coding/code.rs`), and
//! accumulates the sums A = Σ a aᵀ and B = Σ x aᵀ. From the sums of all lanes, `end_clock` minimizes ½ tr(DᵀD
//! A) − tr(DᵀB) over one atom at a time, and projects the atom onto the unit ball. With the columns a_k of A
//! and b_k of B, the update is
//!
//! ```text
//! d_k ← d_k + (b_k − D a_k) / A_kk
//! ```
//!
//! Before clock t, counted from 1, A and B are scaled by (1 − 1/t)^ρ, where ρ is the setting `forgetting`.
//!
//! The algorithm needs a strategy that calls `end_clock`. Without it, D could only follow its gradient
//! without the curvature A, which is a different algorithm and needs a step size.
//!
//! Predictions and metrics use exact codes (`factors/active_set.rs`).
//!
//! Atoms are initialized from data rows (`sparse_coding/init.rs`). An unused atom is replaced by the worst-fitting
//! row (`factors/reseed.rs`).

mod code;
mod details;
mod init;
#[cfg(test)]
mod tests;

use crate::factors::active_set::Problem;
use crate::factors::{
    ReseedSlot, add_products, check_rows, components_tsv, emit_coefficients, flat, gains_from_workers, gram,
    listed_features, products, sparsify, squared_errors, worst_row, zero_baseline,
};
use code::encode;
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::warm_start::{Absent, RowInitializer, WarmStart, WarmStartRules};
use dunlin::algorithm::{Baseline, LaneBlocks, Measured, Plan, Settings, Survey, TrainingContext};
use dunlin::data::Rows;
use dunlin::data::{Kind, Names, ReadOptions};
use dunlin::table::Type;
use dunlin::{Algorithm, Axis, Block, Error, Params, Result, Shape, Sums, TableSpec, Unit};
use init::LargeRow;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, OnceLock};

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model::<SparseCoding>();

/// The index of the table of atoms, of shape (features, K).
pub const ATOMS: usize = 0;
/// The table that holds B = Σ x aᵀ, of shape (features, K).
const DATA_CODE_PRODUCTS: usize = 1;
/// The table that holds A = Σ a aᵀ, of shape (K, K).
const CODE_GRAM: usize = 2;
/// The table that holds DᵀD, of shape (K, K).
const ATOM_GRAM: usize = 3;
/// The table that holds the row that will replace an unused atom, of shape (features, 1).
const RESEED_ROW: usize = 4;
/// The table of scalar state, whose columns are the constants below. They hold the clock count, the number of
/// unused atoms and the error of the row in [`RESEED_ROW`].
const STATE: usize = 5;

/// A run warns if λ exceeds this fraction of a typical row's norm.
const MAX_LAMBDA_FRACTION: f64 = 0.75;

const CLOCK_COUNT: usize = 0;
const UNUSED_COUNT: usize = 1;
const RESEED_ERROR: usize = 2;

const RESEED: ReseedSlot = ReseedSlot { table: RESEED_ROW, state_table: STATE, error_column: RESEED_ERROR };

/// The maximum number of elements in the atoms, which take 1 GiB, plus 2 GiB for the totals.
const MAX_ELEMENTS: usize = 1 << 28;
/// The maximum number of atoms in the text output.
const MAX_EXPORTED_ATOMS: usize = 10_000;
/// A row counts as fitted if its squared error is below this fraction of its squared norm.
const FIT_TOLERANCE: f64 = 1e-6;
/// An atom is unused if its diagonal entry of A is below this fraction of the median. The largest entry
/// may be an outlier's.
const UNUSED_THRESHOLD: f64 = 1e-9;
/// The tolerance of coordinate descent from which the exact solver is the faster way to continue.
const WARM_START_TOLERANCE: f64 = 0.01;

/// Settings of [`SparseCoding`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Number of atoms K, 1 to the number of rows. Default 32.
    pub atoms: usize,
    /// Weight λ of ‖a‖₁, above 0, in the unit of the features. Default 1.
    pub lambda: f64,
    /// The mini-batch size over all lanes, in whole blocks; 0 means all rows. Default 512.
    pub batch: usize,
    /// The exponent ρ, at least 0, which sets how quickly the codes of earlier clocks are forgotten; 0 means
    /// never. Default 2.
    pub forgetting: f64,
    /// During training, a code has converged once no coordinate changes by more than this fraction of the largest, in (0, 1).
    /// Default 0.0001.
    pub tolerance: f64,
}

impl Default for Config {
    fn default() -> Config {
        Config { atoms: 32, lambda: 1.0, batch: 512, forgetting: 2.0, tolerance: 1e-4 }
    }
}

/// Sparse coding with a learned dictionary.
#[derive(Clone, Debug)]
pub struct SparseCoding {
    config: Config,
    rows: usize,
    features: usize,
    has_parent: bool,
    /// The rows from which the first atoms start.
    outliers: OnceLock<Vec<LargeRow>>,
    /// The geometric mean of the norms of the nonzero rows.
    typical_norm: OnceLock<f64>,
}

impl SparseCoding {
    fn plan(&self) -> Plan {
        let (atom_count, features) = (self.config.atoms, self.features);
        let working_table =
            |name: &str, rows, width| TableSpec::new(name, rows, width).axis(Axis::Whole).working();
        let working_f64 = |name: &str, rows, width| working_table(name, rows, width).element(Type::F64);
        Plan::new(vec![
            TableSpec::new("atoms", features, atom_count),
            working_f64("code_totals", features, atom_count).axis(Axis::Feature),
            working_f64("code_squares", atom_count, atom_count),
            // This table is saved because predictions need it.
            TableSpec::new("gram", atom_count, atom_count).axis(Axis::Whole).element(Type::F64),
            working_table("code_seed", features, 1).axis(Axis::Feature),
            working_f64("code_state", 1, 3),
        ])
    }

    fn outliers(&self) -> &[LargeRow] {
        self.outliers.get().map_or(&[], Vec::as_slice)
    }

    /// Returns the codes of coordinate descent, of shape (rows, K), given the `correlations` Dᵀx of the rows.
    fn approximate_codes(
        &self,
        correlations: &[f32],
        gram: &[f64],
        params: &Params,
        tolerance: f64,
    ) -> Vec<f32> {
        let gram: Vec<f32> = gram.iter().map(|value| *value as f32).collect();
        let Config { atoms, lambda, .. } = self.config;
        let stride = params.table::<f32>(ATOMS).stride();
        encode(correlations, stride, &gram, atoms, lambda as f32, tolerance as f32)
    }

    /// Returns the optimal codes of `rows`, and the sum of their objectives.
    fn optimal_codes(&self, rows: Rows, params: &Params) -> (Vec<f32>, f64) {
        let (atoms, gram) = (params.table(ATOMS), &flat(params.table(ATOM_GRAM)));
        let mut codes = self.approximate_codes(&products(rows, atoms), gram, params, WARM_START_TOLERANCE);
        let Config { atoms: rank, lambda: l1, .. } = self.config;
        let objective =
            Problem { gram, rank, l1, l2: 0.0, is_non_negative: false }.solve(rows, atoms, &mut codes);
        (codes, objective)
    }

    /// Updates the atoms one at a time, in a transposed (K, features) copy. Returns the unused atoms.
    fn update_atoms(&self, params: &mut Params) -> Vec<usize> {
        let (atom_count, features) = (self.config.atoms, self.features);
        let code_gram = flat(params.table(CODE_GRAM));
        let mut diagonal: Vec<f64> = code_gram.iter().step_by(atom_count + 1).copied().collect();
        let median = *diagonal.select_nth_unstable_by((atom_count - 1) / 2, f64::total_cmp).1;
        let mut atoms = vec![0.0f64; atom_count * features];
        let mut data_code_products = vec![0.0f64; atom_count * features];
        for feature in 0..features {
            let (atom, product_row) = (
                params.table::<f32>(ATOMS).row(feature),
                params.table::<f64>(DATA_CODE_PRODUCTS).row(feature),
            );
            for k in 0..atom_count {
                atoms[k * features + feature] = f64::from(atom[k]);
                data_code_products[k * features + feature] = product_row[k];
            }
        }
        let mut unused = Vec::new();
        for (k, code_gram) in code_gram.chunks_exact(atom_count).enumerate() {
            if self.outliers().get(k).is_some_and(|outlier| {
                outlier.is_fixed && outlier.has_atom(&atoms[k * features..][..features])
            }) {
                continue;
            }
            if code_gram[k] <= UNUSED_THRESHOLD * median {
                unused.push(k);
                continue;
            }
            code::update_atom(
                k,
                code_gram,
                &data_code_products[k * features..][..features],
                &mut atoms,
                features,
            );
        }
        let mut table = params.table_mut::<f32>(ATOMS);
        for feature in 0..features {
            let row = table.row_mut(feature).iter_mut().zip(atoms[feature..].iter().step_by(features));
            row.for_each(|(atom, new)| *atom = *new as f32);
        }
        unused
    }

    /// Replaces the first unused atom with the row in [`RESEED_ROW`], if one is stored, and clears the atom's
    /// entries in A and B.
    fn reseed(&self, params: &mut Params, unused: &[usize]) {
        params.table_mut::<f64>(STATE).row_mut(0)[UNUSED_COUNT] = unused.len() as f64;
        let Some(row) = RESEED.take(params) else { return };
        let Some(first_unused) = unused.first().copied() else { return };
        let norm = row.iter().map(|value| f64::from(*value).powi(2)).sum::<f64>().sqrt();
        let mut atoms = params.table_mut::<f32>(ATOMS);
        for (feature, value) in row.iter().enumerate() {
            atoms.row_mut(feature)[first_unused] = (f64::from(*value) / norm) as f32;
        }
        let mut totals = params.table_mut::<f64>(DATA_CODE_PRODUCTS);
        (0..self.features).for_each(|feature| totals.row_mut(feature)[first_unused] = 0.0);
        let mut code_gram = params.table_mut::<f64>(CODE_GRAM);
        (0..self.config.atoms).for_each(|other| code_gram.row_mut(other)[first_unused] = 0.0);
        code_gram.row_mut(first_unused).fill(0.0);
    }

    fn update_gram(&self, params: &mut Params) {
        let atoms = params.table::<f32>(ATOMS);
        let gram = gram(atoms.flat(), atoms.stride(), self.config.atoms);
        let mut table = params.table_mut::<f64>(ATOM_GRAM);
        for (row, gram) in gram.chunks_exact(self.config.atoms).enumerate() {
            table.row_mut(row).copy_from_slice(gram);
        }
    }
}

impl Settings for Config {
    fn reading(&self, options: &mut ReadOptions) {
        options.any_labels = true;
    }

    fn gains_from_workers(&self, shape: Option<&Shape>) -> bool {
        shape.is_none_or(|shape| gains_from_workers(shape, self.atoms))
    }

    fn prepare_warm_start(&mut self) -> Result<Option<WarmStartRules>> {
        Ok(Some(WarmStartRules::new(Absent::Weakened, &["atoms"]).with_reconstruction_weight(0.5)))
    }
}

impl Algorithm for SparseCoding {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    const EXPORTS: &'static [&'static str] = &["atoms.tsv"];
    type Config = Config;
    type Local = ();

    fn new(
        config: &Config,
        &TrainingContext { shape, .. }: &TrainingContext,
    ) -> Result<(SparseCoding, Plan)> {
        let usage = |text: String| Err(Error::Usage(format!("sparse-coding: {text}")));
        let (atoms, rows, features) = (config.atoms, shape.rows, shape.columns);
        if shape.kind != Kind::Labelled {
            return usage(format!("expected rows of features, but the data is of kind {:?}", shape.kind));
        }
        if atoms == 0 || atoms > rows {
            return usage(format!("atoms = {atoms}; allowed: 1 to the number of rows, {rows}"));
        }
        if atoms.saturating_mul(features.max(atoms)) > MAX_ELEMENTS {
            return usage(format!(
                "{atoms} atoms of {features} features need too much memory; use fewer atoms"
            ));
        }
        if !(config.lambda.is_finite() && config.lambda > 0.0) {
            return usage(format!("lambda = {}; allowed: finite, above 0", config.lambda));
        }
        if !(config.forgetting.is_finite() && config.forgetting >= 0.0) {
            return usage(format!("forgetting = {}; allowed: finite, at least 0", config.forgetting));
        }
        if !(config.tolerance > 0.0 && config.tolerance < 1.0) {
            return usage(format!("tolerance = {}; allowed: above 0, below 1", config.tolerance));
        }
        let model = SparseCoding {
            config: config.clone(),
            rows,
            features,
            has_parent: false,
            outliers: OnceLock::new(),
            typical_norm: OnceLock::new(),
        };
        let plan = model.plan();
        Ok((model, plan))
    }

    /// Starts from the parent's atoms, which are 0 in new columns. The sums A and B start at zero.
    fn warm_start(&mut self, start: &Arc<WarmStart>, _: &mut Plan) -> Result<Vec<RowInitializer>> {
        self.has_parent = true;
        Ok(vec![start.copy_rows(ATOMS)])
    }

    fn arrange(&self, block: &mut Block, _: u64) {
        sparsify(block);
    }

    fn survey(&self, lanes: usize, seed: u64, blocks: &mut LaneBlocks) -> Result<usize> {
        self.survey_lanes(&mut Survey::new(lanes, seed, blocks))
    }

    /// Finds the outliers, and returns the number of clocks per epoch, which is the number of mini-batches.
    fn survey_lanes(&self, data: &mut Survey) -> Result<usize> {
        let batches = if self.config.batch == 0 { 1 } else { self.rows.div_ceil(self.config.batch) };
        let (typical_norm, outliers) = init::survey_norms(data, self.config.atoms, batches)?;
        // Another call has the same results, so the first ones can stay.
        let _ = (self.typical_norm.set(typical_norm), self.outliers.set(outliers));
        Ok(batches)
    }

    fn batch_setting(&self) -> Option<&'static str> {
        Some("batch")
    }

    /// Initializes the atoms to rows, normalized to unit length. An all-zero row leaves its atom unused. With a
    /// parent, only fixed outliers replace its atoms.
    fn begin(&self, unit: &Unit, params: &mut Params, _: Option<()>) -> Result<()> {
        check_rows(unit.block, "sparse-coding", self.features, f32::is_finite, "finite numbers")?;
        let Some(rows) = Rows::of(unit.block) else { return Ok(()) };
        let first_row = unit.block.first_row;
        let mut atoms = params.table_mut::<f32>(ATOMS);
        let outliers: Vec<usize> = self.outliers().iter().map(|outlier| outlier.row).collect();
        let initial_rows = match self.has_parent {
            true => outliers,
            false => init::initial_rows(unit.seed, self.rows, self.config.atoms, &outliers),
        };
        for (atom, row) in initial_rows.into_iter().enumerate() {
            let keeps_parent = self.has_parent && !self.outliers()[atom].is_fixed;
            if keeps_parent || !(first_row..unit.block.end_row).contains(&row) {
                continue;
            }
            if self.has_parent {
                (0..self.features).for_each(|feature| atoms.row_mut(feature)[atom] = 0.0);
            }
            let norm = rows.squared_norm(row - first_row).sqrt();
            rows.for_each_entry(row - first_row, |feature, value| {
                if value != 0.0 {
                    atoms.row_mut(feature)[atom] = (f64::from(value) / norm) as f32;
                }
            });
        }
        Ok(())
    }

    fn step(&self, unit: &Unit, params: &mut Params, _: &mut (), sums: &mut Sums) -> Result<()> {
        let Some(rows) = Rows::of(unit.block) else { return Ok(()) };
        let correlations = products(rows, params.table(ATOMS));
        let atom_gram = flat(params.table(ATOM_GRAM));
        let codes = self.approximate_codes(&correlations, &atom_gram, params, self.config.tolerance);
        if codes.iter().any(|value| !value.is_finite()) {
            let id = unit.block.id;
            return Err(Error::Diverged(format!("sparse-coding: the codes of block {id} are not finite")));
        }
        if unit.lane == 0 && params.table::<f64>(STATE).row(0)[UNUSED_COUNT] > 0.0 {
            let errors = squared_errors(rows, &codes, &correlations, &atom_gram);
            let candidate = worst_row(errors, RESEED.error(params));
            if let Some((row, error)) =
                candidate.filter(|(row, error)| *error > FIT_TOLERANCE * rows.squared_norm(*row))
            {
                RESEED.store(params, rows, row, error);
            }
        }
        add_products(rows, &codes, &mut params.table_mut(DATA_CODE_PRODUCTS));
        let atom_count = self.config.atoms;
        let mut code_gram = params.table_mut::<f64>(CODE_GRAM);
        for (row, gram_row) in gram(&codes, atom_count, atom_count).chunks_exact(atom_count).enumerate() {
            code_gram.row_mut(row).iter_mut().zip(gram_row).for_each(|(sum, value)| *sum += value);
        }
        sums.add("rows", rows.count() as f64);
        Ok(())
    }

    /// Atoms have a norm of at most 1, so a row whose norm is at most λ has no code.
    fn settings_warning(&self, _: &Params) -> Option<String> {
        let (lambda, norm) = (self.config.lambda, *self.typical_norm.get()?);
        (lambda > MAX_LAMBDA_FRACTION * norm).then(|| {
            format!(
                "lambda = {lambda} leaves few or no codes, because a typical row has the norm {norm:.1e}; try lambda={:.0e}",
                norm / 10.0
            )
        })
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        if sums.get("rows") > 0.0 {
            let unused = self.update_atoms(params);
            self.reseed(params, &unused);
            let mut state = params.table_mut::<f64>(STATE);
            state.row_mut(0)[CLOCK_COUNT] += 1.0;
            let decay = 1.0 - 1.0 / (state.row(0)[CLOCK_COUNT] + 1.0);
            let decay = libm::pow(decay, self.config.forgetting);
            for table in [DATA_CODE_PRODUCTS, CODE_GRAM] {
                params.table_mut::<f64>(table).flat_mut().iter_mut().for_each(|value| *value *= decay);
            }
        }
        self.update_gram(params);
        Ok(())
    }

    fn measure(&self, unit: &Unit, params: &Params, _: Option<&()>, sums: &mut Sums) {
        let Some(rows) = Rows::of(unit.block) else { return };
        let (codes, objective) = self.optimal_codes(rows, params);
        sums.add("objective", objective);
        sums.add("nonzeros", codes.iter().filter(|value| **value != 0.0).count() as f64);
        sums.add("rows", rows.count() as f64);
    }

    fn evaluation_sample_size(&self) -> Option<usize> {
        Some(5000)
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, _: &Params) -> Measured {
        let mean = |sums: &Sums, name| sums.get(name) / sums.get("rows").max(1.0);
        let mut metrics =
            vec![("train_objective", mean(train, "objective")), ("nonzeros", mean(train, "nonzeros"))];
        let test = test.filter(|test| test.get("rows") > 0.0);
        metrics.extend(test.map(|test| ("test_objective", mean(test, "objective"))));
        metrics.into()
    }

    fn baseline(&self, _: &Params, _: &[u32]) -> Option<Baseline> {
        Some(zero_baseline())
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        check_rows(block, "sparse-coding", self.features, f32::is_finite, "finite numbers")?;
        let Some(rows) = Rows::of(block) else { return Ok(()) };
        let (codes, _) = self.optimal_codes(rows, params);
        emit_coefficients("sparse-coding", block, &codes, self.config.atoms, out)
    }

    fn named_columns(&self, params: &Params) -> Option<Vec<usize>> {
        Some(listed_features(params.table(ATOMS)))
    }

    /// Writes `atoms.tsv`, with the norm and the ten largest features of one atom per line.
    fn readable(&self, _: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        let count = self.config.atoms.min(MAX_EXPORTED_ATOMS);
        let norms = (0..count).map(|atom| params.table::<f64>(ATOM_GRAM).row(atom)[atom].sqrt());
        out("atoms.tsv", components_tsv("atom", params.table(ATOMS), norms, names));
    }
}
