//! What an evaluation has found out about a block, kept for the step after it: it need not look again at the same model.

use dunlin::Params;
use dunlin::table::io::checksum;
use std::sync::{Mutex, PoisonError};

/// What was found, and the checksums of the tables that it was found with. Not stored: it can be found again.
#[derive(Debug)]
pub(crate) struct Seen<T>(Mutex<Option<(Vec<String>, T)>>);

impl<T> Default for Seen<T> {
    fn default() -> Seen<T> {
        Seen(Mutex::new(None))
    }
}

impl<T> Seen<T> {
    /// Keeps what was found with `tables` as they are.
    pub(crate) fn put(&self, params: &Params, tables: &[usize], found: T) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((checksums(params, tables), found));
    }

    /// What was found, if `tables` are still the same.
    pub(crate) fn take(&mut self, params: &Params, tables: &[usize]) -> Option<T> {
        let seen = self.0.get_mut().unwrap_or_else(PoisonError::into_inner).take();
        seen.filter(|(under, _)| *under == checksums(params, tables)).map(|(_, found)| found)
    }
}

fn checksums(params: &Params, tables: &[usize]) -> Vec<String> {
    tables.iter().map(|table| checksum(params.replicas[*table].values.bytes())).collect()
}
