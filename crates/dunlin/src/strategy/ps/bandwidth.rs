//! Managed communication (Bösen, Wei et al. 2015): sending updates early when bandwidth is available.
//!
//! Without a budget, a worker sends nothing until a lane's clock ends. With a budget in bytes per second, it
//! checks the remaining allowance after each unit of work and sends that much of the lane's updates, most
//! important rows first. The shard applies them and forwards them to the other workers immediately. The
//! remaining updates are sent at the end of the clock regardless of the budget, because the staleness bound
//! depends on them. All traffic of the rank counts against the budget, including its shard's replies, so
//! early updates use only spare bandwidth.
//!
//! The importance of a row is the mean of |update / value| over its elements, using |update| where the value
//! is 0.

use crate::codec::quantization::Format;
use crate::table::{Axis, Merge, Params, Type};
use dunlin_comm::{Comm, Locality, Time};
use dunlin_params::arithmetic::append_importance;

/// Minimum size of an early message.
const MIN_MESSAGE_BYTES: f64 = 512.0;

/// A worker's bandwidth budget.
#[derive(Debug)]
pub(super) struct Budget {
    bytes_per_second: f64,
    /// Number of times that each byte of an early update is transmitted: to its shard, and from there to the
    /// other workers.
    transmissions: f64,
    /// Bytes that may be sent now; negative while mandatory traffic exceeds the budget.
    allowance: f64,
    /// The time and byte count at the last refill; `None` after a synchronization point.
    last_refill: Option<(Time, u64)>,
    /// Bytes of updates passed through shared memory, which count as if they had been sent.
    shared_memory_bytes: u64,
    /// Per shard, the number of early messages in the current clock.
    pub(super) early_counts: Vec<u32>,
    /// Total bytes granted and total bytes sent.
    pub(super) totals: [f64; 2],
}

impl Budget {
    /// Creates a budget. `transmissions` is the number of times that each byte of an early update is
    /// transmitted.
    pub(super) fn new(bytes_per_second: u64, transmissions: usize, shards: usize) -> Budget {
        Budget {
            bytes_per_second: bytes_per_second as f64,
            transmissions: transmissions.max(1) as f64,
            allowance: 0.0,
            last_refill: None,
            shared_memory_bytes: 0,
            early_counts: vec![0; shards],
            totals: [0.0; 2],
        }
    }

    /// Updates the allowance from the elapsed time and the bytes sent.
    pub(super) fn refill(&mut self, comm: &Comm) {
        let (now, sent) = (comm.now(), comm.counters().bytes_sent + self.shared_memory_bytes);
        if let Some((last_time, previously_sent)) = self.last_refill.replace((now, sent)) {
            let earned = self.bytes_per_second * now.since(last_time).as_secs_f64();
            let used = sent.saturating_sub(previously_sent) as f64;
            // Unused allowance expires. Saving it would cause bursts that delay other traffic.
            self.allowance = (self.allowance + earned - used).min(earned.max(self.burst()));
            self.totals[0] += earned;
            self.totals[1] += used;
        }
    }

    /// Starts a clock. Time spent waiting earns no allowance, because other workers were using the network.
    pub(super) fn begin(&mut self, comm: &Comm) {
        if self.last_refill.is_some() {
            self.refill(comm);
        }
        self.allowance = self.allowance.min(self.burst());
    }

    /// Returns the allowance that may accumulate between refills, so that a small budget can still afford a
    /// message.
    fn burst(&self) -> f64 {
        2.0 * MIN_MESSAGE_BYTES * self.transmissions
    }

    /// Clears any surplus or deficit at a synchronization point.
    pub(super) fn reset(&mut self, comm: &Comm) {
        if self.last_refill.is_some() {
            self.refill(comm);
        }
        (self.allowance, self.last_refill) = (0.0, None);
    }

    /// Records that `bytes` of updates were sent.
    pub(super) fn spend(&mut self, comm: &Comm, bytes: usize) {
        if comm.locality() == Locality::Threads {
            self.shared_memory_bytes += bytes as u64;
        }
    }

    /// Returns the bytes of updates that may be sent now, if that is enough for a message.
    pub(super) fn available(&self) -> Option<f64> {
        Some(self.allowance / self.transmissions).filter(|bytes| *bytes >= MIN_MESSAGE_BYTES)
    }
}

