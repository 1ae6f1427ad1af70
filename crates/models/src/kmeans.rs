//! k-means: finds centers that minimize the mean squared distance from each row to its nearest center.
//!
//! ```text
//! F(C) = 1/n Σ_i min_k ‖x_i − c_k‖²
//! ```
//!
//! A row of weight v counts as v rows in means, cluster sizes, sampling and n. Labels are ignored.
//!
//! `batch` = 0 selects Lloyd's algorithm. During a clock (training step), every lane (logical worker) assigns
//! its rows to their nearest centers and adds them to double-precision totals per cluster. If the totals of
//! the previous clock were kept, it moves only the rows that changed cluster. `end_clock` divides each
//! cluster's sum over all lanes by its row count. Rows whose nearest center cannot have changed are skipped
//! (`kmeans/bounds.rs`), with bitwise identical results.
//!
//! `batch` > 0 selects mini-batch k-means (Sculley 2010), with one mini-batch per clock. A center c is the
//! running mean of all N rows ever assigned to it, where the initial center counts as one row. A batch that
//! assigns m rows x to it updates it to c + (Σ x − m c) / N.
//!
//! Centers are initialized by greedy k-means++ (Arthur and Vassilvitskii 2007) or from random rows
//! (`kmeans/init.rs`). A *trial* is one of the candidates that greedy k-means++ draws for each center.
//!
//! With Lloyd's algorithm, a cluster that becomes empty is excluded from assignment. In the next clock every
//! lane proposes its row that is farthest from its center, and in the clock after that the farthest proposals
//! seed the empty clusters, one row each.
//!
//! `kmeans/kernel.rs` and `kmeans/centers.rs` find the nearest centers in single precision. `kmeans/exact.rs`
//! resolves near ties in double precision, so the data need not be centered. For wide sparse data, `kmeans/sharded.rs`
//! runs the same steps on tables that hold only a lane's features.

mod bounds;
mod centers;
mod details;
mod exact;
mod greedy;
mod init;
mod kernel;
mod settings;
mod sharded;
#[cfg(test)]
mod tests;

use crate::eval_cache::EvalCache;
use crate::factors::{check_rows, parent_factors, sparsify};
use crate::linear::mean_per_row;
use crate::sparse_sharding;
use bounds::{Bounds, Drifts};
use centers::Centers;
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::warm_start::{RowInitializer, WarmStart};
use dunlin::algorithm::{Baseline, Build, LaneBlocks, Measured, Plan, Survey, TrainingContext};
use dunlin::data::{Kind, Names, Rows};
use dunlin::sharding::DynSharded;
use dunlin::table::Type;
use dunlin::{Algorithm, Axis, Block, Error, Params, Result, Shape, Sums, Table, TableSpec, Unit};
use dunlin_math::isa::{self, Isa};
use exact::{ExactCenter, distances};
use kernel::{Nearest, accumulate, move_rows, nearest, nearest_for_rows};
use serde::{Deserialize, Serialize};
use settings::Options;
pub use settings::{Config, InitMethod};
use sharded::ShardedKmeans;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model_with::<Kmeans, Options>();

/// The index of the table of centers, (features, clusters).
pub const CENTERS: usize = 0;
/// The index of the table of cluster sizes, (1, clusters). With mini-batches, a size counts all rows ever
/// assigned.
pub const SIZES: usize = 1;
/// The index of the table with the sum and the count of each cluster's rows, (clusters, features + 1). They
/// are kept for the next clock if few rows changed cluster.
const TOTALS: usize = 2;
/// The index of the table of rows that each lane proposes as centers, stored as a priority and a row index
/// per trial. A priority of 0 means no proposal.
const PROPOSALS: usize = 3;
/// The index of the table of rows that seed empty clusters in this clock, (1, clusters). Each entry is the
/// row index + 1, or 0 for none.
const RESEEDS: usize = 4;
/// The index of the table of scalar state. Its columns are [`ROUND`], [`CHOSEN_ROW`] (later reused as
/// [`TOTALS_AGE`]), [`MOVED_FRACTION`] and [`WITHIN_TOLERANCE`].
const STATE: usize = 5;
/// The index of the table of candidates for the next center, (features, trials). It exists only with several
/// trials.
const CANDIDATES: usize = 6;
/// The index of the table of statistics of those candidates, (3, trials); see `kmeans/greedy.rs`.
const TRIAL_STATS: usize = 7;
/// The index of the table of each center's squared norm and number of nonzeros, (2, clusters). Only a lane with sharded
/// features has it.
const NORMS: usize = 8;

