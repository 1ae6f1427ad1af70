//! Extraction and application of updates: the changes that a lane made to the shared tables in one clock.
//!
//! A table is split into chunks of consecutive rows of about 64 KiB; wider rows are split too. Chunks are
//! assigned to shards round-robin, by (table + chunk) modulo the shard count. That is as even as the best
//! hash, even for tables with few chunks. A chunk's update is encoded while it is still in cache
//! ([`crate::codec`]) and stays encoded, in memory and on the wire, until it is added to a table. There are
//! no dense copies.

mod error_feedback;

pub use error_feedback::ErrorFeedback;

use crate::codec::quantization::Format;
use crate::codec::{ChunkView, Entry, Part, Sink, Writer, tree_sum};
use crate::table::{Axis, Element, Geometry, Merge, Params, Replica, Type, shard_of, with_type};
use dunlin_comm::Buffer;
use dunlin_comm::collective::Node;
use dunlin_math::isa::{self, Kernel};
use std::marker::PhantomData;
use std::ops::Range;

/// The state in which the tables are left after a lane's updates are extracted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterExtraction {
    /// Reset to the start of the clock. Used in lockstep when more lanes of this worker follow.
    Restore,
    /// Left as they are, because the sum of all lanes overwrites every updated chunk before the next read.
    /// Used in lockstep for the worker's last lane.
    Leave,
    /// The update stays applied (for averaged tables, the lane's share of it), so the lane reads its own
    /// writes.
    Keep,
}

impl Params {
    /// Returns the chunking of each table.
    pub fn geometry(&self) -> Vec<Geometry> {
        self.replicas.iter().map(|replica| Geometry::new(&replica.spec)).collect()
    }

    /// Extracts the updates since the last call as one [`Part`] per shard, reusing the buffers in
    /// `free_buffers`. Updates of [`Merge::Mean`] tables are divided by the number of lanes. Example-axis
    /// tables are excluded.
    pub fn take_updates(
        &mut self,
        geometry: &[Geometry],
        shards: usize,
        after_extraction: AfterExtraction,
        free_buffers: &mut Vec<Buffer>,
    ) -> Vec<Part> {
        self.take_quantized_updates(
            geometry,
            shards,
            after_extraction,
            &mut ErrorFeedback::default(),
            free_buffers,
        )
    }

    /// Extracts updates like [`Params::take_updates`], and quantizes them with the error feedback in
    /// `feedback`.
    pub fn take_quantized_updates(
        &mut self,
        geometry: &[Geometry],
        shards: usize,
        after_extraction: AfterExtraction,
        feedback: &mut ErrorFeedback,
        free_buffers: &mut Vec<Buffer>,
    ) -> Vec<Part> {
        let mut parts: Vec<Writer> =
            (0..shards).map(|_| Writer::new(geometry, free_buffers.pop().unwrap_or_default())).collect();
        let lanes = self.lanes;
        let mut scratch = Buffer::new();
        for (table_index, (replica, table)) in self.replicas.iter_mut().zip(geometry).enumerate() {
            if !replica.tracked || replica.spec.axis == Axis::Example {
                continue;
            }
            for chunk in 0..table.chunks {
                if !replica.touched[table.rows(chunk)].contains(&1) {
                    continue;
                }
                let part = &mut parts[shard_of(table_index, chunk, shards)];
                with_type!(table.element, T => isa::run(ExtractChunk::<T> {
                    replica, table, table_index, chunk, lanes, after_extraction,
                    feedback: feedback.residuals_mut(table_index), part,
                    scratch: &mut scratch, element: PhantomData,
                }));
            }
            replica.touched.fill(0);
        }
        parts.into_iter().map(Writer::finish).collect()
    }

    /// Sums `parts` along the lane tree and adds the result to the tables as of the start of the clock.
    pub fn add(&mut self, parts: &[(Node, Part)], geometry: &[Geometry]) {
        let lanes = self.lanes;
        tree_sum(parts, lanes, geometry, &mut AddSink { replicas: &mut self.replicas, geometry });
    }

