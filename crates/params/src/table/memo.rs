//! A cache of the values that were derived from a table.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::sync::OnceLock;

/// At most one value of each type. The values form a list that only grows, so that references to them stay valid.
#[derive(Debug, Default)]
pub(super) struct Memo(AssertUnwindSafe<OnceLock<Box<Entry>>>);

#[derive(Debug)]
struct Entry {
    /// A `OnceLock` with the value. It is filled later, so that computing the value may add other entries.
    slot: Box<dyn Any + Send + Sync>,
    next: Memo,
}

impl Memo {
    /// Returns the value of type `T`, which the first call computes.
    pub(super) fn get_or_init<T: Send + Sync + 'static>(&self, compute: impl FnOnce() -> T) -> &T {
        let new_entry = || Box::new(Entry { slot: Box::new(OnceLock::<T>::new()), next: Memo::default() });
        let entry = self.0.get_or_init(new_entry);
        match entry.slot.downcast_ref::<OnceLock<T>>() {
            Some(slot) => slot.get_or_init(compute),
            None => entry.next.get_or_init(compute),
        }
    }

    #[inline(always)]
    pub(super) fn clear(&mut self) {
        self.0.take();
    }
}

impl Clone for Memo {
    /// Returns an empty cache.
    fn clone(&self) -> Memo {
        Memo::default()
    }
}

#[cfg(test)]
mod tests {
    use crate::table::{Params, Replica, TableSpec};

    #[test]
    fn a_derived_value_lasts_until_its_table_is_written() {
        let replicas = ["a", "b"].map(|name| Replica::new(TableSpec::new(name, 1, 1), false));
        let mut params = Params { replicas: replicas.into(), lanes: 1 };
        assert_eq!(*params.derived(0, || u64::from(*params.derived(0, || 1u8)) + 1), 2);
        params.table_mut::<f32>(1).row_mut(0)[0] = 1.0;
        assert_eq!((*params.derived(0, || 0u8), *params.derived(0, || 0u64)), (1, 2));
        assert_eq!(*params.derived(1, || 3u8), 3);
        params.table_mut::<f32>(0).row_mut(0)[0] = 1.0;
        assert_eq!(*params.derived(0, || 4u8), 4);
        params.replicas[0].values.bytes_mut().fill(0);
        assert_eq!(*params.derived(0, || 5u8), 5);
    }
}
