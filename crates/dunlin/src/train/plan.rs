//! Division of epochs into clocks and of tables into row blocks. The plan derives from all training data and
//! is identical on every rank.

use super::source::Source;
use super::warnings::{batch_warning, overshoot_warning};
use crate::algorithm::{ClockLimits, Cut};
use crate::checkpoint::Manifest;
use crate::data::distributed::Group;
use crate::data::{Contents, Shape};
use crate::model::DynAlgorithm;
use crate::placement::share;
use crate::run::Run;
use crate::run::event::Event;
use crate::schedule;
use crate::strategy::{StrategySpec, async_rotation, rotation};
use crate::table::{Axis, TableSpec};
use crate::{Error, Result};
use std::ops::{ControlFlow, Range};

/// Decisions made before lanes claim their blocks.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Clocks in an epoch.
    pub(super) clocks_per_epoch: usize,
    /// Row ranges that rotate between lanes; empty unless the strategy rotates.
    pub(super) row_blocks: Vec<Range<usize>>,
    /// Whether the row blocks correspond to data columns, in which case the data is split along them. If the
    /// row blocks correspond to classes, the data is not split.
    pub(super) splits_data: bool,
    /// The variable schedule, if the strategy is `scheduled`.
    pub(super) schedule: Option<schedule::Plan>,
    /// A warning or remark about the plan.
    pub(super) warning: Option<Event>,
}

/// Returns the notice that the data is partitioned by columns instead of rows.
fn column_partition_notice(shape: &Shape) -> String {
    let with_separators = |number: usize| {
        let digits = number.to_string();
        let group =
            |(index, digit): (usize, char)| match index > 0 && (digits.len() - index).is_multiple_of(3) {
                true => format!(",{digit}"),
                false => digit.to_string(),
            };
        digits.chars().enumerate().map(group).collect::<String>()
    };
    let sign = if shape.columns > shape.rows { ">" } else { "<=" };
    format!(
        "data partitioned by columns: {} columns {sign} {} rows",
        with_separators(shape.columns),
        with_separators(shape.rows)
    )
}

impl Plan {
    /// Plans `run`. `resumed` is the manifest of the checkpoint that it resumes from.
    ///
    /// # Errors
    /// Returns an error if the model rejects the data.
    pub(super) fn new(
        algorithm: &dyn DynAlgorithm,
        run: &Run,
        source: &Source,
        resumed: Option<&Manifest>,
        group: Group,
    ) -> Result<Plan> {
        let unsplittable_kind = unsplittable_kind(source)?;
        let mut survey = source.pool.survey(run.lanes, run.seed, (group, &source.shape));
        // A clock without a block would change nothing.
        let max = (!algorithm.plan().in_parts).then(|| (source.blocks() / run.lanes).max(1));
        survey.clock_limits = ClockLimits { fixed: run.clocks_per_epoch, max };
        survey.averages_replicas = run.strategy.averages_replicas();
        let requested = algorithm.survey_lanes(&mut survey)?;
        let plan = match (&run.strategy, algorithm.scheduled()) {
            _ if run.rotates() => {
                let tables = &algorithm.plan().tables;
                let per_lane = match run.strategy {
                    StrategySpec::RotationAsync => async_rotation::tokens_per_lane(tables, run.lanes),
                    _ => rotation::blocks_per_lane(tables, run.lanes),
                };
                let count = resumed_row_blocks(run, resumed).unwrap_or(run.lanes * per_lane);
                match (tables.iter().any(|table| table.axis == Axis::Feature), unsplittable_kind) {
                    (true, Some(kind)) => return Err(unsplittable_error(algorithm.model().name, kind)),
                    (true, None) => {
                        Plan::rotating_columns(survey.column_counts(source.shape.columns)?.partition(count))
                    }
                    (false, _) => Plan::rotating_classes(tables, count),
                }
            }
            (StrategySpec::Scheduled(schedule), Some(model)) => {
                let plan = schedule.resolve(model.variables(), run.lanes)?;
                Plan { clocks_per_epoch: plan.clocks_per_epoch(), schedule: Some(plan), ..Plan::default() }
            }
            _ => Plan::unpartitioned(algorithm, run, survey.clock_limits, requested.max(1))?,
        };
        match algorithm.plan().cut {
            Cut::Columns => {
                let text = column_partition_notice(&source.shape);
                Ok(Plan { warning: Some(Event::Warning { text }), ..plan })
            }
            Cut::Rows => Ok(plan),
        }
    }

