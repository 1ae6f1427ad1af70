//! Distance metric learning: a linear map L under which rows of one class are near and others far.
//!
//! From pairs of rows with scaled difference δ, similar (S) or dissimilar (D), P in all, it minimises
//!
//! ```text
//! J(L) = 1/P [ Σ_S |L δ|² + λ Σ_D max(0, margin − |L δ|²) ] + μ/(2d) [ tr(LᵀL) − log det(LᵀL) − d ]
//! ```
//!
//! The first part is the hinge form of Xing et al. (2002), per pair. The second, on by default, is the LogDet
//! divergence of the metric LᵀL from the identity, the regulariser of information-theoretic metric learning
//! (Davis et al. 2007): with few pairs it decides the quality. Two kinds of step:
//!
//! - `prior` μ > 0: L is square, and steps follow the relative gradient ∇J LᵀL = G L with G = 2/P Σ w z zᵀ +
//!   μ/d (L Lᵀ − I), z = L δ (Amari 1998). It needs no inverse and converges in a few epochs.
//! - μ = 0: plain stochastic gradient descent on the pairs' part, for any rank; cost follows the entries.
//!
//! δ is scaled per feature to unit variance and by 1/√(2d), so that the squared distance of two random rows is
//! 1 on average; centring is not needed, as it cancels. Lanes take whole steps on their own pairs, so their
//! updates are averaged: a sum would multiply the step by the number of lanes.
//!
//! That is the solver `descent`. `closed` computes the metric from covariances (`dml/closed.rs`). `nca`, the default of the
//! registry entry for labeled rows, optimizes nearest-neighbor classification directly (`dml/nca.rs`).

mod closed;
mod details;
mod divergence;
mod kernel;
mod nca;
mod pairs;
mod settings;
mod supply;
#[cfg(test)]
mod tests;

