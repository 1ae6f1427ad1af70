//! Compares scheduling policies for the lasso on correlated columns, on 1 to 64 simulated machines.
//!
//! Prints a Markdown table of the rounds and virtual time needed to come within 1e-4 of the optimum. The
//! number of variables per round grows with the number of machines.
//!
//! Run `cargo run --release -p dunlin-models --example correlated_lasso -- [key=value ...]`. The keys are
//! `data` (the source), `each` (variables per round and machine), `machines` (maximum), `epochs` (maximum),
//! `compute_ns` (virtual cost of a full row), `seed` and `plot` (path of an SVG chart).

#![allow(clippy::print_stdout, reason = "a program that prints a table")]

use dunlin::comm::{Cluster, SimConfig};
use dunlin::data::{ReadOptions, read};
use dunlin::run::event::Outcome;
use dunlin::run::{Run, Until};
use dunlin::train::Source;
use std::error::Error;
use std::fmt::Write as _;

/// The scheduling policies. The first four ignore correlations.
const POLICIES: [&str; 6] = ["all", "random", "roundrobin", "priority", "dependency", "workingset"];
/// The target for how far the objective may exceed the optimum, as a fraction of the optimum.
const TARGET_EXCESS: f64 = 1e-4;

struct Options {
    data: String,
    variables_per_machine: usize,
    machines: usize,
    epochs: usize,
    compute_ns: f64,
    seed: u64,
    plot: Option<String>,
}

fn parse_options() -> Result<Options, Box<dyn Error>> {
    let data = "synth:correlated?n=2000&columns=4000&nonzeros=25&keep=0.9&support=100".to_string();
    let (variables_per_machine, machines, epochs, compute_ns, seed, plot) = (8, 64, 400, 500_000.0, 1, None);
    let mut options = Options { data, variables_per_machine, machines, epochs, compute_ns, seed, plot };
    for argument in std::env::args().skip(1) {
        match argument.split_once('=').ok_or("key=value expected")? {
            ("data", value) => options.data = value.into(),
            ("each", value) => options.variables_per_machine = value.parse()?,
            ("machines", value) => options.machines = value.parse()?,
            ("epochs", value) => options.epochs = value.parse()?,
            ("compute_ns", value) => options.compute_ns = value.parse()?,
            ("seed", value) => options.seed = value.parse()?,
            ("plot", value) => options.plot = Some(value.into()),
            (key, _) => return Err(format!("unknown key {key}").into()),
        }
    }
    Ok(options)
}

fn train(options: &Options, strategy: &str, machines: usize, until: Option<f64>) -> dunlin::Result<Outcome> {
    let read_options = ReadOptions { targets: true, blocks: machines, ..ReadOptions::default() };
    let source = Source::new(read(&options.data, &read_options, None)?, None);
    let mut run = Run { workers: machines, lanes: machines, ..dunlin_models::run("lasso", &options.data)? };
    run.strategy = strategy.parse()?;
    (run.seed, run.compute_ns) = (options.seed, options.compute_ns);
    run.settings["tolerance"] = 1e-9.into();
    run.settings["lambda_fraction"] = 0.1.into();
    run.settings["cut"] = "rows".into();
    run.stop.epochs = options.epochs;
    run.stop.until = until.map(|value| Until { metric: "train_objective".into(), at_most: true, value });
    dunlin_models::train(&Cluster::Sim(SimConfig::new(machines, options.seed)), &run, &source)
}

/// The result of one policy and machine count: the rounds and seconds needed to reach the target.
struct Measurement {
    machines: usize,
    cost_to_target: Option<[f64; 2]>,
}

/// Trains one configuration and prints its table row.
fn measure(options: &Options, policy: &str, machines: usize, optimum: f64) -> Measurement {
    let variables_per_round = options.variables_per_machine * machines;
    let strategy_spec = match policy {
        "all" => "scheduled:all".to_string(),
        _ => format!("scheduled:{policy},want={variables_per_round}"),
    };
    let variables_per_round =
        if policy == "all" { "all".to_string() } else { variables_per_round.to_string() };
    let outcome = train(options, &strategy_spec, machines, Some(optimum * (1.0 + TARGET_EXCESS)));
    let (text, cost_to_target) = match outcome {
        Ok(outcome) => {
            let excess = outcome.metrics["train_objective"] / optimum - 1.0;
            let rounds = (outcome.epochs * outcome.clocks_per_epoch) as f64;
            let cost_to_target = (excess <= TARGET_EXCESS).then_some([rounds, outcome.seconds]);
            let prefix = if cost_to_target.is_some() { "" } else { "> " };
            (format!("{prefix}{rounds} | {prefix}{:.3} | {excess:.1e}", outcome.seconds), cost_to_target)
        }
        Err(error) if error.to_string().contains("diverged") => ("diverges | | ".to_string(), None),
        Err(error) => (format!("{error} | | "), None),
    };
    println!("| {policy} | {machines} | {variables_per_round} | {text} |");
    Measurement { machines, cost_to_target }
}

fn main() -> Result<(), Box<dyn Error>> {
    let options = parse_options()?;
    let optimum = train(&options, "allreduce", 1, None)?.metrics["train_objective"];
    println!(
        "`{}`, optimum {optimum}, {} variables per round and machine, {} ns per row\n",
        options.data, options.variables_per_machine, options.compute_ns
    );
    println!("| policy | machines | variables per round | rounds | virtual seconds | above the optimum |");
    println!("|---|--:|--:|--:|--:|--:|");
    let machines: Vec<usize> =
        (0..).map(|power| 1 << power).take_while(|machines| *machines <= options.machines).collect();
    let series: Vec<(&str, Vec<Measurement>)> = POLICIES
        .iter()
        .map(|policy| {
            (*policy, machines.iter().map(|count| measure(&options, policy, *count, optimum)).collect())
        })
        .collect();
    if let Some(path) = &options.plot {
        std::fs::write(path, render_chart(&series))?;
    }
    Ok(())
}

