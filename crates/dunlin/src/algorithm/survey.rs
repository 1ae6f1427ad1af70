//! Inspection of the training data before training starts, when each rank may hold only its own lanes.

use super::LaneBlocks;
use crate::data::distributed::Group;
use crate::data::{Block, ColumnCounts};
use crate::{Error, Result};
use dunlin_os::sync::lock;
use serde::{Serialize, de::DeserializeOwned};
use std::fmt;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};

/// A function that passes each block of a lane to a callback, on all ranks of a group.
type SharedBlocks<'a> = dyn FnMut(Group, usize, &mut dyn FnMut(&Block) -> ControlFlow<()>) -> Result<()> + 'a;

/// A function that passes each block of this rank to a callback, until that fails.
type LocalBlocks<'a> = dyn FnMut(&mut dyn FnMut(&Block) -> Result<()>) -> Result<()> + 'a;

/// The result of [`Survey::column_counts`], which all ranks of a process share until they have planned the run.
pub(crate) type CountsCache = Arc<Mutex<Option<Arc<ColumnCounts>>>>;

/// What a run makes of the number of clocks per epoch that a model asks for.
#[derive(Clone, Copy, Default)]
pub(crate) struct ClockLimits {
    /// The user's choice.
    pub(crate) fixed: Option<usize>,
    /// The number of blocks per lane, if each clock needs one.
    pub(crate) max: Option<usize>,
}

impl ClockLimits {
    pub(crate) fn apply(self, requested: usize) -> usize {
        self.fixed.unwrap_or(requested.min(self.max.unwrap_or(usize::MAX))).max(1)
    }
}

/// The training data of all lanes, as [`Algorithm::survey_lanes`](super::Algorithm::survey_lanes) receives it.
/// All ranks must make the same calls.
#[non_exhaustive]
pub struct Survey<'a> {
    /// Number of lanes in the run.
    pub lanes: usize,
    /// The seed of the run.
    pub seed: u64,
    /// Whether each lane runs its own optimizer, and the replicas are averaged without an outer optimizer.
    pub averages_replicas: bool,
    pub(crate) clock_limits: ClockLimits,
    group: Group<'a>,
    column_counts: CountsCache,
    blocks: Box<SharedBlocks<'a>>,
}

impl<'a> Survey<'a> {
    /// Creates a survey from the arguments of [`Algorithm::survey`](super::Algorithm::survey).
    pub fn new(lanes: usize, seed: u64, blocks: &'a mut LaneBlocks) -> Survey<'a> {
        Survey::partitioned(
            lanes,
            seed,
            Group::single(),
            CountsCache::default(),
            Box::new(|_, lane, visit| blocks(lane, visit)),
        )
    }

    /// Creates a survey of lanes that are divided among the ranks of `group`.
    pub(crate) fn partitioned(
        lanes: usize,
        seed: u64,
        group: Group<'a>,
        column_counts: CountsCache,
        blocks: Box<SharedBlocks<'a>>,
    ) -> Survey<'a> {
        Survey {
            lanes,
            seed,
            averages_replicas: false,
            clock_limits: ClockLimits::default(),
            group,
            column_counts,
            blocks,
        }
    }

    /// Returns the clocks per epoch that a run without rotation or scheduling uses if the model asks for `requested`.
    pub fn clocks_per_epoch(&self, requested: usize) -> usize {
        self.clock_limits.apply(requested)
    }

    /// Returns whether several ranks hold the lanes.
    pub fn is_partitioned(&self) -> bool {
        self.group.size() > 1
    }

    /// Returns the number of entries in each of the data's `columns`. Only the first call reads the data.
    ///
    /// # Errors
    /// Returns an error if a block cannot be read or a rank fails.
    pub fn column_counts(&mut self, columns: usize) -> Result<Arc<ColumnCounts>> {
        let cache = self.column_counts.clone();
        let mut cached = lock(&cache);
        if let Some(counts) = cached.as_ref().filter(|counts| counts.as_slice().len() == columns) {
            return Ok(counts.clone());
        }
        let counts = self.all_reduce(ColumnCounts::new(columns), ColumnCounts::add, ColumnCounts::merge)?;
        if counts.as_slice().len() != columns {
            return Err(Error::Damaged("another rank sent column counts of the wrong size".into()));
        }
        Ok(cached.insert(Arc::new(counts)).clone())
    }

