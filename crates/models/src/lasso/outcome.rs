//! Publishing the solution to the tables, and the metrics and text files derived from it.

use super::input::for_each_value;
use super::problem::{self, Point, Scale};
use super::single::Progress;
use super::{
    COEFFICIENTS, CORRELATIONS, HAS_GAP, INTERCEPT, LAMBDA, Lasso, Local, PATH, RESIDUAL_SUMS, SOLVED, STATE,
    Solver, cg, scheduled,
};
use crate::penalty::Penalty;
use dunlin::data::{Contents, Names};
use dunlin::{Block, Params, Shape, Sums};
use std::ops::Range;

/// The status of one λ at the current coefficients.
#[derive(Clone, Copy, Debug)]
pub(super) struct LambdaStatus {
    pub(super) lambda: f64,
    pub(super) nonzeros: usize,
    pub(super) point: Point,
    pub(super) gap: f64,
}

impl Lasso {
    /// Writes the coefficients, converted to the unscaled columns, with the intercept and the path.
    pub(super) fn publish(
        &self,
        params: &mut Params,
        progress: &Progress,
        statuses: &[(usize, LambdaStatus)],
    ) {
        let active = progress.working_set.iter().filter(|(_, weight)| *weight != 0.0);
        let active: Vec<(u32, f64, Scale)> =
            active.map(|(column, weight)| (column, weight, self.scale(params, column as usize))).collect();
        let mut intercept = self.target_center(params);
        let mut table = params.table_mut::<f64>(COEFFICIENTS);
        let flat = table.flat_mut();
        flat.fill(0.0);
        for (column, weight, Scale { centre, factor }) in active {
            flat[column as usize] = weight * factor;
            intercept -= centre * weight * factor;
        }
        params.table_mut::<f64>(INTERCEPT).row_mut(0)[0] = intercept;
        let mut path = params.table_mut::<f64>(PATH);
        for (at, statuses) in statuses {
            path.row_mut(*at).copy_from_slice(&[
                statuses.lambda,
                statuses.nonzeros as f64,
                statuses.point.primal(),
                statuses.gap,
            ]);
        }
        let mut state = params.table_mut::<f64>(STATE);
        if let Some((_, last)) = statuses.last() {
            state.row_mut(0)[LAMBDA] = last.lambda;
            state.row_mut(0)[HAS_GAP] = 1.0;
        }
        state.row_mut(0)[SOLVED] = progress.solved as f64;
    }

    /// Returns ‖r‖² over `rows` for data partitioned by columns, where no lane has a complete row.
    pub(super) fn squares_by_columns(
        &self,
        rows: Range<usize>,
        targets: &[f32],
        params: &Params,
        local: &Local,
    ) -> f64 {
        if self.schedules_columns() {
            let residual = scheduled::by_columns::residual(params, self.rows);
            return residual.stored[rows].iter().map(|r| (r + residual.shift).powi(2)).sum();
        }
        let intercept = params.table::<f64>(INTERCEPT).row(0)[0];
        match local.columns.partitioning.published_residual() {
            Some(residual) => residual[rows].iter().map(|r| r * r).sum(),
            None => targets[rows].iter().map(|target| (f64::from(*target) - intercept).powi(2)).sum(),
        }
    }

    /// Returns the λ that cross-validation chose and its RMSE, unless the penalty is explicit.
    pub(super) fn selection(&self, params: &Params) -> Option<[f64; 2]> {
        let state = params.table::<f64>(STATE).row(0);
        match &self.cg {
            Some(settings) => settings.selects_penalty().then(|| [state[LAMBDA], state[cg::CV_RMSE]]),
            None => self.selected.get().copied(),
        }
    }

    /// Returns the total penalty of the coefficients.
    pub(super) fn total_penalty(&self, params: &Params) -> f64 {
        if self.cg.is_some() {
            return params.table::<f64>(STATE).row(0)[cg::PENALTY];
        }
        let penalty = Penalty::new(params.table::<f64>(STATE).row(0)[LAMBDA], self.config.l1_ratio);
        let (coefficients, scales) = (params.table::<f64>(COEFFICIENTS), self.scales(params));
        let scaled = |(column, scale): (usize, &Scale)| {
            let weight = coefficients.row(column)[0];
            if weight == 0.0 || scale.factor == 0.0 { 0.0 } else { penalty.value(weight / scale.factor) }
        };
        scales.iter().enumerate().map(scaled).sum()
    }