    /// Plans rotating row blocks of features, and splits the data along the same columns.
    fn rotating_columns(row_blocks: Vec<Range<usize>>) -> Plan {
        Plan { clocks_per_epoch: row_blocks.len(), row_blocks, splits_data: true, ..Plan::default() }
    }

    /// Plans `count` rotating row blocks of classes.
    fn rotating_classes(tables: &[TableSpec], count: usize) -> Plan {
        let classes = tables.iter().filter(|table| table.axis == Axis::Output).map(|table| table.rows);
        let classes = classes.max().unwrap_or(0);
        // With fewer classes than row blocks, the empty blocks come last.
        let nonempty_blocks = count.min(classes).max(1);
        let part = |part| {
            if part < nonempty_blocks { share(classes, nonempty_blocks, part) } else { classes..classes }
        };
        Plan { clocks_per_epoch: count, row_blocks: (0..count).map(part).collect(), ..Plan::default() }
    }

    /// Plans a run without rotation or scheduling, whose epochs divide each lane's blocks among clocks.
    /// `requested` is the number of clocks per epoch that the model asks for.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the user requests more clocks than a lane has blocks.
    fn unpartitioned(
        algorithm: &dyn DynAlgorithm,
        run: &Run,
        limits: ClockLimits,
        requested: usize,
    ) -> Result<Plan> {
        let max_clocks = limits.max.unwrap_or(usize::MAX);
        if let Some(clocks) = limits.fixed.filter(|clocks| *clocks > max_clocks) {
            return Err(Error::Usage(format!(
                "--clocks-per-epoch {clocks}: each clock needs a block, but a lane has only {max_clocks} \
                 blocks; use at most {max_clocks}, or increase --blocks"
            )));
        }
        let clocks = limits.apply(requested);
        let warning = match algorithm.batch_setting() {
            _ if clocks >= requested || algorithm.plan().in_parts => None,
            Some(setting) => batch_warning(&algorithm.model(), run, setting, clocks, requested),
            None => overshoot_warning(&algorithm.model(), run, clocks, requested, requested > max_clocks),
        };
        Ok(Plan { clocks_per_epoch: clocks, warning, ..Plan::default() })
    }
}

/// Returns the number of row blocks in the resumed checkpoint, if it used rotation. Local state may be kept
/// per row block, so the count must not change. Returns `None` for a checkpoint with a different lane count,
/// which the compatibility check rejects later.
fn resumed_row_blocks(run: &Run, resumed: Option<&Manifest>) -> Option<usize> {
    let resumed = resumed.filter(|resumed| resumed.run.rotates() && resumed.run.lanes == run.lanes)?;
    let count = resumed.clocks_per_epoch;
    (count > 0 && count.is_multiple_of(run.lanes)).then_some(count)
}

/// Returns a description of the rows if they cannot be split by column.
///
/// # Errors
/// Returns [`Error::Usage`] if an earlier run consumed the data.
fn unsplittable_kind(source: &Source) -> Result<Option<&'static str>> {
    let mut kind = None;
    source.pool.for_each_block(0..source.blocks().min(1), &mut |block| {
        kind = match block.contents {
            Contents::Dense(_) => Some("dense rows"),
            Contents::Pairs(_) => Some("pairs"),
            Contents::Ratings(_) | Contents::Documents(_) | Contents::Sparse(_) => None,
        };
        ControlFlow::Break(())
    })?;
    Ok(kind)
}

/// Returns the error for data that rotation cannot split, so that the run fails before it starts.
fn unsplittable_error(name: &str, kind: &str) -> Error {
    Error::Usage(format!(
        "--strategy rotation: the data of {name} consists of {kind}, but only sparse rows, ratings and \
         documents can be split by column; use another strategy, such as bsp or allreduce"
    ))
}
