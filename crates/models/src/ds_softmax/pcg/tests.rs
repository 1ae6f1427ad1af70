//! Tests of conjugate gradients against scikit-learn and full-batch L-BFGS, and with resuming, lane migration
//! and memory limits.

use super::line_search::{LineSamples, Search};
use crate::ds_softmax::{Config, WEIGHTS};
use crate::linear::settings::ExtendedConfig;
use dunlin::algorithm::{Build, StrategyKind, TrainingContext};
use dunlin::comm::{Cluster, SimConfig};
use dunlin::data::{HoldOut, Scratch, hold_out, read, read_to_disk};
use dunlin::model::SavedModel;
use dunlin::run::event::{Event, Outcome};
use dunlin::run::{Run, Slow};
use dunlin::train::Source;
use dunlin::util::temp_dir::TempDir;

const DIGITS: &str = "sample:digits";
/// A dataset with more classes than fit in one tile.
const MANY_CLASSES: &str = "synth:softmax?n=1500&columns=60&nonzeros=8&classes=70";

/// The optima for [`DIGITS`] with a penalized intercept, by C. They come from scikit-learn's
/// `LogisticRegression(C=c, fit_intercept=False, solver="newton-cg", tol=1e-10)` with an added column of
/// ones.
const DIGITS_OPTIMA: [(&str, f64); 2] = [("0.01", 1.941_102_84), ("1", 12.852_229_2)];

/// Returns a run that neither scales nor centers the features, unless the `settings` request it.
fn configure(model: &str, train: &str, lanes: usize, settings: &[(&str, &str)]) -> Run {
    let mut run = Run { lanes, ..crate::run(model, train).unwrap() };
    let settings = [("bias", "true")].into_iter().chain(settings.iter().copied());
    run.settings = crate::find(model).unwrap().settings(settings).unwrap();
    (run.read.blocks, run.stop.epochs) = (lanes, 200);
    run
}

fn load(run: &Run) -> Source {
    Source::new(read(&run.train, &run.read, None).unwrap(), None)
}

struct TrainingResult {
    outcome: Outcome,
    model: SavedModel,
    /// The objective and its lower bound at each evaluation.
    history: Vec<(f64, f64)>,
}

fn train_on(run: &Run, source: &Source) -> TrainingResult {
    let mut history = Vec::new();
    let mut record = |event: &Event| {
        if let Event::Evaluated { metrics, .. } = event {
            history.push((metrics["train_objective"], metrics["dual_objective"]));
        }
    };
    let cluster = Cluster::Threads(run.workers);
    let (outcome, model) = crate::find(&run.model).unwrap().fit(&cluster, run, source, &mut record).unwrap();
    TrainingResult { outcome, model, history }
}

fn train(run: &Run) -> TrainingResult {
    train_on(run, &load(run))
}

fn weights(model: &SavedModel) -> Vec<u32> {
    model.params.table::<f32>(WEIGHTS).flat().iter().map(|weight| weight.to_bits()).collect()
}

impl TrainingResult {
    /// Checks that the objective never increased and that `optimum` was always between the lower bound and
    /// the objective.
    fn assert_brackets(&self, optimum: f64) {
        for (primal, dual) in &self.history {
            assert!(*dual <= optimum * (1.0 + 2e-6), "the bound {dual} is above {optimum}");
            assert!(*primal >= optimum * (1.0 - 2e-6), "the objective {primal} is below {optimum}");
        }
        for pair in self.history.windows(2) {
            assert!(pair[1].0 <= pair[0].0 * (1.0 + 1e-6), "the objective rose: {pair:?}");
        }
    }

    fn assert_converged(&self, optimum: f64, tolerance: f64) {
        self.assert_brackets(optimum);
        assert_eq!(self.outcome.reason, "converged", "{:?}", self.outcome.metrics);
        let actual = self.outcome.metrics["train_objective"];
        assert!(actual <= optimum * (1.0 + tolerance + 2e-6), "got {actual}, expected {optimum}");
    }
}

/// Returns the optimum for [`MANY_CLASSES`], computed by the full-batch L-BFGS of `softmax`.
fn many_classes_optimum(bias: &str) -> f64 {
    let settings = [("solver", "lbfgs"), ("c", "1"), ("bias", bias), ("tolerance", "1e-7")];
    let mut run = configure("softmax", MANY_CLASSES, 1, &settings);
    run.stop.epochs = 300;
    train(&run).outcome.metrics["train_objective"]
}

