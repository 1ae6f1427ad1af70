//! `solver=cg`: conjugate gradients for any penalty. If no penalty is given, cross-validation chooses it.
//!
//! The solver needs only products ZᵀZ v, where a row of Z is (features, 1, target). With few columns, the
//! lanes (logical workers) sum ZᵀZ once and every worker continues without communication, except to measure
//! held-out errors that are too small to be computed from ZᵀZ. With many, each
//! clock (training step) is one pass over the data that multiplies one vector for each fold. All state is in
//! tables and is updated in `end_clock`, so checkpoints and lane migration need nothing else. For wide sparse
//! data, the module `sharded` divides that state among the lanes instead, and `restriction` limits most of its passes to a
//! working set of columns.
//!
//! The module `products` makes the passes over the data, `fit` solves one regression problem, and `search`
//! chooses the penalty. With ZᵀZ, `active_set` finishes the fits of the cross-validation on which conjugate gradients are slow.

mod active_set;
mod columns;
mod fit;
mod objective;
mod products;
mod restriction;
mod search;
pub(super) mod sharded;
#[cfg(test)]
mod tests;
mod totals;

use super::settings::LassoSettings;
use super::{
    COEFFICIENTS, COLUMN_SUMS, HAS_GAP, INTERCEPT, LAMBDA, LAMBDAS_SOLVED, Lasso, Local, PATH, STATE,
};
use active_set::ActiveSet;
use columns::{Column, UsedColumns};
use dunlin::algorithm::{Plan, Survey};
use dunlin::table::{Replica, Type};
use dunlin::{Algorithm, Axis, Block, Error, Params, Result, Sums, TableSpec, Unit};
use objective::ProductSource;
use products::{Design, InterleavedRequests};
use search::{FOLDS, Problem, Search};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The number of clocks between evaluations. One clock makes too little progress to justify an evaluation.
pub(super) const CLOCKS_PER_EPOCH: usize = 50;
/// The maximum number of columns for which Gram matrices are stored.
const MAX_GRAM_COLUMNS: usize = 512;
/// Iterations per clock on stored Gram matrices.
const GRAM_ITERATIONS: usize = 100;
/// The number of values per column for its statistics and for the temporary vectors that the fits share.
const WORKING_VECTORS: usize = 10;

/// The table in which lanes sum the Gram matrix of a fold, or one product for each fit.
const PRODUCTS: usize = 5;
/// The table with the Gram matrix of the training rows of each fit.
const GRAMS: usize = 6;
/// The table with the serialized [`Search`].
const SEARCH: usize = 7;
/// The two largest tables, which only `end_clock` changes.
pub(super) const END_CLOCK_TABLES: [usize; 2] = [GRAMS, SEARCH];

/// The number of folds whose Gram matrices have been summed. This and the next two constants are fields of
/// the state table, after those that all solvers share.
const FOLDS_SUMMED: usize = 5;
/// The total penalty of the best coefficients.
pub(super) const PENALTY: usize = 6;
/// The cross-validated RMSE of the best coefficients.
const CV_RMSE: usize = 7;
const STATE_FIELDS: usize = 8;

/// The maximum number of clocks for the final fit of [`select_lambda`], which serves only to check the folds.
const MAX_SELECTOR_REFIT_CLOCKS: usize = 150;

/// The key of the sum that distinguishes training clocks from the clocks of `begin`.
const TRAINING_STEPS: &str = "cg_steps";
/// The key of the weighted sums of squared errors on the held-out rows, by fold.
const HELD_OUT_ERRORS: &str = "cg_held_out_errors";

/// The result of the cross-validation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Selection {
    pub(super) lambda: f64,
    pub(super) rmse: f64,
    /// See [`Search::has_unconverged_folds`].
    has_unconverged_folds: bool,
}

impl Selection {
    /// Returns a warning if the result cannot be trusted.
    pub(super) fn warning(self) -> Option<String> {
        let Selection { lambda, rmse, .. } = self;
        self.has_unconverged_folds.then(|| {
            format!(
                "the cross-validation did not converge at or near lambda {lambda:.2e}, so cv_rmse {rmse:.3e} may be too high and \
                 another lambda may be better; if some columns are nearly identical, such as start and end times, replace one of \
                 them with their difference, or measure the error with --validation"
            )
        })
    }
}

