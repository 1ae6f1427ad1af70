//! k-means: centres that minimise the mean squared distance of rows to their nearest centre.
//!
//! ```text
//! F(C) = 1/n Σ_i min_k ‖x_i − c_k‖²
//! ```
//!
//! A row of weight v counts like v rows, in means, sizes, draws and in n.
//!
//! `batch` = 0: Lloyd's algorithm, exact. Rows that cannot have another nearest centre than before are left alone
//! (`kmeans/bounds.rs`), which changes no bit. During a clock every lane assigns its rows to their nearest centres, and adds them to
//! totals in double precision, or carries over those that have changed their cluster; `end_clock` sees the sums of all lanes and
//! divides. `batch` > 0: web-scale k-means (Sculley 2010): a clock is a mini-batch, and a centre is the running mean of all rows
//! that it was ever given, c ← c + (Σ x − m c) / N for m rows of a batch; its start counts as one row. Labels are not looked at.
//!
//! The start is greedy k-means++ (Arthur and Vassilvitskii 2007) or random rows (`kmeans/start.rs`). A cluster that loses all its
//! rows (exact only) takes no more; in the next clock every lane names its row that is farthest from its centre, and
//! in the clock after that the farthest of these become the empty clusters, one row each.
//!
//! Reading order: this file (the model), `kmeans/kernel.rs` and `kmeans/centres.rs` (the nearest centres in single
//! precision), `kmeans/exact.rs` (what that cannot tell, so that data may lie anywhere), `kmeans/bounds.rs`, `kmeans/start.rs`.

mod bounds;
mod centres;
mod details;
mod exact;
mod greedy;
mod kernel;
mod settings;
mod start;
#[cfg(test)]
mod tests;

use crate::factors::{check_rows, without_zeros};
use crate::linear::per_row;
use crate::seen::Seen;
use bounds::{Bounds, Drifts};
use centres::Centres;
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::{Build, LaneBlocks, Measured, Plan, TrainingContext};
use dunlin::data::{Kind, Names, Rows};
use dunlin::table::Type;
use dunlin::{Algorithm, Axis, Block, Error, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::isa::{self, Isa};
use exact::distances;
use kernel::{Nearest, add_up, carry, nearest, nearest_of};
use serde::{Deserialize, Serialize};
use settings::Options;
pub use settings::{Config, Start};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model_with::<Kmeans, Options>();

/// Number of the table of centres: (features, clusters).
pub const CENTRES: usize = 0;
/// Number of the table of sizes: (1, clusters); rows a cluster has, or has ever been given.
pub const SIZES: usize = 1;
/// Sums of rows, then their count: (clusters, features + 1). They stay for the next clock where that has few rows to carry over.
const TOTALS: usize = 2;
/// A lane's proposals: (lanes, weight and row of each trial); weight 0 for none.
const PROPOSALS: usize = 3;
/// Rows that become clusters in this clock: (1, clusters), row + 1, or 0.
const RESEEDS: usize = 4;
/// [`ROUND`], [`CHOSEN`] and later [`SINCE`], [`MOVED`].
const STATE: usize = 5;
/// With several trials: the candidates for the next center, (features, trials).
const CANDIDATES: usize = 6;
/// With several trials: statistics of the candidates, (3, trials); see `kmeans/greedy.rs`.
const TRIALS: usize = 7;

/// Rounds of `begin` that are over.
const ROUND: usize = 0;
/// During the start: the row that was drawn last.
const CHOSEN: usize = 1;
/// Later, in its place: clocks for which the totals have stood; 0 if the next one begins them anew.
const SINCE: usize = 1;
/// Share of rows that changed their cluster in the last clock.
const MOVED: usize = 2;
/// With a tolerance: 1 if the centers moved by at most that in the last clock.
const SETTLED: usize = 3;

/// Totals are begun anew after a clock in which more than this share of the rows has moved, and after so many clocks: rounding has then
/// gathered from no more than a few times as many sums as there are rows.
const MANY: f64 = 0.125;
const LONGEST: f64 = 16.0;

/// Lanes that can propose.
const MOST_LANES: usize = 4096;
/// Elements of the centres that are refused: 1 GiB, and 2 GiB of totals.
const MOST_ELEMENTS: usize = 1 << 28;
/// k-means.
#[derive(Debug)]
pub struct Kmeans {
    config: Config,
    trials: usize,
    tolerance: f64,
    initial: Option<Vec<Vec<f32>>>,
    rows: usize,
    features: usize,
    isa: Isa,
    is_weighted: bool,
    /// Where rows have weights: those that were drawn by them to start from.
    drawn: OnceLock<Vec<usize>>,
    drifts: Mutex<Drifts>,
}

/// What is kept for a block's rows.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Assigned {
    /// ‖x‖² of every row.
    squares: Vec<f64>,
    /// Its cluster; K before the first pass.
    clusters: Vec<u32>,
    /// During the start: squared distance from the nearest centre so far.
    gaps: Vec<f64>,
    /// Made again after a checkpoint, and where a lane moves to.
    #[serde(skip)]
    bounds: Bounds,
    /// What an evaluation has found: the step after it need not look again.
    #[serde(skip)]
    seen: Seen<Vec<Nearest>>,
}