const COLORS: [&str; 6] = ["#8c8c8c", "#c0392b", "#e08e0b", "#8e44ad", "#1f6fb2", "#1e8449"];
/// Chart geometry: the second panel's horizontal offset, then each panel's width, top and height.
const PANEL_OFFSET: f64 = 420.0;
const WIDTH: f64 = 320.0;
const TOP: f64 = 50.0;
const HEIGHT: f64 = 260.0;

/// Renders rounds and seconds against the machine count as a log-log SVG chart.
fn render_chart(series: &[(&str, Vec<Measurement>)]) -> String {
    let mut svg = String::from(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 900 390\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"900\" height=\"390\" fill=\"white\"/>\n",
    );
    draw_panel(&mut svg, series, 0, 70.0, "rounds to 1e-4 of the optimum");
    draw_panel(&mut svg, series, 1, 70.0 + PANEL_OFFSET, "virtual seconds");
    for (index, (policy, _)) in series.iter().enumerate() {
        let x = 70.0 + 130.0 * index as f64;
        // Writing to a String cannot fail, here and below.
        let _ = writeln!(
            svg,
            "<line x1=\"{x}\" x2=\"{}\" y1=\"372\" y2=\"372\" stroke=\"{}\" stroke-width=\"3\"/>\
             <text x=\"{}\" y=\"376\">{policy}</text>",
            x + 22.0,
            COLORS[index % 6],
            x + 28.0
        );
    }
    svg + "</svg>\n"
}

fn draw_panel(svg: &mut String, series: &[(&str, Vec<Measurement>)], metric: usize, left: f64, title: &str) {
    let measurements = || series.iter().flat_map(|(_, measurements)| measurements);
    let values = || {
        measurements()
            .filter_map(|measurement| measurement.cost_to_target)
            .map(|cost_to_target| cost_to_target[metric].max(1e-9).log10())
    };
    let low = values().fold(f64::INFINITY, f64::min).floor();
    let high = values().fold(f64::NEG_INFINITY, f64::max).ceil().max(low + 1.0);
    let max_machines =
        measurements().map(|measurement| measurement.machines).max().unwrap_or(1).max(2) as f64;
    let x = |machines: usize| left + WIDTH * (machines as f64).log2() / max_machines.log2();
    let y = |value: f64| TOP + HEIGHT * (high - value.max(1e-9).log10()) / (high - low);
    let _ = writeln!(svg, "<text x=\"{left}\" y=\"{}\" font-weight=\"bold\">{title}</text>", TOP - 22.0);
    if low.is_finite() {
        for power in low as i32..=high as i32 {
            let (position, right) = (y(10f64.powi(power)), left + WIDTH);
            let _ = writeln!(
                svg,
                "<line x1=\"{left}\" x2=\"{right}\" y1=\"{position:.1}\" y2=\"{position:.1}\" stroke=\"#ddd\"/>\
                 <text x=\"{}\" y=\"{:.1}\" text-anchor=\"end\">1e{power}</text>",
                left - 8.0,
                position + 4.0
            );
        }
    }
    for measurement in series.first().map_or(&[][..], |(_, measurements)| measurements) {
        let (position, label_y) = (x(measurement.machines), TOP + HEIGHT + 18.0);
        let _ = writeln!(
            svg,
            "<text x=\"{position:.1}\" y=\"{label_y}\" text-anchor=\"middle\">{}</text>",
            measurement.machines
        );
    }
    let (center_x, label_y) = (left + WIDTH / 2.0, TOP + HEIGHT + 36.0);
    let _ = writeln!(
        svg,
        "<text x=\"{center_x}\" y=\"{label_y}\" text-anchor=\"middle\">simulated machines</text>"
    );
    for (index, (_, measurements)) in series.iter().enumerate() {
        draw_line(
            svg,
            measurements,
            COLORS[index % 6],
            &x,
            &|measurement| measurement.cost_to_target.map(|cost_to_target| y(cost_to_target[metric])),
            index,
        );
    }
}

/// Draws one policy's line, with a cross above the frame where it missed the target.
fn draw_line(
    svg: &mut String,
    measurements: &[Measurement],
    color: &str,
    x: &dyn Fn(usize) -> f64,
    y: &dyn Fn(&Measurement) -> Option<f64>,
    index: usize,
) {
    let (mut path, mut command) = (String::new(), 'M');
    for measurement in measurements {
        let x_position = x(measurement.machines);
        let Some(height) = y(measurement) else {
            let x_position = x_position - 10.0 + 4.0 * index as f64; // offset the crosses of different policies
            let _ = writeln!(
                svg,
                "<text x=\"{x_position:.1}\" y=\"{}\" fill=\"{color}\" text-anchor=\"middle\">×</text>",
                TOP - 6.0
            );
            command = 'M';
            continue;
        };
        let _ = write!(path, "{command}{x_position:.1} {height:.1}");
        command = 'L';
        let _ = writeln!(svg, "<circle cx=\"{x_position:.1}\" cy=\"{height:.1}\" r=\"3\" fill=\"{color}\"/>");
    }
    let _ = writeln!(svg, "<path d=\"{path}\" fill=\"none\" stroke=\"{color}\" stroke-width=\"2\"/>");
}
