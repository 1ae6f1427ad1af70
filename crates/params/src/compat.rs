//! Hidden forwarding methods with the names of earlier releases.

use crate::Result;
use crate::codec::quantization::{Format, Transfer};
use crate::codec::update::{AfterExtraction, ErrorFeedback};
use crate::codec::{ChunkView, Entry, Part};
use crate::placement::Placement;
use crate::replica::gossip::Pairs;
use crate::replica::overlap::{BucketSender, OverlappedReduce};
use crate::replica::{LaneGroup, ReplicaSpec, ReplicaSync};
use crate::schedule::{Change, Pipeline, Plan, Policy, Scheduler};
use crate::stats::BandwidthUsage;
use crate::table::{Element, Geometry, Params, Replica, Storage, TableSpec};
use dunlin_comm::Buffer;
use std::ops::Range;

#[doc(hidden)]
impl Placement {
    pub fn dealt(work: &[f64], speeds: &[f64]) -> Placement {
        Self::balanced(work, speeds)
    }

    pub fn dealt_within(work: &[f64], speeds: &[f64], max_lanes: usize) -> Option<Placement> {
        Self::balanced_within(work, speeds, max_lanes)
    }

    pub fn from_cuts(boundaries: Vec<usize>, lanes: usize, workers: usize) -> Option<Placement> {
        Self::from_boundaries(boundaries, lanes, workers)
    }

    pub fn cuts(&self) -> &[usize] {
        self.boundaries()
    }

    pub fn lap(&self, work: &[f64], speeds: &[f64]) -> f64 {
        self.makespan(work, speeds)
    }
}

#[doc(hidden)]
impl BandwidthUsage {
    pub fn words(&self) -> Option<String> {
        self.describe()
    }
}

#[doc(hidden)]
impl ReplicaSpec {
    pub fn repeats(&self) -> bool {
        self.is_reproducible()
    }

    pub fn is_free(&self) -> bool {
        self.is_asynchronous()
    }

    pub fn agree(&self) -> Box<dyn ReplicaSync> {
        self.build()
    }

    pub fn keeps_step(&self) -> bool {
        self.is_lockstep()
    }

    pub fn suits(&self, format: Format) -> bool {
        self.supports(format)
    }
}

#[doc(hidden)]
impl OverlappedReduce<'_> {
    pub fn beside<T>(self, work: impl FnOnce(&BucketSender) -> Result<T>) -> Result<T> {
        self.run(work)
    }
}

#[doc(hidden)]
impl BucketSender {
    pub fn is_final(&self, array: &[f32], start: usize) {
        self.release_from(array, start)
    }
}

#[doc(hidden)]
impl Pipeline {
    pub fn on_their_way(&self) -> usize {
        self.rounds_in_flight()
    }

    pub fn most_before(&self, number: u64) -> usize {
        self.max_in_flight(number)
    }
}

#[doc(hidden)]
impl Format {
    pub fn word(self) -> &'static str {
        self.name()
    }
}

#[doc(hidden)]
impl Policy {
    pub fn word(self) -> &'static str {
        self.name()
    }
}

#[doc(hidden)]
impl Transfer {
    pub fn suits_servers(&self) -> bool {
        self.is_supported_by_servers()
    }

    pub fn of(&self, table: &TableSpec) -> Format {
        self.format_of(table)
    }
}

#[doc(hidden)]
impl<T: Element> ChunkView<'_, T> {
    pub fn each_run(&self, visit: impl FnMut(usize, &[T])) -> bool {
        self.for_each_run(visit)
    }
}

#[doc(hidden)]
impl Params {
    pub fn take_rounded(
        &mut self,
        geometry: &[Geometry],
        shards: usize,
        after_extraction: AfterExtraction,
        feedback: &mut ErrorFeedback,
        free_buffers: &mut Vec<Buffer>,
    ) -> Vec<Part> {
        self.take_quantized_updates(geometry, shards, after_extraction, feedback, free_buffers)
    }

    pub fn add_under(&mut self, part: &Part, filter: impl Fn(&Entry) -> bool, geometry: &[Geometry]) {
        self.add_keeping_writes(part, filter, geometry)
    }

    pub fn set_under(&mut self, part: &Part, geometry: &[Geometry]) {
        self.set_keeping_writes(part, geometry)
    }

    pub fn settle(&mut self) {
        self.commit()
    }
}

#[doc(hidden)]
impl Replica {
    pub fn map(&mut self) {
        self.prefault()
    }

    pub fn initialise(&mut self, table: usize, seed: u64, rows: Range<usize>) {
        self.initialize(table, seed, rows)
    }
}

#[doc(hidden)]
impl TableSpec {
    pub fn started(&self, table: usize, seed: u64, rows: Range<usize>) -> Storage {
        self.initial_values(table, seed, rows)
    }
}

#[doc(hidden)]
impl LaneGroup<'_> {
    pub fn sum_rounded(&mut self, arrays: &mut [&mut [f32]], residuals: &mut [&mut [f32]]) -> Result<()> {
        self.sum_quantized(arrays, residuals)
    }
}

#[doc(hidden)]
impl Pairs {
    pub fn of(group: &LaneGroup, step: u64) -> Vec<usize> {
        Self::partners(group, step)
    }
}

#[doc(hidden)]
impl Plan {
    pub fn stretch(&self) -> usize {
        self.segment_clocks()
    }
}

#[doc(hidden)]
impl Scheduler {
    pub fn left_out(&mut self, round: u64, variables: impl Iterator<Item = u32>) {
        self.record_skipped(round, variables)
    }

    pub fn finished(&mut self, changes: &[Change]) {
        self.record_changes(changes)
    }

    pub fn rank(&self, variable: u32) -> (u16, f64) {
        self.precedence(variable)
    }
}
