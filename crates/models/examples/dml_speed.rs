//! Trains `dml` in one thread and prints the time and 3-nearest-neighbor error of each data set as a JSON
//! line, followed by their means.
//!
//! `cargo run --release --example dml_speed -- EPOCHS PREFIX [PREFIX ...] [key=value ...]` reads
//! PREFIX.train and PREFIX.test (`class value value ...` per line) and PREFIX.pairs (two training row
//! indices per line). Training stops after EPOCHS, or when the held-out pair loss stops decreasing. The
//! keys are the model's settings and `seed`.

use dunlin::algorithm::serial::Serial;
use dunlin::comm::time::Clock;
use dunlin::data::{Contents, DenseRows, Kind, Names, Pairing, pair_rows};
use dunlin::{Block, Data, Shape};
use dunlin_models::dml::{Config, Dml};
use std::error::Error;

fn read_matrix<T: std::str::FromStr>(path: String) -> Result<Vec<Vec<T>>, Box<dyn Error>>
where
    T::Err: Error + 'static,
{
    let text = std::fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
    text.lines().map(|line| Ok(line.split_whitespace().map(str::parse).collect::<Result<_, _>>()?)).collect()
}

fn data<'a>(rows: impl Iterator<Item = &'a Vec<f32>>) -> Data {
    let mut dense = DenseRows::default();
    for row in rows {
        dense.width = row.len() - 1;
        dense.classes.push(row[0] as u32);
        dense.values.extend(&row[1..]);
    }
    let rows = dense.classes.len();
    let max_class = dense.classes.iter().max().copied().unwrap_or(0);
    let shape = Shape {
        kind: Kind::Labelled,
        rows,
        columns: dense.width,
        entries: dense.values.len(),
        samples: rows,
        classes: (0..=i64::from(max_class)).collect(),
        mean_target: 0.0,
        min_target: 0.0,
        max_target: 0.0,
        mean_square: 0.0,
        total_weight: 0.0,
    };
    let block = Block { id: 0, first_row: 0, end_row: rows, contents: Contents::Dense(dense) };
    Data { shape, names: Names::default(), blocks: vec![block] }
}

fn metric(model: &Serial<Dml>, name: &str) -> f64 {
    model.metrics(None).into_iter().find(|metric| metric.0 == name).map_or(f64::NAN, |metric| metric.1)
}

#[allow(clippy::print_stdout)]
fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [epochs, rest @ ..] = arguments.as_slice() else {
        return Err("usage: dml_speed EPOCHS PREFIX [PREFIX ...] [key=value ...]".into());
    };
    let epochs: usize = epochs.parse()?;
    let (settings, prefixes): (Vec<&String>, Vec<&String>) =
        rest.iter().partition(|argument| argument.contains('='));
    let mut config = serde_json::to_value(Config::default())?;
    config["source"] = "adjacent".into();
    let mut seed = 1;
    for (key, value) in settings.iter().filter_map(|setting| setting.split_once('=')) {
        match key {
            "seed" => seed = value.parse()?,
            _ => config[key] = serde_json::from_str(value).unwrap_or(value.into()),
        }
    }
    let config: Config = serde_json::from_value(config)?;
    let (mut total_seconds, mut total_error) = (0.0, 0.0);
    for prefix in &prefixes {
        let train = read_matrix::<f32>(format!("{prefix}.train"))?;
        let test = data(read_matrix::<f32>(format!("{prefix}.test"))?.iter());
        let pairs = read_matrix::<usize>(format!("{prefix}.pairs"))?;
        let paired_data = data(pairs.iter().flatten().map(|row| &train[*row]));
        let paired_data = pair_rows(paired_data, prefix, &Pairing::Adjacent, 1, false)?;
        let train = data(train.iter());

        let clock = Clock::start();
        let mut model = Serial::<Dml>::new(&config, paired_data, 1, 1, seed)?;
        let (mut previous_loss, mut epochs_run) = (f64::INFINITY, 0);
        let (startup_seconds, mut epoch_seconds) = (clock.now().seconds(), 0.0);
        while epochs_run < epochs {
            let epoch_start = clock.now().seconds();
            model.epoch()?;
            epoch_seconds += clock.now().seconds() - epoch_start;
            epochs_run += 1;
            let held_out_loss = metric(&model, "heldout_pair_loss");
            if held_out_loss >= previous_loss {
                break;
            }
            previous_loss = held_out_loss;
        }
        let seconds = clock.now().seconds();
        let error = model.algorithm.knn_error(&model.params, &train.blocks, &test.blocks, 3)?;
        total_seconds += seconds;
        total_error += error;
        let (objective, loss) = (metric(&model, "train_objective"), metric(&model, "train_pair_loss"));
        println!(
            "{}",
            serde_json::json!({"peer": "dunlin", "task": "dml", "seconds": seconds, "start_ms": startup_seconds * 1e3,
                "ms_per_epoch": epoch_seconds * 1e3 / epochs_run as f64, "epochs": epochs_run,
                "error": error, "objective": objective, "pair_loss": loss, "data": prefix})
        );
    }
    let count = prefixes.len() as f64;
    println!("mean error {:.5}, mean seconds {:.5}", total_error / count, total_seconds / count);
    Ok(())
}
