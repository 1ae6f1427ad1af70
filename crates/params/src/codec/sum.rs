//! Summation of parts, one chunk at a time, along the *lane tree*: a fixed binary tree whose leaves are the
//! lanes. The tree determines the order of the additions.

use super::{ChunkView, Entry, Part, Sink, Writer, set_bits};
use crate::table::Element;
use crate::table::{Geometry, with_type};
use dunlin_comm::Buffer;
use dunlin_comm::collective::{Node, TreeReducer};
use dunlin_math::isa::{self, Kernel};
use std::sync::Arc;

/// Sums `parts` along the lane tree and passes the result to `sink`.
///
/// Neighbors are added first, so that floating-point results do not depend on which rank does the work.
/// Chunks are processed one at a time to stay in cache. `parts` must cover disjoint lanes in order, all below
/// one node of the tree over `lanes`.
pub fn tree_sum(parts: &[(Node, Part)], lanes: usize, geometry: &[Geometry], sink: &mut impl Sink) {
    isa::run(TreeSum { parts, lanes, geometry, sink });
}

struct TreeSum<'a, S> {
    parts: &'a [(Node, Part)],
    lanes: usize,
    geometry: &'a [Geometry],
    sink: &'a mut S,
}

impl<S: Sink> Kernel for TreeSum<'_, S> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        sum_chunks(self.parts, self.lanes, self.geometry, self.sink);
    }
}

#[inline(always)]
fn sum_chunks(parts: &[(Node, Part)], lanes: usize, geometry: &[Geometry], sink: &mut impl Sink) {
    let mut cursors = vec![0; parts.len()];
    let mut free_buffers = Vec::new();
    loop {
        let next_entries =
            parts.iter().zip(&cursors).filter_map(|((_, part), cursor)| part.entries.get(*cursor));
        let Some(key) = next_entries.map(Entry::key).min() else { return };
        let (table, chunk) = (usize::from(key.0), key.1 as usize);
        with_type!(geometry[table].element, T => {
            let mut reducer = TreeReducer::new(lanes);
            for ((node, part), cursor) in parts.iter().zip(&mut cursors) {
                let entry = part.entries.get(*cursor).filter(|entry| entry.key() == key);
                *cursor += usize::from(entry.is_some());
                let sum = entry.and_then(|entry| part.numbers::<T>(entry, geometry)).map_or(Sum::Empty, Sum::One);
                reducer.push(*node, sum, |left, right| {
                    left.add(right, &geometry[table], chunk, &mut free_buffers)
                });
            }
            for (_, sum) in reducer.into_parts() {
                sum.numbers(&geometry[table], chunk).into_iter().for_each(|numbers| sink.take(table, chunk, numbers));
                free_buffers.extend(sum.into_buffer());
            }
        });
    }
}

/// The sum of one chunk over some lanes.
enum Sum<'a, T> {
    Empty,
    One(ChunkView<'a, T>),
    /// A row bitmap and the rows whose bit is set.
    Rows(Vec<u8>, Buffer),
    /// All elements.
    Dense(Buffer),
}

impl<T: Element> Sum<'_, T> {
    /// Returns a view of the sum as elements of `chunk`.
    fn numbers(&self, table: &Geometry, chunk: usize) -> Option<ChunkView<'_, T>> {
        match self {
            Sum::Empty => None,
            Sum::One(numbers) => Some(*numbers),
            Sum::Rows(bits, rows) => {
                let rows = rows.slice(0, rows.len() / size_of::<T>())?;
                Some(ChunkView::Rows(bits, rows, table.stride))
            }
            Sum::Dense(buffer) => buffer.slice(0, table.elements(chunk).len()).map(ChunkView::Dense),
        }
    }

    fn into_buffer(self) -> Option<Buffer> {
        match self {
            Sum::Rows(_, buffer) | Sum::Dense(buffer) => Some(buffer),
            Sum::Empty | Sum::One(_) => None,
        }
    }

    /// Adds `right`, which is a sum of the same chunk.
    #[inline(always)]
    fn add(&mut self, right: Self, table: &Geometry, chunk: usize, free_buffers: &mut Vec<Buffer>) {
        let left = std::mem::replace(self, Sum::Empty);
        let (Some(first), Some(second)) = (left.numbers(table, chunk), right.numbers(table, chunk)) else {
            *self = if matches!(left, Sum::Empty) { right } else { left };
            return;
        };
        let count = table.elements(chunk).len();
        if let Some(bits) = sparse_row_union(&first, &second, table.stride, count) {
            let mut buffer = free_buffers.pop().unwrap_or_default();
            add_rows(&first, &second, &bits, table.stride, &mut buffer);
            free_buffers.extend(left.into_buffer());
            *self = Sum::Rows(bits, buffer);
        } else if let Sum::Dense(mut buffer) = left {
            buffer.slice_mut(0, count).into_iter().for_each(|sums| second.add_to(sums));
            *self = Sum::Dense(buffer);
        } else {
            let mut buffer = free_buffers.pop().unwrap_or_default();
            buffer.resize(count * size_of::<T>());
            buffer.slice_mut(0, count).into_iter().for_each(|sums| {
                first.copy_to(sums);
                second.add_to(sums);
            });
            free_buffers.extend(left.into_buffer());
            *self = Sum::Dense(buffer);
        }
        free_buffers.extend(right.into_buffer());
    }
}

