//! Counts the visits of `rotation` and `rotation:async`. Each (data block, row block) pair, or *cell*, must
//! be visited exactly once per *ring pass*, which is an epoch or the initialization round. Each row must
//! contain the writes of its previous visitor. Both must hold on any number of workers and every cluster
//! backend.

use crate::common::{clusters, run};
use dunlin::Sums;
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::{ANY_STRATEGY, Algorithm, Measured, Plan, TrainingContext, Unit};
use dunlin::comm::Job;
use dunlin::comm::cluster::run_sim;
use dunlin::comm::{Comm, Message, SimConfig};
use dunlin::data::{Block, Contents, Data, DenseRows, Kind, Names, Ratings, Shape};
use dunlin::rng::stream;
use dunlin::run::{Run, Slow, Stop};
use dunlin::strategy::StrategySpec;
use dunlin::table::{Axis, Params, TableSpec, Type};
use dunlin::train::{Source, train};
use dunlin::{Error, Result};
use serde::{Deserialize, Serialize};

const BLOCKS: usize = 15;

/// A model that counts visits, both in each data block's local state and in each table row.
struct Ledger {
    settings: Settings,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Settings {
    rows: usize,
    /// Adds a table that does not rotate. Merging its updates makes lanes wait at the end of a pass.
    merged: bool,
    /// Uses dense data, which cannot be split by column.
    dense: bool,
    /// Makes rank 1 send an unexpected message to rank 0 before training.
    sends_bad_message: bool,
}

impl Ledger {
    /// Records a visit of `unit`. Returns an error unless all of its counters show exactly `expected` earlier
    /// visits.
    fn record_visit(
        &self,
        unit: &Unit,
        params: &mut Params,
        visit_counts: &mut Vec<u32>,
        expected: u32,
    ) -> Result<()> {
        visit_counts.resize(visit_counts.len().max(unit.row_block + 1), 0);
        let context = format!("block {}, row block {}, pass {expected}", unit.block.id, unit.row_block);
        if visit_counts[unit.row_block] != expected {
            return Err(Error::Data(format!("{context}: {} visits before", visit_counts[unit.row_block])));
        }
        visit_counts[unit.row_block] += 1;
        let first = params.replicas[0].first;
        let stride = params.replicas[0].spec.stride();
        let mut visits = params.table_mut::<i32>(0);
        let count = visits.flat_mut().len() / stride;
        for row in first..first + count {
            let row_visits = &mut visits.row_mut(row)[unit.block.id as usize];
            if *row_visits != expected as i32 {
                return Err(Error::Data(format!("{context}: row {row} has {row_visits} visits")));
            }
            *row_visits += 1;
        }
        if let Contents::Ratings(ratings) = &unit.block.contents
            && let Some(item) =
                ratings.items.iter().find(|item| !(first..first + count).contains(&(**item as usize)))
        {
            return Err(Error::Data(format!("{context}: an entry of row {item}")));
        }
        if self.settings.merged {
            params.table_mut::<i32>(1).row_mut(0)[0] += 1;
        }
        Ok(())
    }
}

impl dunlin::algorithm::Settings for Settings {}

impl Algorithm for Ledger {
    const ABOUT: &'static ModelInfo = &ModelInfo {
        interleaves_passes: true,
        ..ModelInfo::new("ledger", "for tests", Kind::Ratings, ANY_STRATEGY)
    };
    type Config = Settings;
    /// The visit count of each row block.
    type Local = Vec<u32>;

    fn new(settings: &Settings, _: &TrainingContext) -> Result<(Ledger, Plan)> {
        let visits = TableSpec::new("visits", settings.rows, BLOCKS).element(Type::I32);
        let merged = TableSpec::new("merged", 1, 1).element(Type::I32).axis(Axis::Whole);
        let plan = Plan::new(if settings.merged { vec![visits, merged] } else { vec![visits] });
        Ok((Ledger { settings: settings.clone() }, plan))
    }
    fn begin(&self, unit: &Unit, params: &mut Params, local: Option<Vec<u32>>) -> Result<Vec<u32>> {
        let mut visit_counts = local.unwrap_or_default();
        self.record_visit(unit, params, &mut visit_counts, 0)?;
        Ok(visit_counts)
    }
    fn step(
        &self,
        unit: &Unit,
        params: &mut Params,
        visit_counts: &mut Vec<u32>,
        _: &mut Sums,
    ) -> Result<()> {
        self.record_visit(unit, params, visit_counts, unit.epoch as u32 + 1)
    }
    fn measure(&self, _: &Unit, _: &Params, visit_counts: Option<&Vec<u32>>, sums: &mut Sums) {
        let visit_counts = visit_counts.into_iter().flatten();
        visit_counts.for_each(|visits| sums.add("visits", f64::from(*visits)));
        sums.add("cells", 1.0);
    }
    fn metrics(&self, train: &Sums, _: Option<&Sums>, params: &Params) -> Measured {
        let sum = |table: usize| params.table::<i32>(table).flat().iter().map(|n| f64::from(*n)).sum::<f64>();
        let merged = if self.settings.merged { sum(1) } else { 0.0 };
        vec![
            ("visits", train.get("visits")),
            ("cells", train.get("cells")),
            ("rows", sum(0)),
            ("merged", merged),
        ]
        .into()
    }
}

