//! Evaluates the planner outside its tuning data (each half of the trace, synthetic traces and scaled costs)
//! and times replays.
//!
//! Run `cargo run --release -p dunlin-spot --example study -- [halves|boot|others|costs|time|all] [--seeds N]
//! [--tune] [--model NAME] [--notice NOTICE] [--smoke]`. `--tune` generates traces from minutes 0-329 only,
//! with different seeds.

#![allow(clippy::print_stdout, reason = "it prints tables")]

mod tables;
mod time;

use dunlin_spot::Result;
use dunlin_spot::cost::CostModel;
use dunlin_spot::policy::Notice;
use dunlin_spot::profile::Profile;
use dunlin_spot::replay::replay;
use dunlin_spot::trace::{Availability, ReadOptions, read};

const TRACE: &[u8] = include_bytes!("../../data/p3_minutes.csv");
/// Length of the tuning set: minutes 0 to 329.
const FIRST_HALF: usize = 330;
/// The runs in the Parcae paper (NSDI 2024), as (model, whether it uses the variant of the trace that stays
/// at or above 12 machines, trace length in minutes).
const RUNS: [(&str, bool, usize); 5] = [
    ("resnet152", true, 683),
    ("vgg19", false, 666),
    ("bert", false, 683),
    ("gpt-1.5b", false, 683),
    ("gpt-6.7b", true, 666),
];

/// A part of the study, which prints its tables.
type Part = fn(&Study) -> Result<()>;

/// The command-line options.
struct Study {
    selection: String,
    seeds: u64,
    tune: bool,
    model: Option<String>,
    notices: Vec<Notice>,
    smoke: bool,
}

impl Study {
    fn parse() -> std::result::Result<Study, String> {
        let notices = vec![Notice::None, Notice::AtEvent];
        let mut study =
            Study { selection: "all".into(), seeds: 100, tune: false, model: None, notices, smoke: false };
        let mut args = std::env::args().skip(1);
        while let Some(arg) = args.next() {
            let mut value = || args.next().ok_or(format!("{arg} requires a value"));
            match arg.as_str() {
                "halves" | "boot" | "others" | "costs" | "time" | "all" => study.selection = arg,
                "--seeds" => study.seeds = value()?.parse().map_err(|_| "--seeds requires a number")?,
                "--model" => study.model = Some(value()?),
                "--notice" => {
                    study.notices = vec![Notice::parse(&value()?).map_err(|error| error.to_string())?];
                }
                "--tune" => study.tune = true,
                "--smoke" => (study.smoke, study.seeds) = (true, 1),
                _ => {
                    return Err(format!(
                        "unknown argument {arg}; see the usage at the top of examples/study/main.rs"
                    ));
                }
            }
        }
        Ok(study)
    }

    fn includes(&self, part: &str) -> bool {
        self.selection == part || self.selection == "all"
    }

    /// Returns the selected models with their traces.
    fn runs(&self) -> Result<Vec<(Profile, Availability)>> {
        let full = read(TRACE, "p3_minutes.csv", &ReadOptions::default())?.availability(60_000)?;
        let selected = RUNS.iter().filter(|run| self.model.as_ref().is_none_or(|model| model == run.0));
        let selected = selected.take(if self.smoke { 1 } else { RUNS.len() });
        let run = |&(model, stays_above_12, minutes): &(&str, bool, usize)| {
            let trace = if stays_above_12 { full.without_first_fall_below(12) } else { full.clone() };
            let minutes = if self.smoke { 60 } else { minutes };
            Ok((Profile::built_in(model)?, trace.segment(0, minutes)?))
        };
        selected.map(run).collect()
    }
}

/// Returns the throughput of each policy.
fn rates(policies: &[&str], trace: &Availability, costs: &CostModel, notice: Notice) -> Result<Vec<f64>> {
    policies.iter().map(|policy| Ok(replay(policy, trace, costs, notice)?.samples_per_second)).collect()
}

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let study = Study::parse()?;
    let parts: [(&str, Part); 5] = [
        ("halves", tables::halves),
        ("costs", tables::costs),
        ("others", tables::other_generators),
        ("boot", tables::bootstrap),
        ("time", time::times),
    ];
    for (_, part) in parts.iter().filter(|part| study.includes(part.0)) {
        part(&study)?;
    }
    Ok(())
}
