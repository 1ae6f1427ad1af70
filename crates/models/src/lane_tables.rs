//! Runs a model's usual `begin` and `step` on [sharded features](dunlin::sharding).
//!
//! Each lane gets private tables, with a row for each feature that it uses. The first table holds `f32` weights. Only a
//! lane's own rows of it and the *replicated* tables, which are small and identical on all lanes, are checkpointed.

use dunlin::sharding::ShardGroup;
use dunlin::table::Replica;
use dunlin::{Params, Result, TableMut, TableSpec, Unit};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The state of a block, of which `local` is the model's part.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct BlockState<L> {
    pub(crate) local: L,
    /// The lane's part of the model. Only its first block has this and the next field, and only after initialization.
    shard: Option<Shard>,
    #[serde(skip)]
    tables: Option<Params>,
}

#[derive(Serialize, Deserialize)]
struct Shard {
    weights: Vec<f32>,
    /// The index and the values of each replicated table.
    replicated: Vec<(usize, Vec<f64>)>,
}

impl<L> BlockState<L> {
    /// Returns whether the lane of this first block has a model.
    pub(crate) fn is_initialized(&self) -> bool {
        self.shard.is_some()
    }

    /// Writes those of the replicated tables that `params` has.
    pub(crate) fn write_replicated(&self, params: &mut Params) {
        let (replicated, count) =
            (self.shard.iter().flat_map(|shard| &shard.replicated), params.replicas.len());
        for (table, values) in replicated.filter(|(table, _)| *table < count) {
            params.table_mut(*table).flat_mut().copy_from_slice(values);
        }
    }

    pub(crate) fn write_weights(&self, owned: &mut [f32]) {
        self.shard.iter().for_each(|shard| owned.copy_from_slice(&shard.weights));
    }

    fn create_tables(&self, specs: Vec<TableSpec>) -> Params {
        let width = specs[0].width;
        let mut params =
            Params { replicas: specs.into_iter().map(|spec| Replica::new(spec, false)).collect(), lanes: 1 };
        self.write_replicated(&mut params);
        let mut table = params.table_mut(0);
        for (feature, row) in
            self.shard.iter().flat_map(|shard| shard.weights.chunks_exact(width)).enumerate()
        {
            table.row_mut(feature).copy_from_slice(row);
        }
        params
    }
}

/// Returns the peak bytes of a lane with these `tables` that exchanges `f64` sums for its weights.
pub(crate) fn lane_bytes(tables: &[TableSpec], owned: usize) -> usize {
    let (used, row_bytes) = (tables[0].rows, tables[0].bytes_per_row());
    // Shared features are in an outgoing and an incoming message. Owned ones have a `Shard` and one temporary copy.
    let copies = 2 * (2 * row_bytes * (used - owned) + row_bytes * owned);
    tables.iter().map(|spec| spec.rows * spec.bytes_per_row()).sum::<usize>() + copies
}

/// The hosted lanes during initialization or an epoch.
pub(crate) struct LaneTables<'a, 'g, L> {
    pub(crate) group: &'a mut ShardGroup<'g>,
    pub(crate) tables: Vec<Params>,
    states: Vec<Vec<&'a mut BlockState<L>>>,
}

impl<'a, 'g, L> LaneTables<'a, 'g, L> {
    /// Takes the tables of the previous epoch, or creates them from the `specs` for a number of features. This is a collective.
    pub(crate) fn open(
        group: &'a mut ShardGroup<'g>,
        mut states: Vec<Vec<&'a mut BlockState<L>>>,
        specs: impl Fn(usize) -> Vec<TableSpec>,
    ) -> Result<Self> {
        let is_restored = |first: &BlockState<L>| first.shard.is_some() && first.tables.is_none();
        let [restored] = group.sum_each(|lane, _| [f64::from(is_restored(states[lane][0]))])?;
        let take = |lane: usize| {
            let first = &mut states[lane][0];
            first.tables.take().unwrap_or_else(|| first.create_tables(specs(group.features(lane).len())))
        };
        let mut lanes = LaneTables { tables: group.lanes().map(take).collect(), group, states };
        if restored > 0.0 {
            lanes.distribute_weights()?;
        }
        Ok(lanes)
    }

    /// Stores the tables in the states. The weights must have been distributed since they last changed.
    pub(crate) fn close(mut self, replicated: &[usize]) {
        for (lane, (blocks, params)) in self.states.iter_mut().zip(self.tables).enumerate() {
            let mut weights = blocks[0].shard.take().map(|shard| shard.weights).unwrap_or_default();
            weights.clear();
            weights.reserve_exact(self.group.owned(lane) * params.replicas[0].spec.width);
            let table = params.table::<f32>(0);
            (0..self.group.owned(lane)).for_each(|feature| weights.extend_from_slice(table.row(feature)));
            let replicated =
                replicated.iter().map(|table| (*table, params.table(*table).flat().to_vec())).collect();
            (blocks[0].shard, blocks[0].tables) = (Some(Shard { weights, replicated }), Some(params));
        }
    }