#[test]
fn converges_on_unscaled_digits_with_any_number_of_lanes() {
    // With 8 and 32 lanes, most of the class blocks are empty.
    let limits = [([2, 32], 50), ([2, 8], 150)];
    for ((c, optimum), (lane_counts, max_epochs)) in DIGITS_OPTIMA.into_iter().zip(limits) {
        for lanes in lane_counts {
            let trained = train(&configure("ds-softmax", DIGITS, lanes, &[("solver", "pcg"), ("c", c)]));
            trained.assert_converged(optimum, 1e-3);
            let epochs = trained.outcome.epochs;
            assert!(epochs <= max_epochs, "c = {c}, {lanes} lanes: {epochs} epochs");
        }
    }
}

#[test]
fn auto_uses_the_correlations_of_dense_features_and_needs_few_epochs() {
    let (c, optimum) = DIGITS_OPTIMA[1];
    for lanes in [2, 8, 32] {
        let trained = train(&configure("ds-softmax", DIGITS, lanes, &[("c", c)]));
        trained.assert_converged(optimum, 1e-3);
        assert!(trained.outcome.epochs <= 40, "{lanes} lanes: {} epochs", trained.outcome.epochs);
    }
    let stored = train(&configure("ds-softmax", DIGITS, 2, &[("c", c), ("auto_rules", "5")]));
    let diagonal = train(&configure("ds-softmax", DIGITS, 2, &[("c", c), ("solver", "pcg")]));
    assert_eq!(weights(&stored.model), weights(&diagonal.model));
}

#[test]
fn auto_keeps_the_warm_start_for_dense_scaled_features() {
    let [auto, diagonal] = ["auto", "dual-pcg"].map(|solver| {
        let settings = [("c", "0.005"), ("solver", solver), ("tolerance", "1e-6")];
        train(&configure("ds-softmax", DIGITS, 4, &settings))
    });
    assert_eq!(auto.history[..3], diagonal.history[..3]);
    assert!(auto.outcome.epochs < diagonal.outcome.epochs);
}

#[test]
fn standardized_features_give_the_optimum_of_a_single_lane() {
    for (data, bias) in [(DIGITS, "true"), (MANY_CLASSES, "false")] {
        let run = |lanes, tolerance| {
            train(&configure(
                "ds-softmax",
                data,
                lanes,
                &[("standardise", "true"), ("bias", bias), ("tolerance", tolerance)],
            ))
            .outcome
        };
        let (expected, actual) = (run(1, "1e-5").metrics["train_objective"], run(8, "1e-4"));
        assert_eq!(actual.reason, "converged");
        assert!(
            (actual.metrics["train_objective"] / expected - 1.0).abs() < 1e-4,
            "{data}: {:?}",
            actual.metrics
        );
    }
}

#[test]
fn older_rules_do_not_standardize_on_several_lanes() {
    let run = configure("ds-softmax", DIGITS, 2, &[("bias", "auto"), ("auto_rules", "6")]);
    train(&run).assert_converged(DIGITS_OPTIMA[1].1, 1e-3);
}

#[test]
fn block_pcg_rejects_too_many_features() {
    let run = configure("ds-softmax", "synth:softmax?n=50&columns=3000", 2, &[("solver", "block-pcg")]);
    let error = crate::train(&Cluster::Threads(1), &run, &load(&run)).unwrap_err().to_string();
    assert!(error.contains("allows 2048 features"), "{error}");
}

#[test]
fn epochs_do_not_depend_on_the_lanes() {
    for bias in ["true", "false"] {
        let optimum = many_classes_optimum(bias);
        let epochs = [1, 8, 32].map(|lanes| {
            let trained =
                train(&configure("ds-softmax", MANY_CLASSES, lanes, &[("solver", "pcg"), ("bias", bias)]));
            trained.assert_converged(optimum, 1e-3);
            trained.outcome.epochs
        });
        assert!(epochs == [epochs[0]; 3] && epochs[0] <= 16, "bias = {bias}: {epochs:?}");
    }
}

#[test]
fn warm_start_nears_the_optimum_in_three_epochs_on_any_number_of_lanes() {
    for bias in ["true", "false"] {
        let optimum = many_classes_optimum(bias);
        for lanes in [1, 8, 32] {
            let settings = [("solver", "dual-pcg"), ("bias", bias), ("tolerance", "1e-5")];
            let mut trained = train(&configure("ds-softmax", MANY_CLASSES, lanes, &settings));
            let excess = trained.history[2].0 / optimum - 1.0;
            assert!(excess < 1e-3, "bias = {bias}, {lanes} lanes: {:?}", trained.history);
            trained.history.drain(..2); // Only conjugate gradients decrease the objective monotonically.
            trained.assert_converged(optimum, 1e-5);
        }
    }
}

