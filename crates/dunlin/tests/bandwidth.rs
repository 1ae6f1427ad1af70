//! Tests of `--bandwidth`, which sends updates before the end of a clock. Such updates must be visible early,
//! be applied exactly once and respect the staleness bound, and they must speed up convergence on a slow
//! network.

use crate::common::{NoSettings, ratings, run};
use dunlin::Sums;
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::{ANY_TABLE_STRATEGY, Algorithm, Measured, Plan, TrainingContext, Unit};
use dunlin::comm::Job;
use dunlin::comm::cluster::run_sim;
use dunlin::comm::link::sim::Stragglers;
use dunlin::comm::{Cluster, Comm, Error as CommError, Fault, Network, Processes, SimConfig, Time};
use dunlin::data::Kind;
use dunlin::run::event::Outcome;
use dunlin::run::{Run, Stop};
use dunlin::table::{Axis, Params, TableSpec, Type};
use dunlin::train::{Source, train};
use dunlin::{Error, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Mutex;

const LANES: usize = 4;
/// The steps per clock of a lane, given 24 blocks, 4 lanes and 1 clock per epoch.
const STEPS: i64 = 6;
const EPOCHS: usize = 8;

/// A model in which each lane counts its steps in its own row, as integers and as floats, and checks all
/// other rows in every step.
struct StepTest {
    /// The steps completed by each lane of this rank.
    completed_steps: Mutex<BTreeMap<usize, i64>>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct ReadStats {
    /// The maximum number of clocks by which another lane was behind.
    max_staleness: i64,
    /// The number of reads that saw another lane in the middle of a clock.
    mid_clock_reads: u64,
}

impl Algorithm for StepTest {
    const ABOUT: &'static ModelInfo =
        &ModelInfo::new("step-test", "for tests", Kind::Ratings, ANY_TABLE_STRATEGY);
    type Config = NoSettings;
    type Local = ReadStats;

    fn new(_: &NoSettings, _: &TrainingContext) -> Result<(StepTest, Plan)> {
        let counts = TableSpec::new("counts", LANES, 600).axis(Axis::Whole);
        let floats = TableSpec { name: "floats".into(), ..counts.clone() };
        Ok((
            StepTest { completed_steps: Mutex::default() },
            Plan::new(vec![counts.element(Type::I32), floats]),
        ))
    }
    fn begin(&self, _: &Unit, _: &mut Params, _: Option<ReadStats>) -> Result<ReadStats> {
        Ok(ReadStats::default())
    }
    fn step(&self, unit: &Unit, params: &mut Params, local: &mut ReadStats, _: &mut Sums) -> Result<()> {
        let (lane, clock) = (unit.lane, unit.clock as i64);
        let mut completed_steps = self.completed_steps.lock().unwrap();
        let completed_steps = completed_steps.entry(lane).or_default();
        for other in 0..LANES {
            let (counts, floats) = (params.table::<i32>(0).row(other), params.table::<f32>(1).row(other));
            let (count, float) = (i64::from(counts[0]), floats[0] as i64);
            let is_torn = counts.iter().any(|n| *n != counts[0]) || floats.iter().any(|n| *n != floats[0]);
            let is_invalid = is_torn || count > EPOCHS as i64 * STEPS || float > EPOCHS as i64 * STEPS;
            if is_invalid || (other == lane && (count != *completed_steps || float != *completed_steps)) {
                let description = format!(
                    "lane {lane} after {completed_steps} steps saw {count} and {float} of lane {other}"
                );
                return Err(Error::Data(description));
            }
            if other != lane {
                local.max_staleness = local.max_staleness.max(clock - count.min(float) / STEPS);
                local.mid_clock_reads += u64::from(count % STEPS != 0);
            }
        }
        params.table_mut::<i32>(0).row_mut(lane).iter_mut().for_each(|n| *n += 1);
        params.table_mut::<f32>(1).row_mut(lane).iter_mut().for_each(|n| *n += 1.0);
        *completed_steps += 1;
        Ok(())
    }
    fn measure(&self, _: &Unit, _: &Params, local: Option<&ReadStats>, sums: &mut Sums) {
        let stats = local.cloned().unwrap_or_default();
        sums.add("mid_clock_reads", stats.mid_clock_reads as f64);
        sums.add("too_stale", if stats.max_staleness > 2 { 1.0 } else { 0.0 });
    }
    fn metrics(&self, train: &Sums, _: Option<&Sums>, params: &Params) -> Measured {
        let counts = params.table::<i32>(0);
        let floats = params.table::<f32>(1);
        let mismatched = (0..LANES).filter(|lane| floats.row(*lane)[599] != counts.row(*lane)[599] as f32);
        vec![
            ("steps", (0..LANES).map(|lane| f64::from(counts.row(lane)[599])).sum()),
            ("wrong", mismatched.count() as f64),
            ("mid_clock_reads", train.get("mid_clock_reads")),
            ("too_stale", train.get("too_stale")),
        ]
        .into()
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct CountJob(Vec<u8>);

impl Job for CountJob {
    const NAME: &'static str = "count";
    type Out = Outcome;
    fn body(&self, comm: &mut Comm) -> dunlin::comm::Result<Outcome> {
        let run: Run = serde_json::from_slice(&self.0).map_err(|e| CommError::Body(e.to_string()))?;
        Ok(train::<StepTest>(&run, &Source::new(ratings(), None), comm, &mut ())?)
    }
}

fn counting_run(strategy: &str, workers: usize, bandwidth: u64, transfer: &str) -> Run {
    Run {
        clocks_per_epoch: Some(1),
        eval_every: EPOCHS / 2,
        compute_ns: 20_000.0,
        bandwidth: Some(bandwidth),
        transfer: transfer.parse().unwrap(),
        ..run("step-test", strategy, workers, LANES, EPOCHS)
    }
}

fn check_counts(run: &Run, outcome: &Outcome, context: &str) -> f64 {
    let metric = |name: &str| outcome.metrics[name];
    let steps = (LANES * EPOCHS) as f64 * STEPS as f64;
    assert_eq!(
        (metric("steps"), metric("wrong")),
        (steps, 0.0),
        "{context}: updates were lost or duplicated"
    );
    assert!(
        metric("too_stale") == 0.0 || run.strategy.to_string() == "asp",
        "{context}: staleness beyond the bound"
    );
    metric("mid_clock_reads")
}

/// Injects broken connections, rank failures and stragglers.
#[test]
fn early_updates_apply_exactly_once_within_the_staleness_bound() {
    let (mut succeeded, mut mid_clock_reads) = (0, 0.0);
    for seed in 0..150u64 {
        let strategy = ["ssp:2", "essp:2", "asp", "ssp:0"][seed as usize % 4];
        let transfer = ["f32", "bf16", "f16"][seed as usize / 4 % 3];
        let bandwidth = [200_000, 2_000_000, 50_000_000][seed as usize % 3];
        let run = counting_run(strategy, [2, 3, 4][seed as usize / 2 % 3], bandwidth, transfer);
        let faults = if seed % 2 == 0 {
            Vec::new()
        } else {
            Fault::random(seed, run.workers, Time::from_seconds(0.3))
        };
        let stragglers = match seed % 5 {
            0 => Stragglers::Fixed(vec![(1, 6.0)]),
            1 => Stragglers::Random { probability: 0.2, factor: 8.0 },
            _ => Stragglers::None,
        };
        let network = Network { bandwidth_bits_per_second: 2e7, ..Network::default() };
        let config = SimConfig { faults, stragglers, network, ..SimConfig::new(run.workers, seed) };
        let job = CountJob(serde_json::to_vec(&run).unwrap());
        let (outcome, report) = run_sim(&config, |comm: &mut Comm| job.body(comm));
        let context =
            format!("seed {seed}: {strategy}, {transfer}, {bandwidth} B/s, {} workers", run.workers);
        match outcome {
            Ok(results) => {
                succeeded += 1;
                mid_clock_reads += check_counts(&run, &results[0], &context);
                let usage = results[0].report.managed;
                assert!(usage.clock_bytes > 0 && usage.budget_bytes > 0.0, "{context}: {usage:?}");
            }
            Err(CommError::Lost(failure)) => {
                let failed_ranks: Vec<usize> = report.fired.iter().filter_map(Fault::loses).collect();
                assert!(failed_ranks.contains(&failure.rank), "{context}: {failure}");
            }
            Err(other) => panic!("{context}: {other}"),
        }
    }
    assert!(
        succeeded > 80 && mid_clock_reads > 1000.0,
        "{succeeded} runs succeeded, with {mid_clock_reads} reads within a clock"
    );
}

#[test]
fn early_updates_are_correct_on_threads_and_processes() {
    let arguments = ["--exact", "entry_of_child_processes", "--nocapture"].map(String::from).to_vec();
    for strategy in ["ssp:2", "essp:2", "asp"] {
        for (workers, servers) in [(2, 0), (4, 0), (2, 1)] {
            let run = Run { servers, ..counting_run(strategy, workers, 1_000_000_000, "bf16") };
            let ranks = workers + servers;
            let processes = Processes { arguments: arguments.clone(), ..Processes::new(ranks) };
            for cluster in [Cluster::Threads(ranks), Cluster::Processes(processes)] {
                let context = format!("{strategy}, {workers} workers, {servers} servers");
                let outcome = cluster.run(&CountJob(serde_json::to_vec(&run).unwrap())).unwrap().remove(0);
                check_counts(&run, &outcome, &context);
            }
        }
    }
}

/// Returns the simulated seconds until `tiny-mf` reaches a loss of 0.6, and the loss at that time.
fn seconds_to_target(run: &Run, seed: u64) -> (f64, f64) {
    let network = Network { bandwidth_bits_per_second: 2e7, ..Network::default() };
    let config = SimConfig { network, ..SimConfig::new(run.workers, seed) };
    let (outcome, _) = run_sim(&config, |comm: &mut Comm| {
        Ok(train::<crate::common::TinyMf>(run, &Source::new(ratings(), None), comm, &mut ())?)
    });
    let outcome = outcome.unwrap().remove(0);
    assert_eq!(outcome.reason, "until", "seed {seed}: {:?}", outcome.metrics);
    (outcome.seconds, outcome.metrics["train_objective"])
}

/// With long clocks and a staleness of four, reads are outdated and the summed updates overshoot, unless
/// updates are sent early.
#[test]
fn early_updates_reach_the_target_sooner_on_a_slow_network() {
    for (clocks, eval_every) in [(1, 10), (2, 5)] {
        for seed in 1..=3 {
            let until = Some("train_objective<=0.6".parse().unwrap());
            let baseline = Run {
                clocks_per_epoch: Some(clocks),
                eval_every,
                compute_ns: 200_000.0,
                stop: Stop { epochs: 200, until, seconds: None },
                ..run("tiny-mf", "ssp:4", 4, LANES, 200)
            };
            let with_budget = Run { bandwidth: Some(625_000), ..baseline.clone() };
            let [(without_seconds, _), (with_seconds, loss)] =
                [baseline, with_budget].map(|run| seconds_to_target(&run, seed));
            assert!(
                with_seconds < 0.6 * without_seconds,
                "seed {seed}: {with_seconds} s with early updates, {without_seconds} s without"
            );
            assert!(loss < 0.6, "seed {seed}: {loss}");
        }
    }
}

#[test]
fn the_same_seed_replays_the_same_bytes() {
    let run = counting_run("ssp:2", 3, 1_000_000, "bf16");
    let transcript = |seed| {
        let config = SimConfig { record: true, ..SimConfig::new(3, seed) };
        let job = CountJob(serde_json::to_vec(&run).unwrap());
        let (outcome, report) = run_sim(&config, |comm: &mut Comm| job.body(comm));
        outcome.unwrap();
        report.transcript
    };
    assert!(transcript(7) == transcript(7), "the same seed gave different transcripts");
}
