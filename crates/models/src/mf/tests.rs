//! Tests of SGD and ALS against reference loops, and on ratings of any scale.

use super::*;
use crate::testing::context;
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::data::{Names, UNKNOWN};
use dunlin::placement::share;
use dunlin::rng::stream;
use std::path::Path;

/// Generates ratings from 1 to 5 from rank-2 factors plus noise. Every user and item occurs.
fn synthetic(users: usize, items: usize, ratings_per_user: usize, blocks: usize, seed: u64) -> Data {
    let mut rng = stream(seed, "test-ratings", &[]);
    let mut factors =
        |rows: usize| -> Vec<[f64; 2]> { (0..rows).map(|_| [rng.normal(), rng.normal()]).collect() };
    let (p, q) = (factors(users), factors(items));
    let mut rows = Vec::new();
    for (user, factors) in p.iter().enumerate() {
        for at in 0..ratings_per_user {
            let item = if at == 0 { user % items } else { rng.below(items) };
            let value = 3.0 + factors[0] * q[item][0] + factors[1] * q[item][1] + 0.3 * rng.normal();
            rows.push((user as u32, item as u32, value.clamp(1.0, 5.0) as f32));
        }
    }
    data(&rows, [users, items], blocks, None)
}

/// Splits rows, sorted by user, into `blocks` at user boundaries. Uses the shape `like` if given.
fn data(rows: &[(u32, u32, f32)], counts: [usize; 2], blocks: usize, like: Option<&Shape>) -> Data {
    let mean = |power| rows.iter().map(|row| f64::from(row.2).powi(power)).sum::<f64>() / rows.len() as f64;
    let shape = like.cloned().unwrap_or(Shape {
        kind: Kind::Ratings,
        rows: counts[0],
        columns: counts[1],
        entries: rows.len(),
        samples: rows.len(),
        classes: Vec::new(),
        mean_target: mean(1),
        min_target: 1.0,
        max_target: 5.0,
        mean_square: mean(2),
        total_weight: 0.0,
    });
    let block = |at: usize| {
        let users = share(counts[0], blocks, at);
        let last = at + 1 == blocks;
        let is_in_block =
            |row: &&(u32, u32, f32)| users.contains(&(row.0 as usize)) || (last && row.0 == UNKNOWN);
        let part: Vec<_> = rows.iter().filter(is_in_block).collect();
        let contents = Contents::Ratings(Ratings {
            users: part.iter().map(|row| row.0).collect(),
            items: part.iter().map(|row| row.1).collect(),
            ratings: part.iter().map(|row| row.2).collect(),
        });
        Block { id: at as u32, first_row: users.start, end_row: users.end, contents }
    };
    Data { shape, names: Names::default(), blocks: (0..blocks).map(block).collect() }
}

fn metric(model: &Serial<Mf>, test: Option<&Data>, name: &str) -> f64 {
    model.metrics(test).into_iter().find(|metric| metric.0 == name).unwrap().1
}

/// Runs one epoch of the scalar reference update, with 16 pairwise-reduced accumulators and fused
/// multiply-adds.
fn scalar_epoch(
    rows: &mut [Vec<Vec<f32>>; 2],
    blocks: &[Block],
    config: &Config,
    mean: f32,
    epoch: usize,
    multipliers: impl Fn(u32, u32) -> [f32; 2],
) {
    let rate = config.rate_at(epoch);
    let (keep, rate) = ((1.0 - rate * config.regularisation) as f32, rate as f32);
    for data in blocks.iter().filter_map(ratings) {
        for at in 0..data.ratings.len() {
            let [users, items] = rows;
            let p = &mut users[data.users[at] as usize];
            let q = &mut items[data.items[at] as usize];
            let mut sums = vec![0.0f32; 16];
            for c in 0..config.rank {
                sums[c % 16] = p[c].mul_add(q[c], sums[c % 16]);
            }
            while sums.len() > 1 {
                let half = sums.len() / 2;
                sums = (0..half).map(|c| sums[c] + sums[c + half]).collect();
            }
            let bias = if config.bias { mean + p[config.rank] + q[config.rank] } else { mean };
            let error = (data.ratings[at] - bias) - sums[0];
            let [(step, keep), (item_step, item_keep)] = multipliers(data.users[at], data.items[at])
                .map(|multiplier| (multiplier * rate * error, multiplier.mul_add(keep - 1.0, 1.0)));
            for c in 0..config.rank {
                (p[c], q[c]) = (step.mul_add(q[c], keep * p[c]), item_step.mul_add(p[c], item_keep * q[c]));
            }
            if config.bias {
                p[config.rank] = keep.mul_add(p[config.rank], step);
                q[config.rank] = item_keep.mul_add(q[config.rank], item_step);
            }
        }
    }
}