/// The solver, as a view of the model.
pub(super) struct Cg<'a> {
    pub(super) model: &'a Lasso,
    pub(super) settings: &'a LassoSettings,
}

impl Cg<'_> {
    /// Returns the number of cross-validation folds, or 1 if the penalty is given.
    fn folds(&self) -> usize {
        if self.settings.selects_penalty() { FOLDS } else { 1 }
    }

    /// Returns the number of regression problems (*fits*) that are solved together. Fit 0 uses all rows, and
    /// fit k + 1 holds out fold k.
    fn fits(&self) -> usize {
        if self.settings.selects_penalty() { FOLDS + 1 } else { 1 }
    }

    fn stores_grams(&self) -> bool {
        self.model.width <= MAX_GRAM_COLUMNS
    }

    /// Returns the plan. It keeps the entries of `tables` that all solvers share and replaces the rest with
    /// this solver's tables.
    pub(super) fn plan(&self, mut tables: Vec<TableSpec>) -> Plan {
        let table = |name, rows, width| {
            TableSpec::new(name, rows, width).element(Type::F64).axis(Axis::Whole).working()
        };
        let size = self.model.width + 2;
        let (products, grams) =
            if self.stores_grams() { (size, [self.fits() * size, size]) } else { (self.fits(), [1, 1]) };
        tables.truncate(STATE);
        tables.push(table("lasso_state", 1, STATE_FIELDS));
        if self.model.sharded_cg.is_some() {
            tables[COLUMN_SUMS] = table("squares", 1, 1);
            return Plan { in_parts: true, ..Plan::new(tables) };
        }
        tables.extend([
            table("products", products, size + 1),
            table("grams", grams[0], grams[1]),
            table("search", 1, Search::length(self.model.width, self.fits())),
        ]);
        Plan { rounds: 2, in_parts: true, ..Plan::new(tables) }
    }

    /// See [`Algorithm::working_bytes`]. A clock works on a copy of the search, on vectors for each fit and, to
    /// cross-validate on Gram matrices, on a triangular factor for each fit.
    pub(super) fn working_bytes(&self) -> usize {
        let width = self.model.width;
        let factor = if self.stores_grams() && self.settings.selects_penalty() { width / 2 } else { 0 };
        let vectors = (3 + factor) * self.fits() + WORKING_VECTORS;
        size_of::<f64>() * (Search::length(width, self.fits()) + width * vectors)
    }

    fn columns(&self, params: &Params) -> Arc<UsedColumns> {
        let find = || Arc::new(UsedColumns::new(self.model, params, self.stores_grams()));
        params.derived(COLUMN_SUMS, find).clone()
    }

    fn load(&self, params: &Params, columns: &UsedColumns) -> Search {
        Search::load(columns, self.fits(), params.table::<f64>(SEARCH).row(0))
    }

    /// Returns the result of the cross-validation so far.
    pub(super) fn selection(&self, params: &Params) -> Selection {
        let state = params.table::<f64>(STATE).row(0);
        let has_unconverged_folds = match self.model.sharded_cg {
            Some(_) => params.table::<f64>(sharded::UNCONVERGED_FOLDS).row(0)[0] > 0.0,
            None => {
                state[HAS_GAP] > 0.0
                    && has_unconverged_folds(&self.load(params, &self.columns(params)), params)
            }
        };
        Selection { lambda: state[LAMBDA], rmse: state[CV_RMSE], has_unconverged_folds }
    }

    /// Returns whether the next clock computes products with the rows.
    pub(super) fn reads_data(&self, params: &Params) -> bool {
        let state = params.table::<f64>(STATE).row(0);
        let needs_products = (state[FOLDS_SUMMED] as usize) < self.folds();
        state[LAMBDAS_SOLVED] == 0.0
            && (needs_products || self.load(params, &self.columns(params)).needs_held_out_errors())
    }

    /// Adds the block's part of the products that the next `end_clock` needs.
    pub(super) fn step(&self, block: &Block, params: &mut Params, sums: &mut Sums) {
        let state = params.table::<f64>(STATE).row(0);
        let fold = state[FOLDS_SUMMED] as usize;
        if state[LAMBDAS_SOLVED] > 0.0 {
            return;
        }
        sums.add(TRAINING_STEPS, 1.0);
        if !self.reads_data(params) {
            return;
        }
        let (columns, target_shift) = (self.columns(params), self.model.target_center(params));
        let design = Design { block, shifts: &columns.shifts, target_shift, folds: self.folds() };
        if fold == self.folds() {
            let errors =
                design.squared_norms(self.model.isa, &self.load(params, &columns).residual_vectors());
            return (0..).zip(errors).for_each(|(fold, error)| sums.add_at(HELD_OUT_ERRORS, fold, error));
        }
        if self.stores_grams() {
            let mut table = params.table_mut::<f64>(PRODUCTS);
            for (row, product) in design.gram(self.model.isa, fold).iter().enumerate() {
                table.row_mut(row).iter_mut().zip(product).for_each(|(sum, value)| *sum += value);
            }
            return;
        }
        let requests = params.derived(SEARCH, || {
            let requests = self.load(params, &columns).requests();
            InterleavedRequests::new(&requests, &columns)
        });
        let products = design.multiply(self.model.isa, requests);
        let active_fits: Vec<usize> = requests.active_fits().collect();
        let (mut table, fits) = (params.table_mut::<f64>(PRODUCTS), self.fits());
        for fit in active_fits {
            let sums = table.row_mut(fit);
            columns.positions().for_each(|position| sums[position] += products[position * fits + fit]);
        }
    }

    /// Advances the solver with the products of all lanes.
    pub(super) fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        if sums.get(TRAINING_STEPS) == 0.0 {
            return Ok(());
        }
        let fold = params.table::<f64>(STATE).row(0)[FOLDS_SUMMED] as usize;
        if self.stores_grams() && fold < self.folds() {
            self.store_gram(fold, params);
            return Ok(());
        }
        let columns = self.columns(params);
        let problem = Problem {
            settings: self.settings,
            columns: &columns.statistics,
            column_count: columns.statistics.len(),
            has_indicators: columns.statistics.iter().any(Column::is_varying_indicator),
            source: if self.stores_grams() { ProductSource::Grams } else { ProductSource::Rows },
            rows: self.model.rows,
            initial_weights: columns.initial_weights.as_deref(),
        };
        let mut search = self.load(params, &columns);
        if search.needs_held_out_errors() {
            search.receive_held_out_errors(
                &problem,
                std::array::from_fn(|fold| sums.get_at(HELD_OUT_ERRORS, fold)),
            );
        }
        if self.stores_grams() {
            let grams = params.table::<f64>(GRAMS);
            let mut solvers: Vec<_> =
                (0..self.fits()).map(|fit| ActiveSet::new(self.model.isa, &grams, fit)).collect();
            for _ in 0..GRAM_ITERATIONS {
                search.finish_slow_fits(&problem, &mut solvers);
                let products =
                    products::multiply_grams(self.model.isa, params.table(GRAMS), &search.requests());
                search.advance(problem, &products)?;
            }
        } else {
            let mut table = params.table_mut::<f64>(PRODUCTS);
            let take_product = |fit| {
                let sums = table.row_mut(fit);
                columns.positions().map(|position| std::mem::take(&mut sums[position])).collect()
            };
            let products: Vec<Vec<f64>> = (0..self.fits()).map(take_product).collect();
            search.advance(problem, &products)?;
        }
        columns::scatter(
            &search.best.weights,
            &columns.indices,
            params.table_mut::<f64>(COEFFICIENTS).flat_mut(),
        );
        publish_summary(&search, self.model.target_center(params), search.best.sums(&problem), params);
        search.store(&columns, params.table_mut::<f64>(SEARCH).row_mut(0));
        Ok(())
    }

    /// Adds the Gram matrix of `fold` to every fit that trains on it.
    fn store_gram(&self, fold: usize, params: &mut Params) {
        let size = self.model.width + 2;
        let [mut products, mut grams, mut state] = params.tables_mut::<f64, 3>([PRODUCTS, GRAMS, STATE]);
        for fit in (0..self.fits()).filter(|fit| *fit != fold + 1) {
            for i in 0..size {
                for (j, sum) in grams.row_mut(fit * size + i).iter_mut().enumerate() {
                    *sum += products.row(i.max(j))[i.min(j)];
                }
            }
        }
        products.flat_mut().fill(0.0);
        state.row_mut(0)[FOLDS_SUMMED] += 1.0;
    }
}

