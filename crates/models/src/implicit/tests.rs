//! Tests of implicit ALS against the dense objective and a full sort of the scores.

use super::*;
use crate::testing::dot;
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::data::{Ratings, ReadOptions};
use dunlin::rng::stream;

/// One clock for the users, and three conjugate-gradient steps.
const CLOCKS_PER_EPOCH: usize = 4;

/// Generates clicks: user u clicks item i with high probability if u ≡ i (mod 4), and rarely otherwise. About
/// a fifth of the clicks are held out for testing.
fn clicks(users: usize, items: usize, blocks: usize) -> (Data, Data) {
    let mut rng = stream(4, "clicks", &[]);
    let (mut train, mut test) = (Ratings::default(), Ratings::default());
    for user in 0..users {
        for item in 0..items {
            let probability = if user % 4 == item % 4 { 0.7 } else { 0.03 };
            if item != user % items && rng.unit() > probability {
                continue;
            }
            let split = if item != user % items && rng.below(5) == 0 { &mut test } else { &mut train };
            split.users.push(user as u32);
            split.items.push(item as u32);
            split.ratings.push(1.0 + rng.below(3) as f32);
        }
    }
    let names = |count: usize| (0..count).map(|name| name.to_string()).collect();
    let names = Names { rows: names(users), columns: names(items), ..Names::default() };
    let options = ReadOptions { blocks, ..ReadOptions::default() };
    let train = Data::from_ratings(train, names, &options, None).unwrap();
    let test = Data::from_ratings(test, Names::default(), &options, Some(&train)).unwrap();
    (train, test)
}

fn config() -> Config {
    Config { rank: 5, alpha: 2.0, regularisation: 0.7, k: 6 }
}

fn table(params: &Params, table: usize) -> Vec<Vec<f64>> {
    let table = params.table::<f32>(table);
    table.range().map(|row| table.row(row).iter().map(|value| f64::from(*value)).collect()).collect()
}

/// Returns the counts as a dense (users, items) matrix.
fn counts(data: &Data) -> Vec<Vec<f64>> {
    let mut matrix = vec![vec![0.0; data.shape.columns]; data.shape.rows];
    for ratings in data.blocks.iter().filter_map(ratings) {
        for index in 0..ratings.users.len() {
            matrix[ratings.users[index] as usize][ratings.items[index] as usize] +=
                f64::from(ratings.ratings[index]);
        }
    }
    matrix
}

/// Computes the objective directly from its definition.
fn objective(counts: &[Vec<f64>], users: &[Vec<f64>], items: &[Vec<f64>], config: &Config) -> f64 {
    let mut total = 0.0;
    for (user, counts) in users.iter().zip(counts) {
        for (item, count) in items.iter().zip(counts) {
            let expected = if *count > 0.0 { 1.0 } else { 0.0 };
            total += (1.0 + config.alpha * count) * (expected - dot(user, item)).powi(2);
        }
    }
    let squares: f64 = users.iter().chain(items).map(|row| dot(row, row)).sum();
    total + config.regularisation * squares
}

#[test]
fn converges_to_stationary_point_and_reports_exact_objective() {
    let (train, _) = clicks(40, 30, 1);
    let counts = counts(&train);
    let mut model = Serial::<Implicit>::new(&config(), train, 1, CLOCKS_PER_EPOCH, 1).unwrap();
    let mut last_objective = f64::INFINITY;
    for _ in 0..150 {
        model.epoch().unwrap();
        let actual = model.metrics(None)[0].1 * 40.0;
        assert!(actual <= last_objective * 1.0001, "{actual} after {last_objective}");
        last_objective = actual;
    }
    let (users, items) = (table(&model.params, USERS), table(&model.params, ITEMS));
    let expected = objective(&counts, &users, &items, &config());
    assert!((last_objective / expected - 1.0).abs() < 1e-4, "{last_objective} {expected}");
    for (row, factor) in [(0, 0), (7, 3), (29, 4)] {
        let gradient = |table_index: usize| {
            let shifted_objective = |change: f64| {
                let mut factors = [users.clone(), items.clone()];
                factors[table_index][row][factor] += change;
                objective(&counts, &factors[0], &factors[1], &config())
            };
            (shifted_objective(1e-4) - shifted_objective(-1e-4)) / 2e-4
        };
        assert!(gradient(0).abs() < 0.05 && gradient(1).abs() < 0.05, "{} {}", gradient(0), gradient(1));
    }
}

/// As many steps as there are factors solve each system exactly, as MLlib's Cholesky factorization does.
#[test]
fn large_confidences_get_enough_steps_to_match_exact_solutions() {
    let (train, _) = clicks(60, 50, 1);
    let clocks = |options: Options| {
        let (model, _) = options.build(&crate::testing::context(&train.shape)).unwrap();
        model.survey(1, 1, &mut |_, _| Ok(())).unwrap()
    };
    let large = Config { rank: 16, alpha: 1000.0, regularisation: 0.1, k: 6 };
    let objective = |clocks: usize| {
        let mut model = Serial::<Implicit>::new(&large, train.clone(), 1, clocks, 1).unwrap();
        crate::testing::train(&mut model, 10);
        model.metrics(None)[0].1
    };
    let exact = objective(1 + 4 * large.rank);
    let automatic = objective(clocks(Options { config: large.clone(), ..Options::default() }));
    assert!(automatic < 1.03 * exact, "{automatic}, but {exact} with exact solutions");
    assert!(objective(CLOCKS_PER_EPOCH) > 1.1 * exact, "three steps should be too few for this test");

    assert_eq!(clocks(Options { config: config(), ..Options::default() }), CLOCKS_PER_EPOCH);
    let stored = serde_json::from_value(serde_json::to_value(&large).unwrap()).unwrap();
    assert_eq!(clocks(stored), CLOCKS_PER_EPOCH);
}

