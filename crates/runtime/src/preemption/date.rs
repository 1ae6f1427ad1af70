//! Timestamps in the formats of metadata services: `2017-09-18T08:22:00Z` and `Mon, 19 Sep 2016 18:29:47
//! GMT`.

use chrono::{DateTime, Utc};

/// Parses either format as a Unix timestamp. Returns `None` for any other input.
pub(super) fn parse(text: &str) -> Option<f64> {
    let time =
        DateTime::parse_from_rfc3339(text).or_else(|_| DateTime::parse_from_rfc2822(without_weekday(text)));
    Some(time.ok()?.timestamp_millis() as f64 / 1000.0)
}

/// Removes the redundant weekday of an HTTP date, so that a wrong one cannot hide a preemption deadline.
fn without_weekday(text: &str) -> &str {
    text.split_once(", ").map_or(text, |(_, date)| date)
}

/// Formats a Unix timestamp in ISO 8601.
pub(super) fn format_iso(seconds: u64) -> String {
    utc(seconds).format("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Formats a Unix timestamp as an HTTP date.
pub(super) fn format_http(seconds: u64) -> String {
    utc(seconds).format("%a, %d %b %Y %H:%M:%S GMT").to_string()
}

fn utc(seconds: u64) -> DateTime<Utc> {
    i64::try_from(seconds).ok().and_then(DateTime::from_timestamp_secs).unwrap_or(DateTime::<Utc>::MAX_UTC)
}

#[cfg(test)]
mod tests {
    use super::{format_http, format_iso, parse};

    #[test]
    fn parses_both_formats_and_rejects_others() {
        for (text, seconds) in [
            ("1970-01-01T00:00:00Z", 0.0),
            ("2000-02-29T00:00:00Z", 951_782_400.0),
            ("2017-09-18T08:22:00Z", 1_505_722_920.0),
            ("Mon, 19 Sep 2016 18:29:47 GMT", 1_474_309_787.0),
            ("Mon, 01 Mar 2100 00:00:00 GMT", 4_107_542_400.0),
        ] {
            assert_eq!(parse(text), Some(seconds), "{text}");
            assert!(
                [format_iso(seconds as u64), format_http(seconds as u64)].contains(&text.to_string()),
                "{text}"
            );
        }
        for text in [
            "",
            "Z",
            "soon",
            "2017-13-18T08:22:00Z",
            "2017-09-18T08:22Z",
            "2017-09-18 08:22:00",
            "Mon, 19 GMT",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
