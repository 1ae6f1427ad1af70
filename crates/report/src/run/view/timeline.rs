//! The per-worker timeline: how each worker divided each of a number of equal time intervals among its activities.

use serde::Serialize;

/// The maximum number of intervals, and of intervals times workers.
const MAX_COLUMNS: usize = 400;
const MAX_CELLS: usize = 20_000;

/// The activity of all workers from time 0 to `seconds`.
#[derive(Default, Serialize)]
pub(in crate::run) struct Timeline {
    seconds: f64,
    pub(super) columns: usize,
    #[serde(skip)]
    activities: usize,
    pub(super) rows: Vec<Row>,
}

/// The activity of one worker.
#[derive(Serialize)]
pub(super) struct Row {
    name: String,
    /// The share of each activity in each interval, with the activities of an interval next to each other.
    #[serde(serialize_with = "serialize_shares")]
    shares: Vec<f32>,
    /// The times at which the worker failed or left.
    pub(super) failures: Vec<f64>,
    /// The time of a preemption notice.
    pub(super) notice: Option<f64>,
}

impl Timeline {
    pub(super) fn new(names: Vec<String>, activities: usize, seconds: f64) -> Timeline {
        let columns = (MAX_CELLS / names.len().max(1)).clamp(1, MAX_COLUMNS);
        let row =
            |name| Row { name, shares: vec![0.0; columns * activities], failures: Vec::new(), notice: None };
        Timeline { seconds, columns, activities, rows: names.into_iter().map(row).collect() }
    }

    /// Records that the worker in `row` spent `seconds[i]` on activity `i`, evenly between the times `from` and `to`.
    pub(super) fn add(&mut self, row: usize, (from, to): (f64, f64), seconds: &[f64]) {
        let Some(row) = self.rows.get_mut(row).filter(|_| to > from && self.seconds > 0.0) else { return };
        let total = seconds.iter().sum::<f64>().max(to - from);
        let (from, to) = (from / self.seconds * self.columns as f64, to / self.seconds * self.columns as f64);
        for column in from as usize..(to.ceil() as usize).min(self.columns) {
            let overlap = to.min(column as f64 + 1.0) - from.max(column as f64);
            for (share, seconds) in row.shares[column * self.activities..].iter_mut().zip(seconds) {
                *share += (overlap * seconds.max(0.0) / total) as f32;
            }
        }
    }
}

/// Serializes shares compactly, as a string of letters from `a` for 0 to `z` for 1.
fn serialize_shares<S: serde::Serializer>(shares: &[f32], serializer: S) -> Result<S::Ok, S::Error> {
    let letter = |share: &f32| char::from(b'a' + ((share * 25.0 + 0.5) as u8).min(25));
    serializer.serialize_str(&shares.iter().map(letter).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_is_spread_over_the_intervals_that_it_overlaps() {
        let mut timeline = Timeline::new(vec!["a".into()], 2, MAX_COLUMNS as f64);
        timeline.add(0, (0.5, 2.5), &[1.5, 0.5]);
        timeline.add(0, (3.0, f64::NAN), &[1.0, 1.0]);
        assert_eq!(timeline.rows[0].shares[..8], [0.375, 0.125, 0.75, 0.25, 0.375, 0.125, 0.0, 0.0]);
    }
}