impl Kmeans {
    /// Of local state a square, a cluster and, during the start, a gap for every row; later two bounds, and what an evaluation has
    /// found.
    fn plan(&self, lanes: usize) -> Plan {
        let (clusters, features) = (self.config.clusters, self.features);
        let whole =
            |name: &str, rows, width| TableSpec::new(name, rows, width).axis(Axis::Whole).element(Type::F64);
        // Checkpoints of runs with one trial have a row for every possible lane.
        let proposers = if self.trials > 1 { lanes } else { MOST_LANES };
        let mut tables = vec![
            TableSpec::new("centres", features, clusters),
            whole("sizes", 1, clusters),
            whole("totals", clusters, features + 1).axis(Axis::Output).working(),
            whole("proposals", proposers, 2 * self.trials).working(),
            whole("reseeds", 1, clusters).working(),
            whole("kmeans_state", 1, if self.tolerance > 0.0 { 4 } else { 3 }).working(),
        ];
        if self.trials > 1 {
            tables.push(TableSpec::new("candidates", features, self.trials).working());
            tables.push(whole("trials", 3, self.trials).working());
        }
        Plan { rounds: start::rounds(self), local_bytes: 44.0 * self.rows as f64, ..Plan::new(tables) }
    }

    /// How far centres have moved while this model was here.
    fn drifts(&self) -> MutexGuard<'_, Drifts> {
        self.drifts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn too_large(&self, block: &Block) -> Error {
        Error::Diverged(format!("kmeans: distances of block {} are no finite numbers", block.id))
    }

