//! Tests that a run with six lanes is bitwise identical on 1 to 3 workers and every cluster backend, and
//! equals the serial reference implementation of lanes.

use crate::common::{TinyMf, Trained, clusters, hash, ratings, run, train_on};
use dunlin::algorithm::serial::Serial;
use dunlin::comm::{Cluster, Comm};
use dunlin::train::{Source, train};

fn reference(lanes: usize, epochs: usize) -> (u64, Vec<f64>) {
    let mut serial = Serial::<TinyMf>::new(&Default::default(), ratings(), lanes, 2, 11).unwrap();
    let mut losses = Vec::new();
    for _ in 0..epochs {
        serial.epoch().unwrap();
        losses.push(serial.metrics(None)[0].1);
    }
    (hash(&serial.params), losses)
}

#[test]
fn six_lanes_are_identical_on_every_cluster() {
    let (expected, losses) = reference(6, 4);
    assert!(losses.iter().all(|loss| loss.is_finite()), "{losses:?}");
    assert!(losses.windows(2).all(|pair| pair[1] < pair[0]), "the loss must decrease: {losses:?}");
    let mut first: Option<Trained> = None;
    for strategy in ["bsp", "allreduce"] {
        for workers in 1..=3 {
            for (name, cluster) in clusters(workers) {
                let trained = train_on(&cluster, &run("tiny-mf", strategy, workers, 6, 4)).unwrap();
                let context = format!("{strategy} on {workers} workers, {name}");
                assert_eq!(trained.hash, expected, "{context}: the tables differ from the serial reference");
                let first = first.get_or_insert(trained.clone());
                assert_eq!(trained.metric_bits, first.metric_bits, "{context}: metrics differ");
                let loss = trained.metric("train_objective");
                assert!((loss - losses[3]).abs() < 1e-9 * loss, "{context}: {loss} and {}", losses[3]);
            }
        }
    }
}

#[test]
fn one_lane_equals_the_serial_algorithm_under_every_strategy() {
    let (expected, _) = reference(1, 3);
    for strategy in ["bsp", "ssp:2", "essp", "asp", "allreduce"] {
        for (name, cluster) in clusters(1) {
            let trained = train_on(&cluster, &run("tiny-mf", strategy, 1, 1, 3)).unwrap();
            assert_eq!(trained.hash, expected, "{strategy}, {name}");
        }
    }
}

#[test]
fn dedicated_servers_give_identical_results() {
    let (expected, _) = reference(4, 3);
    for servers in 1..=2 {
        for (name, cluster) in clusters(2 + servers) {
            let run = dunlin::run::Run { servers, ..run("tiny-mf", "bsp", 2, 4, 3) };
            assert_eq!(train_on(&cluster, &run).unwrap().hash, expected, "{servers} servers, {name}");
        }
    }
}

#[test]
fn source_is_consumed_unless_reusable() {
    let run = run("tiny-mf", "bsp", 2, 6, 2);
    let trained = |source: &Source| {
        let metrics = |comm: &mut Comm| Ok(train::<TinyMf>(&run, source, comm, &mut ())?.metrics);
        Cluster::Threads(2).run_closure(metrics).map(|metrics| metrics[0].clone())
    };
    let source = Source::new(ratings(), None);
    let first = trained(&source).unwrap();
    let error = trained(&source).unwrap_err().to_string();
    assert!(error.contains("create a new source for each run, or make it reusable"), "{error}");
    let reusable = Source::new(ratings(), None).reusable();
    assert_eq!([trained(&reusable).unwrap(), trained(&reusable).unwrap()], [first.clone(), first]);
}
