//! Parses traces with one row per minute: `minute,count[,added,removed]`.

use super::{Content, MINUTE_MS, ReadOptions, RowParser, TraceFile, parse_integer};
use crate::Interval;
use crate::trace::{Availability, MAX_INTERVALS};

/// Maximum first minute, large enough for minutes since 1970.
const MAX_FIRST_MINUTE: u64 = 1_000_000_000;

pub(super) struct MinuteParser {
    options: ReadOptions,
    first: u64,
    intervals: Vec<Interval>,
}

impl MinuteParser {
    pub(super) fn new(options: ReadOptions) -> MinuteParser {
        MinuteParser { options, first: 0, intervals: Vec::new() }
    }

    fn check_minute(&mut self, minute: u64) -> Result<(), String> {
        if self.intervals.is_empty() {
            self.first = minute;
            return if minute <= MAX_FIRST_MINUTE {
                Ok(())
            } else {
                Err(format!("minute {minute} exceeds the limit of {MAX_FIRST_MINUTE}"))
            };
        }
        let expected = self.first + self.intervals.len() as u64;
        if minute != expected {
            return Err(format!(
                "minute {minute} comes after minute {}; expected {expected}, with one row per minute",
                expected - 1
            ));
        }
        if self.intervals.len() as u64 >= MAX_INTERVALS {
            return Err(format!("more than {MAX_INTERVALS} minutes"));
        }
        Ok(())
    }
}

impl RowParser for MinuteParser {
    fn row(&mut self, fields: &[&str]) -> Result<(), String> {
        let (minute, count, changes) = match fields {
            [minute, count] => (minute, count, None),
            [minute, count, added, removed] => (minute, count, Some((added, removed))),
            _ => return Err(format!("{} columns; expected minute,count[,added,removed]", fields.len())),
        };
        self.check_minute(parse_integer(minute, "minute")?)?;
        let count = self.options.check(parse_integer(count, "count")?)?;
        let before = self.intervals.last().map(Interval::after);
        let Some((added, removed)) = changes else {
            let before = before.unwrap_or(0);
            let (added, removed) = (count.saturating_sub(before), before.saturating_sub(count));
            self.intervals.push(Interval { before, added, removed });
            return Ok(());
        };
        let (added, removed) = (
            self.options.check(parse_integer(added, "added")?)?,
            self.options.check(parse_integer(removed, "removed")?)?,
        );
        // The first row has no previous row, so the count before it is derived from its own changes.
        let before = before.map_or(i64::from(count) + i64::from(removed) - i64::from(added), i64::from);
        let after = before + i64::from(added) - i64::from(removed);
        if before < 0 || after != i64::from(count) {
            return Err(format!(
                "count {count}, but {before} before, {added} added and {removed} removed give {after}"
            ));
        }
        self.intervals.push(Interval { before: before as u32, added, removed });
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<TraceFile, String> {
        let mut notes = Vec::new();
        if self.first > 0 {
            notes.push(format!("the first minute is {}; it counts as 0", self.first));
        }
        let counts = Availability { interval_ms: MINUTE_MS, intervals: self.intervals };
        Ok(TraceFile { form: "minutes", content: Content::Counts(counts), notes })
    }
}