    /// Adds the chunks of `part` that `filter` accepts to the tables as of the start of the clock.
    pub fn add_part(&mut self, part: &Part, filter: impl Fn(&Entry) -> bool, geometry: &[Geometry]) {
        self.add_chunks(part, &filter, geometry);
    }

    // This and the similar private methods below are not generic, so that their loops are compiled in this crate.
    fn add_chunks(&mut self, part: &Part, filter: &dyn Fn(&Entry) -> bool, geometry: &[Geometry]) {
        for_each_chunk(part, filter, geometry, &mut AddSink { replicas: &mut self.replicas, geometry });
    }

    /// Overwrites the chunks of `part` with its values.
    pub fn set(&mut self, part: &Part, geometry: &[Geometry]) {
        for_each_chunk(part, |_| true, geometry, &mut SetSink { replicas: &mut self.replicas, geometry });
    }

    /// Adds chunks like [`Params::add_part`], preserving the writes of the current clock.
    pub fn add_keeping_writes(
        &mut self,
        part: &Part,
        filter: impl Fn(&Entry) -> bool,
        geometry: &[Geometry],
    ) {
        self.add_chunks_keeping_writes(part, &filter, geometry);
    }

    fn add_chunks_keeping_writes(
        &mut self,
        part: &Part,
        filter: &dyn Fn(&Entry) -> bool,
        geometry: &[Geometry],
    ) {
        for_each_chunk(
            part,
            filter,
            geometry,
            &mut RebaseSink { replicas: &mut self.replicas, geometry, is_additive: true },
        );
    }

    /// Overwrites chunks like [`Params::set`], preserving the writes of the current clock.
    pub fn set_keeping_writes(&mut self, part: &Part, geometry: &[Geometry]) {
        let mut rebase = RebaseSink { replicas: &mut self.replicas, geometry, is_additive: false };
        for_each_chunk(part, |_| true, geometry, &mut rebase);
    }

    /// Encodes the current values of the (table, chunk) pairs in `chunks`, which must ascend.
    pub fn read(&self, mut chunks: impl Iterator<Item = (usize, usize)>, geometry: &[Geometry]) -> Part {
        self.read_chunks(&mut chunks, geometry)
    }

    fn read_chunks(&self, chunks: &mut dyn Iterator<Item = (usize, usize)>, geometry: &[Geometry]) -> Part {
        let mut writer = Writer::new(geometry, Buffer::new());
        for (table, chunk) in chunks {
            let range = geometry[table].elements(chunk);
            with_type!(geometry[table].element, T => {
                if let Some(values) = T::slot(&self.replicas[table].values) {
                    writer.chunk(table, chunk, &values.as_slice()[range]);
                }
            });
        }
        writer.finish()
    }

    /// Makes the current values the base, from which the updates of the next clock are measured. Use it after
    /// writes that are identical on all ranks.
    pub fn commit(&mut self) {
        for replica in
            self.replicas.iter_mut().filter(|replica| replica.tracked && replica.touched.contains(&1))
        {
            with_type!(replica.spec.element, T => commit_rows::<T>(replica));
        }
    }
}

impl Replica {
    /// Copies all values to the base. Use it after setting the values directly.
    pub fn rebase(&mut self) {
        if self.tracked {
            self.base.bytes_mut().copy_from_slice(self.values.bytes()); // Both have the same length in a tracked table.
            self.touched.fill(0);
            self.left.clear();
        }
    }
}

fn commit_rows<T: Element>(replica: &mut Replica) {
    let stride = replica.spec.stride();
    let Replica { values, base, touched, .. } = replica;
    let (Some(values), Some(base)) = (T::slot(values), T::slot_mut(base)) else { return };
    let rows = values.as_slice().chunks(stride).zip(base.as_mut_slice().chunks_mut(stride));
    for ((values, base), touched) in rows.zip(touched).filter(|(_, touched)| **touched == 1) {
        base.copy_from_slice(values);
        *touched = 0;
    }
}