#[test]
fn one_lane_matches_scalar_reference_for_every_rank_and_isa() {
    let ranks = (1..=34).chain([40, 63, 64, 65, 127, 128, 129, 130]);
    // The number of ratings that an item is said to have, and its multipliers in the first two epochs.
    let damping = [(1000, [1.0, 1.0]), (4000, [1.0, 0.5]), (16_000, [0.25, 0.125]), (1 << 30, [0.04, 0.02])];
    let counts: Vec<u64> = (0..17).map(|item| damping[item % 4].0).collect();
    let cases = ranks.flat_map(|rank| [(rank, true), (rank, false)]);
    for ((rank, bias), is_damped) in cases.flat_map(|case| [(case, false), (case, true)]) {
        let config = Config { rank, bias, ..Config::default() };
        let train = synthetic(31, 17, 6, 2, 5);
        let mean = train.shape.mean_target as f32;
        let mut expected: Option<[Vec<Vec<f32>>; 2]> = None;
        for isa in Isa::available() {
            let mut model = Serial::<Mf>::new(&config, train.clone(), 1, 1, 7).unwrap();
            model.algorithm = model.algorithm.clone().with_isa(isa);
            if is_damped {
                model.algorithm.multipliers =
                    Multipliers::new(&counts, config.rate, true, f64::INFINITY).unwrap().into();
                model.algorithm.frequent_users = FrequentUsers(vec![(29, 0.125)]).into();
            }
            let rows = |model: &Serial<Mf>| {
                [(USERS, 31), (ITEMS, 17)].map(|(table, rows)| -> Vec<Vec<f32>> {
                    (0..rows).map(|row| model.params.table(table).row(row).to_vec()).collect()
                })
            };
            let start = rows(&model);
            let expected = expected.get_or_insert_with(|| {
                let mut rows = start;
                for epoch in [0, 1] {
                    let order = dunlin::placement::block_order(7, 0, epoch, model.blocks().len());
                    let blocks: Vec<Block> = order.iter().map(|at| model.blocks()[*at].clone()).collect();
                    let multipliers = |user: u32, item: u32| match is_damped {
                        true => [
                            if user == 29 { [0.5, 0.25][epoch] } else { 1.0 },
                            damping[item as usize % 4].1[epoch],
                        ],
                        false => [1.0; 2],
                    };
                    scalar_epoch(&mut rows, &blocks, &config, mean, epoch, multipliers);
                }
                rows
            });
            model.epoch().unwrap();
            model.epoch().unwrap();
            let same = rows(&model).iter().flatten().flatten().map(|v| v.to_bits()).eq(expected
                .iter()
                .flatten()
                .flatten()
                .map(|v| v.to_bits()));
            assert!(same, "rank {rank}, bias {bias}, {isa:?}");
            assert!(expected.iter().flatten().flatten().all(|v| v.is_finite()));
        }
    }
}

