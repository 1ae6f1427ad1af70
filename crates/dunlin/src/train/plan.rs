//! How an epoch is cut into clocks, and the tables into row blocks: from all training data, alike on every rank.

use super::source::Source;
use crate::algorithm::{Cut, StrategyKind};
use crate::checkpoint::Manifest;
use crate::data::{Contents, Shape};
use crate::model::Learner;
use crate::placement::share;
use crate::run::Run;
use crate::schedule;
use crate::strategy::{StrategySpec, async_rotation, rotation};
use crate::table::{Axis, TableSpec};
use crate::{Error, Result};
use std::ops::{ControlFlow, Range};

/// What is decided before lanes take their blocks.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Clocks in an epoch.
    pub(super) clocks_per_epoch: usize,
    /// The ranges of rows that go round; none unless the strategy is `rotation`.
    pub(super) row_blocks: Vec<Range<usize>>,
    /// True if these are columns of the data, which are cut along them; classes leave the data whole.
    pub(super) cuts_data: bool,
    /// How variables are scheduled; none unless the strategy is `scheduled`.
    pub(super) schedule: Option<schedule::Plan>,
    /// What the user should know of it.
    pub(super) warning: Option<String>,
}

/// What is said of data of which each lane has some columns instead of some rows.
fn told_of_columns(shape: &Shape) -> String {
    let grouped = |number: usize| {
        let digits = number.to_string();
        let group = |(at, digit): (usize, char)| match at > 0 && (digits.len() - at).is_multiple_of(3) {
            true => format!(",{digit}"),
            false => digit.to_string(),
        };
        digits.chars().enumerate().map(group).collect::<String>()
    };
    let sign = if shape.columns > shape.rows { ">" } else { "<=" };
    format!("data cut by columns: {} columns {sign} {} rows", grouped(shape.columns), grouped(shape.rows))
}

impl Plan {
    /// # Errors
    /// What the model finds wrong with the data.
    pub(super) fn new(
        algorithm: &dyn Learner,
        run: &Run,
        source: &Source,
        before: Option<&Manifest>,
    ) -> Result<Plan> {
        let uncut = uncut(source)?;
        let wanted = source.stock.survey(algorithm, run.lanes, run.seed)?;
        let plan = match (&run.strategy, algorithm.scheduled()) {
            _ if run.rotates() => {
                let tables = &algorithm.plan().tables;
                let per_lane = match run.strategy {
                    StrategySpec::RotationAsync => async_rotation::tokens_per_lane(tables, run.lanes),
                    _ => rotation::blocks_per_lane(tables, run.lanes),
                };
                let count = row_blocks_before(run, before).unwrap_or(run.lanes * per_lane);
                match (tables.iter().any(|table| table.axis == Axis::Feature), uncut) {
                    (true, Some(what)) => return Err(cannot_cut(algorithm.model().name, what)),
                    (true, None) => Plan::along_columns(source, count)?,
                    (false, _) => Plan::along_classes(tables, count),
                }
            }
            (StrategySpec::Scheduled(schedule), Some(model)) => {
                let plan = schedule.resolve(model.variables(), run.lanes)?;
                Plan { clocks_per_epoch: plan.clocks_per_epoch(), schedule: Some(plan), ..Plan::default() }
            }
            _ => Plan::in_clocks(algorithm, run, source.blocks(), wanted.max(1))?,
        };
        match algorithm.plan().cut {
            Cut::Columns => Ok(Plan { warning: Some(told_of_columns(&source.shape)), ..plan }),
            Cut::Rows => Ok(plan),
        }
    }

    /// `count` row blocks go round, and the data are cut along the same columns.
    fn along_columns(source: &Source, count: usize) -> Result<Plan> {
        let row_blocks = source.stock.cut_columns(source.shape.columns, count)?;
        Ok(Plan { clocks_per_epoch: row_blocks.len(), row_blocks, cuts_data: true, ..Plan::default() })
    }

    /// `count` row blocks go round, whose rows are classes.
    fn along_classes(tables: &[TableSpec], count: usize) -> Plan {
        let classes = tables.iter().filter(|table| table.axis == Axis::Output).map(|table| table.rows);
        let classes = classes.max().unwrap_or(0);
        // With fewer classes than row blocks, empty ones come last.
        let cut = count.min(classes).max(1);
        let part = |part| if part < cut { share(classes, cut, part) } else { classes..classes };
        Plan { clocks_per_epoch: count, row_blocks: (0..count).map(part).collect(), ..Plan::default() }
    }

    /// Lanes go through their blocks in clocks, of which the model wants so many an epoch.
    ///
    /// # Errors
    /// [`Error::Usage`] if the user wants more than there are blocks.
    fn in_clocks(algorithm: &dyn Learner, run: &Run, blocks: usize, wanted: usize) -> Result<Plan> {
        // A clock without a block would change nothing.
        let most = if algorithm.plan().in_parts { wanted } else { (blocks / run.lanes).max(1) };
        if let Some(clocks) =
            run.clocks_per_epoch.filter(|clocks| !algorithm.plan().in_parts && *clocks > most)
        {
            return Err(Error::Usage(format!(
                "--clocks-per-epoch {clocks}: a lane has {most} blocks, and a clock needs one; at most {most}, or more --blocks"
            )));
        }
        let clocks = run.clocks_per_epoch.unwrap_or(wanted.min(most)).max(1);
        let warning = (clocks < wanted && run.lanes > 1 && !algorithm.plan().in_parts).then(|| {
            let more = if wanted > most { "--blocks and --clocks-per-epoch" } else { "--clocks-per-epoch" };
            let rotation = match algorithm.model().strategies.contains(&StrategyKind::Rotation) {
                true => "use --strategy rotation, which needs no more clocks, or ",
                false => "",
            };
            format!(
                "{clocks} clocks an epoch; {} asks for {wanted} with {} lanes, or the sum of their updates may overshoot: {rotation}\
                 fewer --lanes, a lower rate, or more {more}",
                algorithm.model().name,
                run.lanes
            )
        });
        Ok(Plan { clocks_per_epoch: clocks, warning, ..Plan::default() })
    }
}

/// Into how many row blocks tables were cut in the run that `run` goes on with, if they were: local states may be by row
/// block, and mean nothing under other cuts. What would be refused anyway decides nothing.
fn row_blocks_before(run: &Run, before: Option<&Manifest>) -> Option<usize> {
    let before = before.filter(|before| before.run.rotates() && before.run.lanes == run.lanes)?;
    let count = before.clocks_per_epoch;
    (count > 0 && count.is_multiple_of(run.lanes)).then_some(count)
}

/// What the rows are, if their entries cannot be dealt out by column.
///
/// # Errors
/// [`Error::Usage`] if an earlier run has taken the data.
fn uncut(source: &Source) -> Result<Option<&'static str>> {
    let mut what = None;
    source.stock.each(0..source.blocks().min(1), &mut |block| {
        what = match block.contents {
            Contents::Dense(_) => Some("dense rows"),
            Contents::Pairs(_) => Some("pairs"),
            Contents::Ratings(_) | Contents::Documents(_) | Contents::Sparse(_) => None,
        };
        ControlFlow::Break(())
    })?;
    Ok(what)
}

/// Better said before training than in the middle of a start.
fn cannot_cut(name: &str, what: &str) -> Error {
    Error::Usage(format!(
        "--strategy rotation: the data of {name} are {what} here, and only sparse rows, ratings and documents can be \
         cut along their columns; use another strategy, such as bsp or allreduce"
    ))
}
