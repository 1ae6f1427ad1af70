//! Validation of a run against a model before training starts.

use super::Model;
use crate::algorithm::StrategyKind;
use crate::data::{Names, Shape};
use crate::run::Run;
use crate::run::memory::{self, Estimate, MemoryInputs};
use crate::table::TableSpec;
use crate::util::humanize::format_bytes;
use crate::{Error, Result};

/// The typical size of the name of a one-hot feature in [compact form](crate::data::OneHotNames).
const COMPACT_NAME_BYTES: f64 = 32.0;

impl Model {
    /// Checks that all copies of the tables that `run` creates on this machine fit in memory
    /// ([`crate::run::memory::limit`]). An index or count in an input file can imply any size, and each local
    /// worker has its own copies, usually several. Does nothing if the available memory is unknown.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] with the largest table and the required and available memory, or any error
    /// from [`Algorithm::new`](crate::Algorithm::new).
    pub fn check_copies(&self, run: &Run, shape: &Shape, names: &Names) -> Result<()> {
        let Some(memory) = memory::limit() else { return Ok(()) };
        let algorithm = self.create(&run.settings, &run.training_context(shape, !run.has_memory_limit()))?;
        let specs = &algorithm.plan().tables;
        let bytes = |spec: &TableSpec| spec.rows as f64 * spec.bytes_per_row() as f64;
        let Some(largest) = specs.iter().max_by(|left, right| bytes(left).total_cmp(&bytes(right))) else {
            return Ok(());
        };
        let (name, rows, width) = (largest.name.clone(), largest.rows, largest.width);
        let table_bytes: f64 = specs.iter().map(bytes).sum();
        let needs = MemoryInputs::new(algorithm.plan(), self.spreads, 0, (shape, names));
        let in_process = needs.model_in_process(run);
        if let Some(limit) =
            dunlin_os::memory::address_space_limit().filter(|limit| in_process > *limit as f64)
        {
            return Err(Error::Usage(format!(
                "{}: the model needs about {} in this process, and the limit is {} (ulimit -v); its largest table is {name}, with \
                 {rows} rows of {width} values. Raise the limit or train a smaller model",
                self.name,
                format_bytes(in_process),
                format_bytes(limit as f64)
            )));
        }
        let on_machine = needs.model_bytes_on_host(run);
        if on_machine <= memory as f64 {
            return Ok(());
        }
        let (workers, advice) = match run.workers {
            1 => ("the run".to_string(), ""),
            workers => (format!("{workers} workers"), ", or use fewer --workers"),
        };
        Err(Error::Usage(format!(
            "{}: its tables take {}, and all copies for {workers} about {}, but this machine has {}; \
             the largest table is {name}, with {rows} rows of {width} values. Check the largest index \
             in the data and the settings{advice}",
            self.name,
            format_bytes(table_bytes),
            format_bytes(on_machine),
            format_bytes(memory as f64)
        )))
    }

    /// Estimates a worker's memory under `--memory`, with `data` on disk in blocks of at most `block` bytes.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] with advice if the estimate exceeds the limit.
    pub fn check_budget(&self, run: &Run, data: (&Shape, &Names), block: usize) -> Result<Estimate> {
        let algorithm = self.create(&run.settings, &run.training_context(data.0, false))?;
        let mut needs = algorithm.memory_inputs(run, block, data);
        if let (shape, Names { columns, categories, .. }) = data
            && !categories.is_empty()
            && run.read.hash_bits().is_none()
        {
            needs.names += COMPACT_NAME_BYTES * shape.columns.saturating_sub(columns.len()) as f64;
        }
        let solver = memory::SolverTraits {
            is_sharded: algorithm.sharded().is_some(),
            supports_more_blocks: (self.prepare_for_many_blocks)(&run.settings, run.strategy.kind())?
                .is_some(),
        };
        needs.check_solver(run, solver)
    }

    /// Checks that the model supports the strategy.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] with the supported strategies.
    pub fn check_strategy(&self, kind: StrategyKind) -> Result<()> {
        if self.strategies.contains(&kind) {
            return Ok(());
        }
        let allowed = self.strategies.iter().map(|kind| kind.display_names()).collect::<Vec<_>>().join(", ");
        let (name, strategy) = match kind {
            StrategyKind::Replicas => (self.name, "a replica strategy for neural networks"),
            kind => (self.name, kind.name()),
        };
        Err(Error::Usage(format!("{name} does not support {strategy}; supported strategies: {allowed}")))
    }

    /// Checks the part of `--compression` that depends on the model, which [`Run::check_strategy`] cannot check.
    /// Under `allreduce`, quantization is supported only for models that exchange gradients between replicas.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] with the strategies that would work.
    pub fn check_transfer(&self, run: &Run) -> Result<()> {
        let is_quantized = run.strategy.kind() == StrategyKind::AllReduce && !run.transfer.is_exact();
        if !is_quantized
            || (self.strategies.contains(&StrategyKind::Replicas) && run.transfer.tables.is_empty())
        {
            return Ok(());
        }
        Err(Error::Usage(format!(
            "--compression {} with --strategy allreduce: the messages are sums of several lanes' updates, \
             which do not fit in 16 bits; {} supports it under bsp, ssp, essp or asp",
            run.transfer, self.name
        )))
    }
}
