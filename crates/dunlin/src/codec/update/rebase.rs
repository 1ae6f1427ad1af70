//! Application of remote values in the middle of a clock, beneath the lane's uncommitted writes.

use super::for_each_chunk;
use crate::codec::{Entry, Numbers, Part, Sink};
use crate::table::Geometry;
use crate::table::{Element, Params, Replica};

impl Params {
    /// Adds chunks like [`Params::add_part`], preserving the writes of the current clock.
    pub fn add_under(&mut self, part: &Part, keep: impl Fn(&Entry) -> bool, geometry: &[Geometry]) {
        for_each_chunk(
            part,
            keep,
            geometry,
            &mut RebaseSink { replicas: &mut self.replicas, geometry, adds: true },
        );
    }

    /// Overwrites chunks like [`Params::set`], preserving the writes of the current clock.
    pub fn set_under(&mut self, part: &Part, geometry: &[Geometry]) {
        let mut rebase = RebaseSink { replicas: &mut self.replicas, geometry, adds: false };
        for_each_chunk(part, |_| true, geometry, &mut rebase);
    }
}

/// A sink that changes the base of tables and shifts their values by the same amount.
struct RebaseSink<'a> {
    replicas: &'a mut [Replica],
    geometry: &'a [Geometry],
    /// Whether to add to the base rather than overwrite it.
    adds: bool,
}

impl Sink for RebaseSink<'_> {
    #[inline(always)]
    fn take<T: Element>(&mut self, table: usize, chunk: usize, numbers: Numbers<'_, T>) {
        let range = self.geometry[table].elements(chunk);
        let Replica { values, base, .. } = &mut self.replicas[table];
        let (Some(values), Some(base)) = (T::slot_mut(values), T::slot_mut(base)) else { return };
        let (Some(values), Some(base)) =
            (values.as_mut_slice().get_mut(range.clone()), base.as_mut_slice().get_mut(range))
        else {
            return; // The table is untracked, so no lane writes to it.
        };
        if self.adds {
            numbers.add_to(base);
            return numbers.add_to(values);
        }
        values.iter_mut().zip(&*base).for_each(|(value, base)| *value = value.minus(*base));
        numbers.copy_to(base);
        values.iter_mut().zip(&*base).for_each(|(value, base)| *value = base.plus(*value));
    }
}