/// The number of completed initialization rounds (calls of `begin`).
const ROUND: usize = 0;
/// The most recently sampled row, during initialization.
const CHOSEN_ROW: usize = 1;
/// The number of clocks since the totals were computed from scratch, or 0 if the next clock recomputes them.
/// It reuses the column of [`CHOSEN_ROW`] after initialization.
const TOTALS_AGE: usize = 1;
/// The fraction of rows that changed cluster in the last clock.
const MOVED_FRACTION: usize = 2;
/// 1 if the squared movements of the centers in the last clock summed to at most `tolerance`. This column
/// exists only if a tolerance is set.
const WITHIN_TOLERANCE: usize = 3;

/// The limits on updating the totals incrementally. Totals are recomputed after a clock in which more than
/// `MAX_MOVED_FRACTION` of the rows changed cluster, and at least every `MAX_TOTALS_AGE` clocks. Their
/// rounding error thus comes from at most a few additions per row.
const MAX_MOVED_FRACTION: f64 = 0.125;
const MAX_TOTALS_AGE: f64 = 16.0;

/// The maximum number of lanes that can make proposals.
const MAX_LANES: usize = 4096;
/// The maximum number of elements in the centers, which take 1 GiB, plus 2 GiB for the totals.
const MAX_ELEMENTS: usize = 1 << 28;
/// The maximum number of values in `centres.tsv`.
const MAX_EXPORTED_VALUES: usize = 1_000_000;
/// A run warns if it ends with a larger share of the rows in one cluster, unless it has only a few clusters.
const MAX_CLUSTER_PERCENT: f64 = 95.0;
const MIN_CLUSTERS_TO_WARN: usize = 4;
/// A run also warns if most clusters have less than this percentage of the mean size.
const TINY_CLUSTER_PERCENT: f64 = 1.0;
/// With fewer rows, uneven and empty clusters are to be expected.
const MIN_ROWS_PER_CLUSTER_TO_WARN: usize = 10;
/// The number of features whose centers are updated together, because the totals are stored transposed.
const TRANSPOSED_FEATURES: usize = 64;

/// The k-means model.
#[derive(Debug)]
pub struct Kmeans {
    config: Config,
    trials: usize,
    tolerance: f64,
    initial_centers: Option<Vec<Vec<f32>>>,
    /// The cluster sizes of a parent, raised to at least 1, which weight its centers against new mini-batches.
    initial_sizes: Vec<f64>,
    rows: usize,
    features: usize,
    isa: Isa,
    is_weighted: bool,
    /// The indices of the rows that become initial centers, if [`init::survey_rows`] has sampled them.
    sampled_rows: OnceLock<Vec<usize>>,
    drifts: Mutex<Drifts>,
    /// Whether `step` maintains the distance bounds. The sharded solver needs none, because its evaluation searches all rows.
    keeps_bounds: bool,
    /// The solver that trains instead of `step` and `end_clock`, if the features are sharded.
    sharded: Option<Box<ShardedKmeans>>,
}

/// The per-row state of a block.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RowState {
    /// The squared norm ‖x‖² of every row.
    #[serde(rename = "squares")]
    squared_norms: Vec<f64>,
    /// The cluster index of every row. Before the first pass, it is the number of clusters, meaning
    /// unassigned.
    clusters: Vec<u32>,
    /// Each row's squared distance from the nearest center chosen so far, during initialization.
    min_distances: Vec<f64>,
    /// The distance bounds that let rows be skipped. They are rebuilt after restoring a checkpoint or
    /// migrating the lane.
    #[serde(skip)]
    bounds: Bounds,
    /// The nearest centers from the last evaluation, which the next step reuses.
    #[serde(skip)]
    cached_nearest: EvalCache<Vec<Nearest>>,
}

