//! Distance metric learning: a linear map L under which rows of the same class are close and other rows are
//! far apart.
//!
//! Let δ be the scaled difference of two rows of d features. Given P pairs, each similar (S) or dissimilar
//! (D), the `descent` solver minimizes
//!
//! ```text
//! J(L) = 1/P [ Σ_S |L δ|² + λ Σ_D max(0, margin − |L δ|²) ] + μ/(2d) [ tr(LᵀL) − log det(LᵀL) − d ]
//! ```
//!
//! The first term is the per-pair hinge loss of Xing et al. (2002). The second, enabled by default, is the
//! LogDet divergence of the metric LᵀL from the identity, the regularizer of information-theoretic metric
//! learning (Davis et al. 2007). It matters most when there are few pairs. Its weight μ is the setting
//! `prior`.
//!
//! If μ = 0, the solver runs plain stochastic gradient descent on the pair loss, for any rank. The cost is
//! proportional to the number of stored entries. If μ > 0, L is square, and steps follow the relative
//! gradient (Amari 1998), which needs no inverse and converges in a few epochs:
//!
//! ```text
//! ∇J LᵀL = G L        G = 2/P Σ w z zᵀ + μ/d (L Lᵀ − I)        z = L δ
//! ```
//!
//! Here w is the derivative of a pair's loss with respect to |z|², which is 1, −λ or 0.
//!
//! δ is scaled to unit variance per feature and by 1/√(2d), so that the mean squared distance of two random
//! rows is 1. Centering is unnecessary because the mean cancels in a difference. Each lane (logical worker)
//! takes full steps on its own pairs, so updates are averaged; summing them would multiply the step size by
//! the number of lanes. With stale reads, several clocks correct the same error too. A clock then covers one block,
//! and its update is divided by the number of such clocks.
//!
//! The `closed` solver computes the metric from covariances (`dml/closed_form.rs`). The `nca` solver
//! optimizes nearest-neighbor classification directly (`dml/nca.rs`). It is the default for labeled rows when
//! the model is built through [`crate::MODELS`].

mod closed_form;
mod details;
mod kernel;
mod nca;
mod pairs;
mod settings;
#[cfg(test)]
mod tests;

