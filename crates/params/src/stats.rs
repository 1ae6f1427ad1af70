//! Statistics that the synchronization strategies collect on each worker for the run report, such as waiting
//! time, staleness and bytes sent.

use dunlin_text::humanize::format_bytes;
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};
use std::collections::BTreeMap;

/// The key in [`Report::merge_error`] for the parameters of per-lane replicas.
pub const REPLICAS: &str = "replicas";

/// The statistics that a strategy collects on a worker.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// Seconds spent waiting for other lanes.
    pub blocked_seconds: f64,
    /// A histogram of read staleness per table. For every clock of every hosted lane, every other lane and
    /// every shard, it counts by how many clocks the reader was ahead of that lane's updates. 0 is lockstep;
    /// a negative value means that updates of the reader's own or later clocks were already visible.
    #[serde(deserialize_with = "deserialize_histograms")]
    pub staleness: BTreeMap<String, BTreeMap<i64, u64>>,
    /// Bytes of updates before and after encoding.
    pub update_bytes: [u64; 2],
    /// The relative error of the lanes' local copies, for each table that is merged only periodically. Under
    /// rotation, it is measured after every row block has visited every lane, where it is largest:
    ///
    /// ```text
    /// error = Σ |local − merged| / Σ |merged|        (sums over the elements of the table)
    /// ```
    /// The pair holds the sum of these errors over all hosted lanes and merges, and the number of terms. This
    /// is the error Δ of the topic sums in STRADS (Zheng et al. 2014).
    #[serde(default)]
    pub merge_error: BTreeMap<String, (f64, u64)>,
    /// Use of the `--bandwidth` budget; all zero without one.
    #[serde(default)]
    #[doc(alias = "bandwidth_usage")]
    pub managed: BandwidthUsage,
    /// Descriptions of the strategy's automatic decisions.
    #[serde(default)]
    pub remarks: Vec<String>,
    /// Number of clocks that straggling lanes skipped, summed over the lanes.
    #[serde(default)]
    #[doc(alias = "skipped_clocks")]
    pub left_out: u64,
    /// Bytes of rows held outside the tables at the last synchronization point.
    #[serde(skip)]
    pub held_bytes: usize,
}

impl Report {
    /// Adds the statistics of another worker.
    pub fn merge(&mut self, other: &Report) {
        self.blocked_seconds += other.blocked_seconds;
        for (table, histogram) in &other.staleness {
            let total = self.staleness.entry(table.clone()).or_default();
            histogram.iter().for_each(|(clocks, count)| *total.entry(*clocks).or_default() += count);
        }
        self.update_bytes.iter_mut().zip(other.update_bytes).for_each(|(total, other)| *total += other);
        let new_remarks = other.remarks.iter().filter(|remark| !self.remarks.contains(remark));
        self.remarks.extend(new_remarks.cloned().collect::<Vec<_>>());
        self.left_out += other.left_out;
        self.managed.merge(&other.managed);
        for (table, (error, count)) in &other.merge_error {
            let total = self.merge_error.entry(table.clone()).or_default();
            *total = (total.0 + error, total.1 + count);
        }
    }

    /// Returns the mean error of each merged table, by name.
    pub fn mean_merge_errors(&self) -> impl Iterator<Item = (&str, f64)> {
        self.merge_error.iter().map(|(table, (error, count))| (&**table, error / (*count).max(1) as f64))
    }
}

/// Deserializes histograms by table. JSON object keys are strings, and serde does not convert them back to
/// numbers inside a tagged enum.
fn deserialize_histograms<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> std::result::Result<BTreeMap<String, BTreeMap<i64, u64>>, D::Error> {
    if !deserializer.is_human_readable() {
        return Deserialize::deserialize(deserializer);
    }
    let tables = BTreeMap::<String, BTreeMap<String, u64>>::deserialize(deserializer)?;
    // Inserting generates much less code than `collect`, which instantiates a sort for every caller.
    let mut histograms = BTreeMap::new();
    for (table, bins) in tables {
        let histogram: &mut BTreeMap<i64, u64> = histograms.entry(table).or_default();
        for (clocks, count) in bins {
            histogram.insert(clocks.parse().map_err(D::Error::custom)?, count);
        }
    }
    Ok(histograms)
}

/// Returns the mean and variance of a staleness histogram, or `None` if it is empty.
pub fn mean_and_variance(histogram: &BTreeMap<i64, u64>) -> Option<(f64, f64)> {
    let count: f64 = histogram.values().map(|n| *n as f64).sum();
    let mean = histogram.iter().map(|(x, n)| *x as f64 * *n as f64).sum::<f64>() / count;
    let squared_deviations =
        histogram.iter().map(|(x, n)| (*x as f64 - mean).powi(2) * *n as f64).sum::<f64>();
    (count > 0.0).then_some((mean, squared_deviations / count))
}

/// The use of a bandwidth budget, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct BandwidthUsage {
    /// Updates sent before the end of their clock.
    pub early_bytes: u64,
    /// Updates sent at the end of their clock.
    pub clock_bytes: u64,
    /// The total budget of all workers.
    pub budget_bytes: f64,
    /// All traffic in the same period, including messages other than updates.
    pub used_bytes: f64,
}

impl BandwidthUsage {
    /// Adds the statistics of another worker.
    pub fn merge(&mut self, other: &BandwidthUsage) {
        self.early_bytes += other.early_bytes;
        self.clock_bytes += other.clock_bytes;
        self.budget_bytes += other.budget_bytes;
        self.used_bytes += other.used_bytes;
    }

    /// Returns a summary, or `None` if there was no budget.
    pub fn describe(&self) -> Option<String> {
        let BandwidthUsage { early_bytes, clock_bytes, budget_bytes, used_bytes } = *self;
        let summary = || {
            let size = |bytes: u64| format_bytes(bytes as f64);
            let used = 100.0 * used_bytes / budget_bytes;
            format!(
                "{} early, {} at the clock; {used:.0} % of the budget used",
                size(early_bytes),
                size(clock_bytes)
            )
        };
        (budget_bytes > 0.0).then(summary)
    }
}
