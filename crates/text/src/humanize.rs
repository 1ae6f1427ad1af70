//! Human-readable text: spelling suggestions, type names and byte sizes.

use dunlin_error::{Error, Result};

/// Size units, longest names first.
const UNITS: [(&str, f64); 9] = [
    ("KIB", 1024.0),
    ("MIB", 1_048_576.0),
    ("GIB", 1_073_741_824.0),
    ("TIB", 1_099_511_627_776.0),
    ("KB", 1e3),
    ("MB", 1e6),
    ("GB", 1e9),
    ("TB", 1e12),
    ("B", 1.0),
];

/// Returns "; did you mean X?" if one of `candidates` is close to `query`, and otherwise an empty string.
pub fn did_you_mean<S: AsRef<str>>(query: &str, candidates: &[S]) -> String {
    let query = query.to_lowercase();
    let distance = |name: &str| strsim::damerau_levenshtein(&query, &name.to_lowercase());
    let scored = candidates.iter().map(S::as_ref).map(|name| (distance(name), name));
    let closest = scored.min().filter(|(distance, name)| *distance <= 1 + name.len() / 3);
    closest.map(|(_, name)| format!("; did you mean {name}?")).unwrap_or_default()
}

/// Replaces the Rust number types in a serde error message with plain descriptions.
pub fn describe_types(message: &str) -> String {
    let pairs =
        [("usize", "a whole number, at least 0"), ("u64", "a whole number, at least 0"), ("f64", "a number")];
    pairs.iter().fold(message.to_string(), |text, (kind, description)| {
        text.replace(&format!("expected {kind}"), &format!("expected {description}"))
    })
}

/// Parses a size such as `2GB` or `512 MiB` into bytes. `flag` names the option in errors.
///
/// # Errors
/// Returns [`Error::Usage`] with the allowed units.
pub fn parse_bytes(flag: &str, text: &str) -> Result<u64> {
    let invalid = || {
        Error::Usage(format!(
            "{flag} {text}: expected a positive number and a unit, such as 2GB or 512MiB (units: B, kB, \
             MB, GB, TB, KiB, MiB, GiB, TiB)"
        ))
    };
    let upper = text.trim().to_ascii_uppercase();
    let (number, unit) = UNITS
        .iter()
        .find_map(|(unit, bytes)| Some((upper.strip_suffix(unit)?, bytes)))
        .ok_or_else(invalid)?;
    let number: f64 = number.trim().parse().map_err(|_| invalid())?;
    let bytes = number * unit;
    if (1.0..1e18).contains(&bytes) { Ok(bytes as u64) } else { Err(invalid()) }
}

/// Formats a byte count, such as "1.50 GB" or "12.0 MB".
pub fn format_bytes(bytes: f64) -> String {
    if bytes >= 1e9 { format!("{:.2} GB", bytes / 1e9) } else { format!("{:.1} MB", bytes / 1e6) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_or_rejected() {
        let read = |text: &str| parse_bytes("--memory", text);
        let candidates =
            [("2GB", 2_000_000_000), ("512 MiB", 536_870_912), ("1.5kb", 1500), ("7B", 7), ("1TiB", 1 << 40)];
        for (text, bytes) in candidates {
            assert_eq!(read(text).unwrap(), bytes, "{text}");
        }
        for text in ["", "2", "GB", "-1GB", "0MB", "nanGB", "infGB", "1e30TB", "2 GBs", "two GB"] {
            let error = read(text).unwrap_err().to_string();
            assert!(error.starts_with("--memory") && error.contains("2GB or 512MiB"), "{error}");
        }
    }
}