#[test]
fn converges_despite_a_bad_warm_start_on_unscaled_digits() {
    let (c, optimum) = DIGITS_OPTIMA[1];
    let run = configure("ds-softmax", DIGITS, 8, &[("solver", "dual-pcg"), ("c", c)]);
    let objective_at_zero = load(&run).shape().rows as f64 * 10f64.ln();
    let mut trained = train(&run);
    trained.history.drain(..4);
    assert!(trained.history[0].0 <= objective_at_zero * (1.0 + 1e-6));
    trained.assert_converged(optimum, 1e-3);
}

#[test]
fn rescaling_takes_the_lowest_finite_objective() {
    let values = [f64::NAN, 9.0, 8.0, 7.0, 6.0, 5.0, 4.0, 3.0];
    let step_index =
        LineSamples { values, slopes: [-1.0, -1.0, -1.0, -1.0, -1.0, -1.0, -1.0, 50.0] }.argmin_objective();
    assert_eq!(Search::TOWARD_ZERO.steps()[step_index], 1.0);
}

#[test]
fn auto_uses_the_warm_start_on_scaled_features_and_older_rules_keep_their_solvers() {
    let trained = |epochs, settings: &[(&str, &str)]| {
        let mut run = configure("ds-softmax", MANY_CLASSES, 2, settings);
        run.stop.epochs = epochs;
        weights(&train(&run).model)
    };
    assert_eq!(trained(1, &[]), trained(1, &[("solver", "dual-pcg")]));
    assert_eq!(trained(1, &[("c", "100")]), trained(2, &[("solver", "pcg"), ("c", "100")]));
    assert_eq!(trained(1, &[("auto_rules", "3")]), trained(2, &[("solver", "pcg")]));
    assert_eq!(trained(1, &[("auto_rules", "2")]), trained(1, &[("solver", "dual")]));
}

#[test]
fn auto_keeps_dual_ascent_where_pcg_would_need_more_memory() {
    let run = configure("ds-softmax", MANY_CLASSES, 2, &[]);
    let shape = dunlin::Shape { columns: 100_000, ..load(&run).shape().clone() };
    for (rows, uses_pcg) in [(400_000, false), (600_000, true)] {
        let shape = dunlin::Shape { rows, ..shape.clone() };
        let context =
            TrainingContext { lanes: 2, ..TrainingContext::single_lane(StrategyKind::Rotation, &shape) };
        let settings = ExtendedConfig::<Config> { is_bias_auto: false, ..ExtendedConfig::default() };
        assert_eq!(settings.build(&context).unwrap().0.uses_pcg, uses_pcg);
    }
}

#[test]
fn reaches_a_tight_tolerance_with_several_blocks_per_lane_and_either_rotation() {
    let optimum = many_classes_optimum("true");
    for (strategy, lanes) in [("rotation", 1), ("rotation", 3), ("rotation:async", 3)] {
        for (solver, warm_start_epochs) in [("pcg", 0), ("dual-pcg", 2), ("block-pcg", 0)] {
            let mut run =
                configure("ds-softmax", MANY_CLASSES, lanes, &[("solver", solver), ("tolerance", "1e-8")]);
            (run.strategy, run.workers, run.read.blocks) = (strategy.parse().unwrap(), lanes, 3 * lanes);
            let mut trained = train(&run);
            trained.history.drain(..warm_start_epochs);
            trained.assert_converged(optimum, 1e-8);
        }
    }
}

#[test]
fn objective_never_rises_with_extreme_c_or_beyond_convergence() {
    for (solver, c) in ["1e-9", "1e4", "1e9"].into_iter().flat_map(|c| [("pcg", c), ("block-pcg", c)]) {
        let mut run =
            configure("ds-softmax", DIGITS, 4, &[("solver", solver), ("c", c), ("tolerance", "1e-300")]);
        run.stop.epochs = 120;
        let trained = train(&run);
        let &(final_objective, _) = trained.history.last().unwrap();
        trained.assert_brackets(final_objective);
        assert!(c == "1e-9" || trained.outcome.metrics["train_accuracy"] == 1.0, "c = {c}");
    }
}

