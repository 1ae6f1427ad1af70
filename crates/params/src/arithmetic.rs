//! Elementwise operations and reductions over whole parameter arrays, used by the engine's synchronization
//! strategies. This module is not part of the public API.
//!
//! No public function here is generic, because generic code is compiled with the optimization level of its
//! caller.

use crate::Result;
use crate::codec::Part;
use crate::table::{Element, Geometry, Params, Replica, Storage, with_type};
use dunlin_comm::collective::{Node, Op};
use dunlin_comm::{Buffer, Comm};
use dunlin_math::isa::{self, Kernel};
use std::sync::Arc;

/// Computes `out[k] = values[k] * factor`.
#[inline(never)]
pub fn scale(out: &mut [f32], values: &[f32], factor: f32) {
    out.iter_mut().zip(values).for_each(|(out, value)| *out = value * factor);
}

/// Appends `values[k] * factor` to `out`.
pub fn extend_scaled(out: &mut Vec<f32>, values: &[f32], factor: f32) {
    out.extend(values.iter().map(|value| value * factor));
}

/// Computes `out[k] = values[k] / divisor`.
#[inline(never)]
pub fn divide(out: &mut [f32], values: &[f32], divisor: f32) {
    out.iter_mut().zip(values).for_each(|(out, value)| *out = value / divisor);
}

/// Converts `values` to double precision.
pub fn widen(values: &[f32]) -> Vec<f64> {
    values.iter().map(|value| f64::from(*value)).collect()
}

/// Converts `values` to single precision.
pub fn narrow(values: &[f64]) -> Vec<f32> {
    values.iter().map(|value| *value as f32).collect()
}

/// Computes `left[k] += right[k]` on `f64` elements.
pub fn add_f64(left: &mut Buffer, right: Buffer) {
    let length = left.len() / size_of::<f64>();
    if let (Some(left), Some(right)) = (left.slice_mut::<f64>(0, length), right.slice::<f64>(0, length)) {
        left.iter_mut().zip(right).for_each(|(left, right)| *left += right);
    }
}

/// Sums `values` over all ranks.
///
/// # Errors
/// Returns the errors of [`Comm::all_reduce`].
pub fn all_reduce_f32(comm: &mut Comm, values: &mut [f32]) -> Result<()> {
    Ok(comm.all_reduce(values, Op::Sum)?)
}

/// Reduces arrays of `length` elements of type `f64` over all `lanes`.
///
/// # Errors
/// Returns the errors of [`Comm::all_reduce_tree`].
pub fn all_reduce_f64(
    comm: &mut Comm,
    parts: Vec<(Node, Buffer)>,
    lanes: usize,
    length: usize,
    op: Op,
) -> Result<Arc<Buffer>> {
    Ok(comm.all_reduce_tree::<f64>(parts, lanes, length, op)?)
}

/// Sums the updates of table `table_index` over all `lanes` as dense arrays, and adds the result to the
/// values that the table had at the start of the clock. `groups` holds this worker's updates, one list per
/// shard.
///
/// # Errors
/// Returns the errors of [`Comm::all_reduce_tree`].
pub fn all_reduce_table(
    comm: &mut Comm,
    params: &mut Params,
    table_index: usize,
    groups: &[Vec<(Node, Part)>],
    lanes: usize,
    geometry: &[Geometry],
) -> Result<()> {
    let table = &geometry[table_index];
    let Replica { spec, values, base, left: pending_chunks, .. } = &mut params.replicas[table_index];
    let length = spec.rows * table.stride;
    with_type!(table.element, T => {
        let parts = densify::<T>(groups, table_index, length, geometry);
        let total = comm.all_reduce_tree::<T>(parts, lanes, length, Op::Sum)?;
        pending_chunks.clear(); // Every row is overwritten below.
        if let (Some(values), Some(base)) = (T::slot_mut(values), T::slot_mut(base)) {
            let total = total.slice::<T>(0, length).unwrap_or_default();
            let rows = values.as_mut_slice().iter_mut().zip(base.as_mut_slice()).zip(total);
            rows.for_each(|((value, base), total)| {
                *base = base.plus(*total);
                *value = *base;
            });
        }
    });
    Ok(())
}

/// Returns the updates of table `table_index` as one dense array per group of lanes.
fn densify<T: Element>(
    groups: &[Vec<(Node, Part)>],
    table_index: usize,
    length: usize,
    geometry: &[Geometry],
) -> Vec<(Node, Buffer)> {
    let mut arrays: Vec<(Node, Buffer)> = Vec::new();
    for (group, (node, part)) in groups.iter().flat_map(|parts| parts.iter().enumerate()) {
        if arrays.len() == group {
            arrays.push((*node, Buffer::zeroed(length * size_of::<T>())));
        }
        for entry in part.entries.iter().filter(|entry| usize::from(entry.table) == table_index) {
            let range = geometry[table_index].elements(entry.chunk as usize);
            let target = arrays[group].1.slice_mut::<T>(range.start * size_of::<T>(), range.len());
            if let (Some(target), Some(numbers)) = (target, part.numbers::<T>(entry, geometry)) {
                numbers.copy_to(target);
            }
        }
    }
    arrays
}

/// Adds `current` − `base` to `values` in the rows of `stride` elements that are marked in `touched`.
pub fn add_changes(values: &mut Storage, current: &Storage, base: &Storage, touched: &[u8], stride: usize) {
    with_type!(values.element(), T => {
        let slots = (T::slot_mut(values), T::slot(current), T::slot(base));
        let (Some(values), Some(current), Some(base)) = slots else { return };
        let (values, current, base) = (values.as_mut_slice(), current.as_slice(), base.as_slice());
        let rows = touched.iter().enumerate().filter(|(_, touched)| **touched == 1);
        for index in rows.flat_map(|(row, _)| row * stride..(row + 1) * stride) {
            values[index] = values[index].plus(current[index].minus(base[index]));
        }
    });
}

/// Appends (importance, `table`, row) to `rows` for each row of `replica` that changed in this clock. The
/// importance is the mean relative change of the row's elements.
pub fn append_importance(replica: &Replica, table: usize, rows: &mut Vec<(f32, usize, usize)>) {
    with_type!(replica.spec.element, T => {
        isa::run(Importance::<T> { replica, table, rows, element: std::marker::PhantomData });
    });
}

/// A kernel that appends the written rows of a table with their importance.
struct Importance<'a, T> {
    replica: &'a Replica,
    table: usize,
    rows: &'a mut Vec<(f32, usize, usize)>,
    element: std::marker::PhantomData<T>,
}

impl<T: Element> Kernel for Importance<'_, T> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let Replica { spec, values, base, touched, .. } = self.replica;
        let (Some(values), Some(base)) = (T::slot(values), T::slot(base)) else { return };
        let (values, base, stride) = (values.as_slice(), base.as_slice(), spec.stride());
        for row in touched.iter().enumerate().filter(|(_, touched)| **touched == 1).map(|(row, _)| row) {
            let range = row * stride..(row + 1) * stride;
            let numbers = values[range.clone()].iter().zip(&base[range]);
            let sum: f32 = numbers.fold(0.0, |sum, (value, base)| {
                let (update, base) = (value.minus(*base).to_f64() as f32, base.to_f64() as f32);
                sum + if base == 0.0 { update } else { update / base }.abs()
            });
            if sum != 0.0 {
                self.rows.push((sum / spec.width.max(1) as f32, self.table, row));
            }
        }
    }
}