impl RowState {
    fn unassigned(block: &Block, clusters: usize) -> RowState {
        let squared_norms = Rows::of(block).map(|rows| rows.squared_norms()).unwrap_or_default();
        let clusters = vec![clusters as u32; squared_norms.len()];
        RowState { squared_norms, clusters, ..RowState::default() }
    }
}

impl Kmeans {
    /// Returns the tables and the size of the local state. For each row, that state holds a squared norm and
    /// a cluster, plus either a distance (during initialization) or two bounds and the cached evaluation.
    fn plan(&self, lanes: usize) -> Plan {
        let (rounds, features) =
            if self.sharded.is_some() { (1, 1) } else { (init::round_count(self), self.features) };
        let mut tables = self.tables(features, lanes);
        tables[CENTERS].rows = self.features;
        Plan { rounds, local_bytes: 44.0 * self.rows as f64, ..Plan::new(tables) }
    }

    fn tables(&self, features: usize, lanes: usize) -> Vec<TableSpec> {
        let clusters = self.config.clusters;
        let shared_table =
            |name: &str, rows, width| TableSpec::new(name, rows, width).axis(Axis::Whole).element(Type::F64);
        // With one trial, keep `MAX_LANES` rows for compatibility with existing checkpoints.
        let proposal_rows = if self.trials > 1 { lanes } else { MAX_LANES };
        let mut tables = vec![
            TableSpec::new("centres", features, clusters),
            shared_table("sizes", 1, clusters),
            shared_table("totals", clusters, features + 1).axis(Axis::Output).working(),
            shared_table("proposals", proposal_rows, 2 * self.trials).working(),
            shared_table("reseeds", 1, clusters).working(),
            shared_table("kmeans_state", 1, if self.tolerance > 0.0 { 4 } else { 3 }).working(),
        ];
        if self.trials > 1 {
            tables.push(TableSpec::new("candidates", features, self.trials).working());
            tables.push(shared_table("trials", 3, self.trials).working());
        }
        tables
    }

