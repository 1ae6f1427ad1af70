//! Trains `mf` in one thread and prints one JSON line with the training time, the ratings per second and the
//! number of epochs needed to reach a test RMSE of TARGET.
//!
//! ```text
//! cargo run --release --example mf_speed -- TRAIN TEST EPOCHS TARGET [key=value ...]
//! ```
//!
//! The files hold `user item rating` per line. The keys are the model's settings, `lanes`, `clocks`,
//! `blocks`, `seed` and `curve`. `curve=1` also prints the test RMSE of every epoch.

use dunlin::algorithm::serial::Serial;
use dunlin::comm::time::Clock;
use dunlin::data::{Contents, Kind, Names, Ratings, UNKNOWN};
use dunlin::placement::share;
use dunlin::{Block, Data, Shape};
use dunlin_models::mf::{Config, Mf};
use std::collections::HashMap;
use std::error::Error;

type Row = (u64, u64, f32);

fn read(path: &str) -> Result<Vec<Row>, Box<dyn Error>> {
    let text = std::fs::read_to_string(path)?;
    text.lines()
        .map(|line| {
            let mut fields = line.split_ascii_whitespace();
            let mut next = || fields.next().ok_or(format!("{path}: {line:?}: user item rating expected"));
            Ok((next()?.parse()?, next()?.parse()?, next()?.parse()?))
        })
        .collect()
}

fn index_ids(ids: impl Iterator<Item = u64>) -> HashMap<u64, u32> {
    let mut ids: Vec<u64> = ids.collect();
    ids.sort_unstable();
    ids.dedup();
    ids.into_iter().zip(0..).collect()
}

/// Partitions the ratings into blocks of about equal size, at user boundaries.
fn data(rows: &[Row], id_maps: [&HashMap<u64, u32>; 2], shape: Shape, blocks: usize) -> Data {
    let id = |side: usize, name: u64| id_maps[side].get(&name).copied().unwrap_or(UNKNOWN);
    let mut rows: Vec<(u32, u32, f32)> = rows.iter().map(|r| (id(0, r.0), id(1, r.1), r.2)).collect();
    rows.sort_by_key(|row| row.0);
    let starts: Vec<usize> = (0..=blocks)
        .map(|block_index| {
            let mut start = share(rows.len(), blocks, block_index.min(blocks - 1)).start;
            while start > 0 && start < rows.len() && rows[start].0 == rows[start - 1].0 {
                start += 1;
            }
            if block_index == blocks { rows.len() } else { start }
        })
        .collect();
    let first_user =
        |block_index: usize| rows.get(starts[block_index]).map_or(shape.rows, |row| row.0 as usize);
    let block = |block_index: usize| {
        let block_rows = &rows[starts[block_index]..starts[block_index + 1]];
        let contents = Contents::Ratings(Ratings {
            users: block_rows.iter().map(|row| row.0).collect(),
            items: block_rows.iter().map(|row| row.1).collect(),
            ratings: block_rows.iter().map(|row| row.2).collect(),
        });
        let first_row = if block_index == 0 { 0 } else { first_user(block_index) };
        Block { id: block_index as u32, first_row, end_row: first_user(block_index + 1), contents }
    };
    Data { blocks: (0..blocks).map(block).collect(), names: Names::default(), shape }
}

fn shape(rows: &[Row], users: usize, items: usize) -> Shape {
    let sum: f64 = rows.iter().map(|row| f64::from(row.2)).sum();
    Shape {
        kind: Kind::Ratings,
        rows: users,
        columns: items,
        entries: rows.len(),
        samples: rows.len(),
        classes: Vec::new(),
        mean_target: sum / rows.len() as f64,
        min_target: rows.iter().map(|row| row.2).fold(f32::INFINITY, f32::min),
        max_target: rows.iter().map(|row| row.2).fold(f32::NEG_INFINITY, f32::max),
        mean_square: 0.0,
        total_weight: 0.0,
    }
}

#[allow(clippy::print_stdout)]
fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [train, test, epochs, target, settings @ ..] = arguments.as_slice() else {
        return Err("usage: mf_speed TRAIN TEST EPOCHS TARGET [key=value ...]".into());
    };
    let (epochs, target): (usize, f64) = (epochs.parse()?, target.parse()?);
    let mut config = serde_json::to_value(Config::default())?;
    let mut options = HashMap::from([("lanes", 1), ("clocks", 1), ("blocks", 1), ("seed", 1), ("curve", 0)]);
    for setting in settings {
        let (key, value) = setting.split_once('=').ok_or("key=value expected")?;
        match options.get_mut(key) {
            Some(option) => *option = value.parse()?,
            None => config[key] = serde_json::from_str(value).unwrap_or(value.into()),
        }
    }
    let config: Config = serde_json::from_value(config)?;
    let (train, test) = (read(train)?, read(test)?);
    let (users, items) = (index_ids(train.iter().map(|r| r.0)), index_ids(train.iter().map(|r| r.1)));
    let shape = shape(&train, users.len(), items.len());
    let id_maps = [&users, &items];
    let test = data(&test, id_maps, shape.clone(), 1);
    let train = data(&train, id_maps, shape, options["blocks"]);
    let ratings = train.shape.samples as f64;

    let clock = Clock::start();
    let mut model =
        Serial::<Mf>::new(&config, train, options["lanes"], options["clocks"], options["seed"] as u64)?;
    let startup_seconds = clock.now().seconds();
    let (mut seconds, mut target_reached_at, mut best_rmse, mut last_rmse, mut fastest_epoch_seconds) =
        (startup_seconds, None, f64::MAX, 0.0, f64::MAX);
    for epoch in 1..=epochs {
        let epoch_start = clock.now();
        model.epoch()?;
        let elapsed = clock.now().since(epoch_start).as_secs_f64();
        seconds += elapsed;
        fastest_epoch_seconds = fastest_epoch_seconds.min(elapsed);
        if let Some((_, rmse)) = model.metrics(Some(&test)).into_iter().find(|m| m.0 == "test_rmse") {
            last_rmse = rmse;
            best_rmse = rmse.min(best_rmse);
            if options["curve"] > 0 {
                println!("{epoch} {rmse:.5}");
            }
            if rmse <= target && target_reached_at.is_none() {
                target_reached_at = Some((epoch, seconds));
            }
        }
    }
    let rate = ratings * epochs as f64 / (seconds - startup_seconds) / 1e6;
    println!(
        "{}",
        serde_json::json!({
            "peer": "dunlin", "task": "mf", "start_ms": startup_seconds * 1e3,
            "ms_per_epoch": (seconds - startup_seconds) * 1e3 / epochs as f64, "ms_fastest": fastest_epoch_seconds * 1e3,
            "million_ratings_per_s": rate, "fastest_million": ratings / fastest_epoch_seconds / 1e6,
            "reached_epochs": target_reached_at.map(|r| r.0), "reached_ms": target_reached_at.map(|r| r.1 * 1e3),
            "best": best_rmse, "last": last_rmse, "epochs": epochs,
        })
    );
    Ok(())
}
