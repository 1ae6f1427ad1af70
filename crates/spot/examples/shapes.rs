//! Generates the tables in `data/shapes`: unmeasured layouts, simulated from a model's layers and calibrated
//! against its measured layouts.
//!
//! `cargo run --release -p dunlin-spot --example shapes -- gpt-1.5b > crates/spot/data/shapes/gpt-1.5b.csv`

#![allow(clippy::print_stdout, reason = "it prints a table")]

use dunlin_spot::pipeline::{LayerTable, Measurement, Settings, fit, simulate_unmeasured_layouts};
use dunlin_spot::profile::Profile;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let name = std::env::args().nth(1).ok_or("missing model: expected gpt-1.5b or gpt-6.7b")?;
    let table = LayerTable::built_in(&name).ok_or(format!("no layer table for {name}"))??;
    let profile = Profile::built_in(&name)?;
    let batch_ms = 1e3 * f64::from(profile.global_batch);
    let rows = profile.measured().into_iter();
    let measured: Vec<Measurement> =
        rows.map(|(layout, rate)| Measurement { layout, iteration_ms: batch_ms / rate }).collect();
    let machines = measured.iter().map(|row| row.layout.machines()).max().unwrap_or(1);
    let fit = fit(&table, &Settings::default(), &measured)?;
    let settings = Settings { compute_scale: fit.compute_scale, ..Settings::default() };
    println!("# {name}: layouts that were not measured, simulated; made by the example `shapes`");
    println!("# compute_scale,{},machines,{machines}", fit.compute_scale);
    println!("layout,samples_per_s");
    for entry in simulate_unmeasured_layouts(&table, &settings, &measured, machines)? {
        println!("{},{:.4}", entry.layout, entry.samples_per_second);
    }
    Ok(())
}
