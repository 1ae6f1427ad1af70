//! Estimation of a worker's memory use, and enforcement of `--memory`.
//!
//! The estimate is computed before training from the data shape, the model's tables and the strategy, so that
//! a run that would exceed its budget fails immediately rather than hours later.

use crate::algorithm::Plan;
use crate::algorithm::strategy_spec::StrategySpec;
use crate::codec::quantization::Format;
use crate::data::{Kind, Names, Shape};
use crate::rotation_limits::{MAX_CLOCKS_AHEAD, blocks_per_lane};
use crate::run::Run;
use crate::table::{Axis, TableSpec};
use crate::util::humanize::format_bytes;
use crate::{Error, Result};
pub use dunlin_os::fs::scratch_dir as scratch_folder;
pub use dunlin_os::memory::physical_limit as limit;

/// Fixed bytes per process, for the executable and its read buffers.
const PROCESS_BYTES: f64 = 16e6;
/// Bytes of buffers for assigning rows or ratings to blocks while reading.
const READ_BUFFER_BYTES: f64 = 12e6;

/// Bytes per feature for dividing a rotating table into row blocks: a worker's counts, and those that it receives.
const PLANNING_BYTES_PER_FEATURE: f64 = 16.0;
/// Bytes per item that every worker of a recommender may hold beside the tables, such as a learning rate.
const BYTES_PER_ITEM: f64 = 4.0;

/// The largest number of blocks that is chosen or suggested.
pub(crate) const MAX_BLOCKS: usize = 1_000_000;

/// Number of blocks that are prefetched.
pub(crate) const PREFETCH_BLOCKS: usize = 2;

/// Number of on-disk blocks that a worker holds in memory: the current one and the prefetched ones.
pub(crate) const BLOCKS_IN_MEMORY: usize = PREFETCH_BLOCKS + 1;

/// Additional blocks in memory during a lane migration: one serialized block, whose buffer may be larger than
/// the block, and the blocks in flight at the sender or the receiver.
pub(crate) const MIGRATION_BLOCKS: usize = 5;

/// The ratio of the budget to the input bytes per block that [`blocks_within`] aims for. It leaves room for
/// input that is much larger than its estimate.
const BUDGET_PER_BLOCK: u64 = 64;
/// The factor on the estimated size of a block, which leaves room for the model and for uneven blocks.
const BLOCK_MARGIN: f64 = 1.5;

/// Returns the number of blocks for `input_bytes` of decoded data on `lanes` lanes with a memory `budget`. The number can
/// affect the result, so it is `default` unless the blocks that are in memory together may exceed the budget.
pub fn blocks_within(budget: u64, input_bytes: u64, lanes: usize, default: usize) -> usize {
    let block_bytes = BLOCK_MARGIN * input_bytes as f64 / default.max(1) as f64;
    if PROCESS_BYTES + READ_BUFFER_BYTES + BLOCKS_IN_MEMORY as f64 * block_bytes <= budget as f64 {
        return default;
    }
    let blocks = input_bytes.div_ceil((budget / BUDGET_PER_BLOCK).max(1)) as usize;
    blocks.next_multiple_of(lanes.max(1)).min(MAX_BLOCKS).max(default)
}

/// The properties of a solver that determine how a run can use less memory.
#[derive(Clone, Copy)]
pub(crate) struct SolverTraits {
    /// Whether each lane stores the features that it uses. A suggested number of workers is then only a lower bound.
    pub(crate) is_sharded: bool,
    /// Whether a lane may have several blocks.
    pub(crate) supports_more_blocks: bool,
}

/// The inputs of a memory estimate, other than the [`Run`].
#[derive(Clone, Debug)]
pub struct MemoryInputs {
    /// The model's tables.
    pub tables: Vec<TableSpec>,
    /// Whether rotating tables stay partitioned across workers.
    #[doc(alias = "is_partitioned")]
    pub spreads: bool,
    /// Whether lanes may have their own replicas.
    pub replicas: bool,
    /// Bytes of local state, all blocks together.
    pub local_bytes: f64,
    /// Bytes of the largest block of data.
    pub largest_block: usize,
    /// Kind of the data.
    pub kind: Kind,
    /// Rows of the data.
    pub rows: usize,
    /// Bytes of the names of users, items and words.
    pub names: f64,
}