#[test]
fn workers_and_resuming_do_not_change_the_model() {
    // Stop after each kind of ring pass.
    assert_independent_of_workers_and_resuming(("solver", "pcg"), 6, &[3, 4]);
    assert_independent_of_workers_and_resuming(("solver", "block-pcg"), 6, &[3, 4]);
    assert_independent_of_workers_and_resuming(("auto_rules", "3"), 6, &[2]);
    assert_independent_of_workers_and_resuming(("standardise", "true"), 6, &[2, 6]);
    assert_independent_of_workers_and_resuming(("solver", "dual-pcg"), 8, &[1, 3, 4]);
    assert_independent_of_workers_and_resuming(("solver", "dual-pcg"), 32, &[2]);
}

fn assert_independent_of_workers_and_resuming(setting: (&str, &str), lanes: usize, stop_epochs: &[usize]) {
    let mut run = configure("ds-softmax", MANY_CLASSES, lanes, &[setting, ("tolerance", "1e-12")]);
    run.stop.epochs = 8;
    let expected = train(&run);
    assert_eq!(weights(&train(&Run { workers: 4, ..run.clone() }).model), weights(&expected.model));
    for &epochs in stop_epochs {
        let directory = TempDir::new("pcg").unwrap();
        let mut interrupted = Run { workers: 2, out: Some(directory.path().into()), ..run.clone() };
        (interrupted.checkpoint.epochs, interrupted.stop.epochs) = (1, epochs);
        train(&interrupted);
        let resumed = train(&Run { workers: 3, resume: true, stop: run.stop.clone(), ..interrupted });
        assert!(resumed.history.len() < expected.history.len(), "the run did not resume");
        assert_eq!(weights(&resumed.model), weights(&expected.model), "after {epochs} epochs");
        assert_eq!(resumed.outcome.metrics, expected.outcome.metrics, "after {epochs} epochs");
    }
}

#[test]
fn resumes_under_the_other_rotation() {
    let optimum = many_classes_optimum("true");
    for (first_strategy, resumed_strategy) in [("rotation", "rotation:async"), ("rotation:async", "rotation")]
    {
        let directory = TempDir::new("pcg").unwrap();
        let mut run = configure("ds-softmax", MANY_CLASSES, 3, &[("solver", "pcg")]);
        (run.strategy, run.workers, run.out) =
            (first_strategy.parse().unwrap(), 3, Some(directory.path().into()));
        (run.checkpoint.epochs, run.stop.epochs) = (1, 3);
        train(&run);
        (run.strategy, run.resume, run.stop.epochs) = (resumed_strategy.parse().unwrap(), true, 16);
        train(&run).assert_converged(optimum, 1e-3);
    }
}

/// Without evaluations in between, fast lanes reach the next ring pass before the slow one sends its sums.
#[test]
fn asynchronous_lanes_wait_for_the_sums_of_the_previous_ring_pass() {
    let mut run = configure("ds-softmax", MANY_CLASSES, 3, &[("solver", "pcg")]);
    (run.stop.epochs, run.eval_every) = (8, 8);
    let expected = train(&run).outcome.metrics["train_objective"];
    let (strategy, slow) = ("rotation:async".parse().unwrap(), vec![Slow::Rank { rank: 1, factor: 3.0 }]);
    let run = Run { workers: 3, strategy, slow, compute_ns: 1e5, ..run };
    let outcome = crate::train(&Cluster::Sim(SimConfig::new(3, 1)), &run, &load(&run)).unwrap();
    let actual = outcome.metrics["train_objective"];
    assert!((actual / expected - 1.0).abs() < 1e-5, "got {actual}, expected {expected}");
}

#[test]
fn lane_migration_does_not_change_the_model() {
    let mut run = configure("ds-softmax", MANY_CLASSES, 12, &[("solver", "dual-pcg")]);
    run.stop.epochs = 6;
    let expected = train(&run);
    let slow = vec![Slow::Rank { rank: 1, factor: 3.0 }];
    let run = Run { workers: 3, slow, compute_ns: 1e5, rehost: true, ..run };
    let mut has_migrated = false;
    let mut record = |event: &Event| has_migrated |= matches!(event, Event::Rehosted { .. });
    let cluster = Cluster::Sim(SimConfig::new(3, 1));
    let (_, model) =
        crate::find("ds-softmax").unwrap().fit(&cluster, &run, &load(&run), &mut record).unwrap();
    assert!(has_migrated);
    assert_eq!(weights(&model), weights(&expected.model));
}

