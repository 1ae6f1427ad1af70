//! Neighborhood components analysis (Goldberger et al. 2004) with a log loss and weight decay.
//!
//! The solver learns a linear map A. Row i picks row j as its neighbor with probability p_ij, and p_i is the
//! probability that it picks a row of its own class. For n rows of d features, the solver minimizes J:
//!
//! ```text
//! p_ij ∝ exp(−|A x_i − A x_j|²)
//! J(A) = −1/n Σ_i ln((p_i + ε) / (1 + ε)) + γ √d / (2n) · |A|²
//! ```
//!
//! The constant ε bounds the loss of an outlier, and γ is the weight decay coefficient.
//!
//! Neighbors come from an evenly spaced sample of the shuffled rows, the *references*, which every lane
//! holds. The result therefore does not depend on which rows share a block. Each clock (training step) sums
//! the gradient over all lanes and takes one normalized step with momentum. The saved map L is A, scaled to
//! match `margin`.

mod init;
mod loss;
mod matrix;

use super::pairs::{Pairs, Rows};
use super::{Dml, MOMENTS, TRANSFORM};
use dunlin::algorithm::warm_start::WarmStart;
use dunlin::table::Type;
use dunlin::{Axis, Block, Error, Params, Result, Shape, Sums, TableSpec, Unit};
use loss::{Neighbors, Query};
pub(super) use matrix::Matrix;

/// The index of the table that holds Aᵀ, of shape (features, rank). A applies to rows that are centered and
/// multiplied by [`SCALES`].
const WEIGHTS: usize = 2;
const GRADIENT: usize = 3;
const VELOCITY: usize = 4;
const SCALES: usize = 5;
/// The reference rows, with shape (references, features). They are centered and scaled after the first clock.
const REFERENCES: usize = 6;
const LABELS: usize = 7;
/// The embedding A x of each reference, with shape (references, rank).
const EMBEDDINGS: usize = 8;
const EMBEDDING_GRADIENT: usize = 9;
const STATE: usize = 10;
/// L without its zero padding, which makes the training pairs cheaper to evaluate.
pub(super) const COMPACT_TRANSFORM: usize = 11;

/// Columns of [`STATE`]: the number of completed clocks, including initialization, and the current scatter
/// ratio (the within-class variance of the embeddings divided by their total variance).
const CLOCK_COUNT: usize = 0;
const SCATTER_RATIO: usize = 1;

/// The number of dimensions that are learned unless `rank` is set.
pub(super) const DEFAULT_RANK: usize = 128;
/// The maximum number of rows per epoch. Larger datasets contribute a different sample to each epoch.
const MAX_ROWS_PER_EPOCH: usize = 8192;
/// The maximum size of the dense references (128 MiB). Wide datasets get fewer references.
const MAX_REFERENCE_VALUES: usize = 1 << 25;
/// The number of rows whose neighbor probabilities are in memory at a time.
const CHUNK_ROWS: usize = 256;

/// The weight decay coefficient γ.
const WEIGHT_DECAY: f64 = 0.1;
/// The step length relative to |A|, before momentum. Step t has the length
/// `RELATIVE_STEP_SIZE / (1 + STEP_DECAY · t)`.
const RELATIVE_STEP_SIZE: f64 = 0.07;
const STEP_DECAY: f64 = 0.15;
const MOMENTUM: f32 = 0.6;

/// The dimensions of an NCA problem.
#[derive(Clone, Copy, Debug)]
pub(super) struct Nca {
    rows: usize,
    features: usize,
    references: usize,
    rank: usize,
}

impl Nca {
    /// Computes the problem's dimensions. A `rank` of 0 selects the default.
    pub(super) fn new(shape: &Shape, references: usize, rank: usize) -> Result<Nca> {
        let (rows, features) = (shape.rows, shape.columns);
        let max_references = MAX_REFERENCE_VALUES / features;
        if max_references < rows.min(references).min(CHUNK_ROWS) {
            return Err(Error::Usage(format!(
                "dml: {features} features are too many for solver=nca; use solver=descent with prior=0 and a small rank"
            )));
        }
        let rank = if rank == 0 { DEFAULT_RANK.min(features) } else { rank };
        Ok(Nca { rows, features, references: references.min(rows).min(max_references), rank })
    }

    /// Returns the working tables, which follow `L` and `moments`.
    pub(super) fn tables(&self) -> [TableSpec; 10] {
        let Nca { features, references, rank, .. } = *self;
        let table = |name: &str, rows, width| TableSpec::new(name, rows, width).axis(Axis::Whole).working();
        [
            table("nca_weights", features, rank),
            table("nca_gradient", features, rank),
            table("nca_velocity", features, rank),
            table("nca_scales", features, 1),
            table("nca_references", references, features),
            table("nca_labels", references, 1).element(Type::I32),
            table("nca_embeddings", references, rank),
            table("nca_backward", references, rank),
            table("nca_state", 1, 2).element(Type::F64),
            table("nca_map", features, rank),
        ]
    }

