//! What strategies measure on a worker.

use crate::util::humanize::in_words;
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};
use std::collections::BTreeMap;

/// The name among [`Report::merge_error`] of the parameters that every lane has for itself.
pub const REPLICAS: &str = "replicas";

/// What a strategy measures on a worker.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// Seconds spent waiting for other lanes.
    pub blocked_seconds: f64,
    /// Staleness seen by reads, by table: for every clock of every hosted lane, every other lane and every shard,
    /// the number of clocks that the reader was ahead of the other's updates in its view. 0 is lock-step; less
    /// than 0 means that updates of the reader's own or later clocks were already there.
    #[serde(deserialize_with = "histograms")]
    pub staleness: BTreeMap<String, BTreeMap<i64, u64>>,
    /// Bytes of updates before encoding, and after.
    pub update_bytes: [u64; 2],
    /// How far the views of tables that are merged once a lap are from the merged table when the lap ends: by table,
    /// the sum of Σ |view − merged| / Σ |merged| over hosted lanes and laps, and the number of these. (The error Δ of
    /// the topic sums in Zheng et al. 2014, `STRADS`, at its largest.)
    #[serde(default)]
    pub merge_error: BTreeMap<String, (f64, u64)>,
    /// Under a budget (`--bandwidth`), else all zero.
    #[serde(default)]
    pub managed: Managed,
    /// What a strategy has decided by itself, in words.
    #[serde(default)]
    pub remarks: Vec<String>,
    /// Clocks of lanes that were left out, because most others were far ahead.
    #[serde(default)]
    pub left_out: u64,
    /// Bytes of rows that were held beside the tables when the workers met last.
    #[serde(skip)]
    pub held_bytes: usize,
}

impl Report {
    /// Adds what another worker measured.
    pub fn merge(&mut self, other: &Report) {
        self.blocked_seconds += other.blocked_seconds;
        for (table, histogram) in &other.staleness {
            let own = self.staleness.entry(table.clone()).or_default();
            histogram.iter().for_each(|(clocks, count)| *own.entry(*clocks).or_default() += count);
        }
        self.update_bytes.iter_mut().zip(other.update_bytes).for_each(|(own, other)| *own += other);
        let new = other.remarks.iter().filter(|remark| !self.remarks.contains(remark));
        self.remarks.extend(new.cloned().collect::<Vec<_>>());
        self.left_out += other.left_out;
        self.managed.merge(&other.managed);
        for (table, (error, count)) in &other.merge_error {
            let own = self.merge_error.entry(table.clone()).or_default();
            *own = (own.0 + error, own.1 + count);
        }
    }

    /// The mean error of each merged table, by name.
    pub fn mean_merge_errors(&self) -> impl Iterator<Item = (&str, f64)> {
        self.merge_error.iter().map(|(table, (error, count))| (&**table, error / (*count).max(1) as f64))
    }
}

/// Histograms by table. Keys of a JSON object are text, and within a tagged enum serde does not turn them back into
/// numbers.
fn histograms<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> std::result::Result<BTreeMap<String, BTreeMap<i64, u64>>, D::Error> {
    if !deserializer.is_human_readable() {
        return Deserialize::deserialize(deserializer);
    }
    let tables = BTreeMap::<String, BTreeMap<String, u64>>::deserialize(deserializer)?;
    let number = |(clocks, count): (String, u64)| Ok((clocks.parse().map_err(D::Error::custom)?, count));
    let numbers = |(table, histogram): (String, BTreeMap<String, u64>)| {
        Ok((table, histogram.into_iter().map(number).collect::<std::result::Result<_, D::Error>>()?))
    };
    tables.into_iter().map(numbers).collect()
}

/// Mean and variance of a staleness histogram; `None` if it is empty.
pub fn mean_and_variance(histogram: &BTreeMap<i64, u64>) -> Option<(f64, f64)> {
    let count: f64 = histogram.values().map(|n| *n as f64).sum();
    let mean = histogram.iter().map(|(x, n)| *x as f64 * *n as f64).sum::<f64>() / count;
    let square = histogram.iter().map(|(x, n)| (*x as f64 - mean).powi(2) * *n as f64).sum::<f64>();
    (count > 0.0).then_some((mean, square / count))
}

/// What became of a budget, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Managed {
    /// Of updates that went out before their clock had ended.
    pub early_bytes: u64,
    /// Of updates that went out at the end of their clock.
    pub clock_bytes: u64,
    /// What the budgets of all workers came to.
    pub budget_bytes: f64,
    /// What they sent meanwhile, all that is no update included.
    pub used_bytes: f64,
}

impl Managed {
    /// Adds what another worker measured.
    pub fn merge(&mut self, other: &Managed) {
        self.early_bytes += other.early_bytes;
        self.clock_bytes += other.clock_bytes;
        self.budget_bytes += other.budget_bytes;
        self.used_bytes += other.used_bytes;
    }

    /// In words; `None` without a budget.
    pub fn words(&self) -> Option<String> {
        let Managed { early_bytes, clock_bytes, budget_bytes, used_bytes } = *self;
        let words = || {
            let size = |bytes: u64| in_words(bytes as f64);
            let used = 100.0 * used_bytes / budget_bytes;
            format!(
                "{} early, {} at the clock; {used:.0} % of the budget used",
                size(early_bytes),
                size(clock_bytes)
            )
        };
        (budget_bytes > 0.0).then(words)
    }
}