/// Passes the chunks of `part` that `filter` accepts to `sink`.
fn for_each_chunk(part: &Part, filter: impl Fn(&Entry) -> bool, geometry: &[Geometry], sink: &mut impl Sink) {
    for entry in part.entries.iter().filter(|entry| filter(entry)) {
        let table = usize::from(entry.table);
        with_type!(geometry[table].element, T => {
            if let Some(numbers) = part.numbers::<T>(entry, geometry) {
                sink.take(table, entry.chunk as usize, numbers);
            }
        });
    }
}

/// A sink that adds chunks to tables.
struct AddSink<'a> {
    replicas: &'a mut [Replica],
    geometry: &'a [Geometry],
}

impl Sink for AddSink<'_> {
    #[inline(always)]
    fn take<T: Element>(&mut self, table: usize, chunk: usize, numbers: ChunkView<'_, T>) {
        let range = self.geometry[table].elements(chunk);
        let Replica { values, base, tracked, left: pending_chunks, .. } = &mut self.replicas[table];
        let Some(values) = T::slot_mut(values) else { return };
        let values = &mut values.as_mut_slice()[range.clone()];
        let Some(base) = T::slot_mut(base).filter(|_| *tracked) else {
            numbers.add_to(values);
            return;
        };
        let base = &mut base.as_mut_slice()[range];
        let holds_extracted_update = pending_chunks.get_mut(chunk).is_some_and(std::mem::take);
        let sparse = !holds_extracted_update
            && numbers.for_each_run(|offset, numbers| {
                let range = offset..offset + numbers.len();
                if let (Some(base), Some(values)) = (base.get_mut(range.clone()), values.get_mut(range)) {
                    base.iter_mut().zip(numbers).for_each(|(base, number)| *base = base.plus(*number));
                    values.copy_from_slice(base);
                }
            });
        if !sparse {
            numbers.add_to(base);
            values.copy_from_slice(base);
        }
    }
}

/// A sink that overwrites chunks of tables.
struct SetSink<'a> {
    replicas: &'a mut [Replica],
    geometry: &'a [Geometry],
}

impl Sink for SetSink<'_> {
    #[inline(always)]
    fn take<T: Element>(&mut self, table: usize, chunk: usize, numbers: ChunkView<'_, T>) {
        let range = self.geometry[table].elements(chunk);
        let Replica { values, base, tracked, .. } = &mut self.replicas[table];
        let Some(values) = T::slot_mut(values) else { return };
        let values = &mut values.as_mut_slice()[range.clone()];
        numbers.copy_to(values);
        if let Some(base) = T::slot_mut(base).filter(|_| *tracked) {
            base.as_mut_slice()[range].copy_from_slice(values);
        }
    }
}

/// Returns, for each touched row of `chunk`, its range in the table and in an array of the chunk's rows. A
/// `compact` array holds only the touched rows. A row that is wider than a chunk is clipped to the chunk.
#[inline(always)]
fn touched_rows<'a>(
    touched: &'a [u8],
    table: &Geometry,
    chunk: usize,
    compact: bool,
) -> impl Iterator<Item = (Range<usize>, Range<usize>)> + 'a {
    let (elements, stride) = (table.elements(chunk), table.stride);
    let rows = table.rows(chunk).filter(|row| touched[*row] == 1).enumerate();
    rows.map(move |(compact_row, row)| {
        let table_range = (row * stride).max(elements.start)..((row + 1) * stride).min(elements.end);
        let start = if compact { compact_row * stride } else { table_range.start - elements.start };
        (table_range.clone(), start..start + table_range.len())
    })
}