    /// Works like [`Survey::reduce`] with one summary per rank instead of per lane. The result depends on the number of
    /// ranks unless `merge` is exact, as sums of integers are.
    ///
    /// # Errors
    /// Returns an error if a block cannot be read or a rank fails.
    pub fn all_reduce<T: Serialize + DeserializeOwned>(
        &mut self,
        summary: T,
        add: impl FnMut(&mut T, &Block),
        merge: impl Fn(&mut T, T),
    ) -> Result<T> {
        self.all_reduce_until(summary, |_| false, add, merge)
    }

    /// Works like [`Survey::all_reduce`], but a rank reads no more blocks once its summary `is_complete`.
    ///
    /// # Errors
    /// Returns an error if a block cannot be read or a rank fails.
    pub fn all_reduce_until<T: Serialize + DeserializeOwned>(
        &mut self,
        mut summary: T,
        is_complete: impl Fn(&T) -> bool,
        mut add: impl FnMut(&mut T, &Block),
        merge: impl Fn(&mut T, T),
    ) -> Result<T> {
        for lane in self.group.local_blocks(self.lanes) {
            if is_complete(&summary) {
                break;
            }
            (self.blocks)(Group::single(), lane, &mut |block| {
                add(&mut summary, block);
                if is_complete(&summary) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
        }
        self.group.all_reduce(summary, merge)
    }

    /// Summarizes each lane on the rank that holds it, by passing its blocks to `add` with a copy of `empty`. Returns
    /// the summaries merged in lane order, so the result does not depend on the number of ranks.
    ///
    /// # Errors
    /// Returns an error if a block cannot be read or a rank fails.
    pub fn reduce<T: Clone + Serialize + DeserializeOwned>(
        &mut self,
        empty: T,
        mut add: impl FnMut(&mut T, &Block),
        mut merge: impl FnMut(&mut T, T),
    ) -> Result<T> {
        let mut summaries = Vec::new();
        for lane in self.group.local_blocks(self.lanes) {
            let mut summary = empty.clone();
            (self.blocks)(Group::single(), lane, &mut |block| {
                add(&mut summary, block);
                ControlFlow::Continue(())
            })?;
            summaries.push(summary);
        }
        let total = self.group.fold(None, |total| {
            for summary in summaries.drain(..) {
                match total {
                    Some(total) => merge(total, summary),
                    None => *total = Some(summary),
                }
            }
            Ok(())
        })?;
        Ok(total.unwrap_or(empty))
    }

    /// Passes `state` from rank to rank, and returns it on all of them. `step` receives it with a function that visits
    /// the rank's blocks. All blocks are thus visited in order, as on a single rank, but only one rank works at a time.
    ///
    /// # Errors
    /// Returns the first error of `step`, or an error if a rank fails.
    pub fn fold<S: Serialize + DeserializeOwned>(
        &mut self,
        state: S,
        mut step: impl FnMut(&mut S, &mut LocalBlocks) -> Result<()>,
    ) -> Result<S> {
        let (group, lanes) = (self.group, self.lanes);
        let mut for_each_block = |visit: &mut dyn FnMut(&Block) -> Result<()>| {
            group.local_blocks(lanes).try_for_each(|lane| {
                let mut result = Ok(());
                (self.blocks)(Group::single(), lane, &mut |block| {
                    group.report_progress();
                    if result.is_ok() {
                        result = visit(block);
                    }
                    ControlFlow::Continue(())
                })?;
                result
            })
        };
        group.fold(state, |state| step(state, &mut for_each_block))
    }

    /// Passes each block of `lane` to `visit` on every rank, until it breaks. This sends the blocks over the network.
    pub(super) fn broadcast_lane(
        &mut self,
        lane: usize,
        visit: &mut dyn FnMut(&Block) -> ControlFlow<()>,
    ) -> Result<()> {
        (self.blocks)(self.group, lane, visit)
    }
}

impl fmt::Debug for Survey<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.debug_struct("Survey").field("lanes", &self.lanes).finish_non_exhaustive()
    }
}