#[test]
fn three_lanes_match_one_lane() {
    let (train, test) = clicks(60, 30, 3);
    let (one_block, _) = clicks(60, 30, 1);
    let mut one_lane = Serial::<Implicit>::new(&config(), one_block, 1, CLOCKS_PER_EPOCH, 1).unwrap();
    let mut three_lanes = Serial::<Implicit>::new(&config(), train, 3, CLOCKS_PER_EPOCH, 1).unwrap();
    for _ in 0..4 {
        one_lane.epoch().unwrap();
        three_lanes.epoch().unwrap();
    }
    for table_index in [USERS, ITEMS] {
        let (one_lane, three_lanes) =
            (table(&one_lane.params, table_index), table(&three_lanes.params, table_index));
        one_lane.iter().flatten().zip(three_lanes.iter().flatten()).for_each(|(expected, actual)| {
            assert!((expected - actual).abs() < 1e-3, "{table_index}: {expected} {actual}");
        });
    }
    assert!(three_lanes.metrics(Some(&test)).len() == 5);
}

/// Compares the ranking metrics with a full sort of every user's scores.
#[test]
fn ranking_metrics_exclude_training_items() {
    let (train, test) = clicks(40, 30, 1);
    let (seen, held_out) = (counts(&train), counts(&test));
    let mut model = Serial::<Implicit>::new(&config(), train, 1, CLOCKS_PER_EPOCH, 1).unwrap();
    (0..5).for_each(|_| model.epoch().unwrap());
    let (users, items) = (table(&model.params, USERS), table(&model.params, ITEMS));
    let (mut sums, mut user_count) = ([0.0; 4], 0.0);
    for user in (0..40).filter(|user| held_out[*user].iter().any(|count| *count > 0.0)) {
        let mut order: Vec<usize> = (0..30).filter(|item| seen[user][*item] == 0.0).collect();
        order.sort_by(|a, b| dot(&users[user], &items[*b]).total_cmp(&dot(&users[user], &items[*a])));
        let hits: Vec<f64> =
            order.iter().take(6).map(|item| f64::from(u8::from(held_out[user][*item] > 0.0))).collect();
        let relevant_items = held_out[user].iter().filter(|count| **count > 0.0).count();
        let max_hits = relevant_items.min(6);
        let hits_up_to = |position: usize| hits[..=position].iter().sum::<f64>();
        sums[0] += hits_up_to(5) / 6.0;
        sums[1] += hits_up_to(5) / relevant_items as f64;
        let gain = |position: usize| 1.0 / (position as f64 + 2.0).log2();
        sums[2] += (0..6).map(|position| hits[position] * gain(position)).sum::<f64>()
            / (0..max_hits).map(gain).sum::<f64>();
        sums[3] +=
            (0..6).map(|position| hits[position] * hits_up_to(position) / (position + 1) as f64).sum::<f64>()
                / max_hits as f64;
        user_count += 1.0;
    }
    let actual = &model.metrics(Some(&test))[1..];
    actual.iter().zip(sums).for_each(|((name, actual), sum)| {
        assert!((actual - sum / user_count).abs() < 1e-9, "{name}: {actual} {}", sum / user_count);
    });
    assert!(actual[3].1 > 0.5, "the model should learn the preferences: {actual:?}");
}

#[test]
fn duplicate_pairs_are_summed_and_negative_counts_cancel() {
    let names = |count: usize| (0..count).map(|name| name.to_string()).collect();
    let names = Names { rows: names(2), columns: names(3), ..Names::default() };
    let data = |ratings| {
        let options = ReadOptions { blocks: 1, ..ReadOptions::default() };
        Data::from_ratings(ratings, names.clone(), &options, None).unwrap()
    };
    let with_duplicates =
        Ratings { users: vec![0, 1, 0, 0], items: vec![2, 1, 2, 0], ratings: vec![1.0, 1.0, 2.0, 0.0] };
    let deduplicated = Ratings { users: vec![0, 1], items: vec![2, 1], ratings: vec![3.0, 1.0] };
    let train_factors = |ratings| {
        let mut model = Serial::<Implicit>::new(&config(), data(ratings), 1, CLOCKS_PER_EPOCH, 1).unwrap();
        (0..3).for_each(|_| model.epoch().unwrap());
        [table(&model.params, USERS), table(&model.params, ITEMS)]
    };
    assert_eq!(train_factors(with_duplicates), train_factors(deduplicated.clone()));
    let with_negative_count =
        Ratings { users: vec![0, 1, 0, 0], items: vec![2, 1, 0, 0], ratings: vec![3.0, 1.0, 1.0, -2.0] };
    assert_eq!(train_factors(with_negative_count), train_factors(deduplicated));
}

#[test]
fn settings_are_checked() {
    let (data, _) = clicks(8, 8, 1);
    for invalid in [
        Config { rank: 0, ..config() },
        Config { k: 0, ..config() },
        Config { alpha: 0.0, ..config() },
        Config { regularisation: f64::NAN, ..config() },
    ] {
        let result = Serial::<Implicit>::new(&invalid, data.clone(), 1, CLOCKS_PER_EPOCH, 1);
        std::assert_matches!(result.err(), Some(Error::Usage(_)), "{invalid:?}");
    }
    let mut model = Serial::<Implicit>::new(&config(), data, 1, 1, 1).unwrap();
    assert!(model.epoch().unwrap_err().to_string().contains("omit --clocks-per-epoch"));
}