    /// The centres, ready to be compared with rows.
    fn ready(params: &Params) -> Centres<'_> {
        Centres::new(params.table(CENTRES), params.table::<f64>(SIZES).row(0))
    }

    /// Column `cluster` of the table of centres.
    fn centre(params: &Params, cluster: usize) -> Vec<f32> {
        let table = params.table::<f32>(CENTRES);
        (0..table.rows()).map(|feature| table.row(feature)[cluster]).collect()
    }

    /// Names the block's row that is farthest from its centre, if it is the farthest of the lane's so far; `far` has the
    /// squared distances.
    fn name_farthest(&self, unit: &Unit, rows: Rows, params: &mut Params, local: &Assigned, far: &[f64]) {
        let row = (0..far.len()).reduce(|best, row| if far[row] > far[best] { row } else { best });
        let Some(row) = row else { return };
        let centre = Kmeans::centre(params, local.clusters[row] as usize);
        distances(rows, row..row + 1, &centre, |_, distance| {
            propose(params, unit.lane, 0, distance, unit.block.first_row + row);
        });
    }

    /// Exact: every cluster's centre becomes the mean of its rows. Gives how many rows clusters have by the totals.
    fn divide(&self, params: &mut Params) -> Vec<f64> {
        let clusters = self.config.clusters;
        let is_batch = self.config.batch > 0;
        let totals = params.table::<f64>(TOTALS);
        let counts: Vec<f64> = (0..clusters).map(|k| totals.row(k)[self.features]).collect();
        let mut sizes = params.table_mut::<f64>(SIZES);
        for (size, count) in sizes.row_mut(0).iter_mut().zip(&counts) {
            *size = if is_batch { *size + count } else { *count };
        }
        let sizes = sizes.row(0).to_vec();
        // The two tables have different elements, so the new centres pass through a row.
        let (mut new, mut ways) = (vec![0.0f32; clusters], vec![0.0; clusters]);
        for feature in 0..self.features {
            let (totals, centres) = (params.table::<f64>(TOTALS), params.table::<f32>(CENTRES));
            new.copy_from_slice(centres.row(feature));
            for (k, centre) in new.iter_mut().enumerate().filter(|(k, _)| counts[*k] > 0.0) {
                let (old, total) = (f64::from(*centre), totals.row(k)[feature]);
                let mean =
                    if is_batch { old + (total - counts[k] * old) / sizes[k] } else { total / counts[k] };
                *centre = mean as f32;
                ways[k] += (f64::from(*centre) - old).powi(2);
            }
            params.table_mut::<f32>(CENTRES).row_mut(feature).copy_from_slice(&new);
        }
        self.drifts().add(&ways);
        if self.tolerance > 0.0 {
            let is_settled = ways.iter().sum::<f64>() <= self.tolerance && !counts.contains(&0.0);
            params.table_mut::<f64>(STATE).row_mut(0)[SETTLED] = f64::from(is_settled);
        }
        counts
    }

    /// Gives empty clusters the farthest rows that were named; returns how many.
    fn reseed(&self, params: &mut Params) -> usize {
        let sizes = params.table::<f64>(SIZES).row(0);
        let empty: Vec<usize> = (0..sizes.len()).filter(|k| sizes[*k] == 0.0).collect();
        let rows = take_proposals(params, 0);
        let mut reseeds = params.table_mut::<f64>(RESEEDS);
        if reseeds.row(0).iter().any(|row| *row != 0.0) {
            reseeds.row_mut(0).fill(0.0);
        }
        let mut given = 0;
        for (cluster, (_, row)) in empty.iter().zip(rows) {
            reseeds.row_mut(0)[*cluster] = row as f64 + 1.0;
            given += 1;
        }
        given
    }
}

/// Notes a proposal of `lane`, if it is the weightiest of its own so far.
fn propose(params: &mut Params, lane: usize, trial: usize, weight: f64, row: usize) {
    let mut table = params.table_mut::<f64>(PROPOSALS);
    if weight > table.row(lane)[2 * trial] {
        table.row_mut(lane)[2 * trial..][..2].copy_from_slice(&[weight, row as f64]);
    }
}

/// All lanes' proposals, the weightiest first, the lower row of equals; none is left.
fn take_proposals(params: &mut Params, trial: usize) -> Vec<(f64, usize)> {
    let mut table = params.table_mut::<f64>(PROPOSALS);
    let mut all = Vec::new();
    for lane in 0..table.rows() {
        if let [weight, row] = table.row(lane)[2 * trial..][..2]
            && weight > 0.0
        {
            all.push((weight, row as usize));
            table.row_mut(lane)[2 * trial..][..2].fill(0.0);
        }
    }
    all.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
    all
}

impl Build<Kmeans> for Options {
    fn build(&self, &TrainingContext { shape, lanes, .. }: &TrainingContext) -> Result<(Kmeans, Plan)> {
        let usage = |text: String| Err(Error::Usage(format!("kmeans: {text}")));
        let (clusters, rows, features) = (self.config.clusters, shape.rows, shape.columns);
        if shape.kind != Kind::Labelled {
            return usage(format!("data of kind {:?}; needed: rows of features (Labelled)", shape.kind));
        }
        if clusters == 0 || clusters > rows {
            return usage(format!("clusters = {clusters}; allowed: 1 to the number of rows, {rows}"));
        }
        if clusters.saturating_mul(features) > MOST_ELEMENTS {
            return usage(format!(
                "{clusters} clusters of {features} features are too much; give fewer clusters"
            ));
        }
        if let Err(text) = self.check(features) {
            return usage(text);
        }
        let is_plusplus = self.config.start == Start::Plusplus && self.initial.is_none();
        let model = Kmeans {
            config: self.config.clone(),
            trials: if is_plusplus { self.trials } else { 1 },
            tolerance: self.tolerance,
            initial: self.initial.clone(),
            rows,
            features,
            isa: isa::level(),
            is_weighted: shape.total_weight > 0.0,
            drawn: OnceLock::new(),
            drifts: Mutex::new(Drifts::new(clusters)),
        };
        let plan = model.plan(lanes);
        Ok((model, plan))
    }
}