impl MemoryInputs {
    /// Collects the inputs from a plan and the shape and names of the data.
    pub fn new(
        &Plan { ref tables, local_bytes, replicas, .. }: &Plan,
        is_partitioned: bool,
        largest_block: usize,
        (shape, names): (&Shape, &Names),
    ) -> MemoryInputs {
        // A `String`, its heap allocation and the allocator's overhead.
        let string_bytes = |name: &String| 24.0 + ((name.len() + 8).next_multiple_of(16).max(32)) as f64;
        let names =
            [&names.rows, &names.columns, &names.classes].into_iter().flatten().map(string_bytes).sum();
        let (kind, rows, tables, replicas) = (shape.kind, shape.rows, tables.clone(), replicas.is_some());
        MemoryInputs {
            tables,
            spreads: is_partitioned,
            replicas,
            local_bytes,
            largest_block,
            kind,
            rows,
            names,
        }
    }

    /// Estimates the memory of each of `workers` workers.
    pub fn estimate(&self, run: &Run, workers: usize) -> Estimate {
        let lanes = run.lanes.max(workers);
        self.estimate_with_lanes(run, workers, [lanes.div_ceil(workers), lanes])
    }

    /// Estimates the memory of one of `workers` workers that hosts `hosted` of `lanes` lanes.
    fn estimate_with_lanes(&self, run: &Run, workers: usize, [hosted, lanes]: [usize; 2]) -> Estimate {
        let (lane_fraction, block_bytes) = (hosted as f64 / lanes as f64, self.largest_block as f64);
        let process_fraction = if is_one_process(run) { 1.0 / workers as f64 } else { 1.0 };
        let mut estimate = Estimate {
            program: (PROCESS_BYTES + self.names) * process_fraction,
            data: BLOCKS_IN_MEMORY as f64 * block_bytes,
            locals: self.local_bytes * lane_fraction,
            ..Estimate::default()
        };
        let bytes_per_row = match self.kind {
            Kind::Labelled => 8.0,
            Kind::Documents => 16.0,
            Kind::Ratings => 24.0,
        };
        estimate.reading =
            (READ_BUFFER_BYTES + bytes_per_row * self.rows as f64 + 3.0 * block_bytes) * process_fraction;
        let feature_tables = self.tables.iter().filter(|spec| spec.axis == Axis::Feature);
        let features = feature_tables.map(|spec| spec.rows).max().unwrap_or(0) as f64;
        if run.strategy.rotates() && lanes > 1 {
            estimate.reading += PLANNING_BYTES_PER_FEATURE * features * process_fraction;
        }
        if self.kind == Kind::Ratings {
            estimate.program += BYTES_PER_ITEM * features;
        }
        for spec in &self.tables {
            let full_size = spec.rows as f64 * (spec.bytes_per_row() as f64 + 1.0);
            if run.keeps_best() && spec.saved {
                estimate.tables += full_size; // The retained best model.
            }
            if self.replicas && lanes > 1 && !run.strategy.has_servers() {
                // Each lane's replica and algorithm state, their mean, and one message in flight.
                estimate.tables += full_size * (2 * hosted + 1) as f64;
                estimate.exchange += full_size;
                continue;
            }
            let is_partitioned = self.spreads && run.strategy.rotates() && lanes > 1;
            let (tables, exchange) = match is_partitioned && spec.axis != Axis::Whole {
                true => (
                    full_size * lane_fraction,
                    self.partitioned_exchange(spec, run, lanes) * full_size * lane_fraction,
                ),
                false => table_bytes(spec, &run.strategy, lanes, full_size, lane_fraction),
            };
            estimate.tables += tables;
            if spec.axis != Axis::Example
                && run.strategy.has_servers()
                && run.transfer.format_of(spec) != Format::F32
            {
                // The quantization residuals of each lane.
                estimate.exchange += full_size * (lanes as f64 * lane_fraction).ceil();
            }
            estimate.exchange += exchange;
        }
        estimate
    }

