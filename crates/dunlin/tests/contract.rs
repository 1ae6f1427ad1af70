//! Petuum's clock test (Ho et al. 2013; `hello_ssp`). It checks each strategy's consistency guarantee on
//! every read, on every cluster backend, with 1 to 3 workers and with more lanes than workers.

use crate::common::{clusters, run, train_on};
use dunlin::run::{Run, Slow};

/// Each strategy with its staleness bound (-1 for none) and whether reads must match the bound exactly.
const GUARANTEES: [(&str, i64, bool); 8] = [
    ("bsp", 0, true),
    ("allreduce", 0, true),
    ("ssp:0", 0, false),
    ("ssp:2", 2, false),
    ("essp:0", 0, false),
    ("essp:3", 3, false),
    ("ssp:2,clocks=1", 1, false),
    ("asp", -1, false),
];

fn clock_run(strategy: &str, bound: i64, exact: bool, workers: usize, lanes: usize) -> Run {
    Run {
        settings: serde_json::json!({"lanes": lanes, "bound": bound, "exact": exact}),
        clocks_per_epoch: Some(24 / lanes),
        eval_every: 3,
        slow: vec![Slow::Random { probability: 0.3, max_ms: 3.0 }],
        ..run("clock-test", strategy, workers, lanes, 6)
    }
}

#[test]
fn every_read_satisfies_the_staleness_bound() {
    for (strategy, bound, exact) in GUARANTEES {
        for (workers, lanes) in [(1, 2), (1, 6), (2, 2), (2, 4), (3, 3), (3, 8)] {
            for (name, cluster) in clusters(workers) {
                let run = clock_run(strategy, bound, exact, workers, lanes);
                let context = format!("{strategy}, {workers} workers, {lanes} lanes, {name}");
                let trained = train_on(&cluster, &run).unwrap_or_else(|error| panic!("{context}: {error}"));
                let clocks = (6 * (24 / lanes)) as f64;
                // Each lane has 24 / lanes blocks and as many clocks per epoch, so it takes one step per
                // clock.
                assert_eq!(
                    (trained.metric("min_clock"), trained.metric("max_clock")),
                    (clocks, clocks),
                    "{context}: updates were lost or duplicated"
                );
                let max_staleness = trained.staleness.iter().map(|(clocks, _)| *clocks).max().unwrap_or(0);
                assert!(bound < 0 || max_staleness <= bound, "{context}: staleness {:?}", trained.staleness);
            }
        }
    }
}

/// Shows that the check can fail: without a bound, a straggler falls further behind than the bounded
/// strategies allow.
#[test]
fn without_a_bound_a_straggler_falls_behind() {
    let cluster = &clusters(3)[1].1;
    let slow = vec![Slow::Rank { rank: 2, factor: 20.0 }];
    let unbounded = Run { slow: slow.clone(), eval_every: 6, ..clock_run("asp", -1, false, 3, 3) };
    let trained = train_on(cluster, &unbounded).unwrap();
    let max_staleness = trained.staleness.iter().map(|(clocks, _)| *clocks).max().unwrap();
    assert!(max_staleness > 4, "asp: {:?}", trained.staleness);
    let error =
        train_on(cluster, &Run { slow, eval_every: 6, ..clock_run("asp", 2, false, 3, 3) }).unwrap_err();
    assert!(error.to_string().contains("S = 2"), "the model must detect the violation: {error}");
}