use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::{Build, LaneBlocks, Measured, Plan, StrategyKind, TrainingContext};
use dunlin::data::{Contents, Kind, Names};
use dunlin::rng::stream;
use dunlin::table::Type;
use dunlin::{Algorithm, Axis, Block, Error, Init, Merge, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa::Isa;
use kernel::Pass;
use nca::Nca;
use pairs::Rows;
pub use pairs::{Pairs, Source};
use settings::Options;
pub use settings::{Config, Solver};

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model_with::<Dml, Options>();

const MAP: usize = 0;
const MOMENTS: usize = 1;
/// For `closed`: XᵀX, and of each class the sum of its rows and their number.
const SQUARES: usize = 2;
const CLASSES: usize = 3;

/// Up to this many features, `nca` pads L with zeros to the square that `rank = 0` stands for.
const MAX_PADDED_FEATURES: usize = 4096;

/// Distance metric learning; see the module.
#[derive(Clone, Debug)]
pub struct Dml {
    config: Config,
    level: Isa,
    rank: usize,
    shape: Shape,
    is_closed: bool,
    nca: Option<Nca>,
}

fn is_synchronous(strategy: StrategyKind) -> bool {
    matches!(strategy, StrategyKind::Bsp | StrategyKind::AllReduce)
}

impl Build<Dml> for Options {
    fn build(&self, at: &TrainingContext) -> Result<(Dml, Plan)> {
        let mut config = self.config();
        if !self.uses_nca(is_synchronous(at.strategy))? {
            return Dml::new(&config, at);
        }
        if config.rank == 0 && at.shape.columns > MAX_PADDED_FEATURES {
            config.rank = nca::DEFAULT_RANK;
        }
        // Pairs are drawn and evaluated as for `descent`, whose prior does not apply.
        let (mut model, _) = Dml::new(&Config { solver: Solver::Descent, prior: 0.0, ..config }, at)?;
        model.nca = Some(Nca::new(at.shape, self.references, model.config.rank)?);
        let plan = model.plan();
        Ok((model, plan))
    }
}

impl Dml {
    /// `L`, transposed: row j, `rank` wide, is what feature j adds, so that sparse rows read and write only the
    /// rows of their features. And `moments`: sum and sum of squares of each feature.
    fn plan(&self) -> Plan {
        let features = self.shape.columns;
        let deviation = (self.rank as f64).sqrt().recip();
        let start =
            if self.rank == features || self.nca.is_some() { Init::Zero } else { Init::Normal { deviation } };
        // The closed form is written by one lane.
        let merge = if self.trains_on_pairs() { Merge::Mean } else { Merge::Sum };
        let mut tables = vec![
            TableSpec::new("L", features, self.rank).merge(merge).init(start),
            TableSpec::new("moments", features, 2).element(Type::F64),
        ];
        if self.is_closed {
            let work =
                |name: &str, rows, width| TableSpec::new(name, rows, width).element(Type::F64).working();
            tables.push(work("dml_squares", features, features));
            tables.push(work("dml_classes", self.shape.classes.len(), features + 1).axis(Axis::Whole));
        }
        tables.extend(self.nca.iter().flat_map(Nca::tables));
        Plan { rounds: if self.is_closed { 2 } else { 1 }, ..Plan::new(tables) }
    }

    /// Returns whether the solver is `descent`. The others use pairs only for metrics.
    fn trains_on_pairs(&self) -> bool {
        !self.is_closed && self.nca.is_none()
    }

    /// The same model worked at another instruction level, which gives the same bits.
    pub fn at_level(self, level: Isa) -> Dml {
        Dml { level, ..self }
    }

    /// Factor of each feature before L is applied: 1 / (deviation · √(2d)), d the features that vary; without
    /// `standardise` one factor for all, 1 / √(2 · total variance).
    pub fn scales(&self, params: &Params) -> Vec<f32> {
        let (moments, count) = (params.table::<f64>(MOMENTS), self.shape.rows.max(1) as f64);
        let variance = |feature: usize| {
            let [sum, squares] = [moments.row(feature)[0] / count, moments.row(feature)[1] / count];
            let variance = squares - sum * sum;
            if variance > 1e-9 * squares { variance } else { 0.0 }
        };
        let variances: Vec<f64> = (0..self.shape.columns).map(variance).collect();
        let varying = variances.iter().filter(|variance| **variance > 0.0).count().max(1) as f64;
        let total = variances.iter().sum::<f64>();
        let common = if total > 0.0 { (2.0 * total).sqrt().recip() } else { 1.0 };
        let scale = |variance: &f64| match (self.config.standardise, *variance > 0.0) {
            (true, true) => (2.0 * varying * variance).sqrt().recip() as f32,
            (true, false) => 0.0,
            (false, _) => common as f32,
        };
        variances.iter().map(scale).collect()
    }

    /// L with the scales worked in, (rank, features) row after row: |L (x − y)|² is the learned distance.
    pub fn map(&self, params: &Params) -> Vec<f64> {
        let (table, scales) = (params.table::<f32>(MAP), self.scales(params));
        let element = |at: usize| {
            let (i, feature) = (at / scales.len(), at % scales.len());
            f64::from(table.row(feature)[i]) * f64::from(scales[feature])
        };
        (0..self.rank * scales.len()).map(element).collect()
    }

    /// LᵀL of [`Dml::map`], (features, features): the learned metric.
    pub fn metric(&self, params: &Params) -> Vec<f64> {
        let (map, features) = (self.map(params), self.shape.columns);
        let mut metric = vec![0.0; features * features];
        for row in map.chunks_exact(features) {
            for (out, left) in metric.chunks_exact_mut(features).zip(row) {
                out.iter_mut().zip(row).for_each(|(out, right)| *out += left * right);
            }
        }
        metric
    }

    /// Share of the rows of `test` whose class is not the one most frequent among the `neighbours` nearest rows
    /// of `train` under the learned distance; ties go to the lower class.
    ///
    /// # Errors
    /// [`Error::Usage`] if the blocks hold no labelled rows or `neighbours` is 0.
    pub fn knn_error(
        &self,
        params: &Params,
        train: &[Block],
        test: &[Block],
        neighbours: usize,
    ) -> Result<f64> {
        let (train, test) = (self.images(params, train)?, self.images(params, test)?);
        if train.is_empty() || test.is_empty() || neighbours == 0 {
            return Err(Error::Usage("dml: no rows or no neighbours to compare".into()));
        }
        let mut wrong = 0;
        for (image, class) in &test {
            let mut nearest: Vec<(f32, u32)> = train
                .iter()
                .map(|(other, class)| {
                    (image.iter().zip(other).map(|(a, b)| (a - b) * (a - b)).sum::<f32>(), *class)
                })
                .collect();
            let last = neighbours.min(nearest.len()) - 1;
            nearest.select_nth_unstable_by(last, |a, b| a.0.total_cmp(&b.0));
            let mut votes: Vec<u32> = nearest[..=last].iter().map(|near| near.1).collect();
            votes.sort_unstable();
            let count = |class: u32| votes.iter().filter(|vote| **vote == class).count();
            let winner = votes.iter().copied().rev().max_by_key(|vote| count(*vote));
            wrong += usize::from(winner != Some(*class));
        }
        Ok(wrong as f64 / test.len() as f64)
    }

    /// Image and class of every row.
    fn images(&self, params: &Params, blocks: &[Block]) -> Result<Vec<(Vec<f32>, u32)>> {
        let mut images = Vec::new();
        for block in blocks {
            let Some(rows) = Rows::of(block) else { continue };
            self.predict(block, params, &mut |row, image| {
                images.push((image.to_vec(), rows.classes()[row]));
            })?;
        }
        Ok(images)
    }

    fn pass<'a>(&self, rows: Rows<'a>, pairs: &'a Pairs, order: &'a [u32], scales: &'a [f32]) -> Pass<'a> {
        let Config { lambda, margin, prior, batch, rate, .. } = self.config;
        let [rate, lambda, margin, prior] = [rate, lambda, margin, prior].map(|value| value as f32);
        Pass { rows, pairs, order, scales, rank: self.rank, batch, rate, lambda, margin, prior }
    }

    /// The training pairs of a block: those it carries, or pairs of its rows by label.
    fn draw(&self, block: &Block, rows: &Rows, seed: u64) -> Pairs {
        if let Contents::Pairs(list) = &block.contents {
            let (first, total) = (block.first_row / 2, self.shape.rows / 2);
            return Pairs::listed(list, first, total, self.config.held_out, seed);
        }
        let mut rng = stream(seed, "dml-pairs", &[u64::from(block.id)]);
        let total = if self.config.pairs == 0 { 2 * self.shape.rows } else { self.config.pairs };
        let pairs = Pairs::drawn(rows, pairs::portion(total, block, &self.shape), &mut rng);
        // The closed form has seen all rows.
        pairs.shuffled(if self.is_closed { 0.0 } else { self.config.held_out }, &mut rng)
    }
}

impl Algorithm for Dml {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    type Config = Config;
    type Local = Pairs;

    /// The closed form wants the sums of all rows.
    fn new(
        config: &Config,
        &TrainingContext { shape, strategy, .. }: &TrainingContext,
    ) -> Result<(Dml, Plan)> {
        if shape.kind != Kind::Labelled {
            return Err(Error::Usage(format!("dml takes labelled rows, not {:?}", shape.kind)));
        }
        config.check(shape.columns)?;
        let is_whole = is_synchronous(strategy);
        if config.solver == Solver::Closed && !is_whole {
            let word = strategy.word();
            return Err(Error::Usage(format!(
                "dml: solver=closed goes with bsp and allreduce, not with {word}"
            )));
        }
        let model = Dml {
            config: config.clone(),
            level: dunlin_math::isa::level(),
            rank: config.rank_for(shape.columns),
            shape: shape.clone(),
            is_closed: is_whole && config.is_closed(shape),
            nca: None,
        };
        let plan = model.plan();
        Ok((model, plan))
    }

    fn survey(&self, lanes: usize, seed: u64, blocks: &mut LaneBlocks) -> Result<usize> {
        self.find_pairs(lanes, seed, blocks).map(|()| 1)
    }

    /// Adds the block to the moments (the rows of each pair, where it carries pairs), draws its pairs, and starts a square L as the identity.
    /// The closed form follows in a second round.
    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<Pairs>) -> Result<Pairs> {
        if let Some(pairs) = local {
            if unit.block.id == 0 {
                self.solve(params)?;
            }
            return Ok(pairs);
        }
        let bad = |what: &str| Error::Data(format!("dml: block {}: {what}", unit.block.id));
        let rows = Rows::of(unit.block).ok_or_else(|| bad("no labelled rows"))?;
        if let Rows::Dense(rows) = rows
            && rows.width != self.shape.columns
        {
            return Err(bad("rows are not as wide as the data"));
        }
        let counted: Vec<u32> = match &unit.block.contents {
            Contents::Pairs(list) => list.pairs.iter().flatten().copied().collect(),
            _ => (0..rows.classes().len() as u32).collect(),
        };
        let mut moments = params.table_mut::<f64>(MOMENTS);
        let mut sound = true;
        for row in counted {
            rows.each(row as usize, |column, value| {
                sound &= value.is_finite() && column < self.shape.columns;
                if sound && value != 0.0 {
                    let moments = moments.row_mut(column);
                    moments[0] += f64::from(value);
                    moments[1] += f64::from(value) * f64::from(value);
                }
            });
        }
        if !sound {
            return Err(bad("a value is not finite or its column is beyond the data's"));
        }
        if let Some(nca) = &self.nca {
            nca.gather(unit.block, &rows, params);
        } else if self.is_closed {
            self.gather(&rows, params);
        } else if self.rank == self.shape.columns {
            // every block writes the same, so that the mean over lanes is the identity too
            let mut map = params.table_mut::<f32>(MAP);
            (0..self.rank).for_each(|i| map.row_mut(i)[i] = 1.0);
        }
        Ok(self.draw(unit.block, &rows, unit.seed))
    }

    /// Adds `pair_loss` (each before its batch's step) and `pairs`.
    fn step(&self, unit: &Unit, params: &mut Params, pairs: &mut Pairs, sums: &mut Sums) -> Result<()> {
        let Some(rows) = Rows::of(unit.block).filter(|_| !self.is_closed) else { return Ok(()) };
        if let Some(nca) = &self.nca {
            nca.step(unit, &rows, pairs, params, sums);
            return Ok(());
        }
        let (scales, order) = (self.scales(params), pairs::order(unit, pairs.trained()));
        let rate = self.config.rate / (1.0 + self.config.decay * unit.epoch as f64);
        let pass = Pass { rate: rate as f32, ..self.pass(rows, pairs, &order, &scales) };
        let loss = kernel::run(self.level, &pass, &mut params.table_mut(MAP));
        let count = pairs.trained() as f64;
        if !loss.is_finite() || loss > 1e6 * count.max(1.0) * (1.0 + self.config.margin) {
            return Err(Error::Diverged(format!(
                "dml: loss {:.3e} a pair in epoch {} with rate = {rate}; lower rate",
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
        let drawn = local.is_none().then(|| Pairs::to_test(unit.block));
        let Some(pairs) = local.or(drawn.as_ref()) else { return };
        let (scales, mut table) = (self.scales(params), params.table::<f32>(MAP));
        if let Some(nca) = self.nca.filter(|_| local.is_some()) {
            nca.measure(unit.block, &rows, pairs, params, sums);
            table = params.table(nca::COMPACT_MAP);
        }
        let pass = self.pass(rows, pairs, &[], &scales);
        let distances = kernel::distances(self.level, &pass, table);
        for (at, (distance, similar)) in distances.into_iter().zip(&pairs.similar).enumerate() {
            let loss = f64::from(pass.loss(distance, *similar).0);
            let right = f64::from(u8::from((distance < pass.margin) == *similar));
            let kept = local.is_some() && at >= pairs.trained();
            let names = if kept { ["held_loss", "held_right", "held"] } else { ["loss", "right", "pairs"] };
            names.into_iter().zip([loss, right, 1.0]).for_each(|(name, value)| sums.add(name, value));
        }
    }

    /// `train_objective` (J over the trained pairs), `train_pair_loss` (its first part alone),
    /// `train_pair_accuracy` (pairs on their side of the margin); the last two as `heldout_…` over the pairs
    /// held out, and as `test_…` over the pairs of the test rows.
    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        let mean = |sums: &Sums, name, count| sums.get(name) / sums.get(count).max(1.0);
        let loss = mean(train, "loss", "pairs");
        let mut objective = loss;
        if self.config.prior > 0.0 && !self.is_closed {
            objective += self.config.prior / (2.0 * self.rank as f64) * self.divergence(params);
        }
        let mut metrics = Vec::new();
        // Small blocks may hold no pairs, which only `descent` needs.
        let has_pairs = train.get("pairs") > 0.0;
        if let Some(nca) = &self.nca {
            metrics.extend(
                ["train_objective", "train_scatter_ratio"].into_iter().zip(nca.metrics(train, params)),
            );
        } else if has_pairs {
            metrics.push(("train_objective", objective));
        }
        if self.is_closed {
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
        Measured { metrics, converged: self.is_closed.then_some(true) }
    }

    /// L x of each row, the scales worked in.
    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        let Some(rows) = Rows::of(block).filter(|_| !matches!(block.contents, Contents::Pairs(_))) else {
            return Err(Error::Usage("dml maps labelled rows; the file holds other data".into()));
        };
        let (scales, table) = (self.scales(params), params.table::<f32>(MAP));
        kernel::images(self.level, &rows, &scales, table, &mut |row, image| out(row, &image[..self.rank]));
        Ok(())
    }

    /// `map.tsv` and `metric.tsv`: L with the scales worked in, and LᵀL, a row a line, unless they are beyond
    /// reading (more than a million numbers).
    fn readable(&self, shape: &Shape, _: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        let features = shape.columns;
        let text = |numbers: Vec<f64>| {
            let line = |row: &[f64]| row.iter().map(f64::to_string).collect::<Vec<_>>().join("\t") + "\n";
            numbers.chunks(features.max(1)).map(line).collect::<String>()
        };
        if self.rank.max(features).saturating_mul(features) <= 1_000_000 {
            out("map.tsv", text(self.map(params)));
            out("metric.tsv", text(self.metric(params)));
        }
    }
}