    /// Returns the memory for exchanging a partitioned table, as a multiple of the worker's share.
    fn partitioned_exchange(&self, spec: &TableSpec, run: &Run, lanes: usize) -> f64 {
        let row_blocks = blocks_per_lane(&self.tables, lanes);
        let has_backpressure = run.strategy == StrategySpec::Rotation && !is_one_process(run);
        if !(has_backpressure && spec.axis.rotates() && row_blocks > MAX_CLOCKS_AHEAD) {
            return 3.0; // Rows are queued, retained by their owner or copied for the final gather.
        }
        // Row blocks queue up on both sides of the worker, and one is converted to or from pieces. On a network, a
        // whole share may also be waiting to be sent.
        let queued = (2 * MAX_CLOCKS_AHEAD + 1) as f64 / row_blocks as f64;
        queued + if run.cluster == "processes" { 0.0 } else { 1.0 }
    }

    /// Estimates the bytes that the model takes on this machine, for all workers unless they are on other
    /// hosts. Only half of the exchange memory is counted, because updates usually touch a subset of the
    /// rows.
    pub fn model_bytes_on_host(&self, run: &Run) -> f64 {
        self.model_bytes(run, if run.cluster.starts_with("hosts") { 1 } else { run.workers })
    }

    /// Estimates the bytes that the model takes in this process, including the copy that saving it makes.
    pub(crate) fn model_in_process(&self, run: &Run) -> f64 {
        let saved = if run.out.is_some() {
            self.tables.iter().map(|spec| spec.rows as f64 * spec.bytes_per_row() as f64).sum()
        } else {
            0.0
        };
        let shards = if self.spreads { run.workers } else { 1 };
        self.model_bytes(run, if is_one_process(run) { run.workers } else { 1 }) + saved / shards as f64
    }

    /// Estimates the bytes that the model takes on `workers` of the run's workers.
    fn model_bytes(&self, run: &Run, workers: usize) -> f64 {
        let Estimate { tables, exchange, locals, .. } = self.estimate(run, run.workers);
        (tables + exchange / 2.0 + locals) * workers as f64
    }

    /// Returns the maximum number of lanes that a worker can host while leaving room in its budget to send or
    /// receive one. Returns all lanes if there is no budget, and 0 if there is no room to migrate.
    pub fn max_lanes(&self, run: &Run) -> usize {
        let (Some(budget), lanes) = (run.memory, run.lanes) else { return run.lanes };
        let migration_bytes = (MIGRATION_BLOCKS * self.largest_block) as f64;
        let total = |hosted: usize| {
            let estimate = self.estimate_with_lanes(run, run.workers, [hosted, lanes]);
            Estimate { data: estimate.data + migration_bytes, ..estimate }.total()
        };
        (1..=lanes).rev().find(|hosted| total(*hosted) <= budget as f64).unwrap_or(0)
    }

    /// Returns the number of further blocks that fit in the `budget`. They get half of the room, because the worker may
    /// receive more lanes.
    pub(crate) fn spare_blocks(&self, run: &Run, budget: u64) -> usize {
        let room =
            (budget as f64 - self.estimate(run, run.workers).total()) / self.largest_block.max(1) as f64;
        (room as usize).saturating_sub(MIGRATION_BLOCKS) / 2
    }

    /// Returns the estimate for `run` if it fits the budget.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] with the estimate and the smallest sufficient number of workers, or the
    /// reason why none suffices.
    pub fn check(&self, run: &Run) -> Result<Estimate> {
        self.check_solver(run, SolverTraits { is_sharded: false, supports_more_blocks: true })
    }