#[test]
fn memory_limit_does_not_change_the_saved_model() {
    let run = configure("ds-softmax", MANY_CLASSES, 4, &[("solver", "dual-pcg")]);
    let expected = train(&run);
    let directory = TempDir::new("pcg").unwrap();
    let scratch = Scratch::new(directory.path());
    let (data, _, store) = read_to_disk(MANY_CLASSES, &run.read, None, &scratch).unwrap();
    let source = Source::on_disk((data, store), None, &scratch).unwrap();
    let run = Run { workers: 2, memory: Some(1 << 30), out: Some(directory.path().into()), ..run };
    let outcome = crate::train(&Cluster::Threads(2), &run, &source).unwrap();
    assert_eq!(outcome.metrics, expected.outcome.metrics);
    let (shape, names) = (source.shape(), source.names());
    crate::find("ds-softmax").unwrap().save(directory.path(), &run, (shape, names), None).unwrap();
    let saved = SavedModel::load(directory.path(), crate::MODELS).unwrap();
    assert_eq!(weights(&saved), weights(&expected.model));
    let metrics =
        saved.evaluate(&read(MANY_CLASSES, &run.read, Some(&saved.training_metadata())).unwrap()).unwrap();
    let accuracy = metrics.iter().find(|(name, _)| *name == "test_accuracy").unwrap().1;
    assert_eq!(accuracy, outcome.metrics["train_accuracy"]);
}

#[test]
fn converges_with_validation_rows_held_out() {
    let mut run = configure("ds-softmax", MANY_CLASSES, 4, &[("solver", "pcg")]);
    run.validation = Some(0.2);
    let data = read(MANY_CLASSES, &run.read, None).unwrap();
    let (training, validation) = hold_out(data, HoldOut { share: 0.2, seed: 0 }, &run.read).unwrap();
    let trained = train_on(&run, &Source::new(training, None).validated_on(validation).unwrap());
    assert_eq!(trained.outcome.reason, "converged");
}

#[test]
fn wrong_row_count_and_overflowing_features_are_errors() {
    let run = configure("ds-softmax", MANY_CLASSES, 2, &[("solver", "pcg")]);
    let mut data = read(MANY_CLASSES, &run.read, None).unwrap();
    data.shape.rows += 1;
    let error = crate::train(&Cluster::Threads(1), &run, &Source::new(data, None)).unwrap_err();
    assert!(error.to_string().contains("do not add up to the 1501 rows"), "{error}");

    let data = crate::linear::testing::data(&vec![vec![3e30, 1.0]; 4], &[0, 1, 1, 1], 2, 2, true);
    let error = crate::train(&Cluster::Threads(1), &run, &Source::new(data, None)).unwrap_err();
    assert!(error.to_string().contains("scale the features down"), "{error}");

    let run = configure("ds-softmax", MANY_CLASSES, 2, &[("solver", "dual-pcg")]);
    let data = crate::linear::testing::data(&vec![vec![3e30, 1.0]; 4], &[0, 1, 1, 1], 2, 2, true);
    let error = crate::train(&Cluster::Threads(1), &run, &Source::new(data, None)).unwrap_err();
    assert!(error.to_string().contains("scale the features down"), "{error}");
}

#[test]
fn a_run_that_would_end_before_the_first_update_is_rejected() {
    let mut run = configure("ds-softmax", DIGITS, 2, &[("solver", "pcg")]);
    run.stop.epochs = 1;
    let error = crate::train(&Cluster::Threads(1), &run, &load(&run)).unwrap_err();
    assert!(error.to_string().contains("use --epochs 2"), "{error}");
}

#[test]
fn line_searches_do_not_use_up_patience() {
    for (model, solver) in [("ds-softmax", "pcg"), ("softmax", "plbfgs")] {
        let mut run = configure(model, DIGITS, 2, &[("solver", solver), ("c", "0.01")]);
        run.patience = Some("1,train_objective".parse().unwrap());
        assert_eq!(train(&run).outcome.reason, "converged", "{solver}");
    }
}

#[test]
fn line_search_recovers_from_any_expected_step() {
    for optimal_step in [1e-9, 0.3, 1e4] {
        let mut search = Search::FIRST;
        let mut step_taken = 0.0;
        for _ in 0..20 {
            // A parabola whose values overflow far from its minimum.
            let offsets = search.steps().map(|step| f64::from(step) - optimal_step);
            let values =
                offsets.map(|offset| if offset > 1e3 * optimal_step { f64::NAN } else { offset * offset });
            let (step_index, next) =
                search.choose(&LineSamples { values, slopes: offsets.map(|offset| 2.0 * offset) });
            assert!(values[step_index] <= values[0], "{optimal_step}: {values:?}");
            assert_eq!(next.is_restart(), step_index == 0);
            (step_taken, search) = (f64::from(search.steps()[step_index]), next);
        }
        assert!((step_taken / optimal_step - 1.0).abs() < 0.05, "got {step_taken}, expected {optimal_step}");
    }
}
