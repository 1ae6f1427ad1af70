//! Lloyd's algorithm on [sharded features](dunlin::sharding), for wide sparse data.
//!
//! A row's distances need only the centers' values for its own features, and their [`NORMS`]. The owner of a feature receives
//! its totals from the other lanes, and updates those values. Every epoch ends with an evaluation, which finds the nearest
//! centers for the next one.

use super::greedy::{SCORES, SQUARED_NORM};
use super::init::{self, Phase};
use super::{
    CANDIDATES, CENTERS, Kmeans, MOVED_FRACTION, NORMS, PROPOSALS, RESEEDS, RowState, SIZES, STATE, TOTALS,
    TRIAL_STATS,
};
use crate::lane_tables::{BlockState, LaneTables, lane_bytes};
use dunlin::sharding::{ShardGroup, Sharded};
use dunlin::table::Type;
use dunlin::{Algorithm, Block, Params, Result, Sums, TableSpec};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The index of the table in which lanes exchange their totals, (features, clusters).
const TOTALS_BY_FEATURE: usize = NORMS + 1;

#[derive(Debug)]
pub(super) struct ShardedKmeans {
    pub(super) model: Kmeans,
    pub(super) lanes: usize,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Local {
    rows: RowState,
    /// The block's last evaluation.
    sums: Sums,
}

impl Sharded for ShardedKmeans {
    type State = BlockState<Local>;
    type Weight = f32;

    const EVALUATES_ALL_WEIGHTS: bool = true;

    fn begin(&self, _: &Block) -> Self::State {
        BlockState::default()
    }

    fn initialize(
        &self,
        group: &mut ShardGroup,
        states: Vec<Vec<&mut Self::State>>,
        _: &mut Params,
    ) -> Result<()> {
        if states[0][0].is_initialized() {
            return Ok(());
        }
        let mut lanes = LaneTables::open(group, states, |features| self.tables(features))?;
        (0..init::round_count(&self.model)).try_for_each(|round| self.run_init_round(&mut lanes, round))?;
        self.evaluate_and_close(lanes)
    }

    fn pass(&self, group: &mut ShardGroup, states: Vec<Vec<&mut Self::State>>, _: &mut Params) -> Result<()> {
        let mut lanes = LaneTables::open(group, states, |features| self.tables(features))?;
        self.iterate(&mut lanes)?;
        self.evaluate_and_close(lanes)
    }

    fn measure(&self, _: &Block, state: &Self::State, _: bool, sums: &mut Sums) {
        sums.merge(&state.local.sums);
    }

    fn feature_bytes(&self, used: usize, owned: usize) -> usize {
        let padded_centers = used * self.model.config.clusters.next_multiple_of(16) * size_of::<f32>();
        lane_bytes(&self.tables(used), owned) + padded_centers
    }

    fn publish(&self, _: &mut ShardGroup, first: &mut [&mut Self::State], params: &mut Params) -> Result<()> {
        first[0].write_replicated(params);
        Ok(())
    }

    fn weights(&self, first: &Self::State, owned: &mut [f32]) {
        first.write_weights(owned);
    }
}

impl ShardedKmeans {
    fn tables(&self, features: usize) -> Vec<TableSpec> {
        let mut tables = self.model.tables(features, self.lanes);
        let table = |name, rows| TableSpec::new(name, rows, self.model.config.clusters).element(Type::F64);
        tables.resize(NORMS, table("unused", 1));
        tables.extend([table("norms", 2), table("totals_by_feature", features)]);
        tables
    }

    /// Runs a round of the model's initialization, and shares what it has written with all lanes.
    fn run_init_round(&self, lanes: &mut LaneTables<Local>, round: usize) -> Result<()> {
        let model = &self.model;
        lanes.for_each_unit(round, |_, unit, params, Local { rows, .. }| {
            if round == 0 {
                *rows = RowState::unassigned(unit.block, model.config.clusters);
            }
            init::run_round(model, unit, params, rows);
            Ok(())
        })?;
        let new_centers = match init::phase(model, round) {
            Phase::SetInitial => share_centers(lanes, 0..init::initial_count(model))?,
            Phase::Propose(_) => lanes.sum_table(PROPOSALS).map(|()| 0..0)?,
            Phase::Publish(cluster) if model.trials == 1 => share_centers(lanes, cluster..cluster + 1)?,
            Phase::Publish(_) => {
                lanes.broadcast_nonzeros(CANDIDATES, 0..model.trials)?;
                lanes.sum_rows(TRIAL_STATS, SQUARED_NORM..SQUARED_NORM + 1).map(|()| 0..0)?
            }
            Phase::Score(cluster) => lanes.sum_rows(TRIAL_STATS, SCORES).map(|()| cluster..cluster + 1)?,
        };
        lanes.tables.iter_mut().try_for_each(|params| init::finish_round(model, params))?;
        if new_centers.is_empty() { Ok(()) } else { update_norms(lanes, new_centers) }
    }

