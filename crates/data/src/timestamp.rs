//! The text form of timestamps that are categories or IDs.
//!
//! The *standard form* is that of the Python package: `2024-01-31`, `2024-01-31 10:00:00.250000` or, for any time zone,
//! `2024-01-31 09:00:00+00:00`.

use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, Timelike};
use serde::{Deserialize, Serialize};
use std::fmt::Write;

const UTC_SUFFIX: &str = "+00:00";
const SECONDS_PER_DAY: i64 = 86_400;

/// Appends a timestamp in the standard form, or its `ticks` if it is out of range.
pub(crate) fn push(text: &mut String, ticks: i64, ticks_per_second: i64, is_utc: bool) {
    match from_ticks(ticks, ticks_per_second) {
        Some(time) => push_date_time(text, time, is_utc),
        None => push_out_of_range(text, ticks, i64::MAX),
    }
}

/// Works like [`push`] for a date.
pub(crate) fn push_date(text: &mut String, days: i64) {
    match from_ticks(days * SECONDS_PER_DAY, 1) {
        Some(time) => push_date_time(text, time, false),
        None => push_out_of_range(text, days, i32::MAX.into()),
    }
}

/// Appends `ticks`, or an infinity for the `max` of their type or its negation, which DuckDB stores for one.
fn push_out_of_range(text: &mut String, ticks: i64, max: i64) {
    match ticks {
        _ if ticks == max => *text += "infinity",
        _ if ticks == -max => *text += "-infinity",
        _ => *text += &ticks.to_string(),
    }
}

/// Works like [`push`] for a time without a date.
pub(crate) fn push_time_of_day(text: &mut String, ticks: i64, ticks_per_second: i64) {
    match from_ticks(ticks, ticks_per_second) {
        Some(time) => push_time(text, time.time()),
        None => *text += &ticks.to_string(),
    }
}

/// Adds the zeros that the standard form omits, because pandas parses a column only if it has a single format. The
/// result does not depend on the stored unit, which may differ among the files of a dataset.
pub(crate) fn pad(text: &mut String) {
    const ZEROS: &str = "0000-00-00 00:00:00.000000";
    // Years without four digits have other lengths.
    if starts_like_date(text) {
        let end = text.trim_end_matches(UTC_SUFFIX).len();
        text.insert_str(end, ZEROS.get(end..).unwrap_or_default());
    }
}

/// Returns whether `text` has the hyphens of `YYYY-MM-DD`.
#[inline]
pub(crate) fn starts_like_date(text: &str) -> bool {
    matches!(text.as_bytes(), [_, _, _, _, b'-', _, _, b'-', _, _, ..])
}

/// Returns the standard form of an ISO 8601 date with a time, or `None` for other text.
pub(crate) fn standardize(text: &str) -> Option<String> {
    parse(text).map(|(time, is_utc)| to_text(time, is_utc))
}

/// Works like [`standardize`], but omits the time zone, as a program does that stores UTC as naive timestamps.
pub(crate) fn standardize_as_naive(text: &str) -> Option<String> {
    parse(text).map(|(time, _)| to_text(time, false))
}

/// The way in which a date or a timestamp is written. Lengths are in bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Notation {
    /// The character between the date and the time.
    separator: Option<u8>,
    /// The length of the time, with its separator.
    time_length: u8,
    /// The length that remains without the trailing zeros and their punctuation.
    significant_length: u8,
    zone_length: u8,
}

impl Notation {
    /// Returns the notation of `text` if it has the shape of an ISO 8601 date or timestamp.
    #[inline]
    pub(crate) fn of(text: &str) -> Option<Notation> {
        let rest = text.as_bytes().get("0000-00-00".len()..).filter(|_| starts_like_date(text))?;
        let separator = rest.first().copied();
        let digits = rest.iter().skip(1).take_while(|byte| matches!(byte, b'0'..=b':' | b'.')).count();
        let (time, zone) = rest.split_at(rest.len().min(1 + digits));
        let last_significant = time.iter().rposition(|byte| matches!(byte, b'1'..=b'9'));
        let is_valid = matches!(separator, None | Some(b' ' | b'T'))
            && time.len() <= " 00:00:00.000000000".len()
            && matches!(zone, [] | [b'Z'] | [b'+' | b'-', ..])
            && zone.len() <= UTC_SUFFIX.len();
        is_valid.then(|| Notation {
            separator,
            time_length: time.len() as u8,
            significant_length: last_significant.map_or(0, |last| last as u8 + 1),
            zone_length: zone.len() as u8,
        })
    }

