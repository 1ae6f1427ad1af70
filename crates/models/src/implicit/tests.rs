use super::*;
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::data::ReadOptions;
use dunlin::rng::stream;

/// Clicks of users who like items of their own kind: user u takes each item i with u ≡ i (mod 4) by chance, and few others.
/// Every fifth is kept for the test.
fn clicks(users: usize, items: usize, blocks: usize) -> (Data, Data) {
    let mut rng = stream(4, "clicks", &[]);
    let (mut train, mut test) = (Ratings::default(), Ratings::default());
    for user in 0..users {
        for item in 0..items {
            let chance = if user % 4 == item % 4 { 0.7 } else { 0.03 };
            if item != user % items && rng.unit() > chance {
                continue;
            }
            let to = if item != user % items && rng.below(5) == 0 { &mut test } else { &mut train };
            to.users.push(user as u32);
            to.items.push(item as u32);
            to.ratings.push(1.0 + rng.below(3) as f32);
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

/// Counts as a table: (users, items).
fn counts(data: &Data) -> Vec<Vec<f64>> {
    let mut all = vec![vec![0.0; data.shape.columns]; data.shape.rows];
    for ratings in data.blocks.iter().filter_map(ratings) {
        for at in 0..ratings.users.len() {
            all[ratings.users[at] as usize][ratings.items[at] as usize] += f64::from(ratings.ratings[at]);
        }
    }
    all
}

fn dot(left: &[f64], right: &[f64]) -> f64 {
    left.iter().zip(right).map(|(left, right)| left * right).sum()
}

/// By its definition, pair after pair.
fn objective(counts: &[Vec<f64>], users: &[Vec<f64>], items: &[Vec<f64>], config: &Config) -> f64 {
    let mut total = 0.0;
    for (user, counts) in users.iter().zip(counts) {
        for (item, count) in items.iter().zip(counts) {
            let wanted = if *count > 0.0 { 1.0 } else { 0.0 };
            total += (1.0 + config.alpha * count) * (wanted - dot(user, item)).powi(2);
        }
    }
    let squares: f64 = users.iter().chain(items).map(|row| dot(row, row)).sum();
    total + config.regularisation * squares
}

#[test]
fn it_ends_where_the_objective_has_no_slope_and_measures_it_right() {
    let (train, _) = clicks(40, 30, 1);
    let counts = counts(&train);
    let mut model = Serial::<Implicit>::new(&config(), train, 1, CLOCKS, 1).unwrap();
    let mut last = f64::INFINITY;
    for _ in 0..150 {
        model.epoch().unwrap();
        let found = model.metrics(None)[0].1 * 40.0;
        assert!(found <= last * 1.0001, "{found} after {last}");
        last = found;
    }
    let (users, items) = (table(&model.params, USERS), table(&model.params, ITEMS));
    let wanted = objective(&counts, &users, &items, &config());
    assert!((last / wanted - 1.0).abs() < 1e-4, "{last} {wanted}");
    for (row, factor) in [(0, 0), (7, 3), (29, 4)] {
        let slope = |side: usize| {
            let at = |change: f64| {
                let mut sides = [users.clone(), items.clone()];
                sides[side][row][factor] += change;
                objective(&counts, &sides[0], &sides[1], &config())
            };
            (at(1e-4) - at(-1e-4)) / 2e-4
        };
        assert!(slope(0).abs() < 0.05 && slope(1).abs() < 0.05, "{} {}", slope(0), slope(1));
    }
}

#[test]
fn lanes_find_the_same_as_one() {
    let (train, test) = clicks(60, 30, 3);
    let (alone, _) = clicks(60, 30, 1);
    let mut one = Serial::<Implicit>::new(&config(), alone, 1, CLOCKS, 1).unwrap();
    let mut three = Serial::<Implicit>::new(&config(), train, 3, CLOCKS, 1).unwrap();
    for _ in 0..4 {
        one.epoch().unwrap();
        three.epoch().unwrap();
    }
    for side in [USERS, ITEMS] {
        let (one, three) = (table(&one.params, side), table(&three.params, side));
        one.iter().flatten().zip(three.iter().flatten()).for_each(|(one, three)| {
            assert!((one - three).abs() < 1e-3, "{side}: {one} {three}");
        });
    }
    assert!(three.metrics(Some(&test)).len() == 5);
}

/// Against every score of every user, sorted.
#[test]
fn lists_are_measured_without_what_users_had() {
    let (train, test) = clicks(40, 30, 1);
    let (had, new) = (counts(&train), counts(&test));
    let mut model = Serial::<Implicit>::new(&config(), train, 1, CLOCKS, 1).unwrap();
    (0..5).for_each(|_| model.epoch().unwrap());
    let (users, items) = (table(&model.params, USERS), table(&model.params, ITEMS));
    let (mut sums, mut people) = ([0.0; 4], 0.0);
    for user in (0..40).filter(|user| new[*user].iter().any(|count| *count > 0.0)) {
        let mut order: Vec<usize> = (0..30).filter(|item| had[user][*item] == 0.0).collect();
        order.sort_by(|a, b| dot(&users[user], &items[*b]).total_cmp(&dot(&users[user], &items[*a])));
        let hits: Vec<f64> =
            order.iter().take(6).map(|item| f64::from(u8::from(new[user][*item] > 0.0))).collect();
        let wanted = new[user].iter().filter(|count| **count > 0.0).count();
        let most = wanted.min(6);
        let so_far = |place: usize| hits[..=place].iter().sum::<f64>();
        sums[0] += so_far(5) / 6.0;
        sums[1] += so_far(5) / wanted as f64;
        let gain = |place: usize| 1.0 / (place as f64 + 2.0).log2();
        sums[2] +=
            (0..6).map(|place| hits[place] * gain(place)).sum::<f64>() / (0..most).map(gain).sum::<f64>();
        sums[3] +=
            (0..6).map(|place| hits[place] * so_far(place) / (place + 1) as f64).sum::<f64>() / most as f64;
        people += 1.0;
    }
    let found = &model.metrics(Some(&test))[1..];
    found.iter().zip(sums).for_each(|((name, found), sum)| {
        assert!((found - sum / people).abs() < 1e-9, "{name}: {found} {}", sum / people);
    });
    assert!(found[3].1 > 0.5, "it has learned who likes what: {found:?}");
}

#[test]
fn counts_of_a_pair_add_up_and_returns_take_them_back() {
    let names = |count: usize| (0..count).map(|name| name.to_string()).collect();
    let names = Names { rows: names(2), columns: names(3), ..Names::default() };
    let data = |ratings| {
        let options = ReadOptions { blocks: 1, ..ReadOptions::default() };
        Data::from_ratings(ratings, names.clone(), &options, None).unwrap()
    };
    let twice =
        Ratings { users: vec![0, 1, 0, 0], items: vec![2, 1, 2, 0], ratings: vec![1.0, 1.0, 2.0, 0.0] };
    let once = Ratings { users: vec![0, 1], items: vec![2, 1], ratings: vec![3.0, 1.0] };
    let trained = |ratings| {
        let mut model = Serial::<Implicit>::new(&config(), data(ratings), 1, CLOCKS, 1).unwrap();
        (0..3).for_each(|_| model.epoch().unwrap());
        [table(&model.params, USERS), table(&model.params, ITEMS)]
    };
    assert_eq!(trained(twice), trained(once.clone()));
    let returned =
        Ratings { users: vec![0, 1, 0, 0], items: vec![2, 1, 0, 0], ratings: vec![3.0, 1.0, 1.0, -2.0] };
    assert_eq!(trained(returned), trained(once));
}

#[test]
fn settings_are_checked() {
    let (data, _) = clicks(8, 8, 1);
    for wrong in [
        Config { rank: 0, ..config() },
        Config { k: 0, ..config() },
        Config { alpha: 0.0, ..config() },
        Config { regularisation: f64::NAN, ..config() },
    ] {
        let made = Serial::<Implicit>::new(&wrong, data.clone(), 1, CLOCKS, 1);
        assert!(matches!(made.err(), Some(Error::Usage(_))), "{wrong:?}");
    }
    let mut model = Serial::<Implicit>::new(&config(), data, 1, 1, 1).unwrap();
    assert!(model.epoch().unwrap_err().to_string().contains("leave --blocks"));
}