/// Returns, per table, the most important rows written in this clock whose updates fit in `bytes`. Averaged
/// tables wait until the end of the clock, because a lane would otherwise lose most of its own writes.
pub(super) fn most_important(params: &Params, formats: &[Format], bytes: f64) -> Vec<Vec<usize>> {
    let mut rows: Vec<(f32, usize, usize)> = Vec::new();
    for (table, replica) in params.replicas.iter().enumerate() {
        let is_shared = replica.tracked && replica.spec.axis != Axis::Example;
        if is_shared && replica.spec.merge == Merge::Sum {
            append_importance(replica, table, &mut rows);
        }
    }
    rows.sort_unstable_by(|(left, ..), (right, ..)| right.total_cmp(left));
    let mut chosen = vec![Vec::new(); params.replicas.len()];
    let mut remaining = bytes;
    for (_, table, row) in rows {
        let spec = &params.replicas[table].spec;
        let element_bytes = match (spec.element, formats[table]) {
            (Type::F32, Format::Bf16 | Format::F16) => 2,
            (element, _) => element.bytes(),
        };
        remaining -= (spec.stride() * element_bytes) as f64;
        if remaining < 0.0 {
            break;
        }
        chosen[table].push(row);
    }
    chosen
}

/// Marks only the `chosen` rows as written, so that only they are extracted, and returns the flags of the
/// other rows.
pub(super) fn select_rows(params: &mut Params, chosen: &[Vec<usize>]) -> Vec<Vec<u8>> {
    let tables = params.replicas.iter_mut().zip(chosen);
    let deferred_flags = tables.map(|(replica, chosen)| {
        let mut selected = vec![0; replica.touched.len()];
        chosen.iter().for_each(|row| selected[*row] = 1);
        let mut deferred = std::mem::replace(&mut replica.touched, selected);
        chosen.iter().for_each(|row| deferred[*row] = 0);
        deferred
    });
    deferred_flags.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{Replica, TableSpec};

    fn tables() -> Params {
        let specs = [
            TableSpec::new("a", 6, 8),
            TableSpec::new("means", 6, 8).merge(Merge::Mean),
            TableSpec::new("b", 4, 2).element(Type::F64),
        ];
        let replicas = specs.into_iter().map(|spec| Replica::new(spec, true)).collect();
        Params { replicas, lanes: 2 }
    }

    #[test]
    fn the_most_important_rows_that_fit_are_chosen() {
        let mut params = tables();
        for row in 0..6 {
            params.table_mut::<f32>(0).row_mut(row).fill(10.0);
        }
        params.commit();
        for row in [1, 2, 4, 5] {
            // Relative changes of 0.1, 0.2, 0.4 and 0.5, averaged over 8 elements.
            params.table_mut::<f32>(0).row_mut(row)[0] += row as f32;
        }
        params.table_mut::<f32>(0).row_mut(5)[0] -= 5.0; // Reverted.
        params.table_mut::<f32>(1).row_mut(0).fill(1e9); // Averaged tables are not sent early.
        params.table_mut::<f64>(2).row_mut(3)[0] = 0.3; // The base is 0, so the update itself counts, over 2 elements.
        let formats = |format| [format, Format::F32, Format::F32];
        let chosen = |bytes, format| most_important(&params, &formats(format), bytes);
        let no_rows: Vec<usize> = Vec::new();
        assert_eq!(chosen(15.0, Format::F32), [vec![], vec![], no_rows.clone()]);
        assert_eq!(chosen(16.0, Format::F32), [vec![], vec![], vec![3]]);
        assert_eq!(chosen(16.0 + 32.0, Format::F32), [vec![4], vec![], vec![3]]);
        assert_eq!(chosen(16.0 + 32.0, Format::F16), [vec![4, 2], vec![], vec![3]]);
        assert_eq!(chosen(1e9, Format::F32), [vec![4, 2, 1], vec![], vec![3]]);
    }

    #[test]
    fn select_rows_returns_the_other_flags() {
        let mut params = tables();
        for row in [0, 2, 5] {
            params.table_mut::<f32>(0).row_mut(row)[0] = 1.0;
        }
        let deferred = select_rows(&mut params, &[vec![2], vec![], vec![]]);
        assert_eq!(params.replicas[0].touched, [0, 0, 1, 0, 0, 0]);
        assert_eq!(deferred, [vec![1, 0, 0, 0, 0, 1], vec![0; 6], vec![0; 4]]);
    }
}