impl Algorithm for Kmeans {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    type Config = Config;
    type Local = Assigned;

    fn new(config: &Config, at: &TrainingContext) -> Result<(Kmeans, Plan)> {
        Options { config: config.clone(), ..Options::default() }.build(at)
    }

    /// Stores dense rows that are mostly zeros as sparse ones.
    fn arrange(&self, block: &mut Block, _: u64) {
        without_zeros(block);
    }

    /// Exact: one. Otherwise as many as there are mini-batches in the rows.
    fn survey(&self, lanes: usize, seed: u64, blocks: &mut LaneBlocks) -> Result<usize> {
        if self.is_weighted {
            let _ = self.drawn.set(start::draw(self, lanes, seed, blocks)?); // of another look at the same data
        }
        Ok(if self.config.batch == 0 { 1 } else { self.rows.div_ceil(self.config.batch) })
    }

    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<Assigned>) -> Result<Assigned> {
        if unit.lanes > MOST_LANES {
            let lanes = unit.lanes;
            return Err(Error::Usage(format!("kmeans: --lanes {lanes}; at most {MOST_LANES} are allowed")));
        }
        let mut local = match local {
            Some(local) => local,
            None => {
                check_rows(unit.block, "kmeans", self.features, f32::is_finite, "finite numbers")?;
                let squares = Rows::of(unit.block).map(|rows| rows.squares()).unwrap_or_default();
                let clusters = vec![self.config.clusters as u32; squares.len()];
                Assigned { squares, clusters, ..Assigned::default() }
            }
        };
        start::round(self, unit, params, &mut local);
        Ok(local)
    }

    fn step(&self, unit: &Unit, params: &mut Params, local: &mut Assigned, sums: &mut Sums) -> Result<()> {
        if self.config.batch == 0 && unit.clock != unit.epoch {
            return Err(Error::Usage(
                "kmeans: batch = 0 takes all rows in a clock; leave --clocks-per-epoch at 1, or give the rows of \
                 a mini-batch (batch)"
                    .into(),
            ));
        }
        let Some(rows) = Rows::of(unit.block) else { return Ok(()) };
        let centres = Kmeans::ready(params);
        let has_empty = self.config.batch == 0 && params.table::<f64>(SIZES).row(0).contains(&0.0);
        if has_empty {
            // It takes the farthest row, so that all distances are wanted; and nothing is known of how far it is from rows.
            local.bounds.clear();
        }
        let (which, found) = match local.seen.take(params, &[CENTRES, SIZES]) {
            Some(found) => ((0..found.len() as u32).collect(), found),
            None => {
                let which = local.bounds.doubtful(&local.clusters, &self.drifts());
                let found = nearest_of(self.isa, rows, &which, &local.squares, &centres);
                (which, found)
            }
        };
        let distance = |(row, nearest)| centres.distance(rows, row, local.squares[row], nearest);
        let far: Vec<f64> = found.iter().enumerate().filter(|_| has_empty).map(distance).collect();
        if found.iter().any(|nearest| !nearest.score.is_finite()) {
            return Err(self.too_large(unit.block));
        }
        let first = unit.block.first_row;
        let reseeds: Vec<(u32, usize)> = params
            .table::<f64>(RESEEDS)
            .row(0)
            .iter()
            .enumerate()
            .filter_map(|(k, row)| Some((k as u32, (*row as usize).checked_sub(first + 1)?)))
            .filter(|(_, row)| *row < rows.count())
            .collect();
        if !has_empty {
            local.bounds.keep((rows, &local.squares), (&which, &found), &centres, &self.drifts());
        }
        let mut new = local.clusters.clone();
        which.iter().zip(&found).for_each(|(row, nearest)| new[*row as usize] = nearest.cluster);
        reseeds.iter().for_each(|(cluster, row)| new[*row] = *cluster);
        let old = std::mem::replace(&mut local.clusters, new);
        let pairs = old.into_iter().zip(&local.clusters).enumerate();
        let changed: Vec<(usize, u32, u32)> =
            pairs.filter(|(_, (old, new))| old != *new).map(|(row, (old, new))| (row, old, *new)).collect();
        local.gaps = Vec::new();
        if has_empty {
            self.name_farthest(unit, rows, params, local, &far);
        }
        let is_anew = params.table::<f64>(STATE).row(0)[SINCE] == 0.0;
        let mut totals = params.table_mut(TOTALS);
        match is_anew {
            true => add_up(rows, unit.block.weights(), &local.clusters, self.features, &mut totals),
            false => carry(rows, &changed, self.features, &mut totals),
        }
        sums.add("rows", rows.count() as f64);
        sums.add("moved", changed.len() as f64);
        Ok(())
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        let rows = sums.get("rows");
        if rows == 0.0 {
            return start::end_of_round(self, params);
        }
        let counts = self.divide(params);
        let given = if self.config.batch == 0 { self.reseed(params) } else { 0 };
        let moved = (sums.get("moved") + given as f64) / rows;
        let since = params.table::<f64>(STATE).row(0)[SINCE] + 1.0;
        // Sums of weights would leave a rest of a cluster that has lost its rows.
        let can_stay = self.config.batch == 0 && !self.is_weighted && !counts.contains(&0.0);
        let stays = can_stay && moved <= MANY && since < LONGEST;
        if !stays {
            let mut totals = params.table_mut::<f64>(TOTALS);
            for k in (0..counts.len()).filter(|k| counts[*k] > 0.0 || since > 1.0) {
                totals.row_mut(k).fill(0.0);
            }
        }
        let mut state = params.table_mut::<f64>(STATE);
        (state.row_mut(0)[MOVED], state.row_mut(0)[SINCE]) = (moved, if stays { since } else { 0.0 });
        Ok(())
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&Assigned>, sums: &mut Sums) {
        let Some(rows) = Rows::of(unit.block) else { return };
        let own = if local.is_none() { rows.squares() } else { Vec::new() };
        let squares = local.map_or(&own[..], |local| &local.squares);
        let centres = Kmeans::ready(params);
        let found = nearest(self.isa, rows, squares, &centres);
        let distances = found
            .iter()
            .enumerate()
            .map(|(row, near)| unit.block.weight(row) * centres.distance(rows, row, squares[row], near));
        sums.add("distance", distances.sum());
        sums.add("rows", (0..found.len()).map(|row| unit.block.weight(row)).sum());
        if let Some(local) = local {
            local.seen.put(params, &[CENTRES, SIZES], found);
        }
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        let mean = |sums: &Sums| per_row(sums, "distance");
        let moved = params.table::<f64>(STATE).row(0)[MOVED];
        let mut metrics = vec![("train_objective", mean(train)), ("moved", moved)];
        metrics.extend(test.map(|test| ("test_objective", mean(test))));
        let is_settled = params.table::<f64>(STATE).row(0).get(SETTLED) == Some(&1.0);
        Measured { metrics, converged: (self.config.batch == 0).then_some(moved == 0.0 || is_settled) }
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        let Some(rows) = Rows::of(block) else {
            return Err(Error::Data(format!("kmeans: block {} holds no labelled rows", block.id)));
        };
        let (squares, centres) = (rows.squares(), Kmeans::ready(params));
        for (row, near) in nearest(self.isa, rows, &squares, &centres).iter().enumerate() {
            out(row, &[near.cluster as f32, centres.distance(rows, row, squares[row], near) as f32]);
        }
        Ok(())
    }

    /// `centres.tsv`: a cluster a line, its size and its centre; unless beyond a million numbers.
    fn readable(&self, _: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        if self.config.clusters * self.features > 1_000_000 {
            return;
        }
        let mut text = String::from("cluster\trows");
        (0..self.features).for_each(|feature| text += &format!("\t{}", names.column(feature)));
        for cluster in 0..self.config.clusters {
            text += &format!("\n{cluster}\t{}", params.table::<f64>(SIZES).row(0)[cluster]);
            for (feature, value) in Kmeans::centre(params, cluster).into_iter().enumerate() {
                text += &format!("\t{}", names.in_file(feature, value));
            }
        }
        out("centres.tsv", text + "\n");
    }
}
