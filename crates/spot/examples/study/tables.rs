//! Prints the study's tables, which compare the throughput of the policies.

use crate::{FIRST_HALF, Study, rates};
use dunlin_spot::cost::CostModel;
use dunlin_spot::policy::Notice;
use dunlin_spot::profile::Profile;
use dunlin_spot::trace::Availability;
use dunlin_spot::trace::generate::GENERATORS;
use dunlin_spot::{Error, Result};

const POLICIES: [&str; 7] =
    ["reactive", "persistence", "persistence+hysteresis", "parcae", "dunlin", "parcae-truth", "ideal"];

/// Replays every policy on each half of the trace separately.
pub(crate) fn halves(study: &Study) -> Result<()> {
    let runs = study.runs()?;
    let middle = if study.smoke { 30 } else { FIRST_HALF };
    for &notice in &study.notices {
        for is_second_half in [false, true] {
            let part = |trace: &Availability| {
                if is_second_half {
                    trace.segment(middle, trace.intervals.len())
                } else {
                    trace.segment(0, middle)
                }
            };
            let name = if is_second_half {
                format!("from minute {middle} on")
            } else {
                format!("minutes 0-{}", middle - 1)
            };
            println!("\n### {name}, notice {}: samples/s (share of the gap)\n", notice.name());
            gap_table(&runs, notice, |profile, trace| Ok((CostModel::new(profile), part(trace)?)))?;
        }
    }
    Ok(())
}

/// Replays the full trace with scaled migration costs.
pub(crate) fn costs(study: &Study) -> Result<()> {
    let runs = study.runs()?;
    for &notice in &study.notices {
        for factor in [0.5, 1.0, 1.5] {
            println!(
                "\n### whole trace, notice {}, costs x {factor}: samples/s (share of the gap)\n",
                notice.name()
            );
            gap_table(&runs, notice, |profile, trace| {
                let mut profile = profile.clone();
                profile.costs = profile.costs.scaled(factor);
                Ok((CostModel::new(&profile), trace.clone()))
            })?;
        }
    }
    Ok(())
}

/// Prints one row per model, with each policy's throughput and its position on a scale from `parcae` without
/// notices (0) to `parcae-truth` (1).
fn gap_table(
    runs: &[(Profile, Availability)],
    notice: Notice,
    setup: impl Fn(&Profile, &Availability) -> Result<(CostModel, Availability)>,
) -> Result<()> {
    println!("| model | {} |\n|---{}|", POLICIES.join(" | "), "|---".repeat(POLICIES.len()));
    let mut sums = [0.0; POLICIES.len()];
    for (profile, trace) in runs {
        let (costs, trace) = setup(profile, trace)?;
        let throughputs = rates(&POLICIES, &trace, &costs, notice)?;
        let parcae = rates(&["parcae"], &trace, &costs, Notice::None)?[0];
        let gap_fraction = |rate: f64| (rate - parcae) / (throughputs[5] - parcae);
        let cells: Vec<String> =
            throughputs.iter().map(|&rate| format!("{rate:.2} ({:.3})", gap_fraction(rate))).collect();
        println!("| {} | {} |", profile.name, cells.join(" | "));
        sums.iter_mut()
            .zip(&throughputs)
            .for_each(|(sum, &rate)| *sum += gap_fraction(rate) / runs.len() as f64);
    }
    println!("| mean share | {} |", sums.map(|sum| format!("{sum:.3}")).join(" | "));
    Ok(())
}

/// Evaluates on bootstrapped traces.
pub(crate) fn bootstrap(study: &Study) -> Result<()> {
    synthetic(study, "bootstrap", study.seeds)
}

/// Evaluates on a few traces from each of the other generators.
pub(crate) fn other_generators(study: &Study) -> Result<()> {
    let seeds = study.seeds.div_ceil(20);
    ["poisson", "batched", "diurnal", "zones"].iter().try_for_each(|name| synthetic(study, name, seeds))
}

/// Compares `dunlin` with other policies on synthetic traces.
fn synthetic(study: &Study, name: &str, seeds: u64) -> Result<()> {
    let generator = GENERATORS
        .iter()
        .find(|generator| generator.name == name)
        .ok_or_else(|| Error::usage(format!("no generator {name}")))?;
    for &notice in &study.notices {
        println!("\n### {name}, {seeds} traces, notice {}\n", notice.name());
        println!(
            "| model | >= persistence | worst / persistence (seed) | mean / persistence | worst / reactive | below reactive |"
        );
        println!("|---|---|---|---|---|---|");
        for (profile, trace) in study.runs()? {
            let costs = CostModel::new(&profile);
            let length = trace.intervals.len();
            let reference = if study.tune { trace.segment(0, FIRST_HALF.min(length))? } else { trace };
            let first_seed = if study.tune { 10_000 } else { 1 };
            let mut ratios = Vec::new();
            for seed in first_seed..first_seed + seeds {
                let generated =
                    generator.generate(&reference, reference.peak(), length, seed)?.availability(60_000)?;
                let throughputs = rates(&["dunlin", "persistence", "reactive"], &generated, &costs, notice)?;
                ratios.push((throughputs[0] / throughputs[1], throughputs[0] / throughputs[2], seed));
            }
            print_ratios(&profile.name, &ratios);
        }
    }
    Ok(())
}

fn print_ratios(model: &str, ratios: &[(f64, f64, u64)]) {
    let count = ratios.len() as f64;
    let percent_where = |predicate: &dyn Fn(&&(f64, f64, u64)) -> bool| {
        100.0 * ratios.iter().filter(predicate).count() as f64 / count
    };
    let worst =
        ratios.iter().fold((f64::INFINITY, 0), |worst, r| if r.0 < worst.0 { (r.0, r.2) } else { worst });
    let reactive = ratios.iter().map(|r| r.1).fold(f64::INFINITY, f64::min);
    let mean = ratios.iter().map(|r| r.0).sum::<f64>() / count;
    println!(
        "| {model} | {:.0} % | {:.4} ({}) | {mean:.4} | {reactive:.4} | {:.0} % |",
        percent_where(&|r| r.0 >= 1.0),
        worst.0,
        worst.1,
        percent_where(&|r| r.1 < 1.0),
    );
}