/// Writes the intercept and the metrics of the best model so far, so that a run that stops early saves a usable one. `sums` are
/// those of that model over all shards.
fn publish_summary(search: &Search, target_center: f64, sums: [f64; 3], params: &mut Params) {
    let (best, [center_prediction, penalty, nonzeros]) = (&search.best, sums);
    params.table_mut::<f64>(INTERCEPT).row_mut(0)[0] = target_center - center_prediction;
    let summary = [best.lambda, nonzeros, 0.5 * best.train_error + penalty, search.relative_gap()];
    params.table_mut::<f64>(PATH).row_mut(0).copy_from_slice(&summary);
    let mut state = params.table_mut::<f64>(STATE);
    let state = state.row_mut(0);
    (state[LAMBDA], state[PENALTY], state[CV_RMSE]) = (best.lambda, penalty, best.held_out_error.sqrt());
    (state[HAS_GAP], state[LAMBDAS_SOLVED]) =
        (f64::from(search.is_penalty_final()), f64::from(search.is_finished()));
}

/// Calls [`Search::has_unconverged_folds`] with the objective that [`publish_summary`] has written.
fn has_unconverged_folds(search: &Search, params: &Params) -> bool {
    search.has_unconverged_folds(params.table::<f64>(PATH).row(0)[2])
}