/// Returns the bitmap of rows that are nonzero in `first` or `second`, if both and their union are sparse.
fn sparse_row_union<T: Element>(
    first: &ChunkView<T>,
    second: &ChunkView<T>,
    stride: usize,
    count: usize,
) -> Option<Vec<u8>> {
    let rows = count / stride;
    if !count.is_multiple_of(stride) {
        return None;
    }
    let mut bits = vec![0u8; rows.div_ceil(8)];
    for numbers in [first, second] {
        match numbers {
            ChunkView::Rows(other_bits, ..) => {
                bits.iter_mut().zip(*other_bits).for_each(|(bits, other_bits)| *bits |= other_bits)
            }
            ChunkView::Pairs(positions, _) | ChunkView::Pairs8(positions, _)
                if positions.len() * 4 < count =>
            {
                for row in positions.iter().map(|position| usize::from(*position) / stride) {
                    bits[row / 8] |= 1 << (row % 8);
                }
            }
            _ => return None,
        }
    }
    let set_rows: u32 = bits.iter().map(|bits| bits.count_ones()).sum();
    (set_rows as usize * 4 < rows).then_some(bits)
}

/// Writes the sums of the rows in `bits` to `buffer`.
fn add_rows<T: Element>(
    first: &ChunkView<T>,
    second: &ChunkView<T>,
    bits: &[u8],
    stride: usize,
    buffer: &mut Buffer,
) {
    let set_rows: u32 = bits.iter().map(|bits| bits.count_ones()).sum();
    let count = set_rows as usize * stride;
    buffer.resize(count * size_of::<T>());
    let Some(sums) = buffer.slice_mut::<T>(0, count) else { return };
    sums.fill(T::zeroed());
    for numbers in [first, second] {
        let mut rows = set_bits(bits).enumerate().peekable();
        numbers.for_each_run(|position, numbers| {
            // Runs and rows both ascend, so the search continues from the previous row.
            while rows.peek().is_some_and(|(_, row)| *row < position / stride) {
                rows.next();
            }
            let start = rows.peek().map_or(0, |(index, _)| index * stride) + position % stride;
            let sums = sums.get_mut(start..).unwrap_or_default();
            sums.iter_mut().zip(numbers).for_each(|(sum, number)| *sum = sum.plus(*number));
        });
    }
}

/// Sums the parts of neighboring lanes and returns one part per maximal subtree that they cover. `parts` must
/// be in lane order.
pub fn sum_subtrees(
    parts: Vec<(Node, Part)>,
    lanes: usize,
    geometry: &[Geometry],
    free_buffers: &mut Vec<Buffer>,
) -> Vec<(Node, Part)> {
    let mut groups = TreeReducer::new(lanes);
    for (node, part) in parts {
        groups.push(node, vec![(node, part)], |left, mut right| left.append(&mut right));
    }
    let subtree_sums = groups.into_parts().into_iter().map(|(node, mut group)| {
        if group.len() == 1
            && let Some((_, part)) = group.pop()
        {
            return (node, part);
        }
        let mut writer = Writer::new(geometry, free_buffers.pop().unwrap_or_default());
        tree_sum(&group, lanes, geometry, &mut writer);
        free_buffers.extend(group.into_iter().filter_map(|(_, part)| Arc::into_inner(part.body)));
        (node, writer.finish())
    });
    subtree_sums.collect()
}