use crate::staleness::concurrent_clocks;
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::warm_start::{RowInitializer, WarmStart};
use dunlin::algorithm::{Baseline, Build, LaneBlocks, Measured, Plan, StrategyKind, TrainingContext};
use dunlin::data::{Contents, Kind, Names};
use dunlin::rng::stream;
use dunlin::table::Type;
use dunlin::{Algorithm, Axis, Block, Error, Init, Merge, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa::Isa;
use kernel::PairPass;
use nca::{Matrix, Nca};
use pairs::Rows;
pub use pairs::{PairSource, Pairs};
use settings::Options;
pub use settings::{Config, Solver};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model_with::<Dml, Options>();

/// The index of the table that holds Lᵀ.
const TRANSFORM: usize = 0;
/// The index of the table with each feature's sum and sum of squares.
const MOMENTS: usize = 1;
/// The indices of the closed-form solver's tables. `FEATURE_GRAM` holds XᵀX, and `CLASS_SUMS` holds the row
/// sum and row count of each class.
const FEATURE_GRAM: usize = 2;
const CLASS_SUMS: usize = 3;

/// Up to this many features, `nca` pads L with zeros to a square matrix, which is the shape that `rank = 0`
/// requests.
const MAX_PADDED_FEATURES: usize = 4096;
/// The maximum fraction of rows in single-row blocks. `descent` cannot pair such rows.
const MAX_UNPAIRED_FRACTION: f64 = 0.05;

/// The distance metric learning model; see the module documentation.
#[derive(Clone, Debug)]
pub struct Dml {
    config: Config,
    isa: Isa,
    rank: usize,
    shape: Shape,
    is_closed_form: bool,
    /// See [`concurrent_clocks`].
    concurrent_clocks: usize,
    nca: Option<Nca>,
    /// The parent's Lᵀ with its feature scales folded in, from which `nca` starts.
    parent_transform: Option<Matrix>,
}

fn is_synchronous(strategy: StrategyKind) -> bool {
    matches!(strategy, StrategyKind::Bsp | StrategyKind::AllReduce)
}

impl Build<Dml> for Options {
    fn build(&self, context: &TrainingContext) -> Result<(Dml, Plan)> {
        let mut config = self.config();
        if !self.uses_nca(is_synchronous(context.strategy))? {
            return Dml::new(&config, context);
        }
        if config.rank == 0 && context.shape.columns > MAX_PADDED_FEATURES {
            config.rank = nca::DEFAULT_RANK;
        }
        // Pairs are sampled and evaluated as for `descent`. The prior does not apply to `nca`.
        let (mut model, _) = Dml::new(&Config { solver: Solver::Descent, prior: 0.0, ..config }, context)?;
        model.nca = Some(Nca::new(context.shape, self.references, model.config.rank)?);
        let plan = model.plan();
        Ok((model, plan))
    }
}

impl Dml {
    /// Divides the change of L since it was `initial` among the concurrent clocks. Unchanged rows are not sent.
    fn shrink_update(&self, initial: &[f32], params: &mut Params) {
        let (stride, share) =
            (params.replicas[TRANSFORM].spec.stride(), (self.concurrent_clocks as f32).recip());
        let mut transform = params.table_mut::<f32>(TRANSFORM);
        for (row, initial) in initial.chunks_exact(stride).enumerate() {
            if !initial.starts_with(transform.row(row)) {
                transform
                    .row_mut(row)
                    .iter_mut()
                    .zip(initial)
                    .for_each(|(new, old)| *new = old + share * (*new - old));
            }
        }
    }

    /// Returns the plan. L is stored transposed, one row of `rank` values per feature, so that a sparse
    /// example touches only the rows of its features. `moments` holds each feature's sum and sum of squares.
    fn plan(&self) -> Plan {
        let features = self.shape.columns;
        let deviation = (self.rank as f64).sqrt().recip();
        let init =
            if self.rank == features || self.nca.is_some() { Init::Zero } else { Init::Normal { deviation } };
        // Only `descent` averages the updates of lanes. The closed-form solution is written by a single lane,
        // so averaging would shrink it.
        let merge = if self.trains_on_pairs() { Merge::Mean } else { Merge::Sum };
        let mut tables = vec![
            TableSpec::new("L", features, self.rank).merge(merge).init(init),
            TableSpec::new("moments", features, 2).element(Type::F64),
        ];
        if self.is_closed_form {
            let working_table =
                |name: &str, rows, width| TableSpec::new(name, rows, width).element(Type::F64).working();
            tables.push(working_table("dml_squares", features, features));
            tables
                .push(working_table("dml_classes", self.shape.classes.len(), features + 1).axis(Axis::Whole));
        }
        tables.extend(self.nca.iter().flat_map(Nca::tables));
        Plan { rounds: if self.is_closed_form { 2 } else { 1 }, ..Plan::new(tables) }
    }

    /// Returns whether the solver is `descent`. The others use pairs only for metrics.
    fn trains_on_pairs(&self) -> bool {
        !self.is_closed_form && self.nca.is_none()
    }

    /// Returns this model with a different instruction set. Results are bitwise identical.
    pub fn with_isa(self, isa: Isa) -> Dml {
        Dml { isa, ..self }
    }

    /// Returns the factor that multiplies each feature before L is applied: 1 / (standard deviation · √(2d)),
    /// where d counts the non-constant features. Without `standardise`, every factor is 1 / √(2 · total
    /// variance).
    pub fn scales(&self, params: &Params) -> Vec<f32> {
        let (moments, count) = (params.table::<f64>(MOMENTS), self.shape.rows.max(1) as f64);
        let variance = |feature: usize| {
            let [mean, mean_square] = [moments.row(feature)[0] / count, moments.row(feature)[1] / count];
            let variance = mean_square - mean * mean;
            if variance > 1e-9 * mean_square { variance } else { 0.0 }
        };
        let variances: Vec<f64> = (0..self.shape.columns).map(variance).collect();
        let non_constant_features =
            variances.iter().filter(|variance| **variance > 0.0).count().max(1) as f64;
        let total_variance = variances.iter().sum::<f64>();
        let common_scale = if total_variance > 0.0 { (2.0 * total_variance).sqrt().recip() } else { 1.0 };
        let scale = |variance: &f64| match (self.config.standardise, *variance > 0.0) {
            (true, true) => (2.0 * non_constant_features * variance).sqrt().recip() as f32,
            (true, false) => 0.0,
            (false, _) => common_scale as f32,
        };
        variances.iter().map(scale).collect()
    }

    /// Rejects a feature that [`Dml::scales`] drops as constant although it varies, such as a month written as 202401.
    fn check_constant_features(&self, block: &Block, params: &Params) -> Result<()> {
        /// Smaller deviations from the mean are rounding noise. Larger ones mean that the moments are those of a parent.
        const LOST_DEVIATIONS: Range<f64> = 2.0 * f32::EPSILON as f64..1e-3;
        let (scales, moments) = (self.scales(params), params.table::<f64>(MOMENTS));
        let mean = |column: usize| moments.row(column)[0] / self.shape.rows.max(1) as f64;
        let is_dropped = |column: usize| scales[column] == 0.0 && mean(column) != 0.0;
        let Some(rows) = Rows::of(block).filter(|_| (0..scales.len()).any(is_dropped)) else { return Ok(()) };
        let mut lost = None;
        for row in 0..rows.classes().len() {
            rows.for_each_value(row, |column, value| {
                if is_dropped(column)
                    && LOST_DEVIATIONS.contains(&(f64::from(value) / mean(column) - 1.0).abs())
                {
                    lost.get_or_insert((column, value));
                }
            });
        }
        lost.map_or(Ok(()), |(column, value)| {
            Err(Error::Data(format!(
                "dml: feature {column} (from 0) varies too little around {value} for single precision; subtract {value} from it"
            )))
        })
    }

    /// Returns L with the feature scales folded in, as a row-major (rank, features) matrix. The learned
    /// squared distance is |L (x − y)|².
    pub fn transform(&self, params: &Params) -> Vec<f64> {
        let (table, scales) = (params.table::<f32>(TRANSFORM), self.scales(params));
        let element = |index: usize| {
            let (i, feature) = (index / scales.len(), index % scales.len());
            f64::from(table.row(feature)[i]) * f64::from(scales[feature])
        };
        (0..self.rank * scales.len()).map(element).collect()
    }

    /// Returns the learned metric LᵀL, of shape (features, features), where L is [`Dml::transform`].
    pub fn metric(&self, params: &Params) -> Vec<f64> {
        let (transform, features) = (self.transform(params), self.shape.columns);
        let mut metric = vec![0.0; features * features];
        for row in transform.chunks_exact(features) {
            for (out, left) in metric.chunks_exact_mut(features).zip(row) {
                out.iter_mut().zip(row).for_each(|(out, right)| *out += left * right);
            }
        }
        metric
    }

    /// Returns the error rate on `test` of a majority vote among the `neighbors` nearest rows of `train`
    /// under the learned distance. Ties go to the lower class.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the blocks contain no labeled rows or `neighbors` is 0.
    pub fn knn_error(
        &self,
        params: &Params,
        train: &[Block],
        test: &[Block],
        neighbors: usize,
    ) -> Result<f64> {
        let (train, test) = (self.embeddings(params, train)?, self.embeddings(params, test)?);
        if train.is_empty() || test.is_empty() || neighbors == 0 {
            return Err(Error::Usage(
                "dml: the k-NN error needs labeled training and test rows, and at least one neighbor".into(),
            ));
        }
        let mut errors = 0;
        for (embedding, class) in &test {
            let mut nearest: Vec<(f32, u32)> = train
                .iter()
                .map(|(other, class)| {
                    (embedding.iter().zip(other).map(|(a, b)| (a - b) * (a - b)).sum::<f32>(), *class)
                })
                .collect();
            let last = neighbors.min(nearest.len()) - 1;
            nearest.select_nth_unstable_by(last, |a, b| a.0.total_cmp(&b.0));
            let mut votes: Vec<u32> = nearest[..=last].iter().map(|neighbor| neighbor.1).collect();
            votes.sort_unstable();
            let count = |class: u32| votes.iter().filter(|vote| **vote == class).count();
            let winner = votes.iter().copied().rev().max_by_key(|vote| count(*vote));
            errors += usize::from(winner != Some(*class));
        }
        Ok(errors as f64 / test.len() as f64)
    }

    /// Returns the embedding and class of every row.
    fn embeddings(&self, params: &Params, blocks: &[Block]) -> Result<Vec<(Vec<f32>, u32)>> {
        let mut embeddings = Vec::new();
        for block in blocks {
            let Some(rows) = Rows::of(block) else { continue };
            self.predict(block, params, &mut |row, embedding| {
                embeddings.push((embedding.to_vec(), rows.classes()[row]));
            })?;
        }
        Ok(embeddings)
    }

    fn pair_pass<'a>(
        &self,
        rows: Rows<'a>,
        pairs: &'a Pairs,
        order: &'a [u32],
        scales: &'a [f32],
    ) -> PairPass<'a> {
        let Config { lambda, margin, prior, batch, rate, .. } = self.config;
        let [rate, lambda, margin, prior] = [rate, lambda, margin, prior].map(|value| value as f32);
        PairPass { rows, pairs, order, scales, rank: self.rank, batch, rate, lambda, margin, prior }
    }

    /// Returns the training pairs of a block: its explicit pairs, or pairs sampled by label.
    fn training_pairs(&self, block: &Block, rows: &Rows, seed: u64) -> Pairs {
        if let Contents::Pairs(list) = &block.contents {
            let (first, total) = (block.first_row / 2, self.shape.rows / 2);
            return Pairs::from_list(list, first, total, self.config.held_out, seed);
        }
        let mut rng = stream(seed, "dml-pairs", &[u64::from(block.id)]);
        let total = if self.config.pairs == 0 { 2 * self.shape.rows } else { self.config.pairs };
        let pairs = Pairs::sample(rows, pairs::block_share(total, block, &self.shape), &mut rng);
        // The closed form uses all rows, so no pair can be held out.
        pairs.shuffled(if self.is_closed_form { 0.0 } else { self.config.held_out }, &mut rng)
    }

    /// Checks that there are both similar and dissimilar pairs. Similar pairs alone shrink L to zero, and
    /// dissimilar pairs alone are satisfied by any large L.
    ///
    /// Returns the number of visited blocks. For `descent`, that is all of them.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if a kind of pair is missing or too many rows cannot be paired, and
    /// [`Error::Usage`] if explicit pairs were requested but not read.
    fn check_pairs(&self, lanes: usize, seed: u64, blocks: &mut LaneBlocks) -> Result<usize> {
        let has_explicit_pairs =
            self.config.pairs_file.is_some() || self.config.source == PairSource::Adjacent;
        let [mut has_similar, mut has_dissimilar] = [false; 2];
        let mut seen_classes = vec![false; self.shape.classes.len()];
        let (mut block_count, mut unpaired_rows, mut result) = (0, 0, Ok(()));
        let mut visit = |block: &Block| {
            block_count += 1;
            unpaired_rows += usize::from(block.rows() == 1);
            if result.is_err() || (has_similar && has_dissimilar && !self.trains_on_pairs()) {
                return ControlFlow::Break(());
            }
            if has_similar && has_dissimilar {
                return ControlFlow::Continue(());
            }
            let Some(rows) = Rows::of(block) else {
                result = Err(Error::Data("dml: a block has no labeled rows".into()));
                return ControlFlow::Break(());
            };
            if has_explicit_pairs && !matches!(block.contents, Contents::Pairs(_)) {
                let text = "dml: pairs_file or source=adjacent is set, but the data was read without pairs; read \
                 it with the options from Model::reading";
                result = Err(Error::Usage(text.into()));
                return ControlFlow::Break(());
            }
            if !self.trains_on_pairs() {
                for class in rows.classes() {
                    let Some(class_seen) = seen_classes.get_mut(*class as usize) else { continue };
                    has_similar |= std::mem::replace(class_seen, true);
                }
                has_dissimilar = seen_classes.iter().filter(|is_seen| **is_seen).count() > 1;
            } else {
                let pairs = self.training_pairs(block, &rows, seed);
                let train_labels = &pairs.similar[..pairs.train_count()];
                has_similar |= train_labels.contains(&true);
                has_dissimilar |= train_labels.contains(&false);
            }
            ControlFlow::Continue(())
        };
        for lane in 0..lanes {
            blocks(lane, &mut visit)?;
        }
        result?;
        let kind = match (has_similar, has_dissimilar) {
            (true, true)
                if self.trains_on_pairs()
                    && unpaired_rows as f64 > MAX_UNPAIRED_FRACTION * self.shape.rows as f64 =>
            {
                return Err(Error::Data(format!(
                    "dml: solver=descent draws pairs within blocks and would ignore {unpaired_rows} of {} rows, which are alone in theirs; \
                     use fewer --blocks, or solver=nca",
                    self.shape.rows
                )));
            }
            (true, true) => return Ok(block_count),
            (false, false) => "pair",
            (false, true) => "similar pair",
            (true, false) => "dissimilar pair",
        };
        Err(self.missing_pairs_error(kind, block_count))
    }

    /// Returns the error for a missing `kind` of pair, with advice that fits the pair source.
    fn missing_pairs_error(&self, kind: &str, blocks: usize) -> Error {
        let held_out_note = match self.config.held_out {
            fraction if fraction > 0.0 && self.trains_on_pairs() => {
                format!(" after excluding those held out ({fraction} of all pairs)")
            }
            _ => String::new(),
        };
        let advice = match (&self.config.pairs_file, self.config.source) {
            (Some(file), _) => format!(
                "{} must list both similar pairs (row row 1) and dissimilar pairs (row row -1)",
                file.display()
            ),
            (None, PairSource::Adjacent) => {
                "source=adjacent: rows 2r and 2r + 1 must have equal labels for some r and different \
                 labels for others"
                    .into()
            }
            (None, PairSource::Labels) if !self.trains_on_pairs() => {
                "the data needs at least two classes, one of them with at least two rows".into()
            }
            (None, PairSource::Labels) => format!(
                "pairs are sampled by label within each of {blocks} blocks; add rows, increase pairs, \
                 use fewer --blocks or --lanes, use solver=nca, or list pairs with pairs_file"
            ),
        };
        Error::Data(format!("dml: no {kind} to train on{held_out_note}; {advice}"))
    }

    /// Returns tr(LᵀL) − log det(LᵀL) − d, which is infinite if L is singular.
    fn logdet_divergence(&self, params: &Params) -> f64 {
        let (table, rank) = (params.table::<f32>(TRANSFORM), self.rank);
        let mut gram = vec![0.0f64; rank * rank];
        let mut row = vec![0.0f64; rank];
        for feature in 0..self.shape.columns {
            row.iter_mut().zip(table.row(feature)).for_each(|(out, value)| *out = f64::from(*value));
            for (out, left) in gram.chunks_exact_mut(rank).zip(&row) {
                out.iter_mut().zip(&row).for_each(|(out, right)| *out += left * right);
            }
        }
        let trace: f64 = (0..rank).map(|i| gram[i * rank + i]).sum();
        trace - log_determinant(&mut gram, rank) - rank as f64
    }
}

