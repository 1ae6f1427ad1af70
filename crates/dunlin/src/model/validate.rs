//! What a model refuses of a run before it begins.

use super::Model;
use crate::algorithm::StrategyKind;
use crate::data::{Names, Shape};
use crate::run::Run;
use crate::run::memory::{self, Estimate, Needs};
use crate::table::TableSpec;
use crate::util::humanize::in_words;
use crate::util::resources;
use crate::{Error, Result};

impl Model {
    /// Refuses tables that take more memory than there is ([`crate::run::memory::limit`]), with all copies that `run` makes on this
    /// machine: an index or a count in a file may ask for any size, and workers that share the machine have their own copies, for
    /// most strategies several. Does nothing where that memory is not known.
    ///
    /// # Errors
    /// [`Error::Usage`] with the largest table, what all take and what there is; what [`Algorithm::new`](crate::Algorithm::new) refuses.
    pub fn check_copies(&self, run: &Run, shape: &Shape, names: &Names) -> Result<()> {
        let Some(memory) = memory::limit() else { return Ok(()) };
        let learner = self.create(&run.settings, &run.conditions(shape, !run.is_limited()))?;
        let specs = &learner.plan().tables;
        let bytes = |spec: &TableSpec| spec.rows as f64 * spec.bytes_per_row() as f64;
        let Some(largest) = specs.iter().max_by(|left, right| bytes(left).total_cmp(&bytes(right))) else {
            return Ok(());
        };
        let (name, rows, width) = (largest.name.clone(), largest.rows, largest.width);
        let one: f64 = specs.iter().map(bytes).sum();
        let needs = Needs::new(learner.plan(), self.spreads, 0, (shape, names));
        let in_process = needs.model_in_process(run);
        if let Some(limit) = resources::address_space_limit().filter(|limit| in_process > *limit as f64) {
            return Err(Error::Usage(format!(
                "{}: the model needs about {} in this process, and the limit is {} (ulimit -v); its largest table is {name}, with \
                 {rows} rows of {width} values. Raise the limit or train a smaller model",
                self.name,
                in_words(in_process),
                in_words(limit as f64)
            )));
        }
        let all = needs.model_here(run);
        if all <= memory as f64 {
            return Ok(());
        }
        let (workers, fewer) = match run.workers {
            1 => ("the run".to_string(), ""),
            workers => (format!("{workers} workers"), ", or fewer --workers enough"),
        };
        Err(Error::Usage(format!(
            "{}: its tables take {}, and {workers} with all copies about {}; there are {} on this machine; the largest is {name}, \
             {rows} rows of {width} numbers: are the largest index in the data and the settings meant so{fewer}?",
            self.name,
            in_words(one),
            in_words(all),
            in_words(memory as f64)
        )))
    }

    /// What a worker of `run` will take on `data` that stay on disk, in blocks of at most `block` bytes: `--memory`.
    ///
    /// # Errors
    /// [`Error::Usage`] if it is more than `run` allows, with what would help.
    pub fn check_budget(&self, run: &Run, data: (&Shape, &Names), block: usize) -> Result<Estimate> {
        let learner = self.create(&run.settings, &run.conditions(data.0, false))?;
        Needs::new(learner.plan(), self.spreads, block, data).check(run)
    }

    /// Refuses a strategy that the model's mathematics does not allow.
    ///
    /// # Errors
    /// [`Error::Usage`] with those that it allows.
    pub fn check_strategy(&self, kind: StrategyKind) -> Result<()> {
        if self.strategies.contains(&kind) {
            return Ok(());
        }
        let allowed = self.strategies.iter().map(|kind| kind.told()).collect::<Vec<_>>().join(", ");
        let (name, word) = match kind {
            StrategyKind::Replicas => (self.name, "a strategy for networks"),
            kind => (self.name, kind.word()),
        };
        Err(Error::Usage(format!("{name} does not run under {word}: its mathematics allows {allowed}")))
    }

    /// Refuses what [`Run::check_strategy`] leaves to the model: under `allreduce` only gradients can be rounded.
    ///
    /// # Errors
    /// [`Error::Usage`] with what would do.
    pub fn check_transfer(&self, run: &Run) -> Result<()> {
        let is_rounded = run.strategy.kind() == StrategyKind::AllReduce && !run.transfer.is_exact();
        if !is_rounded
            || (self.strategies.contains(&StrategyKind::Replicas) && run.transfer.tables.is_empty())
        {
            return Ok(());
        }
        Err(Error::Usage(format!(
            "--transfer {} with --strategy allreduce: what travels are sums of several lanes' updates, which 16 bits do not \
             hold; {} can have it under bsp, ssp, essp or asp",
            run.transfer, self.name
        )))
    }
}