#[test]
fn predictions_agree_on_all_levels() {
    for rank in [1, 7, 10, 32, 50] {
        let config = Config { rank, ..Config::default() };
        let mut model = Serial::<Mf>::new(&config, synthetic(31, 17, 6, 1, 5), 1, 1, 7).unwrap();
        model.epoch().unwrap();
        let predictions = Isa::available().into_iter().map(|isa| {
            let algorithm = model.algorithm.clone().with_isa(isa);
            let mut bits = Vec::new();
            let block = &model.blocks()[0];
            algorithm.predict(block, &model.params, &mut |_, values| bits.push(values[0].to_bits())).unwrap();
            bits
        });
        let levels: Vec<Vec<u32>> = predictions.collect();
        assert!(levels.iter().all(|isa| *isa == levels[0] && isa.len() == 31 * 6));
    }
}

#[test]
fn training_metrics_match_double_precision_on_all_levels() {
    for (rank, bias) in [(1, true), (8, false), (16, true), (27, true), (32, true), (32, false), (64, true)] {
        let config = Config { rank, bias, unit: 2.0, ..Config::default() };
        let mut model = Serial::<Mf>::new(&config, synthetic(31, 17, 7, 2, 5), 1, 1, 7).unwrap();
        model.epoch().unwrap();
        let row = |table: usize, id: u32| -> Vec<f64> {
            let row = model.params.table::<f32>(table).row(id as usize);
            row.iter().map(|value| f64::from(*value)).chain([0.0]).take(rank + 1).collect()
        };
        let (mut objective, mut clipped) = (0.0, 0.0);
        for ratings in model.blocks().iter().filter_map(ratings) {
            for ((user, item), rating) in ratings.users.iter().zip(&ratings.items).zip(&ratings.ratings) {
                let (p, q, rating) = (row(USERS, *user), row(ITEMS, *item), f64::from(*rating));
                let dot = |a: &[f64], b: &[f64]| (0..rank).map(|c| a[c] * b[c]).sum::<f64>();
                let predicted = f64::from(model.algorithm.mean) + p[rank] + q[rank] + dot(&p, &q);
                let penalty = 2.0 * (dot(&p, &p) + dot(&q, &q)) + p[rank].powi(2) + q[rank].powi(2);
                objective += 0.5 * ((rating - predicted).powi(2) + config.regularisation * penalty) / 217.0;
                clipped += (rating - predicted.clamp(1.0, 5.0)).powi(2) / 217.0;
            }
        }
        let metrics = model.metrics(None);
        for (name, expected) in [("train_objective", objective), ("train_rmse", clipped.sqrt())] {
            let found = metric(&model, None, name);
            assert!((found / expected - 1.0).abs() < 1e-6, "rank {rank}: {name} is {found}, not {expected}");
        }
        for isa in Isa::available() {
            model.algorithm = model.algorithm.clone().with_isa(isa);
            assert_eq!(model.metrics(None), metrics, "rank {rank}, {isa:?}");
        }
    }
}

#[test]
fn sgd_sends_no_rows_during_initialization() {
    let source = dunlin::train::Source::new(synthetic(90, 40, 12, 12, 3), None);
    let mut run = dunlin::run::Run { workers: 3, lanes: 3, ..crate::run("mf", "ratings").unwrap() };
    run.stop.epochs = 1;
    let outcome = crate::train(&dunlin::comm::Cluster::Threads(3), &run, &source).unwrap();
    // Each of 3 workers forwards 40 rows of 160 bytes once to train and once to evaluate.
    assert_eq!(outcome.report.update_bytes[0], 2 * 3 * 40 * 160);
}