/// Runs the cross-validation of `lambda_selector` before training, for the solvers that cannot cross-validate.
///
/// # Errors
/// Returns an error if a block cannot be read or is invalid.
pub(super) fn select_lambda(lambda_selector: &Lasso, data: &mut Survey) -> Result<Selection> {
    let Plan { tables, rounds, .. } = lambda_selector.plan();
    let replicas = tables.into_iter().map(|spec| Replica::new(spec, false)).collect();
    let (mut params, mut clock, mut block_count) = (Params { replicas, lanes: 1 }, 0, 0);
    let is_sent = |table: &usize| data.is_partitioned() && !END_CLOCK_TABLES.contains(table);
    let sent: Vec<usize> = (0..params.replicas.len()).filter(is_sent).collect();
    let (state, mut refit_clocks) =
        (|params: &Params, field: usize| params.table::<f64>(STATE).row(0)[field], 0);
    while state(&params, LAMBDAS_SOLVED) == 0.0
        && refit_clocks < MAX_SELECTOR_REFIT_CLOCKS
        && (clock == 0 || block_count > 0)
    {
        refit_clocks += usize::from(state(&params, HAS_GAP) > 0.0);
        let pass = Pass { tables: copy_tables(&sent, &params), sums: Sums::default(), block_count };
        let pass = data.fold(pass, |pass, for_each_block| {
            load_tables(&sent, &pass.tables, &mut params)?;
            for_each_block(&mut |block| {
                // Treat each block as a lane, regardless of how the run partitions the data.
                pass.block_count += usize::from(clock == 0);
                let unit = Unit { epoch: clock, lanes: pass.block_count, ..Unit::single_lane(block) };
                match clock < rounds {
                    true => lambda_selector.begin(&unit, &mut params, None).map(drop),
                    false => lambda_selector.step(&unit, &mut params, &mut Local::default(), &mut pass.sums),
                }
            })?;
            pass.tables = copy_tables(&sent, &params);
            Ok(())
        })?;
        load_tables(&sent, &pass.tables, &mut params)?;
        block_count = pass.block_count;
        lambda_selector.end_clock(&pass.sums, &mut params)?;
        clock += 1;
    }
    Ok(lambda_selector.cg().expect("a selector has solver=cg").selection(&params))
}

/// The state of one pass of [`select_lambda`] over the data, which moves from rank to rank.
#[derive(Serialize, Deserialize)]
struct Pass {
    /// The values of the tables that a block may change. A single rank needs none.
    tables: Vec<Vec<f64>>,
    sums: Sums,
    block_count: usize,
}

fn copy_tables(indices: &[usize], params: &Params) -> Vec<Vec<f64>> {
    indices.iter().copied().map(|table| params.table::<f64>(table).flat().to_vec()).collect()
}

fn load_tables(indices: &[usize], tables: &[Vec<f64>], params: &mut Params) -> Result<()> {
    let lengths = indices.iter().copied().map(|table| params.table::<f64>(table).flat().len());
    if !lengths.eq(tables.iter().map(Vec::len)) {
        return Err(Error::Damaged(
            "lasso: another rank sent cross-validation tables of the wrong size".into(),
        ));
    }
    for (table, values) in indices.iter().copied().zip(tables) {
        params.table_mut::<f64>(table).flat_mut().copy_from_slice(values);
    }
    Ok(())
}