    /// Returns the table [`NORMS`] if `params` holds only some features of the centers.
    fn sharded_norms(params: &Params) -> Option<Table<'_, f64>> {
        (params.replicas.len() > NORMS).then(|| params.table(NORMS))
    }

    /// Returns how far the centers have moved since this model instance was created.
    fn drifts(&self) -> MutexGuard<'_, Drifts> {
        self.drifts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn overflow_error(&self, block: &Block) -> Error {
        Error::Diverged(format!("kmeans: the distances in block {} are not finite", block.id))
    }

    /// Returns the centers, prepared for the nearest-center search.
    fn prepare_centers(params: &Params) -> Centers<'_> {
        Centers::new(params, params.table::<f64>(SIZES).row(0))
    }

    /// Returns the center of `cluster`.
    fn center(params: &Params, cluster: usize) -> Vec<f32> {
        let table = params.table::<f32>(CENTERS);
        (0..table.rows()).map(|feature| table.row(feature)[cluster]).collect()
    }

    /// Proposes the block's row that is farthest from its center, if it is the lane's farthest so far.
    /// `row_distances` holds the squared distances.
    fn propose_farthest(
        &self,
        unit: &Unit,
        rows: Rows,
        params: &mut Params,
        local: &RowState,
        row_distances: &[f64],
    ) {
        let row = (0..row_distances.len())
            .reduce(|best, row| if row_distances[row] > row_distances[best] { row } else { best });
        let Some(row) = row else { return };
        let center = ExactCenter::new(params, local.clusters[row] as usize);
        distances(rows, row..row + 1, &center, |_, distance| {
            propose(params, unit.lane, 0, distance, unit.block.first_row + row);
        });
    }

    /// Returns the cluster sizes without those that mini-batch training has started from.
    fn assigned_sizes(&self, params: &Params) -> Vec<f64> {
        let initial = |cluster: usize| match self.config.batch {
            0 => 0.0,
            _ => self.initial_sizes.get(cluster).copied().unwrap_or(1.0),
        };
        let sizes = params.table::<f64>(SIZES).row(0).iter().enumerate();
        sizes.map(|(cluster, size)| size - initial(cluster)).collect()
    }

    /// Returns each cluster's row count in the totals.
    fn counts(params: &Params) -> Vec<f64> {
        let (totals, features) = (params.table::<f64>(TOTALS), params.table::<f32>(CENTERS).rows());
        (0..totals.rows()).map(|k| totals.row(k)[features]).collect()
    }

    /// Updates the sizes and the first `features` of the centers from the totals, and returns each center's squared movement.
    fn update_centers(&self, features: usize, counts: &[f64], params: &mut Params) -> Vec<f64> {
        let clusters = self.config.clusters;
        let is_mini_batch = self.config.batch > 0;
        let mut sizes = params.table_mut::<f64>(SIZES);
        for (size, count) in sizes.row_mut(0).iter_mut().zip(counts) {
            *size = if is_mini_batch { *size + count } else { *count };
        }
        let sizes = sizes.row(0).to_vec();
        // The two tables have different element types and cannot be borrowed together, so the new centers go
        // through a buffer.
        let (mut buffer, mut squared_shifts) = (Vec::new(), vec![0.0; clusters]);
        for first in (0..features).step_by(TRANSPOSED_FEATURES) {
            let features = first..features.min(first + TRANSPOSED_FEATURES);
            let (totals, centers) = (params.table::<f64>(TOTALS), params.table::<f32>(CENTERS));
            buffer.clear();
            features.clone().for_each(|feature| buffer.extend_from_slice(centers.row(feature)));
            for k in (0..clusters).filter(|k| counts[*k] > 0.0) {
                let mut squared_shift = squared_shifts[k];
                for (row, total) in buffer.chunks_exact_mut(clusters).zip(&totals.row(k)[features.clone()]) {
                    let old = f64::from(row[k]);
                    let mean = if is_mini_batch {
                        old + (total - counts[k] * old) / sizes[k]
                    } else {
                        total / counts[k]
                    };
                    row[k] = mean as f32;
                    squared_shift += (f64::from(row[k]) - old).powi(2);
                }
                squared_shifts[k] = squared_shift;
            }
            let mut centers = params.table_mut::<f32>(CENTERS);
            for (feature, row) in features.zip(buffer.chunks_exact(clusters)) {
                centers.row_mut(feature).copy_from_slice(row);
            }
        }
        squared_shifts
    }

    /// Records whether the centers have moved by at most the tolerance, if there is one.
    fn check_tolerance(&self, squared_shifts: &[f64], counts: &[f64], params: &mut Params) {
        if self.tolerance > 0.0 {
            let is_within_tolerance =
                squared_shifts.iter().sum::<f64>() <= self.tolerance && !counts.contains(&0.0);
            params.table_mut::<f64>(STATE).row_mut(0)[WITHIN_TOLERANCE] = f64::from(is_within_tolerance);
        }
    }

    /// Assigns the farthest proposed rows to the empty clusters, and returns how many were assigned.
    fn reseed(&self, params: &mut Params) -> usize {
        let sizes = params.table::<f64>(SIZES).row(0);
        let empty_clusters: Vec<usize> = (0..sizes.len()).filter(|k| sizes[*k] == 0.0).collect();
        let rows = take_proposals(params, 0);
        let mut reseeds = params.table_mut::<f64>(RESEEDS);
        if reseeds.row(0).iter().any(|row| *row != 0.0) {
            reseeds.row_mut(0).fill(0.0);
        }
        let mut reseeded = 0;
        for (cluster, (_, row)) in empty_clusters.iter().zip(rows) {
            reseeds.row_mut(0)[*cluster] = row as f64 + 1.0;
            reseeded += 1;
        }
        reseeded
    }
}

/// Records that `lane` proposes `row`, if `priority` is the lane's highest so far in this trial.
fn propose(params: &mut Params, lane: usize, trial: usize, priority: f64, row: usize) {
    let mut table = params.table_mut::<f64>(PROPOSALS);
    if priority > table.row(lane)[2 * trial] {
        table.row_mut(lane)[2 * trial..][..2].copy_from_slice(&[priority, row as f64]);
    }
}

