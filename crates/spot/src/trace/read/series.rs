//! Parses traces given as a JSON series of machine counts: `{"metadata": {"gap_seconds": 600}, "data": [4, 4,
//! 3]}`, or a bare array whose spacing is given separately.

use super::{Content, MAX_INTERVAL_MS, ReadOptions, TraceFile};
use crate::trace::{Availability, MAX_INTERVALS};

#[derive(serde::Deserialize)]
struct Series {
    #[serde(default)]
    metadata: Metadata,
    data: Vec<f64>,
}

#[derive(Default, serde::Deserialize)]
struct Metadata {
    gap_seconds: Option<f64>,
}

pub(super) fn read(text: &str, options: &ReadOptions) -> Result<TraceFile, String> {
    let format_error = |error: serde_json::Error| {
        format!(
            "{error}; a JSON series is {{\"metadata\": {{\"gap_seconds\": 600}}, \"data\": [4, 4, 3]}} or [4, 4, 3]"
        )
    };
    let (data, gap) = if text.starts_with('[') {
        (serde_json::from_str(text).map_err(format_error)?, None)
    } else {
        let series: Series = serde_json::from_str(text).map_err(format_error)?;
        (series.data, series.metadata.gap_seconds.map(gap_ms).transpose()?)
    };
    let interval_ms = gap.or(options.interval_ms).ok_or(
        "the series has no \"gap_seconds\" in its \"metadata\"; give the interval between its numbers (--gap)",
    )?;
    if data.is_empty() {
        return Err("the series is empty; a trace needs at least one number".into());
    }
    if data.len() as u64 > MAX_INTERVALS {
        return Err(format!("{} counts exceed the limit of {MAX_INTERVALS}", data.len()));
    }
    let counts: Vec<u32> = data
        .iter()
        .enumerate()
        .map(|(index, number)| {
            parse_count(*number, options)
                .map_err(|problem| format!("number {} of the data: {problem}", index + 1))
        })
        .collect::<Result<_, _>>()?;
    let counts = Availability::from_counts(interval_ms, &counts);
    Ok(TraceFile { form: "JSON series", content: Content::Counts(counts), notes: Vec::new() })
}

fn gap_ms(seconds: f64) -> Result<u64, String> {
    let ms = (seconds * 1000.0).round();
    if !(1.0..=MAX_INTERVAL_MS as f64).contains(&ms) {
        return Err(format!(
            "gap_seconds {seconds} is out of range: expected 0.001 to {}",
            MAX_INTERVAL_MS / 1000
        ));
    }
    Ok(ms as u64)
}

fn parse_count(number: f64, options: &ReadOptions) -> Result<u32, String> {
    if number < 0.0 || number.fract() != 0.0 {
        return Err(format!("{number} is invalid: expected a nonnegative integer"));
    }
    options.check(number as u64) // An oversized value saturates and is rejected.
}