    /// Returns the terms of the duality gap at the current coefficients, given ‖r‖², yᵀ r and x̃ᵀ r for every
    /// column. The lower bound is valid for any r.
    pub(super) fn gap_terms(
        &self,
        penalty: Penalty,
        [square, with_target]: [f64; 2],
        products: &[f64],
        params: &Params,
    ) -> Point {
        let (rows, coefficients) = (self.rows.max(1) as f64, params.table::<f64>(COEFFICIENTS));
        let mut point = Point { rows, square, with_target, ..Point::default() };
        for (column, (product, scale)) in products.iter().zip(self.scales(params)).enumerate() {
            let stored = coefficients.row(column)[0];
            let weight = if scale.factor > 0.0 { stored / scale.factor } else { 0.0 };
            point.weights_square += weight * weight;
            point.penalty += penalty.value(weight);
            point.greatest = point.greatest.max((product / rows - penalty.l2 * weight).abs());
        }
        point
    }

    /// Returns the largest gap along the path, or 1 until the whole path is solved.
    pub(super) fn path_gap(&self, params: &Params) -> f64 {
        let state = params.table::<f64>(STATE).row(0);
        let is_known = if self.config.path == 1 {
            state[HAS_GAP] > 0.0
        } else {
            state[SOLVED] >= self.config.path as f64
        };
        let path = params.table::<f64>(PATH);
        let gaps = (0..path.rows()).map(|row| path.row(row)[3]);
        if is_known { gaps.fold(0.0, f64::max) } else { 1.0 }
    }

    /// Returns the predictions for a block's rows.
    pub(super) fn predictions(&self, block: &Block, params: &Params) -> Vec<f64> {
        let coefficients = params.table::<f64>(COEFFICIENTS).flat();
        let mut out = vec![params.table::<f64>(INTERCEPT).row(0)[0]; block.rows()];
        if let Contents::Dense(rows) = &block.contents {
            let active: Vec<usize> =
                (0..self.width.min(rows.width)).filter(|column| coefficients[*column] != 0.0).collect();
            for (out, values) in out.iter_mut().zip(rows.values.chunks_exact(rows.width.max(1))) {
                *out += active
                    .iter()
                    .map(|column| coefficients[*column] * f64::from(values[*column]))
                    .sum::<f64>();
            }
            return out;
        }
        for_each_value(block, |row, column, value| {
            if let (Some(out), Some(coefficient)) = (out.get_mut(row), coefficients.get(column)) {
                *out += coefficient * value;
            }
        });
        out
    }

    /// Returns the relative duality gap: from `train` if scheduled updates reported one, and otherwise from
    /// the tables.
    pub(super) fn relative_gap(&self, objective: f64, train: &Sums, params: &Params) -> f64 {
        let state = params.table::<f64>(STATE).row(0);
        match self.solver {
            _ if train.get("gaps") > 0.0 => train.get("gap"),
            Solver::Proximal if self.cg.is_none() && state[HAS_GAP] > 0.0 => {
                let penalty = Penalty::new(state[LAMBDA], self.config.l1_ratio);
                let squares = [state[RESIDUAL_SUMS], state[RESIDUAL_SUMS + 1]];
                let products = params.table::<f64>(CORRELATIONS).flat();
                problem::relative_gap(
                    objective,
                    self.gap_terms(penalty, squares, products, params).dual(penalty),
                )
            }
            _ => self.path_gap(params),
        }
    }

    /// Formats the intercept and the nonzero coefficients as TSV.
    pub(super) fn coefficients_tsv(&self, shape: &Shape, names: &Names, params: &Params) -> String {
        let coefficients = params.table::<f64>(COEFFICIENTS);
        // Express the intercept in the file's coordinates, even if columns were read relative to an origin.
        let offset: f64 =
            names.origins.iter().zip(coefficients.flat()).map(|(origin, weight)| origin * weight).sum();
        let intercept = params.table::<f64>(INTERCEPT).row(0)[0] + names.target_origin(shape) - offset;
        let mut text = format!("feature\tcoefficient\n(intercept)\t{intercept}\n");
        for (column, weight) in coefficients.flat().iter().enumerate() {
            if *weight != 0.0 {
                text += &format!("{}\t{weight}\n", names.column(column));
            }
        }
        text
    }

    /// Formats the path as TSV, with one line per λ.
    pub(super) fn path_tsv(&self, params: &Params) -> String {
        let path = params.table::<f64>(PATH);
        let mut text = String::from("lambda\tnonzeros\tobjective\trelative_gap\n");
        for row in 0..path.rows() {
            let [lambda, nonzeros, objective, gap] = std::array::from_fn(|at| path.row(row)[at]);
            text += &format!("{lambda}\t{nonzeros}\t{objective}\t{gap:e}\n");
        }
        text
    }
}