    /// Returns a parent's Lᵀ times its feature `scales`, of shape (features, rank). New features get zeros.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the parent uses more dimensions than this solver learns.
    pub(super) fn parent_transform(&self, start: &WarmStart, scales: &[f32]) -> Result<Matrix> {
        let (table, mut transform) =
            (start.params().table::<f32>(TRANSFORM), Matrix::zeros(self.features, self.rank));
        for (feature, row) in transform.rows_mut().enumerate() {
            let Some(feature) = start.column(feature) else { continue };
            let values = table.row(feature);
            if values.iter().skip(self.rank).any(|value| *value != 0.0) {
                return Err(Error::Usage(format!(
                    "--from: the parent has {} dimensions, but solver=nca learns {}; train from scratch",
                    values.len(),
                    self.rank
                )));
            }
            row.iter_mut().zip(values).for_each(|(out, value)| *out = value * scales[feature]);
        }
        Ok(transform)
    }

    /// Returns the index of a block's row among the references, or `None` if the row is not a reference.
    fn reference_index(&self, block: &Block, row: usize) -> Option<usize> {
        let index = |row: usize| (block.first_row + row) * self.references / self.rows;
        (index(row + 1) > index(row)).then(|| index(row))
    }

    /// Copies the block's reference rows into the shared tables.
    pub(super) fn copy_references(&self, block: &Block, rows: &Rows, params: &mut Params) {
        for (row, class) in rows.classes().iter().enumerate() {
            let Some(index) = self.reference_index(block, row) else { continue };
            params.table_mut::<i32>(LABELS).row_mut(index)[0] = *class as i32;
            let mut table = params.table_mut::<f32>(REFERENCES);
            let values = table.row_mut(index);
            rows.for_each_value(row, |column, value| values[column] = value);
        }
    }

    fn means(&self, params: &Params) -> Vec<f32> {
        let moments = params.table::<f64>(MOMENTS);
        (0..self.features).map(|feature| (moments.row(feature)[0] / self.rows as f64) as f32).collect()
    }

    /// Returns the `selected` rows, centered and scaled.
    fn inputs(&self, rows: &Rows, selected: &[usize], params: &Params) -> Matrix {
        let mut inputs = Matrix::zeros(selected.len(), self.features);
        for (values, row) in inputs.rows_mut().zip(selected) {
            rows.for_each_value(*row, |column, value| values[column] = value);
        }
        inputs.center(&self.means(params));
        inputs.scale_columns(params.table(SCALES).flat());
        inputs
    }

    /// Builds the queries for the `selected` rows, which must be sorted. A row may pick neither itself nor
    /// its partner in a held-out pair.
    fn queries(&self, block: &Block, rows: &Rows, selected: &[usize], pairs: &Pairs) -> Vec<Query> {
        let query = |row: &usize| Query {
            label: rows.classes()[*row] as i32,
            excluded: self.reference_index(block, *row).into_iter().collect(),
        };
        let mut queries: Vec<Query> = selected.iter().map(query).collect();
        for [row, partner] in pairs.rows[pairs.train_count()..].iter().flat_map(|[a, b]| [[*a, *b], [*b, *a]])
        {
            if let Ok(position) = selected.binary_search(&(row as usize)) {
                queries[position].excluded.extend(self.reference_index(block, partner as usize));
            }
        }
        queries
    }

    /// Adds the block's share of the gradient.
    pub(super) fn step(&self, unit: &Unit, rows: &Rows, pairs: &Pairs, params: &mut Params, sums: &mut Sums) {
        let stride = self.rows.div_ceil(MAX_ROWS_PER_EPOCH);
        let is_selected = |row: &usize| (unit.block.first_row + row + unit.epoch).is_multiple_of(stride);
        let selected: Vec<usize> = (0..rows.classes().len()).filter(is_selected).collect();
        let (weights, neighbors) = (Matrix::read(params, WEIGHTS), neighbors(params));
        for chunk in selected.chunks(CHUNK_ROWS) {
            let inputs = self.inputs(rows, chunk, params);
            let queries = self.queries(unit.block, rows, chunk, pairs);
            let [query_gradients, reference_gradients] =
                neighbors.gradients(&inputs.matmul(&weights), &queries);
            inputs.transpose_matmul(&query_gradients).add_to(params, GRADIENT);
            reference_gradients.add_to(params, EMBEDDING_GRADIENT);
        }
        sums.add("nca_rows", selected.len() as f64);
    }

