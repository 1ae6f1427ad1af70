//! Tests that `rotation` is bitwise identical to a serial loop over lanes and row blocks, on any number of
//! workers and every cluster backend.
//!
//! A *ring pass* is the period in which every row block visits every lane once. A *cell* holds the entries of
//! one data block whose columns belong to one row block.

use crate::common::{Tiny, Trained, clusters, hash, ratings, run, train_on};
use dunlin::Sums;
use dunlin::algorithm::{Algorithm, Unit};
use dunlin::comm::Cluster;
use dunlin::comm::collective::{Node, TreeReducer};
use dunlin::data::{Block, Contents, partition_columns};
use dunlin::placement::{block_order, share};
use dunlin::rng::stream;
use dunlin::run::{CheckpointPolicy, Run, Stop};
use dunlin::table::{Axis, Params, Replica, Storage};
use dunlin_os::temp_dir::TempDir;

/// The index of `bias`, the only table that does not rotate or stay with one lane. The lanes' updates to it
/// are merged after each pass.
const BIAS: usize = 3;

fn bias(params: &Params) -> Vec<f64> {
    params.table::<f64>(BIAS).flat().to_vec()
}

fn set_bias(params: &mut Params, values: &[f64]) {
    params.table_mut::<f64>(BIAS).flat_mut().copy_from_slice(values);
}

/// Runs the serial definition of rotation, in which the lanes take turns within each sub-step, and returns
/// the hash of the tables.
fn reference(lanes: usize, epochs: usize) -> u64 {
    let seed = 11;
    let (algorithm, data) = (Tiny::<false>, ratings());
    let mut replicas: Vec<Replica> =
        Tiny::<false>::plan().tables.into_iter().map(|t| Replica::new(t, false)).collect();
    for (table, replica) in replicas.iter_mut().enumerate() {
        replica.initialize(table, seed, 0..replica.spec.rows);
    }
    let mut params = Params { replicas, lanes };
    let row_blocks = 2 * lanes;
    let ranges = partition_columns(data.blocks.iter(), data.shape.columns, row_blocks);
    let cells: Vec<Vec<Block>> = data.blocks.into_iter().map(|block| block.cells(&ranges).unwrap()).collect();
    let mut locals: Vec<Option<u64>> = cells.iter().map(|_| None).collect();
    let mut views = vec![bias(&params); lanes];
    for sub_step in 0..row_blocks * (1 + epochs) {
        for (lane, view) in views.iter_mut().enumerate() {
            let shared_bias = bias(&params);
            set_bias(&mut params, view);
            let row_block = (2 * lane + sub_step) % row_blocks;
            let owned = share(cells.len(), lanes, lane);
            let pass = sub_step / row_blocks;
            let (epoch, clock) = if pass == 0 { (0, 0) } else { (pass - 1, sub_step - row_blocks) };
            let order = match pass {
                0 => (0..owned.len()).collect(),
                _ => block_order(seed, lane, epoch, owned.len()),
            };
            for index in order.into_iter().map(|offset| owned.start + offset) {
                let base =
                    Unit { epoch, clock, lane, lanes, seed, ..Unit::single_lane(&cells[index][row_block]) };
                let unit = Unit { row_block, visit: sub_step % row_blocks, visits: row_blocks, ..base };
                if pass == 0 {
                    let local = locals[index].take();
                    locals[index] = Some(algorithm.begin(&unit, &mut params, local).unwrap());
                } else {
                    let local = locals[index].as_mut().unwrap();
                    algorithm.step(&unit, &mut params, local, &mut Sums::default()).unwrap();
                }
            }
            *view = bias(&params);
            set_bias(&mut params, &shared_bias);
        }
        if (sub_step + 1) % row_blocks == 0 {
            let start = bias(&params);
            let mut reducer = TreeReducer::new(lanes);
            for (lane, view) in views.iter().enumerate() {
                let update: Vec<f64> =
                    view.iter().zip(&start).map(|(view, start)| view - start + 0.0).collect();
                reducer.push(Node::leaf(lane), update, |left: &mut Vec<f64>, right| {
                    left.iter_mut().zip(right).for_each(|(sum, update)| *sum += update);
                });
            }
            let sum = reducer.into_parts().pop().unwrap().1;
            let merged: Vec<f64> = start.iter().zip(sum).map(|(start, sum)| start + sum).collect();
            set_bias(&mut params, &merged);
            views.fill(merged);
        }
    }
    hash(&params)
}

