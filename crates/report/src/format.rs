//! Formatting helpers shared by reports and log messages.

use dunlin::run::Run;
use std::fmt::Write as _;

/// Formats a count with its noun, such as "1 worker" or "3 workers".
pub fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Describes how an epoch is divided, such as "2 clocks per epoch" or "12 row blocks rotated once per epoch".
pub fn epoch_structure(run: &Run, clocks_per_epoch: usize) -> String {
    match run.rotates() {
        true => format!("{} rotated once per epoch", plural(clocks_per_epoch, "row block")),
        false => format!("{} per epoch", plural(clocks_per_epoch, "clock")),
    }
}

/// Describes how load balancing changed the number of lanes (logical workers) that a worker runs, such as
/// "worker 3 is 2.0 x slower and keeps 2 of 16 lanes (had 4)". Worker `i` now has the lanes from
/// `boundaries[i]` up to `boundaries[i + 1]`. Lanes can differ in size, so a fast worker may also end up with
/// fewer lanes.
pub fn lane_migration(
    worker: usize,
    slowdown: f64,
    previous_lanes: usize,
    lanes: usize,
    boundaries: &[usize],
) -> String {
    let current_lanes = boundaries.windows(2).nth(worker).map_or(0, |pair| pair[1].saturating_sub(pair[0]));
    let change = match (slowdown >= 1.05, current_lanes < previous_lanes) {
        (true, true) => format!("is {slowdown:.1} x slower and keeps"),
        (false, false) => "is among the fastest and now has".to_string(),
        _ => "now has".to_string(),
    };
    format!("worker {worker} {change} {current_lanes} of {lanes} lanes (had {previous_lanes})")
}

/// Formats a number with the SI prefix k, M or G.
pub fn with_si_prefix(value: f64) -> String {
    match value {
        v if v >= 1e9 => format!("{:.1} G", v / 1e9),
        v if v >= 1e6 => format!("{:.1} M", v / 1e6),
        v if v >= 1e3 => format!("{:.1} k", v / 1e3),
        v => format!("{v:.0} "),
    }
}

/// Formats a duration in seconds, minutes or hours.
pub fn duration(seconds: f64) -> String {
    match seconds {
        s if !s.is_finite() || s < 0.0 => "?".into(),
        s if s < 60.0 => format!("{s:.0} s"),
        s if s < 3600.0 => format!("{:.0} min", s / 60.0),
        s => format!("{:.1} h", s / 3600.0),
    }
}

/// Formats a duration like [`duration`], but with decimals below ten seconds.
pub fn precise_duration(seconds: f64) -> String {
    match seconds {
        s if (0.0..1.0).contains(&s) => format!("{s:.2} s"),
        s if (1.0..10.0).contains(&s) => format!("{s:.1} s"),
        s => duration(s),
    }
}

/// Formats a number with four significant digits, or as an integer if it is one or has more digits.
pub fn short_number(value: f64) -> String {
    match value.abs() {
        size if size != 0.0 && !(1e-3..1e9).contains(&size) => format!("{value:.3e}"),
        size if size.fract() == 0.0 => format!("{value:.0}"),
        size => format!("{value:.*}", (3.0 - size.log10().floor()).max(0.0) as usize),
    }
}

/// Formats a metric with six decimals, or in scientific notation if it would round to zero.
pub fn metric_value(value: f64) -> String {
    if value != 0.0 && value.abs() < 5e-7 { format!("{value:.2e}") } else { format!("{value:.6}") }
}

/// Formats a newline-separated list of files on one line.
pub fn file_list(source: &str) -> String {
    source.replace('\n', ", ")
}

/// Appends a row with a name and a value.
pub(crate) fn append_row(text: &mut String, name: &str, value: &str) {
    let _ = writeln!(text, "{:<28} {}", printable(name), printable(value)); // writing to a String cannot fail
}

/// Replaces control characters, so that a file cannot inject terminal escape sequences.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}