    /// Works like [`MemoryInputs::check`], with advice that suits the `solver`.
    pub(crate) fn check_solver(&self, run: &Run, solver: SolverTraits) -> Result<Estimate> {
        let estimate = self.estimate(run, run.workers);
        let Some(budget) = run.memory.map(|bytes| bytes as f64) else { return Ok(estimate) };
        if estimate.total() <= budget {
            return Ok(estimate);
        }
        // Threads share their fixed costs, but workers on other machines do not.
        let mut larger_run = Run { cluster: "hosts".into(), ..run.clone() };
        // Only rotation divides a model among the workers, and some solvers need it to use several.
        let needs_rotation = self.spreads && !run.strategy.rotates();
        let strategy_flag = if needs_rotation { "--strategy rotation with " } else { "" };
        if needs_rotation {
            larger_run.strategy = StrategySpec::Rotation;
        }
        let fewest_workers = |inputs: &MemoryInputs| {
            (run.workers + usize::from(!needs_rotation)..=1000)
                .find(|workers| inputs.estimate(&larger_run, *workers).total() <= budget)
        };
        let without_data = MemoryInputs { largest_block: 0, ..self.clone() };
        // Unless --lanes is given, it equals --workers.
        let flags_for = |workers: usize| match run.lanes > run.workers && workers > run.lanes {
            true => format!("--workers {workers} --lanes {workers}"),
            false => format!("--workers {workers}"),
        };
        let advice = match fewest_workers(self) {
            None if !solver.supports_more_blocks => "use a larger --memory, more --lanes or another solver, because this one needs all rows of a lane at once".into(),
            _ if solver.supports_more_blocks && let Some(blocks) = self.sufficient_blocks(run, budget) => {
                let caveat = if run.resume { ". A checkpoint fixes --blocks, so more of them need a new run" } else { "" };
                more_blocks_advice(self.kind, blocks) + caveat
            }
            _ if solver.is_sharded && run.lanes > run.workers => {
                "use a larger --memory, fewer --lanes or more machines, because every lane stores the features that its rows use".into()
            }
            Some(workers) if solver.is_sharded => format!(
                "use a larger --memory, or at least --workers {workers} on more machines; more may be needed, because \
                 every lane stores the features that its rows use"
            ),
            Some(workers) => {
                let flags = flags_for(workers);
                format!("a larger --memory, or {strategy_flag}{flags} on more machines, would be enough")
            }
            None if let Some(workers) = fewest_workers(&without_data) => format!(
                "use a larger --memory, or more --blocks and {strategy_flag}at least {} on more machines",
                flags_for(workers)
            ),
            None if !solver.is_sharded && self.estimate_with_lanes(&larger_run, 1, [1, 1]).total() <= budget => {
                "use a larger --memory, or --workers 1 --lanes 1, which needs no copies for exchanging the model".into()
            }
            None => {
                let reason =
                    without_data.estimate(&larger_run, 1000).infeasibility_reason(&larger_run, budget);
                format!("no number of workers would be enough: {reason}; use a larger --memory")
            }
        };
        // The state of a sharded solver is counted only once the rest has passed this check.
        let bound = if solver.is_sharded { "at least" } else { "about" };
        Err(Error::Usage(format!(
            "--memory {}: {} needs {bound} {}; {advice}",
            format_bytes(budget),
            if run.workers == 1 { "the worker".into() } else { format!("each of {} workers", run.workers) },
            estimate.describe()
        )))
    }

    /// Returns a number of blocks with which `run` fits the `budget`, even if they are somewhat uneven.
    fn sufficient_blocks(&self, run: &Run, budget: f64) -> Option<usize> {
        let blocks = run.read.blocks.max(1);
        let fits = |factor: &usize| {
            let smaller = MemoryInputs { largest_block: 2 * self.largest_block / factor, ..self.clone() };
            smaller.estimate(run, run.workers).total() <= budget
        };
        let mut factors = (2..).map(|power| 1 << power).take_while(|factor| factor * blocks <= MAX_BLOCKS);
        factors.find(fits).map(|factor| factor * blocks)
    }
}

fn more_blocks_advice(kind: Kind, blocks: usize) -> String {
    let exception = match kind {
        Kind::Labelled => ", or a larger --memory",
        Kind::Documents => ", or a larger --memory if one document fills a block",
        Kind::Ratings => ", or a larger --memory if the ratings of one user fill a block",
    };
    format!(
        "{BLOCKS_IN_MEMORY} blocks of the data are in memory at a time; use more --blocks, such as {blocks}{exception}"
    )
}

