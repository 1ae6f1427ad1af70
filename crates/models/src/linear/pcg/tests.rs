//! Tests of the sharded solver against scikit-learn and `plbfgs`, and with servers, data on disk and memory
//! limits.

use crate::linear::testing::{data, rows};
use crate::logistic::{self, MODEL, Penalty, WEIGHTS};
use crate::{find, softmax, svm};
use dunlin::comm::{Cluster, SimConfig};
use dunlin::data::{Contents, Scratch, read, read_to_disk};
use dunlin::model::SavedModel;
use dunlin::run::Run;
use dunlin::run::event::{Event, Outcome};
use dunlin::train::Source;
use dunlin::util::temp_dir::TempDir;

/// A model and a number of classes.
type Case = (&'static str, usize);

const LOGISTIC: Case = ("logistic", 2);
/// Every loss, with one output and with several.
const CASES: [Case; 4] = [LOGISTIC, ("softmax", 3), ("svm", 2), ("svm", 5)];

/// Returns a run on a dataset for which `auto` selects this solver. Most of its features occur in one lane or not at all.
fn configure((model, classes): Case, lanes: usize, settings: &[(&str, &str)]) -> Run {
    let data = format!("synth:softmax?n=2000&columns=40000&nonzeros=12&classes={classes}");
    let model = find(model).unwrap();
    let mut run = Run { lanes, ..model.run(&data).unwrap() };
    run.settings = model.settings(settings.iter().copied()).unwrap();
    (run.read.blocks, run.stop.epochs) = (lanes, 200);
    run
}

/// Returns the `bias` setting with which `auto` selects this solver on one lane. `free` rules out `dual`.
fn bias(case: Case) -> (&'static str, &'static str) {
    ("bias", if case == LOGISTIC { "auto" } else { "free" })
}

fn load(run: &Run) -> Source {
    Source::new(read(&run.train, &run.read, None).unwrap(), None)
}

fn train(run: &Run, source: &Source) -> (Outcome, SavedModel) {
    find(&run.model)
        .unwrap()
        .fit(&Cluster::Threads(run.workers + run.servers), run, source, &mut |_| {})
        .unwrap()
}

fn weights(model: &SavedModel) -> Vec<u32> {
    model.params.table::<f32>(WEIGHTS).flat().iter().map(|weight| weight.to_bits()).collect()
}

fn assert_optimal(outcome: &Outcome, optimum: f64, tolerance: f64) {
    let [actual, bound] = ["train_objective", "dual_objective"].map(|name| outcome.metrics[name]);
    assert_eq!(outcome.reason, "converged", "{:?}", outcome.metrics);
    assert!((actual / optimum - 1.0).abs() <= tolerance + 1e-6, "got {actual}, expected {optimum}");
    assert!(bound <= optimum * (1.0 + 1e-6), "the bound {bound} is above {optimum}");
}

#[test]
fn matches_scikit_learn_on_dense_and_sparse_rows() {
    let check = |case: Case, c: f64, bias: &str, optimum| {
        let (rows, labels) = rows(200, 20, case.1);
        let settings = [("solver", "pcg"), ("c", &c.to_string()), ("bias", bias), ("tolerance", "1e-6")];
        // With 8 lanes, most of them own no feature.
        for (lanes, blocks, dense) in [(1, 1, false), (3, 7, true), (8, 8, false)] {
            let source = Source::new(data(&rows, &labels, case.1, blocks, dense), None);
            assert_optimal(&train(&configure(case, lanes, &settings), &source).0, optimum, 1e-6);
        }
    };
    for (_, c, bias, optimum) in logistic::tests::OPTIMA.into_iter().filter(|case| case.0 == Penalty::L2) {
        check(LOGISTIC, c, &bias.to_string(), optimum);
    }
    for (c, bias, optimum) in softmax::tests::OPTIMA {
        check(("softmax", 5), c, serde_json::to_string(&bias).unwrap().trim_matches('"'), optimum);
    }
    for (_, c, optimum) in svm::tests::OPTIMA.into_iter().filter(|case| case.0 == svm::Loss::SquaredHinge) {
        check(("svm", 2), c, "false", optimum);
    }
}

#[test]
fn auto_needs_the_same_epochs_on_any_number_of_lanes() {
    for case in CASES {
        let reference =
            configure(case, 1, &[("solver", "plbfgs"), ("c", "1"), bias(case), ("tolerance", "1e-6")]);
        let optimum = train(&reference, &load(&reference)).0.metrics["train_objective"];
        let epochs = [1, 8, 32].map(|lanes| {
            let run = configure(case, lanes, &[("c", "1"), bias(case)]);
            let (outcome, _) = train(&run, &load(&run));
            assert_optimal(&outcome, optimum, 1e-3);
            outcome.epochs
        });
        let limit = if case == LOGISTIC { 12 } else { 40 };
        assert!(epochs == [epochs[0]; 3] && epochs[0] <= limit, "{case:?}: {epochs:?}");
    }
}

#[test]
fn a_free_intercept_does_not_delay_the_convergence_test() {
    for case in CASES {
        let epochs = ["free", "true"].map(|bias| {
            let run =
                configure(case, 2, &[("solver", "pcg"), ("c", "1"), ("bias", bias), ("tolerance", "1e-5")]);
            let (outcome, _) = train(&run, &load(&run));
            assert_eq!(outcome.reason, "converged");
            outcome.epochs
        });
        assert!(epochs[0] <= epochs[1], "{case:?}: {epochs:?}");
    }
}

#[test]
fn refitting_the_intercept_does_not_slow_down_an_ill_conditioned_problem() {
    // One row is separable from all others. Without refitting, this takes about 500 epochs.
    let (mut rows, _) = rows(1000, 60, 2);
    rows.iter_mut().flatten().for_each(|value| *value = f32::from(*value > 0.0));
    let labels: Vec<u32> = (0..rows.len()).map(|row| u32::from(row == 0)).collect();
    let mut run = configure(("svm", 2), 1, &[("solver", "pcg"), ("c", "1000"), ("bias", "free")]);
    run.stop.epochs = 800;
    assert_eq!(train(&run, &Source::new(data(&rows, &labels, 2, 1, false), None)).0.reason, "converged");
}

#[test]
fn svm_needs_few_epochs_on_word_counts_with_rare_classes() {
    const WORDS: usize = 3000;
    let mut rng = dunlin::rng::stream(1, "word counts", &[]);
    let mut uniform = || rng.below(1 << 20) as f64 / f64::from(1 << 20);
    let document = |_| {
        let (class, mut counts) = (9f64.powf(uniform().powi(2)) as usize - 1, vec![0.0; WORDS]);
        for _ in 0..20 {
            let shift = if uniform() < 0.3 { 7 * class } else { 0 };
            counts[((WORDS as f64).powf(uniform()) as usize + shift) % WORDS] += 1.0;
        }
        (counts, class as u32)
    };
    let (rows, labels): (Vec<_>, Vec<_>) = (0..1500).map(document).unzip();
    let mut data = data(&rows, &labels, 8, 2, false);
    data.shape.entries = rows.iter().flatten().filter(|count| **count > 0.0).count();
    let [actual, pcg, earlier, plbfgs] =
        [("solver", "auto"), ("solver", "pcg"), ("auto_rules", "9"), ("solver", "plbfgs")].map(|setting| {
            train(
                &configure(("svm", 8), 2, &[("c", "1"), ("bias", "free"), setting]),
                &Source::new(data.clone(), None),
            )
            .0
        });
    assert_eq!([&actual.metrics, &earlier.metrics], [&pcg.metrics, &plbfgs.metrics]);
    assert!((actual.metrics["train_objective"] / plbfgs.metrics["train_objective"] - 1.0).abs() < 1e-3);
    // It takes about 45 epochs without damping, and 50 if the classes also share their steps.
    assert!(actual.reason == "converged" && actual.epochs <= 35, "{} epochs", actual.epochs);
}

#[test]
fn auto_keeps_plbfgs_for_a_few_thousand_features_if_the_data_is_tall_or_the_penalty_is_weak() {
    let uses_pcg = |case: Case, rows: usize, c: &str| {
        let [auto, pcg] = ["auto", "pcg"].map(|solver| {
            let mut run = configure(case, 2, &[("solver", solver), ("c", c), bias(case)]);
            run.train = format!("synth:softmax?n={rows}&columns=3000&nonzeros=12&classes={}", case.1);
            find(case.0).unwrap().tables(&run.settings, load(&run).shape()).unwrap()
        });
        auto == pcg
    };
    for case in CASES {
        assert_eq!(uses_pcg(case, 2000, "1"), case != LOGISTIC, "{case:?}");
        assert!(!uses_pcg(case, 25_000, "1") && !uses_pcg(case, 2000, "1e5"), "{case:?}");
    }
}

#[test]
fn earlier_rules_keep_plbfgs_and_nonsmooth_objectives_are_rejected() {
    let tables = |case: Case, settings: &[(&str, &str)]| {
        let run = configure(case, 1, &[settings, &[bias(case)]].concat());
        find(case.0).unwrap().tables(&run.settings, load(&run).shape()).map_err(|error| error.to_string())
    };
    for case in CASES {
        let earlier = if case == LOGISTIC { "2" } else { "4" };
        assert_eq!(tables(case, &[]).unwrap(), tables(case, &[("solver", "pcg")]).unwrap());
        assert_eq!(
            tables(case, &[("auto_rules", earlier)]).unwrap(),
            tables(case, &[("solver", "plbfgs")]).unwrap()
        );
    }
    for (case, setting, expected) in [
        (LOGISTIC, ("penalty", "l1"), "needs penalty=l2"),
        (("svm", 2), ("loss", "hinge"), "needs loss=squared_hinge"),
    ] {
        assert!(tables(case, &[("solver", "pcg"), setting]).unwrap_err().contains(expected));
        assert_eq!(
            tables(case, &[setting]).unwrap(),
            tables(case, &[("solver", "plbfgs"), setting]).unwrap()
        );
    }
}

#[test]
fn standardizes_weighted_rows_like_plbfgs() {
    // Together, these numbers of classes use every tile width of the kernels.
    for case in CASES.into_iter().chain([("softmax", 26)]) {
        let (mut rows, labels) = rows(300, 30, case.1);
        for (index, row) in rows.iter_mut().enumerate() {
            (row[0], row[1], row[2]) = (1e4 * (3.0 + row[0]), 1e-3 * row[1], (index % 2) as f32);
        }
        // The intercept absorbs an offset, but rounding then keeps the bound further from the optimum.
        let runs = [("plbfgs", 0.0, "1e-6"), ("pcg", 0.0, "1e-6"), ("pcg", 1000.0, "1e-4")];
        let [reference, actual, shifted] = runs.map(|(solver, offset, tolerance)| {
            rows.iter_mut().for_each(|row| row[3] += offset);
            let mut data = data(&rows, &labels, case.1, 3, false);
            for block in &mut data.blocks {
                let Contents::Sparse(rows) = &mut block.contents else { unreachable!() };
                rows.weights = (block.first_row..block.end_row).map(|row| 1.0 + (row % 3) as f32).collect();
            }
            data.shape.total_weight = 600.0;
            train(
                &configure(case, 3, &[("solver", solver), ("tolerance", tolerance)]),
                &Source::new(data, None),
            )
            .0
        });
        assert_optimal(&actual, reference.metrics["train_objective"], 2e-6);
        assert_optimal(&shifted, reference.metrics["train_objective"], 1e-4);
    }
}

/// The label depends on the difference between a start and an end time, so the first estimate of the bound is often too high.
#[test]
fn nearly_collinear_features_converge_only_at_the_optimum() {
    for (seed, solver) in (0..8).flat_map(|seed| [(seed, "plbfgs"), (seed, "pcg")]) {
        let mut rng = dunlin::rng::stream(seed, "sessions", &[]);
        let session = |_| {
            let [start, duration, draw] = [30_000, 600, 1000].map(|limit| rng.below(limit) as f32);
            (vec![start, start + duration], u32::from(draw < 1000.0 / (1.0 + (3.0 - duration / 100.0).exp())))
        };
        let (sessions, labels): (Vec<_>, Vec<_>) = (0..2000).map(session).unzip();
        let with_durations: Vec<_> = sessions.iter().map(|row| vec![row[0], row[1] - row[0]]).collect();
        let run = configure(LOGISTIC, 2, &[("solver", solver), ("c", "1e9")]);
        let [actual, reference] = [&sessions, &with_durations]
            .map(|rows| train(&run, &Source::new(data(rows, &labels, 2, 2, true), None)).0);
        let ratio = actual.metrics["train_objective"] / reference.metrics["train_objective"];
        assert!(actual.reason == "converged" && (ratio - 1.0).abs() < 2e-3, "{solver}, seed {seed}: {ratio}");
    }
}

#[test]
fn the_dense_block_covers_long_correlated_rows_with_many_classes() {
    let ((factors, labels), (mut rows, _)) = (rows(1000, 10, 10), rows(1000, 200, 10));
    for (row, factors) in rows.iter_mut().zip(&factors) {
        row.iter_mut().zip(factors.iter().cycle()).for_each(|(value, factor)| *value = 0.1 * *value + factor);
    }
    let [reference, actual] = ["plbfgs", "pcg"].map(|solver| {
        let run = configure(("softmax", 10), 1, &[("solver", solver), ("c", "1")]);
        train(&run, &Source::new(data(&rows, &labels, 10, 1, true), None)).0.epochs
    });
    assert!(actual <= 2 * reference, "{actual} epochs, against {reference}");
}

/// Training metrics come from cached scores, and test metrics from the weights that each worker has fetched.
#[test]
fn metrics_match_the_saved_model() {
    for case in CASES {
        let run = Run { workers: 2, ..configure(case, 5, &[("solver", "pcg"), ("c", "1")]) };
        let [training, test] =
            ["", "&part=test"].map(|part| read(&format!("{}{part}", run.train), &run.read, None).unwrap());
        let (outcome, model) = train(&run, &Source::new(training.clone(), Some(test.clone())));
        let metric =
            |data, name| model.evaluate(data).unwrap().iter().find(|(key, _)| *key == name).unwrap().1;
        assert_eq!(metric(&test, "test_accuracy"), outcome.metrics["test_accuracy"]);
        assert_eq!(metric(&training, "test_accuracy"), outcome.metrics["train_accuracy"]);
        if case.0 != "svm" {
            assert!((metric(&test, "test_log_loss") / outcome.metrics["test_log_loss"] - 1.0).abs() < 1e-9);
            let table = model.params.table::<f32>(WEIGHTS);
            let penalized = &table.flat()[..training.shape.columns * table.stride()];
            let penalty: f64 = penalized.iter().map(|weight| 0.5 * f64::from(*weight).powi(2)).sum();
            let objective = training.shape.rows as f64 * metric(&training, "test_log_loss") + penalty;
            assert!((objective / outcome.metrics["train_objective"] - 1.0).abs() < 1e-6);
        }
    }
}

#[test]
fn servers_and_disk_storage_do_not_change_the_model() {
    for case in CASES {
        let mut run = configure(case, 12, &[("solver", "pcg"), ("tolerance", "1e-12")]);
        run.stop.epochs = 6;
        let expected = weights(&train(&run, &load(&run)).1);

        let with_server = Run { workers: 2, servers: 1, strategy: "bsp".parse().unwrap(), ..run.clone() };
        assert!(weights(&train(&with_server, &load(&run)).1) == expected);

        for workers in [1, 2] {
            let (_, model) = train_on_disk(&Run { workers, memory: Some(1 << 30), ..run.clone() }).unwrap();
            assert!(weights(&model) == expected, "{case:?}, {workers} workers");
        }
    }
}

/// Trains with the training data on disk, and a second copy of it as test data.
fn train_on_disk(run: &Run) -> dunlin::Result<(Outcome, SavedModel)> {
    let directory = TempDir::new("pcg").unwrap();
    let scratch = Scratch::new(directory.path());
    let [training, test] = [(); 2].map(|()| {
        let (data, _, store) = read_to_disk(&run.train, &run.read, None, &scratch).unwrap();
        (data, store)
    });
    let source = Source::on_disk(training, Some(test), &scratch).unwrap();
    find(&run.model).unwrap().fit(&Cluster::Threads(run.workers + run.servers), run, &source, &mut |_| {})
}

#[test]
fn memory_limit_counts_only_the_features_in_use() {
    // The state of all 1,000,000 features would take 88 MB.
    let run = |rows: usize| Run {
        train: format!("synth:softmax?n={rows}&columns=1000000&nonzeros=100&classes=2"),
        memory: Some(40_000_000),
        read: dunlin::data::ReadOptions { blocks: 50, ..configure(LOGISTIC, 1, &[]).read },
        ..configure(LOGISTIC, 1, &[("solver", "pcg")])
    };
    let (outcome, _) = train_on_disk(&run(100)).unwrap();
    assert_eq!(outcome.metrics["train_accuracy"], outcome.metrics["test_accuracy"]);
    let error = train_on_disk(&run(20_000)).err().unwrap().to_string();
    assert!(error.contains("--memory 40.0 MB: the worker needs at least"), "{error}");
}

#[test]
fn memory_limit_does_not_count_two_full_caches_for_a_single_block() {
    // The block takes 10 MB. Six of them would exceed the limit.
    let mut run = Run {
        train: "synth:softmax?n=60000&columns=5000&nonzeros=20&classes=2".into(),
        memory: Some(70_000_000),
        ..configure(LOGISTIC, 1, &[("solver", "pcg")])
    };
    run.stop.epochs = 1;
    assert_eq!(train_on_disk(&run).unwrap().0.epochs, 1);
}

#[test]
fn features_that_only_one_lane_uses_are_not_exchanged() {
    let bytes_per_epoch = |is_shared: bool| {
        // Each row has 100 features, alone or with one other row. The shuffle puts about half of the 20 pairs
        // on different lanes.
        let is_used = |row: usize, column: usize| {
            column % 20 == row % 20 && column / 2000 == if is_shared { 0 } else { row / 20 }
        };
        let row = |row| (0..4000).map(|column| f32::from(is_used(row, column))).collect();
        let rows: Vec<Vec<f32>> = (0..40).map(row).collect();
        let labels: Vec<u32> = (0..40).map(|row| u32::from(row % 3 == 0)).collect();
        let mut run =
            Run { workers: 2, ..configure(LOGISTIC, 2, &[("solver", "pcg"), ("tolerance", "1e-300")]) };
        run.stop.epochs = 4;
        let mut cumulative_bytes = Vec::new();
        let mut record = |event: &Event| {
            if let Event::Evaluated { bytes_sent, .. } = event {
                cumulative_bytes.push(*bytes_sent);
            }
        };
        let source = Source::new(data(&rows, &labels, 2, 2, false), None);
        MODEL.fit(&Cluster::Sim(SimConfig::new(2, 1)), &run, &source, &mut record).unwrap();
        cumulative_bytes.windows(2).map(|pair| pair[1] - pair[0]).min().unwrap()
    };
    // A shared feature costs 8 bytes for its gradient and 4 for its direction.
    let (disjoint, shared) = (bytes_per_epoch(false), bytes_per_epoch(true));
    assert!(disjoint < 8_000 && shared > disjoint + 12 * 500, "{disjoint} and {shared} bytes");
}

#[test]
fn extreme_values_give_an_error_or_finite_weights() {
    for (case, value) in CASES.into_iter().flat_map(|case| [0.0, 1e-30, 3e30].map(|value| (case, value))) {
        let rows = [vec![value, 1.0], vec![-value, 1.0], vec![value, 0.0], vec![0.0, 0.0]];
        let (run, source) = (
            configure(case, 2, &[("solver", "pcg"), ("c", "1e9")]),
            Source::new(data(&rows, &[0, 1, 1, 1], case.1, 2, false), None),
        );
        match find(case.0).unwrap().fit(
            &Cluster::Threads(2),
            &Run { workers: 2, ..run },
            &source,
            &mut |_| {},
        ) {
            Ok((_, model)) => {
                assert!(model.params.table::<f32>(WEIGHTS).flat().iter().all(|weight| weight.is_finite()))
            }
            Err(error) => {
                assert!(value > 1.0 && error.to_string().contains("scale the features down"), "{error}")
            }
        }
    }
}
