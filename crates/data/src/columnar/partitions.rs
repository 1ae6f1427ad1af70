//! Columns that are stored in the names of `key=value` directories, as Hive, Spark and Arrow write them.

use super::values::Cell;
use crate::storage::is_partition;
use crate::timestamp;
use dunlin_text::is_missing;
use percent_encoding::percent_decode_str;
use std::collections::{BTreeSet, HashMap};

/// The value that stands for null.
const NULL_VALUE: &str = "__HIVE_DEFAULT_PARTITION__";

/// Returns the key and the value of each partition in the path of a file. A null value is empty.
pub(crate) fn parse(path: &str) -> Vec<(String, String)> {
    let directories = path.rsplit_once('/').map_or("", |(directories, _)| directories).split('/');
    let pairs = directories.filter(|name| is_partition(name)).filter_map(|name| name.split_once('='));
    pairs
        .map(|(key, value)| {
            (unescape(key), if value == NULL_VALUE { String::new() } else { unescape(value) })
        })
        .collect()
}

/// Returns the value of the innermost of the parsed `partitions` that has this `key`.
pub(super) fn value_of<'a>(partitions: &'a [(String, String)], key: &str) -> Option<&'a str> {
    partitions.iter().rfind(|(other, _)| other == key).map(|(_, value)| value.as_str())
}

/// Returns whether the `value` of a partition stands for `cell`, in the spelling of any writer.
pub(super) fn denotes(value: &str, cell: Cell) -> bool {
    let value = value.trim_ascii();
    let boolean = || value.to_ascii_lowercase().parse::<bool>().ok().map(f64::from);
    match cell {
        Cell::Null => is_missing(value),
        Cell::Text(text) => text == value || timestamp::are_equal(text, value),
        _ if let (Some(stored), Ok(integer)) = (cell.integer(), value.parse::<i64>()) => stored == integer,
        Cell::Single(stored) => value.parse() == Ok(stored),
        _ => value.parse().ok().or_else(boolean) == Some(cell.number()),
    }
}

/// Returns the keys that have several values among these `paths`.
pub(crate) fn varying_keys(paths: Vec<&str>) -> BTreeSet<String> {
    let mut first_values = HashMap::new();
    let pairs = paths.into_iter().flat_map(parse);
    pairs
        .filter(|(key, value)| first_values.entry(key.clone()).or_insert_with(|| value.clone()) != value)
        .map(|(key, _)| key)
        .collect()
}

/// Returns the part of `path` below the directory that `source` names, or in which its pattern starts.
pub(super) fn relative_path<'a>(path: &'a str, source: &str) -> &'a str {
    let path = path.trim_start_matches("./");
    let strip_source = |line: &str| {
        let line = line.trim_start_matches("./");
        let literal_prefix = line.split(['*', '?', '[']).next().unwrap_or_default();
        let directory = if literal_prefix == line {
            line
        } else {
            &literal_prefix[..literal_prefix.rfind('/').map_or(0, |end| end + 1)]
        };
        let is_in_directory = |rest: &&str| rest.is_empty() || rest.starts_with('/') || line.ends_with('/');
        path.strip_prefix(line).filter(is_in_directory).or_else(|| match line {
            "." => Some(path),
            _ => path.strip_prefix(directory).filter(|_| literal_prefix != line),
        })
    };
    source.lines().find_map(strip_source).unwrap_or(path)
}

/// Decodes escapes such as `%2F`.
fn unescape(text: &str) -> String {
    percent_decode_str(text).decode_utf8().unwrap_or(text.into()).into_owned()
}