/// Returns true if all workers of `run` share one process.
fn is_one_process(run: &Run) -> bool {
    run.cluster == "threads" || run.cluster.starts_with("sim")
}

/// Returns the bytes of a table's rows on a worker, and the additional bytes for exchanging them.
fn table_bytes(
    spec: &TableSpec,
    strategy: &StrategySpec,
    lanes: usize,
    full_size: f64,
    lane_fraction: f64,
) -> (f64, f64) {
    if spec.axis == Axis::Example {
        // Rank 0 gathers all rows at the end to save them.
        return (full_size, 0.0);
    }
    match strategy {
        _ if lanes == 1 => (full_size, 0.0),
        // In addition to the table, a worker holds one visiting row block and one in transit.
        StrategySpec::Rotation if spec.axis.rotates() => (full_size, 2.0 * full_size * lane_fraction),
        // The table is held twice: its current values and a copy from the start of the clock. The exchange
        // needs the local update and the sum of all updates.
        StrategySpec::Rotation | StrategySpec::AllReduce => (2.0 * full_size, 2.0 * full_size),
        // The table is held twice, as above. The exchange needs an update in flight, and this worker's
        // parameter-server shard with its pending updates.
        _ => (2.0 * full_size, full_size + 2.0 * full_size * lane_fraction),
    }
}

/// The estimated memory of a worker, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Estimate {
    /// The executable and the names of rows and columns, counted once per process.
    pub program: f64,
    /// The memory for loading the data: per-row bookkeeping and the block under construction. This is freed
    /// before training starts.
    pub reading: f64,
    /// The data blocks that are in memory at the same time.
    pub data: f64,
    /// The model's tables.
    pub tables: f64,
    /// Updates and parameter-server shards.
    pub exchange: f64,
    /// Local state of blocks.
    pub locals: f64,
}

impl Estimate {
    /// Returns the peak.
    pub fn total(&self) -> f64 {
        self.program + self.reading.max(self.data + self.tables + self.exchange + self.locals)
    }

    /// Returns the total and its breakdown as text.
    pub fn describe(&self) -> String {
        let parts = [
            ("program and names", self.program),
            ("data", self.data),
            ("model", self.tables),
            ("updates", self.exchange),
            ("local state", self.locals),
        ];
        let parts: Vec<String> = parts
            .iter()
            .filter(|(_, bytes)| *bytes > 0.0)
            .map(|(description, bytes)| format!("{description} {}", format_bytes(*bytes)))
            .collect();
        format!(
            "{} ({}; while reading {})",
            format_bytes(self.total()),
            parts.join(", "),
            format_bytes(self.program + self.reading)
        )
    }