/// Removes the proposals of all lanes for `trial` and returns them as (priority, row), by descending priority
/// and then by ascending row.
fn take_proposals(params: &mut Params, trial: usize) -> Vec<(f64, usize)> {
    let mut table = params.table_mut::<f64>(PROPOSALS);
    let mut proposals = Vec::new();
    for lane in 0..table.rows() {
        if let [priority, row] = table.row(lane)[2 * trial..][..2]
            && priority > 0.0
        {
            proposals.push((priority, row as usize));
            table.row_mut(lane)[2 * trial..][..2].fill(0.0);
        }
    }
    proposals.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
    proposals
}

impl Build<Kmeans> for Options {
    fn build(&self, context: &TrainingContext) -> Result<(Kmeans, Plan)> {
        let &TrainingContext { shape, lanes, .. } = context;
        let usage = |text: String| Err(Error::Usage(format!("kmeans: {text}")));
        let (clusters, rows, features) = (self.config.clusters, shape.rows, shape.columns);
        if shape.kind != Kind::Labelled {
            return usage(format!("expected rows of features, but the data is of kind {:?}", shape.kind));
        }
        if clusters == 0 || clusters > rows {
            return usage(format!("clusters = {clusters}; allowed: 1 to the number of rows, {rows}"));
        }
        if clusters.saturating_mul(features) > MAX_ELEMENTS {
            return usage(format!(
                "{clusters} clusters of {features} features need too much memory; use fewer clusters"
            ));
        }
        if let Err(text) = self.check(features) {
            return usage(text);
        }
        let is_plusplus = self.config.start == InitMethod::Plusplus && self.initial_centers.is_none();
        let new_model = |sharded| Kmeans {
            config: self.config.clone(),
            trials: if is_plusplus { self.trials } else { 1 },
            tolerance: self.tolerance,
            initial_centers: self.initial_centers.clone(),
            initial_sizes: Vec::new(),
            rows,
            features,
            isa: isa::level(),
            is_weighted: shape.total_weight > 0.0,
            sampled_rows: OnceLock::new(),
            drifts: Mutex::new(Drifts::new(clusters)),
            keeps_bounds: true,
            sharded,
        };
        let can_shard = self.config.batch == 0 && self.initial_centers.is_none() && lanes > 1;
        let is_sharded = self.shard_features && can_shard && sparse_sharding::suits(shape);
        let solver = || ShardedKmeans { model: Kmeans { keeps_bounds: false, ..new_model(None) }, lanes };
        let model = new_model(is_sharded.then(|| Box::new(solver())));
        let plan = model.plan(lanes);
        Ok((model, plan))
    }
}