/// Checks one step against central differences (in f64) of ½ (r − r̂)² + ½ λ (squared parameters).
#[test]
fn sgd_step_matches_the_numerical_gradient() {
    let config =
        Config { rank: 5, rate: 1e-3, schedule: Schedule::Constant, scale: 2.0, ..Config::default() };
    let rows = [(0, 0, 1.5f32), (0, 1, 4.0)];
    let mut single_rating = data(&rows, [1, 2], 1, None);
    if let Contents::Ratings(ratings) = &mut single_rating.blocks[0].contents {
        ratings.users.truncate(1);
        ratings.items.truncate(1);
        ratings.ratings.truncate(1);
    }
    let mean = single_rating.shape.mean_target;
    let mut model = Serial::<Mf>::new(&config, single_rating, 1, 1, 3).unwrap();
    let row = |model: &Serial<Mf>, table| -> Vec<f64> {
        model.params.table::<f32>(table).row(0).iter().map(|v| f64::from(*v)).collect()
    };
    let before = [row(&model, USERS), row(&model, ITEMS)].concat();
    model.epoch().unwrap();
    let after = [row(&model, USERS), row(&model, ITEMS)].concat();
    let objective = |parameters: &[f64]| {
        let (p, q) = parameters.split_at(6);
        let product: f64 = p.iter().zip(q).take(5).map(|(p, q)| p * q).sum();
        let squares: f64 = parameters.iter().map(|v| v * v).sum();
        0.5 * (1.5 - (mean + p[5] + q[5] + product)).powi(2) + 0.5 * config.regularisation * squares
    };
    for c in 0..12 {
        let shifted = |delta: f64| {
            let mut parameters = before.clone();
            parameters[c] += delta;
            objective(&parameters)
        };
        let gradient = (shifted(1e-5) - shifted(-1e-5)) / 2e-5;
        let actual = (before[c] - after[c]) / config.rate;
        assert!((gradient - actual).abs() < 2e-3 * (1.0 + gradient.abs()), "{c}: {gradient} {actual}");
    }
}

#[test]
fn converges_on_one_two_and_four_lanes() {
    for lanes in [1, 2, 4] {
        let config = Config { rank: 8, ..Config::default() };
        let train = synthetic(200, 60, 20, 16, 11);
        let (planner, _) = Mf::new(&config, &context(&train.shape)).unwrap();
        let lane = |lane| &train.blocks[share(16, lanes, lane)];
        let max_updates = (0..lanes).map(|at| planner.max_item_updates(lane(at))).max().unwrap();
        let clocks = planner.suggested_clocks(lanes, max_updates);
        assert!(lanes > 1 || clocks == 1);
        let mut model = Serial::<Mf>::new(&config, train.clone(), lanes, clocks, 1).unwrap();
        let start = metric(&model, None, "train_objective");
        (0..20).for_each(|_| model.epoch().unwrap());
        let end = metric(&model, None, "train_objective");
        assert!(end.is_finite() && end < 0.6 * start, "{lanes} lanes: {start} to {end}");
        assert!(metric(&model, None, "train_rmse") < 0.9);
    }
}

#[test]
fn suggested_clocks_satisfy_contraction_bound() {
    let shape = synthetic(5, 5, 1, 1, 1).shape;
    let config = Config { rate: 0.03, schedule: Schedule::Constant, ..Config::default() };
    let (model, _) = Mf::new(&config, &context(&shape)).unwrap();
    for (lanes, max_updates) in [(2, 484), (6, 80), (16, 80)] {
        let clocks = model.suggested_clocks(lanes, max_updates);
        let gain = |clocks: usize| {
            let updates = max_updates as f64 / clocks as f64;
            lanes as f64 * (1.0 - (1.0f64 - 0.03).powf(updates))
        };
        assert!(gain(clocks) <= 1.5 && gain(clocks - 1) > 1.5, "{lanes} {max_updates} {clocks}");
    }
    assert_eq!(model.suggested_clocks(1, 1000), 1);
    assert_eq!(model.suggested_clocks(8, 0), 1);
    assert_eq!(model.suggested_clocks(64, 7), 7);
}

#[test]
fn large_model_reorders_ratings_without_changing_them() {
    let train = synthetic(9000, 60_000, 4, 2, 3);
    let before: Vec<_> = train.blocks.iter().filter_map(ratings).cloned().collect();
    let mut model = Serial::<Mf>::new(&Config::default(), train, 1, 1, 1).unwrap();
    assert!(!model.algorithm.fits_in_cache());
    for (after, before) in model.blocks().iter().filter_map(ratings).zip(&before) {
        let sorted = |ratings: &Ratings| {
            let mut rows: Vec<_> = (0..ratings.ratings.len())
                .map(|at| (ratings.users[at], ratings.items[at], ratings.ratings[at].to_bits()))
                .collect();
            rows.sort_unstable();
            rows
        };
        assert_eq!(sorted(after), sorted(before));
        let descents = after.items.windows(2).filter(|pair| pair[1] < pair[0]).count();
        assert!(descents < 10, "{descents}");
    }
    let start = metric(&model, None, "train_objective");
    (0..3).for_each(|_| model.epoch().unwrap());
    assert!(metric(&model, None, "train_objective") < start);
}

