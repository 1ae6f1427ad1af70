//! Tests of the cross-validation on ill-conditioned data, such as nearly identical columns whose difference predicts the target.

use dunlin::comm::Cluster;
use dunlin::data::read;
use dunlin::rng::stream;
use dunlin::run::event::Event;
use dunlin::train::Source;
use dunlin::util::temp_dir::TempDir;
use serde_json::Value;
use std::fmt::Write;

const ROWS: usize = 1000;
/// The number of columns outside the pairs. Only the first one affects the target.
const OTHER_COLUMNS: usize = 60;
/// The standard deviation of the noise in the target, and thus the lowest expected RMSE of any model.
const NOISE: f64 = 0.1;
/// The widths at which products come from Gram matrices, from rows and from sharded rows.
const WIDTHS: [usize; 3] = [100, 600, 12_000];

/// The features and the target of each row.
type Rows = Vec<(Vec<f32>, f64)>;

#[derive(Debug, PartialEq)]
struct Trained {
    cv_rmse: f64,
    train_rmse: f64,
    warnings: Vec<String>,
}

/// Returns rows with a pair of columns for each of the `differences`, which are standard deviations. If `positive` is set, one
/// column of each pair is negated, so that both have positive coefficients.
fn pairs(differences: &[f64], positive: bool) -> Rows {
    let mut rng = stream(1, "lasso pairs", &[]);
    let row = |_| {
        let mut values: Vec<f32> = (0..OTHER_COLUMNS).map(|_| rng.normal() as f32).collect();
        let mut target = f64::from(values[0]) + NOISE * rng.normal();
        for difference in differences {
            let start = rng.normal() as f32;
            let end = start + (difference * rng.normal()) as f32;
            target += (f64::from(end) - f64::from(start)) / difference;
            values.extend([if positive { -start } else { start }, end]);
        }
        (values, target)
    };
    (0..ROWS).map(row).collect()
}

/// Returns twelve powers of a variable, and a sine of it with a tenth of the usual noise.
fn polynomial() -> Rows {
    let mut rng = stream(1, "lasso polynomial", &[]);
    let row = |_| {
        let x = rng.unit();
        ((1..=12).map(|power| x.powi(power) as f32).collect(), (9.0 * x).sin() + 0.1 * NOISE * rng.normal())
    };
    (0..300).map(row).collect()
}

/// Works like [`polynomial`] with a faster sine, and with too many powers per row for a probe.
fn short_polynomial() -> Rows {
    let mut rng = stream(1, "lasso polynomial", &[]);
    let row = |index: i32| {
        let x = f64::from(index) / 59.0;
        ((1..=32).map(|power| x.powi(power) as f32).collect(), (15.0 * x).sin() + 0.1 * NOISE * rng.normal())
    };
    (0..60).map(row).collect()
}

/// Trains on two lanes, with empty columns that pad the `rows` to `width`.
fn train(rows: &Rows, width: usize, settings: &[(&str, Value)], workers: usize) -> Trained {
    let mut text = String::new();
    for (values, target) in rows {
        write!(text, "{target}").unwrap();
        for (column, value) in (width + 1 - values.len()..).zip(values) {
            write!(text, " {column}:{value}").unwrap();
        }
        text.push('\n');
    }
    let directory = TempDir::new("lasso").unwrap();
    let file = directory.path().join("rows.svm");
    std::fs::write(&file, text).unwrap();
    let mut run = crate::run("lasso", &file.to_string_lossy()).unwrap();
    settings.iter().for_each(|(key, value)| run.settings[*key] = value.clone());
    (run.workers, run.lanes, run.read.blocks, run.stop.epochs) = (workers, 2, 2, 1000);
    let (source, mut warnings) = (Source::new(read(&run.train, &run.read, None).unwrap(), None), Vec::new());
    let mut on_event = |event: &Event| {
        if let Event::Warning { text } = event {
            warnings.push(text.clone());
        }
    };
    let model = crate::find("lasso").unwrap();
    let metrics = model.fit(&Cluster::Threads(workers), &run, &source, &mut on_event).unwrap().0.metrics;
    Trained { cv_rmse: metrics["cv_rmse"], train_rmse: metrics["train_rmse"], warnings }
}

fn assert_reaches_the_noise(differences: &[f64], width: usize, positive: bool) {
    let trained = train(&pairs(differences, positive), width, &[("positive", positive.into())], 1);
    let is_accurate = (trained.cv_rmse / NOISE - 1.0).abs() < 0.1 && trained.train_rmse < trained.cv_rmse;
    assert!(is_accurate && trained.warnings.is_empty(), "width {width}, positive {positive}: {trained:?}");
}

#[test]
fn folds_converge_with_positive_coefficients() {
    assert_reaches_the_noise(&[1e-3, 1e-4], WIDTHS[0], true);
}

