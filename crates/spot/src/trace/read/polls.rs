//! Parses traces of *polls*, which are machine counts sampled at arbitrary times: `date,time,count` or
//! `date time,count`. A count applies until the next poll.

use super::{Content, MINUTE_MS, ReadOptions, RowParser, TraceFile, excerpt, parse_integer};
use crate::trace::{MAX_INTERVALS, aggregate};

pub(super) struct PollParser {
    options: ReadOptions,
    /// The polls read so far, as (milliseconds since 1970, machine count).
    polls: Vec<(i64, u32)>,
    out_of_order: usize,
}

impl PollParser {
    pub(super) fn new(options: ReadOptions) -> PollParser {
        PollParser { options, polls: Vec::new(), out_of_order: 0 }
    }
}

/// Returns whether `field` starts like 2024-05-31 or 2024/05/31.
pub(super) fn is_date(field: &str) -> bool {
    let bytes = field.as_bytes();
    bytes.len() >= 8 && bytes[..4].iter().all(u8::is_ascii_digit) && matches!(bytes[4], b'-' | b'/')
}

/// Parses a date in years 1 to 9999 as days since 1970-01-01. Returns `None` if it is invalid.
pub(crate) fn parse_days(text: &str) -> Option<i64> {
    let mut parts = text.split(['-', '/']).map(|part| part.parse::<u16>().ok());
    let (year, month, day) = (parts.next()??, parts.next()??, parts.next()??);
    let date = chrono::NaiveDate::from_ymd_opt(year.into(), month.into(), day.into())?;
    ((1..=9999).contains(&year) && parts.next().is_none()).then(|| date.to_epoch_days().into())
}

/// Parses 13:45, 13:45:10 or 13:45:10.250 as milliseconds since midnight.
pub(crate) fn parse_time_of_day(text: &str) -> Option<i64> {
    let mut parts = text.trim_end_matches('Z').split(':');
    let mut next_part =
        |max: u16| parts.next()?.parse::<u16>().ok().filter(|value| *value <= max).map(i64::from);
    let minutes = next_part(23)? * 60 + next_part(59)?;
    let seconds = match parts.next() {
        None => 0.0,
        Some(text) => text.parse::<f64>().ok().filter(|seconds| (0.0..61.0).contains(seconds))?,
    };
    parts.next().is_none().then_some(minutes * 60_000 + (seconds * 1000.0) as i64)
}

impl RowParser for PollParser {
    fn row(&mut self, fields: &[&str]) -> Result<(), String> {
        let (date, time, count) = match fields {
            [date, time, count] => (*date, *time, count),
            [timestamp, count] => {
                let (date, time) = timestamp.split_once([' ', 'T']).ok_or("no time of day after the date")?;
                (date, time.trim(), count)
            }
            _ => return Err(format!("{} columns; expected date,time,count", fields.len())),
        };
        let day = parse_days(date).ok_or_else(|| {
            format!("date `{}` is invalid: expected a date such as 2024-05-31", excerpt(date))
        })?;
        let time = parse_time_of_day(time).ok_or_else(|| {
            format!("time `{}` is invalid: expected a time such as 13:45 or 13:45:10", excerpt(time))
        })?;
        let count = self.options.check(parse_integer(count, "count")?)?;
        let ms = day * 86_400_000 + time;
        self.out_of_order += usize::from(self.polls.last().is_some_and(|last| ms < last.0));
        self.polls.push((ms, count));
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> Result<TraceFile, String> {
        let mut notes = Vec::new();
        let pluralize =
            |count: usize, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        if self.out_of_order > 0 {
            self.polls.sort_by_key(|poll| poll.0); // The sort is stable, so the last duplicate stays last.
            notes.push(format!(
                "the polls go back in time at {}; sorted",
                pluralize(self.out_of_order, "row")
            ));
        }
        let total = self.polls.len();
        let mut unique: Vec<(i64, u32)> = Vec::with_capacity(total);
        for poll in self.polls {
            match unique.last_mut() {
                Some(last) if last.0 == poll.0 => *last = poll,
                _ => unique.push(poll),
            }
        }
        if unique.len() < total {
            notes.push(format!(
                "{} with duplicate timestamps; using the last of each",
                pluralize(total - unique.len(), "poll")
            ));
        }
        let start = unique.first().map_or(0, |poll| poll.0);
        let end_ms = unique.last().map_or(0, |poll| (poll.0 - start) as u64 + 1);
        let interval_ms = self.options.interval_ms.unwrap_or(MINUTE_MS);
        if end_ms.div_ceil(interval_ms) > MAX_INTERVALS {
            return Err(format!(
                "the polls span {end_ms} ms, which exceeds the limit of {MAX_INTERVALS} intervals of \
                 {interval_ms} ms"
            ));
        }
        let mut before = 0;
        let changes = unique.iter().map(|(ms, count)| {
            let (gained, lost) = (count.saturating_sub(before), before.saturating_sub(*count));
            before = *count;
            ((ms - start) as u64, u64::from(gained), u64::from(lost))
        });
        let counts = aggregate(interval_ms, end_ms, 0, changes).map_err(|error| error.to_string())?;
        Ok(TraceFile { form: "polls", content: Content::Counts(counts), notes })
    }
}