    /// Adds the loss of the block's reference rows.
    pub(super) fn measure(
        &self,
        block: &Block,
        rows: &Rows,
        pairs: &Pairs,
        params: &Params,
        sums: &mut Sums,
    ) {
        let is_reference = |row: &usize| self.reference_index(block, *row).is_some();
        let selected: Vec<usize> = (0..rows.classes().len()).filter(is_reference).collect();
        let (weights, neighbors) = (Matrix::read(params, WEIGHTS), neighbors(params));
        for chunk in selected.chunks(CHUNK_ROWS) {
            let mut logits = neighbors.logits(&self.inputs(rows, chunk, params).matmul(&weights));
            sums.add("nca_loss", neighbors.loss(&mut logits, &self.queries(block, rows, chunk, pairs)));
        }
    }

    fn weight_decay(&self) -> f64 {
        WEIGHT_DECAY * (self.features as f64).sqrt() / self.rows as f64
    }

    /// Returns the objective J, with the loss averaged over the references, and the scatter ratio of the
    /// references.
    pub(super) fn metrics(&self, train: &Sums, params: &Params) -> [f64; 2] {
        let penalty = 0.5 * self.weight_decay() * Matrix::read(params, WEIGHTS).norm().powi(2);
        let ratio = params.table::<f64>(STATE).row(0)[SCATTER_RATIO];
        [train.get("nca_loss") / self.references as f64 + penalty, ratio]
    }

    /// Initializes A after the first clock, and takes a step after each later one.
    pub(super) fn end_clock(&self, model: &Dml, sums: &Sums, params: &mut Params) -> Result<()> {
        let (clocks, rows) = (params.table::<f64>(STATE).row(0)[CLOCK_COUNT], sums.get("nca_rows"));
        let mut references = Matrix::read(params, REFERENCES);
        let weights = if clocks == 0.0 {
            references.center(&self.means(params));
            let (labels, standard_scales) = (params.table(LABELS).flat(), model.scales(params));
            let (scales, global_scale) =
                init::select_scaling(&references, labels, &standard_scales, model.config.standardise)?;
            references.scale_columns(&scales);
            let weights = match &model.parent_transform {
                Some(transform) => init::from_parent(transform.clone(), &references, labels, &scales)?,
                None => init::principal_axes(&references, self.rank).scaled(global_scale),
            };
            references.write(params, REFERENCES);
            params.table_mut(SCALES).flat_mut().copy_from_slice(&scales);
            weights
        } else if rows > 0.0 {
            self.gradient_step(&references, rows, clocks - 1.0, params)
        } else {
            return Ok(());
        };
        params.table_mut::<f64>(STATE).row_mut(0)[CLOCK_COUNT] += 1.0;
        weights.write(params, WEIGHTS);
        references.matmul(&weights).write(params, EMBEDDINGS);
        self.update_transform(model, weights, params)
    }

    /// Consumes the gradient that was summed over `rows` rows and returns the next A.
    fn gradient_step(&self, references: &Matrix, rows: f64, steps: f64, params: &mut Params) -> Matrix {
        let weights = Matrix::read(params, WEIGHTS);
        let gradient = references
            .transpose_matmul(&Matrix::read(params, EMBEDDING_GRADIENT))
            .plus_scaled(1.0, &Matrix::read(params, GRADIENT))
            .plus_scaled(rows * self.weight_decay(), &weights);
        for table in [GRADIENT, EMBEDDING_GRADIENT] {
            params.table_mut::<f32>(table).flat_mut().fill(0.0);
        }
        let velocity = Matrix::read(params, VELOCITY).scaled(MOMENTUM);
        let velocity = velocity.plus_scaled(1.0 / gradient.norm().max(1e-30), &gradient);
        velocity.write(params, VELOCITY);
        let step_size = RELATIVE_STEP_SIZE / (1.0 + STEP_DECAY * steps) * weights.norm();
        weights.plus_scaled(-step_size, &velocity)
    }

    /// Sets L to A, scaled so that `margin` is halfway between the mean squared distances of similar and of
    /// random pairs.
    fn update_transform(&self, model: &Dml, mut transform: Matrix, params: &mut Params) -> Result<()> {
        let [within, total] = neighbors(params).variances();
        if !(total.is_finite() && total > 0.0) {
            return Err(Error::Diverged(format!("dml: the variance of the embeddings is {total}")));
        }
        params.table_mut::<f64>(STATE).row_mut(0)[SCATTER_RATIO] = within / total;
        let global_scale = (model.config.margin / (within + total)).sqrt() as f32;
        let scales = params.table::<f32>(SCALES).flat().iter().zip(model.scales(params));
        for (row, (nca_scale, standard_scale)) in transform.rows_mut().zip(scales) {
            // L is applied to features that already have the model's standard scales, so divide by those.
            let factor = if standard_scale > 0.0 { global_scale * nca_scale / standard_scale } else { 0.0 };
            row.iter_mut().for_each(|value| *value *= factor);
        }
        transform.write(params, TRANSFORM);
        transform.write(params, COMPACT_TRANSFORM);
        Ok(())
    }
}

fn neighbors(params: &Params) -> Neighbors {
    Neighbors::new(Matrix::read(params, EMBEDDINGS), params.table(LABELS).flat().to_vec())
}
