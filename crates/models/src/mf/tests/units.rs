//! Ratings on any scale.

use super::*;

/// Returns the rescaled metrics after ten epochs on ratings multiplied by `unit`.
fn metrics_at_scale(unit: f32, solver: Solver) -> [f64; 2] {
    let mut train = synthetic(90, 40, 12, 12, 3);
    for block in &mut train.blocks {
        let Contents::Ratings(ratings) = &mut block.contents else { unreachable!("ratings") };
        ratings.ratings.iter_mut().for_each(|rating| *rating *= unit);
    }
    train.shape.mean_target *= f64::from(unit);
    train.shape.mean_square *= f64::from(unit).powi(2);
    train.shape.min_target *= unit;
    train.shape.max_target *= unit;
    // Ratings from 1 to 5 are normally unscaled. Scale them by their standard deviation, like the others.
    let deviation = (train.shape.mean_square - train.shape.mean_target.powi(2)).sqrt();
    let config =
        Config { solver, rank: 8, unit: if unit == 1.0 { deviation } else { 0.0 }, ..Config::default() };
    let mut model = Serial::<Mf>::new(&config, train, 1, 1, 1).unwrap();
    (0..10).for_each(|_| model.epoch().unwrap());
    let unit = f64::from(unit);
    [metric(&model, None, "train_rmse") / unit, metric(&model, None, "train_objective") / unit.powi(2)]
}

#[test]
fn training_is_invariant_to_rating_scale() {
    for solver in [Solver::Sgd, Solver::Als] {
        let [error, objective] = metrics_at_scale(1.0, solver);
        for unit in [1e-7, 0.1, 20.0, 1e6] {
            let [scaled_error, value] = metrics_at_scale(unit, solver);
            assert!(
                (scaled_error / error - 1.0).abs() < 0.05,
                "{unit}, {solver:?}: {scaled_error} instead of {error}"
            );
            assert!((value / objective - 1.0).abs() < 0.05, "{unit}, {solver:?}: {value}, {objective}");
        }
    }
}

#[test]
fn star_ratings_stay_unscaled_and_outliers_do_not_diverge() {
    let mut shape = synthetic(5, 5, 1, 1, 1).shape;
    for (low, mean, high, deviation, expected) in [
        (1.0, 3.5, 5.0, 1.1, 1.0),
        (1.0, 4.7, 5.0, 0.4, 1.0),
        (0.5, 3.0, 5.0, 1.1, 1.0),
        (0.0, 50.0, 100.0, 20.0, 20.0),
        (0.0, 2.0, 3200.0, 8.0, 100.0),
        (3.0, 3.0, 3.0, 0.0, 1.0),
    ] {
        (shape.min_target, shape.mean_target, shape.max_target) = (low, mean, high);
        shape.mean_square = f64::powi(deviation, 2) + f64::powi(mean, 2);
        assert_eq!(unit(&shape), expected, "{low} to {high}");
    }
    // Play counts: all are 1, except for one of 10,000.
    let mut rows: Vec<_> = (0..400).map(|at| (at / 10, at % 10, 1.0f32)).collect();
    rows[200].2 = 10_000.0;
    let mut train = data(&rows, [40, 10], 1, None);
    (train.shape.min_target, train.shape.max_target) = (1.0, 10_000.0);
    let mut model = Serial::<Mf>::new(&Config::default(), train, 1, 1, 1).unwrap();
    (0..5).for_each(|_| model.epoch().unwrap());
    assert!(metric(&model, None, "train_rmse") < 500.0); // the RMSE of predicting the mean
}