    /// Returns whether the two cannot come from one format. Different lengths alone do not show that, because many formats
    /// omit trailing zeros.
    pub(crate) fn conflicts_with(self, other: Notation) -> bool {
        let keeps_zeros = |longer: Notation, shorter: Notation| {
            (longer.significant_length..longer.time_length).contains(&shorter.time_length)
        };
        self.separator.zip(other.separator).is_some_and(|(one, other)| one != other)
            || self.zone_length != other.zone_length
            || keeps_zeros(self, other)
            || keeps_zeros(other, self)
    }
}

/// Returns whether `text` is an ISO 8601 date or timestamp.
pub(crate) fn is_valid(text: &str) -> bool {
    parse_as_naive(text).is_some()
}

/// Returns whether two texts are the same date, timestamp or time of day. A timestamp without a time zone counts as UTC.
pub(crate) fn are_equal(one: &str, other: &str) -> bool {
    parse_as_naive(one).is_some_and(|time| parse_as_naive(other) == Some(time))
        || one.parse::<NaiveTime>().is_ok_and(|time| other.parse() == Ok(time))
}

fn parse_as_naive(text: &str) -> Option<NaiveDateTime> {
    parse(text).map(|(time, _)| time).or_else(|| Some(text.parse::<NaiveDate>().ok()?.into()))
}

/// Parses a timestamp, and returns whether it has a time zone. If so, it is converted to UTC.
fn parse(text: &str) -> Option<(NaiveDateTime, bool)> {
    if !starts_like_date(text) {
        return None;
    }
    let text = text.replacen('T', " ", 1);
    let naive = |format| Some((NaiveDateTime::parse_from_str(&text, format).ok()?, false));
    let parsed = ["%F %T%.f", "%F %R"].into_iter().find_map(naive);
    // Without seconds, an offset cannot be told from the end of a range such as `10:00-11:00`.
    let parsed = parsed.or_else(|| Some((naive("%F %RZ")?.0, true)));
    parsed.or_else(|| Some((DateTime::parse_from_str(&text, "%F %T%.f%#z").ok()?.naive_utc(), true)))
}

fn from_ticks(ticks: i64, ticks_per_second: i64) -> Option<NaiveDateTime> {
    let nanoseconds = ticks.rem_euclid(ticks_per_second) * (1_000_000_000 / ticks_per_second);
    DateTime::from_timestamp(ticks.div_euclid(ticks_per_second), nanoseconds as u32)
        .map(|time| time.naive_utc())
}

fn to_text(time: NaiveDateTime, is_utc: bool) -> String {
    let mut text = String::new();
    push_date_time(&mut text, time, is_utc);
    text
}

fn push_date_time(text: &mut String, time: NaiveDateTime, is_utc: bool) {
    let _ = write!(text, "{}", time.date());
    if is_utc || time.time() != NaiveTime::MIN {
        text.push(' ');
        push_time(text, time.time());
    }
    text.push_str(if is_utc { UTC_SUFFIX } else { "" });
}

fn push_time(text: &mut String, time: NaiveTime) {
    let _ = write!(text, "{:02}:{:02}:{:02}", time.hour(), time.minute(), time.second());
    let _ = match time.nanosecond() {
        0 => Ok(()),
        fraction if fraction % 1000 == 0 => write!(text, ".{:06}", fraction / 1000),
        fraction => write!(text, ".{fraction:09}"),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_notations_have_one_standard_form() {
        for (text, expected) in [
            ("2024-01-31T00:00:00.000000", "2024-01-31"),
            ("2024-01-31 10:00", "2024-01-31 10:00:00"),
            ("2024-01-31T10:00:00.25", "2024-01-31 10:00:00.250000"),
            ("2024-01-31T10:00:00.000Z", "2024-01-31 10:00:00+00:00"),
            ("2024-01-31T10:00Z", "2024-01-31 10:00:00+00:00"),
            ("2024-01-31 00:30:00+01", "2024-01-30 23:30:00+00:00"),
            ("2024-01-31T10:00:00.000000001-0530", "2024-01-31 15:30:00.000000001+00:00"),
        ] {
            assert_eq!(standardize(text).as_deref(), Some(expected), "{text}");
        }
        assert_eq!(standardize_as_naive("2024-01-31T01:00:00+01:00").as_deref(), Some("2024-01-31"));
    }

    #[test]
    fn other_text_has_none() {
        for text in
            ["2024-02-30 10:00", "2024-01-31 10:00 gate 4", "2024-01-31-1000", "2024-01-31 10:00-11:00"]
        {
            assert_eq!(standardize(text), None, "{text}");
        }
    }
}