#[test]
fn six_lanes_match_the_serial_reference_on_every_cluster() {
    let expected = reference(6, 4);
    let mut first: Option<Trained> = None;
    for workers in 1..=3 {
        for (name, cluster) in clusters(workers) {
            let trained = train_on(&cluster, &run("tiny-mf", "rotation", workers, 6, 4)).unwrap();
            let context = format!("{workers} workers, {name}");
            assert_eq!(trained.hash, expected, "{context}: the tables differ from the serial reference");
            let first = first.get_or_insert(trained.clone());
            assert_eq!(trained.metric_bits, first.metric_bits, "{context}: metrics differ");
            let losses: Vec<f64> =
                trained.metric_bits.chunks(3).map(|metrics| f64::from_bits(metrics[2])).collect();
            assert!(losses.len() >= 4 && losses.iter().all(|loss| loss.is_finite()), "{losses:?}");
            assert!(
                losses.windows(2).all(|pair| pair[1] < pair[0]),
                "{context}: the loss must decrease: {losses:?}"
            );
        }
    }
}

/// Partitioned tables must train like gathered ones. With 24 lanes there are more row blocks than the 40
/// columns, so some are empty.
#[test]
fn partitioned_tables_train_and_resume_identically() {
    for lanes in [6, 24] {
        let gathered = train_on(&Cluster::Threads(1), &run("tiny-mf", "rotation", 1, lanes, 4)).unwrap();
        for workers in 1..=3 {
            for (name, cluster) in clusters(workers) {
                let context = format!("{lanes} lanes, {workers} workers, {name}");
                let uninterrupted = run("tiny-partitioned", "rotation", workers, lanes, 4);
                let trained = train_on(&cluster, &uninterrupted).unwrap();
                assert_eq!(trained.hash, gathered.hash, "{context}");
                if name == "processes" && lanes == 6 {
                    continue;
                }
                let out = TempDir::new("partitioned").unwrap();
                let checkpoint = CheckpointPolicy { epochs: 1, seconds: None };
                let first = Run { out: Some(out.path().into()), checkpoint, stop: stop(2), ..uninterrupted };
                train_on(&cluster, &first).unwrap();
                let resumed = Run { resume: true, stop: stop(4), ..first };
                assert_eq!(train_on(&cluster, &resumed).unwrap().hash, gathered.hash, "{context}, resumed");
            }
        }
    }
}

/// Each of the three workers touches fewer than half of the items.
#[test]
fn sparse_transfer_sends_fewer_bytes_without_changing_results() {
    for model in ["tiny-wide", "tiny-wide-partitioned"] {
        let baseline = train_on(&Cluster::Threads(1), &run(model, "rotation", 1, 6, 4)).unwrap();
        for strategy in ["rotation", "rotation:async"] {
            for (name, cluster) in clusters(3) {
                let trained = train_on(&cluster, &run(model, strategy, 3, 6, 4)).unwrap();
                let [before, after] = trained.update_bytes;
                let context = format!("{model}, {strategy}, {name}: {after} of {before} bytes");
                match name == "threads" {
                    true => assert_eq!(before, after, "{context}"),
                    false => assert!(after > 0 && 3 * after < 2 * before, "{context}"),
                }
                assert_eq!(trained.hash == baseline.hash, strategy == "rotation", "{context}");
                assert_eq!(
                    trained.metric("seen"),
                    baseline.metric("seen"),
                    "{context}: every rating must be counted"
                );
            }
        }
    }
}

fn stop(epochs: usize) -> Stop {
    Stop { epochs, ..Stop::default() }
}

/// Cells partition a block: each rating is in exactly the cell of its item.
#[test]
fn cells_hold_every_entry_once() {
    for seed in 0..50 {
        let mut rng = stream(seed, "cells-test", &[]);
        let data = ratings();
        let count = 1 + rng.below(60);
        let ranges = partition_columns(data.blocks.iter(), 40, count);
        assert_eq!(ranges.len(), count, "seed {seed}");
        assert!(ranges.windows(2).all(|pair| pair[0].end == pair[1].start), "seed {seed}: {ranges:?}");
        assert_eq!((ranges[0].start, ranges[count - 1].end), (0, 40), "seed {seed}");
        for block in data.blocks {
            let (samples, mut seen) = (block.samples(), 0);
            for (cell, range) in block.cells(&ranges).unwrap().iter().zip(&ranges) {
                let Contents::Ratings(ratings) = &cell.contents else { panic!("ratings") };
                assert!(ratings.items.iter().all(|item| range.contains(&(*item as usize))), "seed {seed}");
                seen += ratings.ratings.len();
            }
            assert_eq!(seen, samples, "seed {seed}");
        }
    }
}

#[test]
fn bias_is_the_only_merged_table() {
    let tables = Tiny::<false>::plan().tables;
    let merged: Vec<usize> = (0..tables.len()).filter(|table| tables[*table].axis == Axis::Whole).collect();
    assert_eq!(merged, [BIAS]);
    std::assert_matches!(Storage::zeroed(tables[BIAS].element, 1), Storage::F64(_));
}