#[test]
fn unseen_ids_fall_back_to_mean_and_known_bias() {
    let train = synthetic(20, 10, 5, 1, 2);
    let shape = train.shape.clone();
    let mut model = Serial::<Mf>::new(&Config::default(), train, 1, 1, 1).unwrap();
    model.epoch().unwrap();
    let rows = [(3, UNKNOWN, 3.0), (UNKNOWN, 4, 3.0), (UNKNOWN, UNKNOWN, 5.0)];
    let test = data(&rows, [20, 10], 1, Some(&shape));
    let mut predictions = Vec::new();
    let (algorithm, params) = (&model.algorithm, &model.params);
    algorithm.predict(&test.blocks[0], params, &mut |_, values| predictions.push(values[0])).unwrap();
    let mean = shape.mean_target as f32;
    let bias = |table: usize, row: usize| params.table::<f32>(table).row(row)[32];
    assert_eq!(predictions, [mean + bias(USERS, 3), mean + bias(ITEMS, 4), mean]);
    assert!(metric(&model, Some(&test), "test_rmse").is_finite());
    // An empty test set has no RMSE, rather than an RMSE of 0.
    let empty = Data { blocks: Vec::new(), ..test };
    assert!(model.metrics(Some(&empty)).iter().all(|(name, _)| *name != "test_rmse"));
}

#[test]
fn divergence_error_reports_the_rate() {
    let config = Config { rate: 1.9, schedule: Schedule::Constant, ..Config::default() };
    let mut model = Serial::<Mf>::new(&config, synthetic(50, 20, 10, 1, 2), 1, 1, 1).unwrap();
    let error = (0..20).find_map(|_| model.epoch().err()).unwrap();
    std::assert_matches!(&error, Error::Diverged(text) if text.contains("rate = 1.9"));
}