    /// Explains why no number of workers fits the `budget`. `self` must be the estimate for 1,000 workers.
    fn infeasibility_reason(&self, run: &Run, budget: f64) -> String {
        if self.program >= budget {
            "the program and the names alone exceed the limit".into()
        } else if self.program + self.reading > budget {
            "the buffers and per-row state for loading the data are too large".into()
        } else {
            format!(
                "under --strategy {} every worker holds all rows of the model, or gathers them at the end",
                run.strategy
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each of four workers on one machine has the table, its start-of-clock copy and updates in flight.
    #[test]
    fn every_copy_of_a_table_is_counted() {
        let inputs =
            MemoryInputs { tables: vec![TableSpec::new("t", 1 << 20, 16)], local_bytes: 0.0, ..inputs(0, 0) };
        let run = |workers, cluster: &str| Run {
            workers,
            lanes: workers,
            cluster: cluster.into(),
            ..Run::default()
        };
        let table = 65.0 * (1 << 20) as f64;
        assert_eq!(inputs.model_bytes_on_host(&run(1, "threads")), table);
        assert_eq!(inputs.model_bytes_on_host(&run(4, "threads")), 11.0 * table);
        assert_eq!(inputs.model_bytes_on_host(&run(4, "hosts:a")) * 4.0, 11.0 * table);
    }

    #[test]
    fn blocks_are_added_only_if_the_default_cannot_fit() {
        assert_eq!(blocks_within(640_000_000, 200_000_000, 2, 2), 2);
        assert_eq!(blocks_within(64_000_000, 19_000_000, 1, 1), 19, "the process needs memory too");
        assert_eq!(blocks_within(640, 0, 1, 1), 1);
        assert_eq!(blocks_within(640, 1000, 3, 3), 102);
        assert_eq!(blocks_within(1, 1 << 40, 1, 1), 1_000_000);
    }

    fn inputs(rows: usize, block_bytes: usize) -> MemoryInputs {
        let tables = vec![
            TableSpec::new("users", rows, 32).axis(Axis::Example),
            TableSpec::new("items", 1_000_000, 32),
        ];
        MemoryInputs {
            tables,
            replicas: false,
            spreads: false,
            local_bytes: 1e9,
            largest_block: block_bytes,
            kind: Kind::Ratings,
            rows,
            names: 0.0,
        }
    }

    #[test]
    fn error_suggests_the_smallest_sufficient_worker_count() {
        let run = |memory: u64| Run {
            memory: Some(memory),
            cluster: "processes".into(),
            strategy: StrategySpec::Rotation,
            lanes: 4,
            workers: 2,
            ..Run::default()
        };
        let inputs = inputs(1000, 1_000_000);
        assert!(inputs.check(&run(4_000_000_000)).is_ok());
        let error = inputs.check(&run(400_000_000)).unwrap_err().to_string();
        assert!(error.contains("each of 2 workers needs about") && error.contains("--workers"), "{error}");
        let suggested: usize =
            error.rsplit("--workers ").next().unwrap().split(' ').next().unwrap().parse().unwrap();
        let total = |workers| inputs.estimate(&run(1), workers).total();
        assert!(total(suggested) <= 4e8 && total(suggested - 1) > 4e8, "{error}");
        assert!(suggested > 4 && error.contains(&format!("--lanes {suggested} ")), "{error}");
    }

    #[test]
    fn error_suggests_more_blocks_if_the_model_alone_fits() {
        let run = Run {
            memory: Some(200_000_000),
            cluster: "processes".into(),
            strategy: StrategySpec::AllReduce,
            ..Run::default()
        };
        let check = |block_bytes| MemoryInputs { local_bytes: 0.0, ..inputs(1000, block_bytes) }.check(&run);
        assert!(check(30_000_000).unwrap_err().to_string().contains("more --blocks"));
        assert!(check(3_000_000).is_ok());
    }

    #[test]
    fn error_suggests_rotation_if_it_divides_the_model() {
        let bsp = Run {
            memory: Some(100_000_000),
            cluster: "processes".into(),
            strategy: "bsp".parse().unwrap(),
            ..Run::default()
        };
        let inputs = MemoryInputs { spreads: true, ..inputs(1000, 1_000_000) };
        let error = inputs.check(&bsp).unwrap_err().to_string();
        let (_, advice) = error.split_once("--strategy rotation with --workers ").expect(&error);
        let workers = advice.split(' ').next().unwrap().parse().unwrap();
        assert!(inputs.check(&Run { workers, strategy: StrategySpec::Rotation, ..bsp }).is_ok(), "{error}");
    }

    #[test]
    fn error_suggests_neither_workers_nor_blocks_for_the_fixed_cost_of_a_process() {
        let inputs = MemoryInputs { tables: Vec::new(), local_bytes: 0.0, ..inputs(1000, 1000) };
        let error =
            inputs.check(&Run { memory: Some(25_000_000), ..Run::default() }).unwrap_err().to_string();
        assert!(error.ends_with("use a larger --memory") && !error.contains("--blocks"), "{error}");
    }

    #[test]
    fn partitioned_model_scales_with_the_worker_count() {
        let run = |workers| Run {
            cluster: "processes".into(),
            strategy: StrategySpec::Rotation,
            lanes: 8,
            workers,
            ..Run::default()
        };
        let inputs = MemoryInputs { spreads: true, local_bytes: 0.0, ..inputs(1000, 0) };
        let model = |workers| {
            let estimate = inputs.estimate(&run(workers), workers);
            estimate.tables + estimate.exchange
        };
        assert!((model(8) * 8.0 - model(2) * 2.0).abs() < 1.0, "{} and {}", model(8), model(2));
    }

    #[test]
    fn state_per_item_is_not_divided_among_workers() {
        let run = Run { cluster: "processes".into(), strategy: StrategySpec::Rotation, ..Run::default() };
        let estimate = |items| {
            let tables = vec![TableSpec::new("items", items, 32)];
            MemoryInputs { tables, spreads: true, ..inputs(1000, 0) }.estimate(&run, 100)
        };
        let (small, large) = (estimate(1_000_000), estimate(2_000_000));
        assert_eq!((large.program - small.program, large.reading - small.reading), (4e6, 16e6));
    }

    /// A share of 500 MB has four row blocks.
    #[test]
    fn large_shares_queue_a_fixed_number_of_row_blocks() {
        let tables = vec![TableSpec::new("weights", 4000, 250_000).axis(Axis::Output)];
        let inputs = MemoryInputs { tables, spreads: true, ..inputs(1000, 0) };
        for (cluster, megabytes) in [("processes", 625.0), ("hosts:a", 1125.0), ("threads", 1500.0)] {
            let run = Run { cluster: cluster.into(), strategy: StrategySpec::Rotation, ..Run::default() };
            assert_eq!((inputs.estimate(&run, 8).exchange / 1e6).round(), megabytes, "{cluster}");
        }
    }

    #[test]
    fn max_lanes_is_the_largest_count_within_the_budget() {
        let run = |memory| Run {
            memory,
            cluster: "processes".into(),
            strategy: StrategySpec::Rotation,
            lanes: 12,
            workers: 3,
            ..Run::default()
        };
        let inputs = MemoryInputs { spreads: true, ..inputs(1000, 1_000_000) };
        assert_eq!(inputs.max_lanes(&run(None)), 12);
        let total = |hosted| inputs.estimate_with_lanes(&run(None), 3, [hosted, 12]).total();
        let migration_bytes = (MIGRATION_BLOCKS * 1_000_000) as f64;
        for hosted in 1..12 {
            let budget = |bytes: f64| run(Some(bytes as u64));
            assert_eq!(inputs.max_lanes(&budget(total(hosted) + migration_bytes + 1.0)), hosted);
            assert_eq!(
                inputs.max_lanes(&budget(total(hosted) + migration_bytes - 1.0)),
                hosted - 1,
                "no room to migrate"
            );
        }
        assert_eq!(inputs.estimate(&run(None), 3), inputs.estimate_with_lanes(&run(None), 3, [4, 12]));
        let uneven = Run { lanes: 10, ..run(None) };
        assert_eq!(
            inputs.estimate(&uneven, 3),
            inputs.estimate_with_lanes(&uneven, 3, [4, 10]),
            "the worker with the most lanes"
        );
    }

    #[test]
    fn infeasible_budget_is_explained() {
        let run = |strategy: &str, memory: u64| Run {
            memory: Some(memory),
            cluster: "processes".into(),
            strategy: strategy.parse().unwrap(),
            lanes: 2,
            workers: 2,
            ..Run::default()
        };
        let rejection = |inputs: MemoryInputs, strategy, memory| {
            inputs.check(&run(strategy, memory)).unwrap_err().to_string()
        };
        let error = rejection(inputs(1000, 1_000_000), "bsp", 200_000_000);
        assert!(error.contains("no number of workers") && error.contains("--strategy bsp"), "{error}");
        let data = MemoryInputs { tables: Vec::new(), ..inputs(1000, 100_000_000) };
        let error = rejection(data, "bsp", 200_000_000);
        assert!(error.contains("more --blocks and at least --workers"), "{error}");
    }
}