    /// Calls `work` with the index of each hosted lane and each of its blocks, as the engine does in clock `clock`.
    pub(crate) fn for_each_unit(
        &mut self,
        clock: usize,
        mut work: impl FnMut(usize, &Unit, &mut Params, &mut L) -> Result<()>,
    ) -> Result<()> {
        let mut result = Ok(());
        for (hosted, (blocks, params)) in self.states.iter_mut().zip(&mut self.tables).enumerate() {
            self.group.for_each_block(hosted, &mut |index, rows| {
                let (lane, seed) = (self.group.lane_number(hosted), self.group.seed());
                let unit = Unit { epoch: clock, clock, lane, seed, ..Unit::single_lane(rows.block()) };
                if result.is_ok() {
                    result = work(hosted, &unit, params, &mut blocks[index].local);
                }
            })?;
        }
        result
    }

    /// Returns the results of `work` for the number of features that each hosted lane owns, and its tables.
    pub(crate) fn map_owned<T>(&mut self, mut work: impl FnMut(usize, &mut Params) -> T) -> Vec<T> {
        self.tables
            .iter_mut()
            .enumerate()
            .map(|(lane, params)| work(self.group.owned(lane), params))
            .collect()
    }

    /// Replaces an `f64` table that has the same shape on all lanes by its sum. This and the following methods are collectives.
    pub(crate) fn sum_table(&mut self, table: usize) -> Result<()> {
        self.sum_rows(table, 0..self.tables[0].replicas[table].spec.rows)
    }

    pub(crate) fn sum_rows(&mut self, table: usize, rows: Range<usize>) -> Result<()> {
        let stride = self.tables[0].replicas[table].spec.stride();
        let entries = rows.start * stride..rows.end * stride;
        let parts = self.map_owned(|_, params| params.table(table).flat()[entries.clone()].to_vec());
        let sums = self.group.sum(&parts)?;
        self.tables
            .iter_mut()
            .for_each(|params| params.table_mut(table).flat_mut()[entries.clone()].copy_from_slice(&sums));
        Ok(())
    }

    /// Adds every lane's rows of an `f64` table to those of the features' owners.
    pub(crate) fn reduce_table(&mut self, table: usize) -> Result<()> {
        let mut tables: Vec<TableMut<f64>> =
            self.tables.iter_mut().map(|params| params.table_mut(table)).collect();
        let stride = tables[0].stride();
        let mut vectors: Vec<_> =
            tables.iter_mut().map(|table| table.flat_mut().as_chunks_mut::<1>().0).collect();
        self.group.reduce(&mut vectors, stride)
    }

    /// Copies the owners' weights to the other lanes that use those features.
    pub(crate) fn distribute_weights(&mut self) -> Result<()> {
        let mut tables: Vec<TableMut<f32>> =
            self.tables.iter_mut().map(|params| params.table_mut(0)).collect();
        let stride = tables[0].stride();
        self.group.distribute(&mut Vec::from_iter(tables.iter_mut().map(TableMut::flat_mut)), stride)
    }

    /// Copies the nonzero values in `columns` of an `f32` table to all lanes that use their features. There should be few, as
    /// if each column holds one data row.
    pub(crate) fn broadcast_nonzeros(&mut self, table: usize, columns: Range<usize>) -> Result<()> {
        let mut records = Vec::new();
        for (lane, params) in self.tables.iter().enumerate() {
            let table = params.table::<f32>(table);
            for (row, feature) in self.group.features(lane).iter().enumerate() {
                for (offset, value) in
                    table.row(row)[columns.clone()].iter().enumerate().filter(|(_, value)| **value != 0.0)
                {
                    records.extend([f64::from(*feature), offset as f64, f64::from(*value)]);
                }
            }
        }
        let records = self.group.concatenate(&[records])?;
        for (lane, params) in self.tables.iter_mut().enumerate() {
            let mut table = params.table_mut::<f32>(table);
            for [feature, offset, value] in records.as_chunks().0 {
                let row = self.group.local_index(lane, *feature as u32);
                if let Some(entry) =
                    row.and_then(|row| table.row_mut(row)[columns.clone()].get_mut(*offset as usize))
                {
                    *entry = *value as f32;
                }
            }
        }
        Ok(())
    }
}
