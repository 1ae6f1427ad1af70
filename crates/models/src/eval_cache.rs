//! A cache of a block's evaluation results, which the next step reuses if the model has not changed.

use dunlin::Params;
use dunlin::table::io::checksum;
use std::sync::{Mutex, PoisonError};

/// A cached result and the checksums of the tables it was computed from. It is not serialized, because it can
/// be recomputed.
#[derive(Debug)]
pub(crate) struct EvalCache<T>(Mutex<Option<(Vec<String>, T)>>);

impl<T> Default for EvalCache<T> {
    fn default() -> EvalCache<T> {
        EvalCache(Mutex::new(None))
    }
}

impl<T> EvalCache<T> {
    /// Caches a result computed from the current contents of `tables`.
    pub(crate) fn put(&self, params: &Params, tables: &[usize], result: T) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((checksums(params, tables), result));
    }

    /// Removes the cached result and returns it if `tables` have not changed.
    pub(crate) fn take(&mut self, params: &Params, tables: &[usize]) -> Option<T> {
        let entry = self.0.get_mut().unwrap_or_else(PoisonError::into_inner).take();
        entry
            .filter(|(cached_checksums, _)| *cached_checksums == checksums(params, tables))
            .map(|(_, result)| result)
    }
}

fn checksums(params: &Params, tables: &[usize]) -> Vec<String> {
    struct Checksum(String);
    let of =
        |table: usize| params.derived(table, || Checksum(checksum(params.replicas[table].values.bytes())));
    tables.iter().map(|table| of(*table).0.clone()).collect()
}