/// Returns a few ratings, skewed toward the first items, so that some cells and row blocks are empty.
fn data(settings: &Settings) -> Data {
    let mut rng = stream(3, "ledger", &[]);
    let blocks = (0..BLOCKS).map(|id| {
        let mut ratings = Ratings::default();
        for _ in 0..rng.below(6) {
            ratings.users.push(2 * id as u32 + rng.below(2) as u32);
            let limit = 1 + rng.below(settings.rows);
            ratings.items.push(rng.below(limit) as u32);
            ratings.ratings.push(1.0);
        }
        let contents = match settings.dense {
            true => Contents::Dense(DenseRows {
                width: 1,
                values: vec![1.0; 2],
                classes: vec![0; 2],
                ..DenseRows::default()
            }),
            false => Contents::Ratings(ratings),
        };
        Block { id: id as u32, first_row: 2 * id, end_row: 2 * id + 2, contents }
    });
    let blocks: Vec<Block> = blocks.collect();
    let samples = blocks.iter().map(Block::samples).sum();
    let shape = Shape {
        kind: Kind::Ratings,
        rows: 2 * BLOCKS,
        columns: settings.rows,
        entries: samples,
        samples,
        classes: Vec::new(),
        mean_target: 1.0,
        min_target: 1.0,
        max_target: 1.0,
        mean_square: 0.0,
        total_weight: 0.0,
    };
    Data { shape, names: Names::default(), blocks }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct LedgerJob(Vec<u8>);

impl Job for LedgerJob {
    const NAME: &'static str = "ledger";
    /// The visits counted in local state, the visits counted in table rows, the visits counted in the merged
    /// table, the completed epochs and the number of cells.
    type Out = [f64; 5];
    fn body(&self, comm: &mut Comm) -> dunlin::comm::Result<[f64; 5]> {
        let body = |error: &dyn std::fmt::Display| dunlin::comm::Error::Body(error.to_string());
        let run: Run = serde_json::from_slice(&self.0).map_err(|error| body(&error))?;
        let settings: Settings =
            serde_json::from_value(run.settings.clone()).map_err(|error| body(&error))?;
        if settings.sends_bad_message && comm.rank() == 1 {
            // The encoding for plain rows, without sparse entries.
            const NO_ENTRIES: u8 = 0;
            // Name a row block or table that does not exist, using the encoding of the first packet variant.
            let message = match run.strategy {
                StrategySpec::RotationAsync => {
                    let token = (77u32, 0u32, 0u64, vec![0u64]);
                    Message::new(&(0u8, 0u16, vec![token], vec![0u32; 2], NO_ENTRIES), Default::default())
                }
                _ => Message::new(&(0u8, 0u32, u64::MAX, 7u16, NO_ENTRIES), Default::default()),
            };
            comm.send(0, dunlin::util::channel::ROTATION, message)?;
        }
        let outcome = train::<Ledger>(&run, &Source::new(data(&settings), None), comm, &mut ())?;
        let metric = |name: &str| outcome.metrics[name];
        Ok([metric("visits"), metric("rows"), metric("merged"), outcome.epochs as f64, metric("cells")])
    }
}

fn ledger_run(strategy: &str, workers: usize, lanes: usize, settings: &Settings) -> Run {
    let settings = serde_json::to_value(settings).unwrap();
    Run { settings, eval_every: 3, ..run("ledger", strategy, workers, lanes, 4) }
}

const STRATEGIES: [&str; 2] = ["rotation", "rotation:async"];

/// Asserts that all pairs and rows were visited once per pass, in `begin` and in each epoch.
fn check(strategy: &str, context: &str, out: [f64; 5], lanes: usize, settings: &Settings) {
    let [visits, rows, merged, epochs, cells] = out;
    let per_lane = if strategy == "rotation" { 2 } else { (settings.rows / lanes).clamp(1, 8) };
    let (row_blocks, passes, blocks) = ((per_lane * lanes) as f64, 1.0 + epochs, BLOCKS as f64);
    assert_eq!(cells, blocks * row_blocks, "{context}: cells");
    // A block is evaluated once per cell and reports all of its visits each time.
    assert_eq!(visits, blocks * row_blocks * passes * row_blocks, "{context}: visits of pairs");
    assert_eq!(rows, blocks * settings.rows as f64 * passes, "{context}: visits of rows");
    let expected = if settings.merged { blocks * row_blocks * passes } else { 0.0 };
    assert_eq!(merged, expected, "{context}: updates of the merged table");
}

#[test]
fn every_pair_is_visited_once_per_ring_pass() {
    STRATEGIES.iter().for_each(|strategy| pairs_are_visited_once(strategy));
}

fn pairs_are_visited_once(strategy: &str) {
    for workers in 1..=3 {
        for (name, cluster) in clusters(workers) {
            for lanes in workers.max(2)..=7 {
                for (rows, merged) in [(40, false), (40, true), (3, false), (1, true)] {
                    let settings = Settings { rows, merged, ..Settings::default() };
                    let context = format!(
                        "{strategy}, {workers} workers, {name}, {lanes} lanes, {rows} rows, merged {merged}"
                    );
                    let run = ledger_run(strategy, workers, lanes, &settings);
                    let job = LedgerJob(serde_json::to_vec(&run).unwrap());
                    if name == "processes" && (lanes % 3 != 0 || rows == 3) {
                        continue; // processes are slow to start
                    }
                    let results = cluster.run(&job).unwrap_or_else(|error| panic!("{context}: {error}"));
                    assert_eq!(results[0][3], 4.0, "{context}");
                    check(strategy, &context, results[0], lanes, &settings);
                }
            }
        }
    }
}

/// Whenever the time limit expires, all lanes must stop at the end of the same pass, including those that are
/// ahead on their rank.
#[test]
fn stopped_run_ends_all_lanes_at_the_same_pass() {
    STRATEGIES.iter().for_each(|strategy| stops_at_the_end_of_a_pass(strategy));
}

fn stops_at_the_end_of_a_pass(strategy: &str) {
    let (seeds, mut stopped_early) = (dunlin::rng::cases(100, 300), 0);
    for seed in 0..seeds as u64 {
        let mut rng = stream(seed, "stopped", &[]);
        let (workers, merged) = (2 + rng.below(2), rng.below(4) == 0);
        let lanes = workers + rng.below(7);
        let settings = Settings { rows: 30, merged, ..Settings::default() };
        let stop = Stop { epochs: 40, seconds: Some(0.001 + 0.05 * rng.unit()), ..Stop::default() };
        let slow = vec![Slow::Rank { rank: rng.below(workers), factor: 1.0 + 9.0 * rng.unit() }];
        let compute_ns = 1e5 * rng.unit();
        let ledger_run = ledger_run(strategy, workers, lanes, &settings);
        let run = Run { stop, slow, compute_ns, eval_every: 40, seed, ..ledger_run };
        let job = LedgerJob(serde_json::to_vec(&run).unwrap());
        let (results, _) = run_sim(&SimConfig::new(workers, seed), |comm: &mut Comm| job.body(comm));
        let context = format!("{strategy}, seed {seed}, {workers} workers, {lanes} lanes, merged {merged}");
        let results = results.unwrap_or_else(|error| panic!("{context}: {error}"));
        check(strategy, &context, results[0], lanes, &settings);
        stopped_early += usize::from(results[0][3] < 40.0);
    }
    assert!(stopped_early > seeds / 3, "{stopped_early} of {seeds} were stopped early");
}

#[test]
fn dense_data_is_rejected_before_training() {
    let settings = Settings { rows: 5, dense: true, ..Settings::default() };
    let job = LedgerJob(serde_json::to_vec(&ledger_run("rotation", 2, 4, &settings)).unwrap());
    for (name, cluster) in clusters(2) {
        let error = cluster.run(&job).unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains("--strategy rotation: the data of ledger consists of dense rows"),
            "{name}: {text}"
        );
        assert_eq!(Error::from(error).status(), 2, "{name}: {text}");
    }
}

#[test]
fn rank_that_sends_an_unexpected_message_is_named() {
    let settings = Settings { rows: 20, sends_bad_message: true, ..Settings::default() };
    for (strategy, description) in
        STRATEGIES.into_iter().zip(["unexpected rows of table 7 for lane 0", "row block 77 for lane 0"])
    {
        let job = LedgerJob(serde_json::to_vec(&ledger_run(strategy, 2, 4, &settings)).unwrap());
        for (name, cluster) in clusters(2) {
            let text = cluster.run(&job).unwrap_err().to_string();
            assert!(text.contains(&format!("rank 1 sent a bad message: {description}")), "{name}: {text}");
        }
    }
}
