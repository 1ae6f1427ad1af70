//! Formatting of values, counts and suggestions for errors and warnings.

use dunlin_error::Error;

/// Converts `bytes` to text for a message, truncated to 40 characters.
#[cold]
pub(crate) fn excerpt(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(160)]);
    let mut snippet: String = text.chars().take(40).collect();
    if snippet.len() < text.len() || bytes.len() > 160 {
        snippet.push('…');
    }
    snippet
}

/// Returns the warning about `rows` that were dropped because of missing values, if there are any.
pub(crate) fn dropped_rows_warning(rows: &[u64]) -> Option<String> {
    match rows.len() {
        0 => None,
        1 => Some("1 row lacks a value and was left out".into()),
        count => Some(format!("{} rows lack a value and were left out", with_separators(count as u64))),
    }
}

/// Formats a count with its noun: `1 row`, `1,200 rows`.
pub(crate) fn count_with_noun(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", with_separators(count), if count == 1 { "" } else { "s" })
}

/// Joins the first ten items and counts the rest.
pub(crate) fn join_truncated(mut items: impl Iterator<Item = String>) -> String {
    let snippet = items.by_ref().take(10).collect::<Vec<_>>().join(", ");
    match items.count() {
        0 => snippet,
        count => format!("{snippet} and {count} more"),
    }
}

/// Formats `count` with thousands separators.
pub(crate) fn with_separators(count: u64) -> String {
    let digits = count.to_string();
    let mut formatted = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            formatted.push(',');
        }
        formatted.push(digit);
    }
    formatted
}

/// Returns up to three of `names` that resemble `query`, most similar first.
pub(crate) fn similar_names<'a>(query: &str, names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut scored: Vec<(f64, &str)> = names
        .map(|name| {
            let is_prefix = !query.is_empty() && name.starts_with(query);
            (if is_prefix { 1.0 } else { strsim::jaro_winkler(query, name) }, name)
        })
        .filter(|(score, _)| *score > 0.8)
        .collect();
    scored.sort_by(|left, right| right.0.total_cmp(&left.0).then(left.1.cmp(right.1)));
    scored.into_iter().take(3).map(|(_, name)| name).collect()
}

/// Creates an error for an unknown name, with a suggestion and the list of valid names.
pub(crate) fn unknown_name_error(noun: &str, name: &str, valid_names: &[&str]) -> Error {
    let similar = similar_names(name, valid_names.iter().copied());
    let hint = similar.first().map(|closest| format!("did you mean {closest}? ")).unwrap_or_default();
    Error::Usage(format!("unknown {noun} {name:?}; {hint}valid names: {}", valid_names.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_get_thousands_separators() {
        assert_eq!(with_separators(1_234_567), "1,234,567");
        assert_eq!(with_separators(999), "999");
    }
}