/// Returns the log determinant of a symmetric positive definite matrix, or −∞ if it is singular. Overwrites
/// the lower triangle with the Cholesky factor.
fn log_determinant(matrix: &mut [f64], size: usize) -> f64 {
    let mut sum = 0.0;
    for i in 0..size {
        let (factored_rows, rest) = matrix.split_at_mut(i * size);
        let row = &mut rest[..size];
        for j in 0..i {
            let factored_row = &factored_rows[j * size..][..=j];
            let product: f64 = row[..j].iter().zip(factored_row).map(|(a, b)| a * b).sum();
            row[j] = (row[j] - product) / factored_row[j];
        }
        let pivot = row[i] - row[..i].iter().map(|v| v * v).sum::<f64>();
        if pivot.is_nan() || pivot <= 0.0 {
            return f64::NEG_INFINITY;
        }
        row[i] = pivot.sqrt();
        sum += pivot.ln();
    }
    sum
}

impl Algorithm for Dml {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    const EXPORTS: &'static [&'static str] = &["map.tsv", "metric.tsv"];
    type Config = Config;
    type Local = Pairs;

    /// Builds the model. The closed form needs sums over all rows, and therefore a synchronous strategy.
    fn new(config: &Config, context: &TrainingContext) -> Result<(Dml, Plan)> {
        let &TrainingContext { shape, strategy, .. } = context;
        if shape.kind != Kind::Labelled {
            return Err(Error::Usage(format!(
                "dml: expected labeled rows, but the data is of kind {:?}",
                shape.kind
            )));
        }
        config.check(shape.columns)?;
        let is_sync = is_synchronous(strategy);
        if config.solver == Solver::Closed && !is_sync {
            let strategy_name = strategy.name();
            return Err(Error::Usage(format!(
                "dml: solver=closed requires the strategy bsp or allreduce, not {strategy_name}"
            )));
        }
        let model = Dml {
            config: config.clone(),
            isa: dunlin_math::isa::level(),
            rank: config.rank_for(shape.columns),
            shape: shape.clone(),
            is_closed_form: is_sync && config.is_closed_form(shape),
            concurrent_clocks: concurrent_clocks(context),
            nca: None,
            parent_transform: None,
        };
        let plan = model.plan();
        Ok((model, plan))
    }

    fn warm_start(&mut self, start: &Arc<WarmStart>, _: &mut Plan) -> Result<Vec<RowInitializer>> {
        let nca = self.nca.ok_or_else(|| Error::Usage("--from needs solver=nca".into()))?;
        let parent = Dml { shape: start.shape().clone(), ..self.clone() };
        self.parent_transform = Some(nca.parent_transform(start, &parent.scales(start.params()))?);
        Ok(Vec::new())
    }

    fn survey(&self, lanes: usize, seed: u64, blocks: &mut LaneBlocks) -> Result<usize> {
        let block_count = self.check_pairs(lanes, seed, blocks)?;
        Ok(if self.concurrent_clocks > 1 { (block_count / lanes).max(1) } else { 1 })
    }

    /// Adds the block to the feature moments, samples its pairs and initializes a square L to the identity.
    /// With explicit pairs, a row is added to the moments once for each pair that contains it. The closed
    /// form is solved in a second round.
    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<Pairs>) -> Result<Pairs> {
        if let Some(pairs) = local {
            if unit.block.id == 0 {
                self.solve(params)?;
            }
            return Ok(pairs);
        }
        let data_error = |reason: &str| Error::Data(format!("dml: block {}: {reason}", unit.block.id));
        let rows = Rows::of(unit.block).ok_or_else(|| data_error("no labeled rows"))?;
        if let Rows::Dense(rows) = rows
            && rows.width != self.shape.columns
        {
            return Err(data_error("the number of columns differs from that of the dataset"));
        }
        let row_indices: Vec<u32> = match &unit.block.contents {
            Contents::Pairs(list) => list.pairs.iter().flatten().copied().collect(),
            _ => (0..rows.classes().len() as u32).collect(),
        };
        let mut moments = params.table_mut::<f64>(MOMENTS);
        let mut is_valid = true;
        for row in row_indices {
            rows.for_each_value(row as usize, |column, value| {
                is_valid &= value.is_finite() && column < self.shape.columns;
                if is_valid && value != 0.0 {
                    let moments = moments.row_mut(column);
                    moments[0] += f64::from(value);
                    moments[1] += f64::from(value) * f64::from(value);
                }
            });
        }
        if !is_valid {
            return Err(data_error("a value is not finite or its column is out of range"));
        }
        if let Some(nca) = &self.nca {
            nca.copy_references(unit.block, &rows, params);
        } else if self.is_closed_form {
            self.accumulate(&rows, params);
        } else if self.rank == self.shape.columns {
            // Every block writes the same values, so the mean over lanes is the identity too.
            let mut transform = params.table_mut::<f32>(TRANSFORM);
            (0..self.rank).for_each(|i| transform.row_mut(i)[i] = 1.0);
        }
        Ok(self.training_pairs(unit.block, &rows, unit.seed))
    }

    /// Trains on the block's pairs. Adds their loss, measured before each batch's update, to the sum
    /// `pair_loss`, and their count to the sum `pairs`.
    fn step(&self, unit: &Unit, params: &mut Params, pairs: &mut Pairs, sums: &mut Sums) -> Result<()> {
        if unit.epoch == 0 {
            self.check_constant_features(unit.block, params)?;
        }
        let Some(rows) = Rows::of(unit.block).filter(|_| !self.is_closed_form) else { return Ok(()) };
        if let Some(nca) = &self.nca {
            nca.step(unit, &rows, pairs, params, sums);
            return Ok(());
        }
        let (scales, order) = (self.scales(params), pairs::epoch_order(unit, pairs.train_count()));
        let rate = self.config.rate / (1.0 + self.config.decay * unit.epoch as f64);
        let pass = PairPass { rate: rate as f32, ..self.pair_pass(rows, pairs, &order, &scales) };
        let initial = (self.concurrent_clocks > 1).then(|| params.table::<f32>(TRANSFORM).flat().to_vec());
        let loss = kernel::train(self.isa, &pass, &mut params.table_mut(TRANSFORM));
        if let Some(initial) = initial {
            self.shrink_update(&initial, params);
        }
        let count = pairs.train_count() as f64;
        if !loss.is_finite() || loss > 1e6 * count.max(1.0) * (1.0 + self.config.margin) {
            return Err(Error::Diverged(format!(
                "dml: the loss per pair is {:.3e} in epoch {} with rate = {rate}; reduce rate",
                loss / count,
                unit.epoch
            )));
        }
        sums.add("pair_loss", loss);
        sums.add("pairs", count);
        Ok(())
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        self.nca.map_or(Ok(()), |nca| nca.end_clock(self, sums, params))
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&Pairs>, sums: &mut Sums) {
        let Some(rows) = Rows::of(unit.block) else { return };
        let test_pairs = local.is_none().then(|| Pairs::for_test_block(unit.block));
        let Some(pairs) = local.or(test_pairs.as_ref()) else { return };
        let (scales, mut table) = (self.scales(params), params.table::<f32>(TRANSFORM));
        if let Some(nca) = self.nca.filter(|_| local.is_some()) {
            nca.measure(unit.block, &rows, pairs, params, sums);
            table = params.table(nca::COMPACT_TRANSFORM);
        }
        let pass = self.pair_pass(rows, pairs, &[], &scales);
        let distances = kernel::distances(self.isa, &pass, table);
        for (index, (distance, similar)) in distances.into_iter().zip(&pairs.similar).enumerate() {
            let loss = f64::from(pass.loss(distance, *similar).0);
            let correct = f64::from(u8::from((distance < pass.margin) == *similar));
            let is_held_out = local.is_some() && index >= pairs.train_count();
            // The sums are the loss, the number of correctly classified pairs and the number of pairs.
            let sum_names =
                if is_held_out { ["held_loss", "held_right", "held"] } else { ["loss", "right", "pairs"] };
            sum_names.into_iter().zip([loss, correct, 1.0]).for_each(|(name, value)| sums.add(name, value));
        }
    }

    /// Reports `train_objective` (J over the training pairs), `train_pair_loss` (its first term) and
    /// `train_pair_accuracy` (the fraction of pairs on the correct side of the margin). The last two are also
    /// reported as `heldout_…` for held-out pairs and `test_…` for test pairs.
    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        let mean = |sums: &Sums, name, count| sums.get(name) / sums.get(count).max(1.0);
        let loss = mean(train, "loss", "pairs");
        let mut objective = loss;
        if self.config.prior > 0.0 && !self.is_closed_form {
            objective += self.config.prior / (2.0 * self.rank as f64) * self.logdet_divergence(params);
        }
        let mut metrics = Vec::new();
        // Small blocks may hold no pairs. That is not an error for the solvers other than `descent`, so omit
        // the pair metrics.
        let has_pairs = train.get("pairs") > 0.0;
        if let Some(nca) = &self.nca {
            metrics.extend(
                ["train_objective", "train_scatter_ratio"].into_iter().zip(nca.metrics(train, params)),
            );
        } else if has_pairs {
            metrics.push(("train_objective", objective));
        }
        if self.is_closed_form {
            metrics.push(("train_scatter_ratio", self.scatter_ratio(params)));
        }
        if has_pairs {
            metrics.push(("train_pair_loss", loss));
            metrics.push(("train_pair_accuracy", mean(train, "right", "pairs")));
        }
        if train.get("held") > 0.0 {
            metrics.push(("heldout_pair_loss", mean(train, "held_loss", "held")));
            metrics.push(("heldout_pair_accuracy", mean(train, "held_right", "held")));
        }
        if let Some(test) = test {
            metrics.push(("test_pair_loss", mean(test, "loss", "pairs")));
            metrics.push(("test_pair_accuracy", mean(test, "right", "pairs")));
        }
        Measured { metrics, converged: self.is_closed_form.then_some(true) }
    }

    /// Returns the map L = 0, under which every pair is similar.
    fn baseline(&self, _: &Params, _: &[u32]) -> Option<Baseline> {
        let dissimilar_loss = self.config.lambda * self.config.margin;
        Some(Baseline::new("maps every row to the same point", move |unit, sums| {
            let pairs = Pairs::for_test_block(unit.block).similar;
            let similar = pairs.iter().filter(|is_similar| **is_similar).count();
            sums.add("loss", dissimilar_loss * (pairs.len() - similar) as f64);
            sums.add("right", similar as f64);
            sums.add("pairs", pairs.len() as f64);
        }))
    }

    /// Outputs L x for each row, including the feature scales.
    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        let Some(rows) = Rows::of(block).filter(|_| !matches!(block.contents, Contents::Pairs(_))) else {
            return Err(Error::Usage(
                "dml: predictions need labeled rows, but the file contains other data".into(),
            ));
        };
        let (scales, table) = (self.scales(params), params.table::<f32>(TRANSFORM));
        kernel::embeddings(self.isa, &rows, &scales, table, &mut |row, embedding| {
            out(row, &embedding[..self.rank])
        });
        Ok(())
    }

    /// Writes `map.tsv` (L, including the feature scales) and `metric.tsv` (LᵀL), one row per line, unless
    /// they would exceed a million values.
    fn readable(&self, shape: &Shape, _: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        let features = shape.columns;
        let to_tsv = |values: Vec<f64>| {
            let line = |row: &[f64]| row.iter().map(f64::to_string).collect::<Vec<_>>().join("\t") + "\n";
            values.chunks(features.max(1)).map(line).collect::<String>()
        };
        if self.rank.max(features).saturating_mul(features) <= 1_000_000 {
            out("map.tsv", to_tsv(self.transform(params)));
            out("metric.tsv", to_tsv(self.metric(params)));
        }
    }
}

// The names of earlier releases.
#[doc(hidden)]
pub use self::PairSource as Source;
