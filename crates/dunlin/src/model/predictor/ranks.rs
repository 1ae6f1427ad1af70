//! Inference on several ranks. Each opens the whole model and processes consecutive blocks of the input, and rank 0
//! combines their results in order. All ranks of a group must make the same calls.

use super::Predictor;
use crate::data::distributed::Group;
use crate::data::{Batches, Notes, Reader};
use crate::util::parallel::{Emit, map_in_order};
use crate::{Error, Result};
use dunlin_params::blocks::{BlockHasher, checksum};
use serde::Serialize;
use serde::de::DeserializeOwned;

impl Predictor {
    /// Works like [`Predictor::read`], but a rank may get only its [local blocks](Group::local_blocks). Only rank 0 gets
    /// the values of ID columns and complete notes.
    ///
    /// # Errors
    /// Returns the errors of [`Reader::read_batches_on_ranks`] and [`check_same_data`].
    pub fn read_share(&self, reader: Reader, source: &str, group: Group) -> Result<(Batches, Notes)> {
        if group.size() > 1 {
            let reader = reader.with_memory_budget(self.limits.memory);
            if let Some(share) = reader.read_batches_on_ranks(source, self.scratch().as_ref(), group)? {
                return Ok(share);
            }
        }
        let (data, notes) = group.share_error(self.read(reader, source))?;
        check_same_data(group, &format!("data in {source}"), &data)?;
        Ok((data, notes))
    }

    /// Runs [`map_in_order`] on each rank for its own `tasks`, and passes the results to `consume` on rank 0, in rank order.
    ///
    /// # Errors
    /// Returns the errors of [`map_in_order`] and [`Group::stream_to_rank_0`].
    pub fn map_on_ranks<T: Send + Serialize + DeserializeOwned>(
        &self,
        group: Group,
        tasks: usize,
        (threads, backlog): (usize, usize),
        produce: &(dyn Fn(usize, Emit<T>) -> Result<()> + Sync),
        consume: Emit<T>,
    ) -> Result<()> {
        let produce = |emit: Emit<T>| map_in_order(tasks, (threads, backlog), produce, emit);
        group.stream_to_rank_0(self.scratch().as_ref(), produce, consume)
    }
}

/// Checks that all ranks have an equal `value`, which is described by the noun `what`.
///
/// # Errors
/// Returns [`Error::Usage`] on all ranks if one differs, or an error if a rank fails.
pub fn check_same(group: Group, what: &str, value: &impl Serialize) -> Result<()> {
    if group.size() == 1 {
        return Ok(());
    }
    let bytes = postcard::to_vec(value)
        .map_err(|error| Error::Usage(format!("cannot compare the {what}: {error}")))?;
    let checksums = group.concat(vec![checksum(&bytes)])?;
    match checksums.iter().position(|other| *other != checksums[0]) {
        None => Ok(()),
        Some(rank) => Err(Error::Usage(format!(
            "rank 0 and rank {rank} differ in their {what}; all ranks need the same"
        ))),
    }
}

/// Runs [`check_same`] for `data` that each rank has read in full.
///
/// # Errors
/// Returns the errors of [`check_same`] and [`Batches::load`].
pub fn check_same_data(group: Group, what: &str, data: &Batches) -> Result<()> {
    let mut hasher = BlockHasher::default();
    for index in (0..data.len()).filter(|_| group.size() > 1) {
        hasher.write(&*data.load(index)?);
    }
    check_same(group, what, &hasher.finish())
}