    fn evaluate_and_close(&self, mut lanes: LaneTables<Local>) -> Result<()> {
        lanes.for_each_unit(0, |_, unit, params, Local { rows, sums }| {
            *sums = Sums::default();
            self.model.measure(unit, params, Some(rows), sums);
            Ok(())
        })?;
        lanes.close(&[SIZES, RESEEDS, STATE, NORMS]);
        Ok(())
    }

    /// Does the work of the model's `step` and `end_clock`. The totals are recomputed in every epoch.
    fn iterate(&self, lanes: &mut LaneTables<Local>) -> Result<()> {
        let (model, mut sums) = (&self.model, vec![Sums::default(); lanes.tables.len()]);
        lanes.for_each_unit(0, |lane, unit, params, local| {
            model.step(unit, params, &mut local.rows, &mut sums[lane])
        })?;
        let [rows, moved] =
            lanes.group.sum_each(|lane, _| ["rows", "moved"].map(|name| sums[lane].get(name)))?;
        if lanes.tables[0].table::<f64>(SIZES).row(0).contains(&0.0) {
            lanes.sum_table(PROPOSALS)?;
        }
        let counts = reduce_totals(lanes)?;
        let shifts = lanes.map_owned(|owned, params| model.update_centers(owned, &counts, params));
        let shifts = lanes.group.sum(&shifts)?;
        for params in &mut lanes.tables {
            model.check_tolerance(&shifts, &counts, params);
            let reseeded = model.reseed(params);
            params.table_mut::<f64>(STATE).row_mut(0)[MOVED_FRACTION] = (moved + reseeded as f64) / rows;
            params.table_mut::<f64>(TOTALS).flat_mut().fill(0.0);
        }
        update_norms(lanes, 0..counts.len())?;
        lanes.distribute_weights()
    }
}

/// Copies the centers of `clusters`, each of which one lane has set to a row, to the other lanes. Returns `clusters`.
fn share_centers(lanes: &mut LaneTables<Local>, clusters: Range<usize>) -> Result<Range<usize>> {
    lanes.broadcast_nonzeros(CENTERS, clusters.clone())?;
    lanes
        .tables
        .iter_mut()
        .for_each(|params| params.table_mut::<f64>(SIZES).row_mut(0)[clusters.clone()].fill(1.0));
    Ok(clusters)
}

/// Completes the totals of each lane's own features, and returns the row count of each cluster.
fn reduce_totals(lanes: &mut LaneTables<Local>) -> Result<Vec<f64>> {
    let counts = lanes.map_owned(|_, params| {
        let [totals, mut by_feature] = params.tables_mut::<f64, 2>([TOTALS, TOTALS_BY_FEATURE]);
        for feature in 0..by_feature.rows() {
            by_feature
                .row_mut(feature)
                .iter_mut()
                .enumerate()
                .for_each(|(k, sum)| *sum = totals.row(k)[feature]);
        }
        Kmeans::counts(params)
    });
    lanes.reduce_table(TOTALS_BY_FEATURE)?;
    lanes.map_owned(|owned, params| {
        let [mut totals, by_feature] = params.tables_mut::<f64, 2>([TOTALS, TOTALS_BY_FEATURE]);
        for feature in 0..owned {
            by_feature.row(feature).iter().enumerate().for_each(|(k, sum)| totals.row_mut(k)[feature] = *sum);
        }
    });
    lanes.group.sum(&counts)
}

fn update_norms(lanes: &mut LaneTables<Local>, clusters: Range<usize>) -> Result<()> {
    let parts = lanes.map_owned(|owned, params| {
        let (centers, mut sums) = (params.table::<f32>(CENTERS), vec![[0.0; 2]; clusters.len()]);
        for feature in 0..owned {
            for ([squares, nonzeros], value) in sums.iter_mut().zip(&centers.row(feature)[clusters.clone()]) {
                *squares += f64::from(*value).powi(2);
                *nonzeros += f64::from(*value != 0.0);
            }
        }
        sums.into_flattened()
    });
    let sums = lanes.group.sum(&parts)?;
    for params in &mut lanes.tables {
        // Borrowing the centers for writing discards what was derived from them and from the old norms.
        params.table_mut::<f32>(CENTERS);
        let mut norms = params.table_mut::<f64>(NORMS);
        for (cluster, sums) in clusters.clone().zip(sums.as_chunks().0) {
            [norms.row_mut(0)[cluster], norms.row_mut(1)[cluster]] = *sums;
        }
    }
    Ok(())
}