/// A kernel that writes one chunk's update to `part` and leaves the table as `after_extraction` specifies.
struct ExtractChunk<'a, 'w, T> {
    replica: &'a mut Replica,
    table: &'a Geometry,
    /// Index of the table.
    table_index: usize,
    chunk: usize,
    lanes: usize,
    after_extraction: AfterExtraction,
    /// The format and residuals of the table, if it is quantized.
    feedback: Option<(Format, &'a mut [f32])>,
    part: &'a mut Writer<'w>,
    scratch: &'a mut Buffer,
    element: PhantomData<T>,
}

impl<T: Element> Kernel for ExtractChunk<'_, '_, T> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let ExtractChunk {
            replica,
            table,
            table_index,
            chunk,
            lanes,
            after_extraction,
            mut feedback,
            part,
            scratch,
            ..
        } = self;
        let Replica { spec, values, base, touched, left: pending_chunks, .. } = replica;
        let (Some(values), Some(base)) = (T::slot_mut(values), T::slot_mut(base)) else { return };
        let (values, base) = (values.as_mut_slice(), base.as_mut_slice());
        let (rows, count) = (table.rows(chunk), table.elements(chunk).len());
        let touched_count = touched[rows.clone()].iter().map(|touched| usize::from(*touched)).sum::<usize>();
        let compact = touched_count * 4 < rows.len();
        let length = if compact { touched_count * table.stride } else { count };
        scratch.resize(length * size_of::<T>());
        let Some(update) = scratch.slice_mut::<T>(0, length) else { return };
        if !compact && touched_count < rows.len() {
            update.fill(T::zeroed());
        }
        for (table_range, offset) in touched_rows(touched, table, chunk, compact) {
            let update = &mut update[offset];
            let rows = values[table_range.clone()].iter().zip(&base[table_range.clone()]);
            update.iter_mut().zip(rows).for_each(|(update, (value, base))| *update = value.minus(*base));
            if spec.merge == Merge::Mean {
                update.iter_mut().for_each(|update| *update = update.divided(lanes));
            }
            if let Some(feedback) = feedback.as_mut().filter(|_| T::TYPE == Type::F32) {
                error_feedback::quantize(bytemuck::cast_slice_mut(update), feedback, table_range);
            }
        }
        let sparse = match compact {
            true => {
                let mut bits = vec![0u8; rows.len().div_ceil(8)];
                let touched = touched[rows].iter().enumerate().filter(|(_, touched)| **touched == 1);
                touched.for_each(|(row, _)| bits[row / 8] |= 1 << (row % 8));
                part.rows(table_index, chunk, &bits, &*update);
                true
            }
            false => !part.chunk(table_index, chunk, &*update).is_dense(),
        };
        // Sparse updates are reverted now, so that a sparse sum can be applied without scanning the whole
        // chunk.
        if after_extraction == AfterExtraction::Leave && !sparse {
            pending_chunks.resize(table.chunks, false);
            pending_chunks[chunk] = true;
            return;
        }
        for (table_range, offset) in touched_rows(touched, table, chunk, compact) {
            let (values, base) = (&mut values[table_range.clone()], &mut base[table_range]);
            if after_extraction == AfterExtraction::Keep {
                base.iter_mut().zip(&update[offset]).for_each(|(base, update)| *base = base.plus(*update));
            }
            values.copy_from_slice(base);
        }
    }
}

/// A sink that changes the base of tables and shifts their values by the same amount.
struct RebaseSink<'a> {
    replicas: &'a mut [Replica],
    geometry: &'a [Geometry],
    /// Whether to add to the base rather than overwrite it.
    is_additive: bool,
}

impl Sink for RebaseSink<'_> {
    #[inline(always)]
    fn take<T: Element>(&mut self, table: usize, chunk: usize, numbers: ChunkView<'_, T>) {
        let range = self.geometry[table].elements(chunk);
        let Replica { values, base, .. } = &mut self.replicas[table];
        let (Some(values), Some(base)) = (T::slot_mut(values), T::slot_mut(base)) else { return };
        let (Some(values), Some(base)) =
            (values.as_mut_slice().get_mut(range.clone()), base.as_mut_slice().get_mut(range))
        else {
            return; // The table is untracked, so no lane writes to it.
        };
        if self.is_additive {
            numbers.add_to(base);
            return numbers.add_to(values);
        }
        values.iter_mut().zip(&*base).for_each(|(value, base)| *value = value.minus(*base));
        numbers.copy_to(base);
        values.iter_mut().zip(&*base).for_each(|(value, base)| *value = base.plus(*value));
    }
}

// Aliases for the names of earlier releases.
#[doc(hidden)]
pub use self::AfterExtraction as Afterwards;

#[cfg(test)]
mod tests;