impl Algorithm for Kmeans {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    const EXPORTS: &'static [&'static str] = &["centres.tsv"];
    type Config = Config;
    type Local = RowState;

    fn new(config: &Config, context: &TrainingContext) -> Result<(Kmeans, Plan)> {
        Options { config: config.clone(), shard_features: false, ..Options::default() }.build(context)
    }

    /// Starts from the parent's centers, which are 0 in new columns. Clusters therefore keep their numbers.
    fn warm_start(&mut self, start: &Arc<WarmStart>, plan: &mut Plan) -> Result<Vec<RowInitializer>> {
        let mut centers = parent_factors(start, CENTERS, self.config.clusters, self.features);
        for center in &mut centers {
            start.shifts().iter().for_each(|(feature, shift)| center[*feature] -= *shift as f32);
        }
        self.initial_centers = Some(centers);
        self.initial_sizes =
            start.params().table::<f64>(SIZES).row(0).iter().map(|size| size.max(1.0)).collect();
        match self.sharded.take() {
            // The parent's centers may have features that no lane uses.
            Some(solver) => *plan = self.plan(solver.lanes),
            None => plan.rounds = init::round_count(self),
        }
        Ok(Vec::new())
    }

    /// Stores dense rows that are mostly zeros as sparse ones.
    fn arrange(&self, block: &mut Block, _: u64) {
        sparsify(block);
    }

    fn survey(&self, lanes: usize, seed: u64, blocks: &mut LaneBlocks) -> Result<usize> {
        self.survey_lanes(&mut Survey::new(lanes, seed, blocks))
    }

    /// Returns the number of clocks per epoch: 1 for Lloyd's algorithm, and otherwise the number of
    /// mini-batches. It may also sample the rows that become the initial centers.
    fn survey_lanes(&self, data: &mut Survey) -> Result<usize> {
        if let Some(solver) = &self.sharded {
            return solver.model.survey_lanes(data);
        }
        if let Some(rows) = init::survey_rows(self, data)? {
            // Another call samples the same rows, so the first result can stay.
            let _ = self.sampled_rows.set(rows);
        }
        Ok(if self.config.batch == 0 { 1 } else { self.rows.div_ceil(self.config.batch) })
    }

    fn batch_setting(&self) -> Option<&'static str> {
        Some("batch")
    }

    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<RowState>) -> Result<RowState> {
        if unit.lanes > MAX_LANES {
            let lanes = unit.lanes;
            return Err(Error::Usage(format!("kmeans: --lanes {lanes}; at most {MAX_LANES} are allowed")));
        }
        let mut local = match local {
            Some(local) => local,
            None => {
                check_rows(unit.block, "kmeans", self.features, f32::is_finite, "finite numbers")?;
                if self.sharded.is_some() {
                    return sparse_sharding::check_sparse(unit.block).map(|()| RowState::default());
                }
                RowState::unassigned(unit.block, self.config.clusters)
            }
        };
        init::run_round(self, unit, params, &mut local);
        Ok(local)
    }

    fn step(&self, unit: &Unit, params: &mut Params, local: &mut RowState, sums: &mut Sums) -> Result<()> {
        if self.config.batch == 0 && unit.clock != unit.epoch {
            return Err(Error::Usage(
                "kmeans: batch = 0 processes all rows in one clock; leave --clocks-per-epoch at 1, or \
                 set batch to a mini-batch size"
                    .into(),
            ));
        }
        let Some(rows) = Rows::of(unit.block) else { return Ok(()) };
        let centers = Kmeans::prepare_centers(params);
        let has_empty_cluster = self.config.batch == 0 && params.table::<f64>(SIZES).row(0).contains(&0.0);
        if has_empty_cluster {
            // Reseeding needs every row's distance, and the bounds do not cover the center that will be
            // reseeded.
            local.bounds.clear();
        }
        let (selected, assignments) = match local.cached_nearest.take(params, &[CENTERS, SIZES]) {
            Some(assignments) => ((0..assignments.len() as u32).collect(), assignments),
            None => {
                let selected = local.bounds.rows_to_check(&local.clusters, &self.drifts());
                let assignments = nearest_for_rows(self.isa, rows, &selected, &local.squared_norms, &centers);
                (selected, assignments)
            }
        };
        let distance = |(row, nearest)| centers.distance(rows, row, local.squared_norms[row], nearest);
        let row_distances: Vec<f64> =
            assignments.iter().enumerate().filter(|_| has_empty_cluster).map(distance).collect();
        if assignments.iter().any(|nearest| !nearest.score.is_finite()) {
            return Err(self.overflow_error(unit.block));
        }
        let first_row = unit.block.first_row;
        let reseeds: Vec<(u32, usize)> = params
            .table::<f64>(RESEEDS)
            .row(0)
            .iter()
            .enumerate()
            .filter_map(|(k, row)| Some((k as u32, (*row as usize).checked_sub(first_row + 1)?)))
            .filter(|(_, row)| *row < rows.count())
            .collect();
        if self.keeps_bounds && !has_empty_cluster {
            local.bounds.update(
                (rows, &local.squared_norms),
                (&selected, &assignments),
                &centers,
                &self.drifts(),
            );
        }
        let mut new_clusters = local.clusters.clone();
        selected
            .iter()
            .zip(&assignments)
            .for_each(|(row, nearest)| new_clusters[*row as usize] = nearest.cluster);
        reseeds.iter().for_each(|(cluster, row)| new_clusters[*row] = *cluster);
        let old_clusters = std::mem::replace(&mut local.clusters, new_clusters);
        let pairs = old_clusters.into_iter().zip(&local.clusters).enumerate();
        let changed: Vec<(usize, u32, u32)> =
            pairs.filter(|(_, (old, new))| old != *new).map(|(row, (old, new))| (row, old, *new)).collect();
        local.min_distances = Vec::new();
        if has_empty_cluster {
            self.propose_farthest(unit, rows, params, local, &row_distances);
        }
        let recomputes_totals = params.table::<f64>(STATE).row(0)[TOTALS_AGE] == 0.0;
        let (features, mut totals) = (params.table::<f32>(CENTERS).rows(), params.table_mut(TOTALS));
        match recomputes_totals {
            true => accumulate(rows, unit.block.weights(), &local.clusters, features, &mut totals),
            false => move_rows(rows, &changed, features, &mut totals),
        }
        sums.add("rows", rows.count() as f64);
        sums.add("moved", changed.len() as f64);
        Ok(())
    }

    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        let rows = sums.get("rows");
        if rows == 0.0 {
            return init::finish_round(self, params);
        }
        let counts = Kmeans::counts(params);
        let squared_shifts = self.update_centers(self.features, &counts, params);
        self.drifts().add(&squared_shifts);
        self.check_tolerance(&squared_shifts, &counts, params);
        let reseeded = if self.config.batch == 0 { self.reseed(params) } else { 0 };
        let moved_fraction = (sums.get("moved") + reseeded as f64) / rows;
        let age = params.table::<f64>(STATE).row(0)[TOTALS_AGE] + 1.0;
        // With sample weights, the totals are always recomputed, because subtracting weights would leave a
        // rounding residue in a cluster that has lost all its rows.
        let can_reuse_totals = self.config.batch == 0 && !self.is_weighted && !counts.contains(&0.0);
        let reuses_totals = can_reuse_totals && moved_fraction <= MAX_MOVED_FRACTION && age < MAX_TOTALS_AGE;
        if !reuses_totals {
            let mut totals = params.table_mut::<f64>(TOTALS);
            for k in (0..counts.len()).filter(|k| counts[*k] > 0.0 || age > 1.0) {
                totals.row_mut(k).fill(0.0);
            }
        }
        let mut state = params.table_mut::<f64>(STATE);
        (state.row_mut(0)[MOVED_FRACTION], state.row_mut(0)[TOTALS_AGE]) =
            (moved_fraction, if reuses_totals { age } else { 0.0 });
        Ok(())
    }

    fn sharded(&self) -> Option<&dyn DynSharded> {
        Some(self.sharded.as_deref()?)
    }

    fn measure(&self, unit: &Unit, params: &Params, local: Option<&RowState>, sums: &mut Sums) {
        let Some(rows) = Rows::of(unit.block) else { return };
        let test_norms = if local.is_none() { rows.squared_norms() } else { Vec::new() };
        let squared_norms = local.map_or(&test_norms[..], |local| &local.squared_norms);
        let centers = Kmeans::prepare_centers(params);
        let assignments = nearest(self.isa, rows, squared_norms, &centers);
        let distances = assignments.iter().enumerate().map(|(row, assignment)| {
            unit.block.weight(row) * centers.distance(rows, row, squared_norms[row], assignment)
        });
        sums.add("distance", distances.sum());
        sums.add("rows", (0..assignments.len()).map(|row| unit.block.weight(row)).sum());
        if let Some(local) = local {
            local.cached_nearest.put(params, &[CENTERS, SIZES], assignments);
        }
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        let mean = |sums: &Sums| mean_per_row(sums, "distance");
        let moved_fraction = params.table::<f64>(STATE).row(0)[MOVED_FRACTION];
        let mut metrics = vec![("train_objective", mean(train)), ("moved", moved_fraction)];
        metrics.extend(test.map(|test| ("test_objective", mean(test))));
        let is_within_tolerance = params.table::<f64>(STATE).row(0).get(WITHIN_TOLERANCE) == Some(&1.0);
        Measured {
            metrics,
            converged: (self.config.batch == 0).then_some(moved_fraction == 0.0 || is_within_tolerance),
        }
    }

    /// Returns a single cluster. Its center is the mean of all centers, weighted by their sizes, which is the mean of the
    /// rows that were assigned to them.
    fn baseline(&self, params: &Params, _: &[u32]) -> Option<Baseline> {
        let (centers, sizes) = (params.table::<f32>(CENTERS), params.table::<f64>(SIZES).row(0));
        let total: f64 = sizes.iter().sum();
        let mean_of = |feature: usize| {
            centers.row(feature).iter().zip(sizes).map(|(value, size)| f64::from(*value) * size).sum::<f64>()
                / total
        };
        let mean: Vec<f64> = (0..self.features).map(mean_of).collect();
        let squared_norm: f64 = mean.iter().map(|value| value * value).sum();
        Some(Baseline::new("is one cluster at the mean of the training data", move |unit, sums| {
            let Some(rows) = Rows::of(unit.block) else { return };
            let (mut distance, mut weight) = (0.0, 0.0);
            for row in 0..rows.count() {
                // Summing the differences directly keeps the distance accurate for dense rows far from the origin.
                let (mut stored, mut covered) = (0.0, 0.0);
                rows.for_each_entry(row, |column, value| {
                    let difference = f64::from(value) - mean[column];
                    stored += difference * difference;
                    covered += mean[column] * mean[column];
                });
                distance += unit.block.weight(row) * (stored + (squared_norm - covered).max(0.0));
                weight += unit.block.weight(row);
            }
            sums.add("distance", distance);
            sums.add("rows", weight);
        }))
    }

    fn result_warning(&self, params: &Params) -> Option<String> {
        let sizes = self.assigned_sizes(params);
        let (clusters, total) = (sizes.len(), sizes.iter().sum::<f64>());
        let percent = 100.0 * sizes.iter().copied().fold(0.0, f64::max) / total;
        let empty = sizes.iter().filter(|size| **size == 0.0).count();
        if total == 0.0 || self.rows < MIN_ROWS_PER_CLUSTER_TO_WARN * clusters {
            return None;
        }
        let tiny_size = TINY_CLUSTER_PERCENT / 100.0 * total / clusters as f64;
        let tiny = sizes.iter().filter(|size| **size < tiny_size).count();
        let advice = "if that is unexpected, remove outliers and empty rows, scale the data, or start from other centers";
        if clusters >= MIN_CLUSTERS_TO_WARN && percent > MAX_CLUSTER_PERCENT {
            let unit = if self.is_weighted { "weight" } else { "rows" };
            Some(format!("one of the {clusters} clusters has {percent:.1}% of the {unit}; {advice}"))
        } else if empty > 0 {
            Some(format!(
                "{empty} of the {clusters} clusters are empty; start from k-means++, or use fewer clusters"
            ))
        } else if 2 * tiny > clusters {
            Some(format!(
                "{tiny} of the {clusters} clusters have under {TINY_CLUSTER_PERCENT}% of the mean size; {advice}"
            ))
        } else {
            None
        }
    }

    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        let Some(rows) = Rows::of(block) else {
            return Err(Error::Data(format!("kmeans: block {} contains no feature rows", block.id)));
        };
        let (squared_norms, centers) = (rows.squared_norms(), Kmeans::prepare_centers(params));
        for (row, assignment) in nearest(self.isa, rows, &squared_norms, &centers).iter().enumerate() {
            out(
                row,
                &[
                    assignment.cluster as f32,
                    centers.distance(rows, row, squared_norms[row], assignment) as f32,
                ],
            );
        }
        Ok(())
    }

    fn named_columns(&self, _: &Params) -> Option<Vec<usize>> {
        (self.config.clusters * self.features > MAX_EXPORTED_VALUES).then(Vec::new)
    }

    /// Writes `centres.tsv`, with the size and center of one cluster per line, unless it would exceed a
    /// million values.
    fn readable(&self, _: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        if self.config.clusters * self.features > MAX_EXPORTED_VALUES {
            return;
        }
        let mut text = String::from("cluster\trows");
        (0..self.features).for_each(|feature| text += &format!("\t{}", names.column(feature)));
        for cluster in 0..self.config.clusters {
            text += &format!("\n{cluster}\t{}", params.table::<f64>(SIZES).row(0)[cluster]);
            for (feature, value) in Kmeans::center(params, cluster).into_iter().enumerate() {
                text += &format!("\t{}", names.format_original(feature, value));
            }
        }
        out("centres.tsv", text + "\n");
    }
}

// The names of earlier releases.
#[doc(hidden)]
pub use self::{CENTERS as CENTRES, InitMethod as Start, RowState as Assigned};