#[test]
fn folds_converge_on_many_pairs_with_gram_matrices() {
    let differences: Vec<f64> = (0..20).map(|pair| 0.1 * 0.7f64.powi(pair)).collect();
    for positive in [false, true] {
        assert_reaches_the_noise(&differences, WIDTHS[0], positive);
    }
}

#[test]
fn folds_converge_on_polynomial_features_with_gram_matrices() {
    for l1_ratio in [1.0, 0.5, 0.0] {
        let trained = train(&polynomial(), WIDTHS[0], &[("l1_ratio", l1_ratio.into())], 1);
        assert!(trained.cv_rmse < 0.105 * NOISE && trained.warnings.is_empty(), "{l1_ratio}: {trained:?}");
    }
}

#[test]
fn the_exact_solver_is_bitwise_identical_on_any_number_of_workers() {
    let trained = train(&short_polynomial(), WIDTHS[0], &[], 1);
    assert!(trained.cv_rmse < 0.5 * NOISE, "{trained:?}");
    assert_eq!(trained, train(&short_polynomial(), WIDTHS[0], &[], 2));
}

/// The difference is that of start and end times whose durations are a few minutes in six months.
#[test]
fn a_difference_is_found_although_its_columns_are_almost_uncorrelated_with_the_residual() {
    let rows: Rows = pairs(&[1e-5], false)
        .into_iter()
        .map(|(values, target)| (values[OTHER_COLUMNS..].to_vec(), target))
        .collect();
    for width in WIDTHS {
        // The omitted first column is noise with the same variance as the difference's effect.
        let trained = train(&rows, width, &[], 1);
        assert!(trained.cv_rmse < 1.1 && trained.warnings.is_empty(), "width {width}: {trained:?}");
    }
}

#[test]
fn the_probe_continues_until_several_pairs_have_converged() {
    assert_reaches_the_noise(&[1e-2, 3e-3, 1e-3], WIDTHS[1], false);
}

#[test]
fn a_local_minimum_of_the_held_out_error_does_not_hide_a_difference() {
    for width in WIDTHS {
        [false, true].into_iter().for_each(|positive| assert_reaches_the_noise(&[1e-3], width, positive));
    }
}

#[test]
fn an_outlier_in_one_fold_does_not_end_the_search() {
    // Moderate penalties attribute the target to the common level of all columns, which is far off in the first row.
    let mut rng = stream(1, "lasso outlier", &[]);
    let row = |index| {
        let (level, noise) = (rng.normal(), rng.normal());
        let (level, signal) = if index == 0 { (12.0, 0.0) } else { (level, level + 0.5 * noise) };
        let values = (0..40).map(|column| level + [0.0, 0.02][column % 2] * signal + 1e-4 * rng.normal());
        (values.map(|value| value as f32).collect(), signal + NOISE * rng.normal())
    };
    let rows: Rows = (0..60).map(row).collect();
    for (width, l1_ratio) in WIDTHS.into_iter().flat_map(|width| [(width, 0.0), (width, 1.0)]) {
        let trained = train(&rows, width, &[("l1_ratio", l1_ratio.into())], 1);
        assert!(trained.cv_rmse < 1.5 * NOISE, "width {width}, l1_ratio {l1_ratio}: {trained:?}");
    }
}

#[test]
fn the_probe_is_bitwise_identical_on_any_number_of_workers() {
    let rows = pairs(&[1e-3], false);
    for width in WIDTHS {
        assert_eq!(train(&rows, width, &[], 1), train(&rows, width, &[], 2), "width {width}");
    }
}

/// Asserts that `cv_rmse` is too high for this `noise`, and that the run warns about it.
fn assert_warns(rows: &Rows, noise: f64, width: usize, settings: &[(&str, Value)]) {
    let Trained { cv_rmse, warnings, .. } = train(rows, width, settings, 1);
    let warns = warnings.iter().any(|text| text.starts_with("the cross-validation did not converge"));
    assert!(warns && cv_rmse > 1.04 * noise, "width {width}: {cv_rmse}, {warnings:?}");
}

#[test]
fn unconverged_folds_cause_a_warning_without_gram_matrices() {
    WIDTHS[1..].iter().for_each(|width| assert_warns(&short_polynomial(), 0.1 * NOISE, *width, &[]));
}

#[test]
fn unconverged_folds_cause_a_warning_before_another_solver() {
    assert_warns(&short_polynomial(), 0.1 * NOISE, WIDTHS[1], &[("solver", "workingset".into())]);
}

#[test]
fn exact_fits_and_overfitting_cause_no_warning() {
    let noisy = pairs(&[], false);
    let exact = noisy.iter().map(|(values, _)| (values.clone(), f64::from(values[0]))).collect();
    for rows in [&exact, &noisy, &noisy[..30].to_vec(), &noisy[..3].to_vec()] {
        for width in WIDTHS {
            let trained = train(rows, width, &[], 1);
            assert!(trained.warnings.is_empty(), "{} rows, width {width}: {trained:?}", rows.len());
        }
    }
}