#[test]
fn settings_are_checked() {
    let shape = synthetic(5, 5, 1, 1, 1).shape;
    let invalid = [
        Config { rank: 0, ..Config::default() },
        Config { rank: 5000, ..Config::default() },
        Config { rate: f64::NAN, ..Config::default() },
        Config { rate: 0.0, ..Config::default() },
        Config { regularisation: -1.0, ..Config::default() },
        Config { rate: 2.0, regularisation: 0.5, ..Config::default() },
        Config { scale: f64::INFINITY, ..Config::default() },
        Config { decay: -0.1, ..Config::default() },
        Config { offset: 0.0, ..Config::default() },
        Config { exponent: 3.0, ..Config::default() },
    ];
    for config in invalid {
        std::assert_matches!(Mf::new(&config, &context(&shape)), Err(Error::Usage(_)), "{config:?}");
    }
    let power: Config = serde_json::from_str(r#"{"schedule":"power","rate":0.1,"offset":4}"#).unwrap();
    assert!((power.rate_at(5) - 0.1 / 3.0).abs() < 1e-12);
    assert!(serde_json::from_str::<Config>(r#"{"ranks":3}"#).is_err());
}

#[test]
fn corrupt_blocks_are_rejected() {
    let mut train = synthetic(5, 5, 1, 1, 1);
    if let Contents::Ratings(ratings) = &mut train.blocks[0].contents {
        ratings.items[2] = UNKNOWN;
    }
    let error = Serial::<Mf>::new(&Config::default(), train, 1, 1, 1).err().unwrap();
    std::assert_matches!(error, Error::Data(_));
}

/// Reads a MovieLens-100k file with zero-based IDs, or returns `None` if it is missing.
fn movielens(name: &str) -> Option<Vec<(u32, u32, f32)>> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../shared/data/movielens-100k");
    let path = directory.join(name);
    let output = std::process::Command::new("gzip").arg("-dc").arg(&path).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let mut rows: Vec<(u32, u32, f32)> = text
        .lines()
        .filter_map(|line| {
            let mut fields = line.split('\t');
            let mut id = || fields.next()?.parse::<u32>().ok()?.checked_sub(1);
            let (user, item) = (id()?, id()?);
            Some((user, item, fields.next()?.parse().ok()?))
        })
        .collect();
    rows.sort_by_key(|row| row.0);
    (!rows.is_empty()).then_some(rows)
}

#[test]
fn movielens_reaches_the_published_error() {
    let (Some(train), Some(test)) = (movielens("u1.base.gz"), movielens("u1.test.gz")) else {
        eprintln!("SKIPPED movielens_reaches_the_published_error: ../shared/data/movielens-100k is missing");
        return;
    };
    assert_eq!((train.len(), test.len()), (80_000, 20_000));
    let test: Vec<_> = test
        .into_iter()
        .map(|(user, item, rating)| {
            let seen = train.iter().any(|row| row.1 == item);
            (user, if seen { item } else { UNKNOWN }, rating)
        })
        .collect();
    let train = data(&train, [943, 1682], 128, None);
    let test = data(&test, [943, 1682], 1, Some(&train.shape));
    for (lanes, epochs) in [(1, 10), (2, 12), (4, 14)] {
        let (planner, _) = Mf::new(&Config::default(), &context(&train.shape)).unwrap();
        let lane = |lane| &train.blocks[share(128, lanes, lane)];
        let max_updates = (0..lanes).map(|at| planner.max_item_updates(lane(at))).max().unwrap();
        let clocks = planner.suggested_clocks(lanes, max_updates);
        let mut model = Serial::<Mf>::new(&Config::default(), train.clone(), lanes, clocks, 1).unwrap();
        let reached = (1..=epochs).find(|_| {
            model.epoch().unwrap();
            metric(&model, Some(&test), "test_rmse") <= 0.93
        });
        assert!(reached.is_some(), "{lanes} lanes: {:?}", model.metrics(Some(&test)));
    }
}

/// Trains with `solver=als`.
fn train_als(workers: usize, lanes: usize, epochs: usize) -> dunlin::run::event::Outcome {
    let options = Options { config: als_config(), ..Options::default() };
    train_by_rotation(synthetic(90, 40, 12, 12, 3), &options, [workers, lanes], epochs)
}

fn als_config() -> Config {
    Config { solver: Solver::Als, rank: 4, ..Config::default() }
}

fn train_by_rotation(
    train: Data,
    options: &Options,
    [workers, lanes]: [usize; 2],
    epochs: usize,
) -> dunlin::run::event::Outcome {
    let source = dunlin::train::Source::new(train, None);
    let strategy = dunlin::strategy::StrategySpec::Rotation;
    let run = crate::run("mf", "ratings").expect("known");
    let mut run = dunlin::run::Run { workers, lanes, strategy, ..run };
    run.settings = serde_json::to_value(options).unwrap();
    run.stop.epochs = epochs;
    crate::train(&dunlin::comm::Cluster::Threads(workers), &run, &source).expect("trained")
}

#[test]
fn als_without_a_mean_converges_quickly_on_sparse_ratings() {
    let config = Config { bias: false, regularisation: 0.3, ..als_config() };
    let options = Options { config, center: false, ..Options::default() };
    let objective = |cluster, epochs| {
        train_by_rotation(synthetic(900, 400, 3, 12, 3), &options, cluster, epochs).metrics["train_objective"]
    };
    let (early, converged) = (objective([1, 1], 6), objective([1, 1], 100));
    assert!(early < 1.05 * converged, "{early} against {converged}");
    let distributed = objective([3, 3], 6);
    assert!((distributed / early - 1.0).abs() < 1e-4, "{distributed} and {early}");
}

#[test]
fn als_decreases_objective_every_epoch_and_matches_sgd() {
    let mut before = f64::INFINITY;
    for epochs in 1..8 {
        let now = train_als(1, 1, epochs).metrics["train_objective"];
        assert!(now < before, "epoch {epochs}: {now} after {before}");
        before = now;
    }
    let als_objective = train_als(1, 1, 60).metrics["train_objective"];
    let config = Config { rank: 4, rate: 0.05, decay: 0.05, ..Config::default() };
    let mut serial = Serial::<Mf>::new(&config, synthetic(90, 40, 12, 12, 3), 1, 1, 1).unwrap();
    (0..400).for_each(|_| serial.epoch().unwrap());
    let sgd_objective = serial.metrics(None).iter().find(|(name, _)| *name == "train_objective").unwrap().1;
    assert!(als_objective < sgd_objective * 1.02, "ALS {als_objective}, SGD {sgd_objective}");
}

#[test]
fn als_is_reproducible_across_workers_and_requires_rotation() {
    let (one_lane, first) = (train_als(1, 1, 20), train_als(1, 3, 20));
    assert_eq!(train_als(2, 3, 20).metrics, first.metrics);
    assert_eq!(train_als(3, 3, 20).metrics, first.metrics);
    // A single lane sums in a different order.
    let [one, three] = [&one_lane, &first].map(|outcome| outcome.metrics["train_objective"]);
    assert!((one / three - 1.0).abs() < 1e-4, "{one} and {three}");
    let error =
        Serial::<Mf>::new(&als_config(), synthetic(90, 40, 12, 12, 3), 3, 1, 1).expect_err("rejected");
    assert!(error.to_string().contains("use --strategy rotation"), "{error}");
}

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
        for unit in [1e-7, 0.1, 0.2, 0.5, 3.0, 20.0, 1e6] {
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
    let stored: Options = serde_json::from_value(serde_json::to_value(Config::default()).unwrap()).unwrap();
    for (low, mean, high, deviation, expected) in [
        (1.0, 3.5, 5.0, 1.1, [1.0, 1.0]),
        (1.0, 4.7, 5.0, 0.4, [0.4, 1.0]),
        (0.5, 3.0, 5.0, 1.1, [1.0, 1.0]),
        (84.0, 92.0, 100.0, 4.0, [4.0, 1.0]),
        (0.0, 50.0, 100.0, 20.0, [20.0, 20.0]),
        (0.0, 2.0, 3200.0, 8.0, [100.0, 100.0]),
        (3.0, 3.0, 3.0, 0.0, [1.0, 1.0]),
        (1.0, 4.5, 99.0, 9.5, [9.5, 9.5]),
        (0.0, 0.002, 1.0, f64::sqrt(0.002 * 0.998), [f64::sqrt(0.002 * 0.998) as f32; 2]),
    ] {
        (shape.min_target, shape.mean_target, shape.max_target) = (low, mean, high);
        shape.mean_square = f64::powi(deviation, 2) + f64::powi(mean, 2);
        assert_eq!([Options::default().unit(&shape), stored.unit(&shape)], expected, "{low} to {high}");
        assert_eq!(outlier_warning(&shape).is_some(), [3200.0, 99.0].contains(&high), "{low} to {high}");
    }
    // Play counts: all are 1, except for one of 10,000.
    let mut rows: Vec<_> = (0..400).map(|at| (at / 10, at % 10, 1.0f32)).collect();
    rows[200].2 = 10_000.0;
    let mut train = data(&rows, [40, 10], 1, None);
    (train.shape.min_target, train.shape.max_target) = (1.0, 10_000.0);
    let mut model = Serial::<Mf>::new(&Config::default(), train, 1, 1, 1).unwrap();
    (0..5).for_each(|_| model.epoch().unwrap());
    assert!(metric(&model, None, "train_rmse") < 500.0); // Predicting the mean gives an RMSE of about 500.
}
