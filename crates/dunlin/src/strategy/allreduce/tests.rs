use super::*;
use crate::placement::Placement;
use crate::rng::stream;
use crate::table::{Replica, TableSpec};
use dunlin_comm::Cluster;

const LANES: usize = 7;
const ROWS: usize = 20_000;

#[test]
fn the_method_depends_on_the_size_of_the_updates() {
    const MB: u64 = 1 << 20;
    for (updates, tables, workers, expected) in [
        (1000, 100 * MB, 8, Reduction::Gather),
        (40 * MB, 100 * MB, 2, Reduction::Gather),
        (40 * MB, 100 * MB, 8, Reduction::Scatter),
        (300 * MB, 100 * MB, 8, Reduction::Scatter),
        (500 * MB, 100 * MB, 8, Reduction::Dense),
        (2 * MB, MB, 32, Reduction::Dense),
    ] {
        assert_eq!(Reduction::choose(updates, tables, workers), expected, "{updates} of {tables} bytes");
    }
}

/// Changes `count` rows, mostly low ones, so that both dense and sparse chunks occur. In the last rows, the dense updates of
/// the two lanes 2 and 3 cancel.
fn write_rows(params: &mut Params, lane: usize, count: usize) {
    let (mut table, mut rng) = (params.table_mut::<f32>(0), stream(0, "rows", &[lane as u64, count as u64]));
    for _ in 0..count {
        let row = (rng.unit().powi(3) * (ROWS - 2000) as f64) as usize;
        table.row_mut(row).iter_mut().for_each(|value| *value += rng.unit_f32());
    }
    if lane == 2 || lane == 3 {
        (ROWS - count.min(1000)..ROWS).for_each(|row| table.row_mut(row).fill(lane as f32 - 2.5));
    }
}

/// Returns each worker's table after a clock for each reduction method.
fn tables_on(workers: usize) -> Vec<Vec<u8>> {
    let run = |comm: &mut Comm| {
        let replicas = vec![Replica::new(TableSpec::new("table", ROWS, 32), true)];
        let mut params = Params { replicas, lanes: LANES };
        let hosting = Placement::even(LANES, workers);
        let hosted = hosting.lanes_of(comm.rank());
        let lanes = Lanes { total: LANES, clocks: vec![0; hosted.len()], hosted, hosting };
        let mut strategy = AllReduce::new(&params, &lanes, 0);
        for count in [1000, 10, 40_000, 1001] {
            for lane in lanes.hosted.clone() {
                write_rows(&mut params, lane, count);
                strategy.wrote(comm, &mut params, lane, 0, Some(Sums::default())).unwrap();
            }
            strategy.reduce(comm, &mut params).unwrap();
        }
        assert_eq!(params.table::<f32>(0).row(ROWS - 1), [0.0; 32]);
        Ok(params.replicas[0].values.bytes().to_vec())
    };
    Cluster::Threads(workers).run_closure(run).unwrap()
}

#[test]
fn every_method_gives_the_table_of_a_single_worker() {
    let expected = tables_on(1).remove(0);
    assert!(expected.iter().any(|byte| *byte != 0));
    for workers in [2, 3, 5, LANES] {
        assert!(tables_on(workers).iter().all(|table| *table == expected), "{workers} workers");
    }
}
