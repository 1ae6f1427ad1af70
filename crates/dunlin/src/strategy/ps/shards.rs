//! Placement and initialization of parameter-server shards.

use crate::strategy::StrategySpec;
use crate::strategy::server::{Mode, Shard, Shards};
use crate::table::{Axis, Params, Replica};
use dunlin_comm::{Comm, Locality};

/// Maximum table bytes per shard, which keeps messages well below the frame limit. A rank may therefore host
/// several shards.
const SHARD_BYTES: usize = 128 << 20;

/// Maximum number of shared-memory workers that sum each other's updates in parallel. With more, the shards
/// do the summing.
const RELAY_WORKERS: usize = 4;

/// Returns the rank of each shard. Every rank in `ranks` gets the same number of shards, enough that no shard
/// owns more than 128 MiB.
pub fn place_shards(params: &Params, ranks: std::ops::Range<usize>) -> Vec<usize> {
    let shared = params.replicas.iter().filter(|replica| replica.spec.axis != Axis::Example);
    let bytes: usize = shared.map(|table| table.spec.rows * table.spec.bytes_per_row()).sum();
    let shards_per_rank = bytes.div_ceil(SHARD_BYTES * ranks.len().max(1)).max(1);
    std::iter::repeat_n(ranks, shards_per_rank).flatten().collect()
}

/// Installs this rank's shards, if it has any. Dedicated server ranks call this too.
pub fn install_shards(
    spec: &StrategySpec,
    comm: &mut Comm,
    params: &Params,
    workers: usize,
    lanes: usize,
    shard_ranks: &[usize],
    clock: u64,
) {
    let relay = comm.locality() == Locality::Threads && workers <= RELAY_WORKERS;
    let hosted = shard_ranks.iter().enumerate().filter(|(_, rank)| **rank == comm.rank());
    let shards = hosted.map(|(shard_index, _)| {
        let (mode, holds_values) = match spec {
            StrategySpec::Bsp
            | StrategySpec::AllReduce
            | StrategySpec::Rotation
            | StrategySpec::RotationAsync
            | StrategySpec::Scheduled(_)
            | StrategySpec::Replicas(_) => (Mode::LockStep { relay }, false),
            StrategySpec::Essp(_) => (Mode::Arrival { eager: true }, true),
            StrategySpec::Ssp(_) | StrategySpec::Asp => (Mode::Arrival { eager: false }, true),
        };
        let values = holds_values.then(|| copy_owned_chunks(params, shard_index, shard_ranks.len()));
        let mut shard = Shard::new(shard_index, workers, lanes, params.geometry(), mode, values);
        shard.start_at(clock);
        shard
    });
    let shards: Vec<Shard> = shards.collect();
    if !shards.is_empty() {
        comm.install(|_| Box::new(Shards(shards)));
    }
}

/// Copies the chunks that shard `shard_index` owns. The other pages stay unmapped.
fn copy_owned_chunks(params: &Params, shard_index: usize, shards: usize) -> Params {
    let geometry = params.geometry();
    let untracked = |replica: &Replica| match replica.spec.axis {
        Axis::Example => Replica::new(crate::TableSpec { rows: 0, ..replica.spec.clone() }, false),
        _ => Replica::new(replica.spec.clone(), false),
    };
    let mut values =
        Params { replicas: params.replicas.iter().map(untracked).collect(), lanes: params.lanes };
    let tables = (0..geometry.len()).filter(|table| params.replicas[*table].spec.axis != Axis::Example);
    let chunks = tables.flat_map(|table| (0..geometry[table].chunks).map(move |chunk| (table, chunk)));
    for (table, chunk) in
        chunks.filter(|(table, chunk)| crate::table::shard_of(*table, *chunk, shards) == shard_index)
    {
        values.set(&params.read(std::iter::once((table, chunk)), &geometry), &geometry);
    }
    values
}
