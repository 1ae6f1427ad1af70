//! Words of people and for them: near names, kinds of values, sizes.

use crate::{Error, Result};

/// Units of sizes, the longest names first.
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

/// "; did you mean X?" if one of `known` is near to `given`; else nothing.
pub fn did_you_mean<S: AsRef<str>>(given: &str, known: &[S]) -> String {
    let given = given.to_lowercase();
    let distance = |name: &str| strsim::damerau_levenshtein(&given, &name.to_lowercase());
    let scored = known.iter().map(S::as_ref).map(|name| (distance(name), name));
    let near = scored.min().filter(|(distance, name)| *distance <= 1 + name.len() / 3);
    near.map(|(_, name)| format!("; did you mean {name}?")).unwrap_or_default()
}

/// A message of serde with the kinds of numbers named as a person would.
pub fn of_types(message: &str) -> String {
    let pairs =
        [("usize", "a whole number, at least 0"), ("u64", "a whole number, at least 0"), ("f64", "a number")];
    pairs.iter().fold(message.to_string(), |text, (kind, words)| {
        text.replace(&format!("expected {kind}"), &format!("expected {words}"))
    })
}

/// The bytes that `text` says: a number and a unit, `2GB`, `512 MiB`.
///
/// # Errors
/// [`Error::Usage`] with what is allowed.
pub fn parse_bytes(flag: &str, text: &str) -> Result<u64> {
    let wrong = || {
        Error::Usage(format!(
            "{flag} {text}: a number above 0 and a unit, such as 2GB or 512MiB (units: B, kB, MB, GB, TB, KiB, MiB, GiB, TiB)"
        ))
    };
    let upper = text.trim().to_ascii_uppercase();
    let (number, unit) =
        UNITS.iter().find_map(|(unit, bytes)| Some((upper.strip_suffix(unit)?, bytes))).ok_or_else(wrong)?;
    let number: f64 = number.trim().parse().map_err(|_| wrong())?;
    let bytes = number * unit;
    if (1.0..1e18).contains(&bytes) { Ok(bytes as u64) } else { Err(wrong()) }
}

/// `bytes` as a person would say it: "1.50 GB", "12.0 MB".
pub fn in_words(bytes: f64) -> String {
    if bytes >= 1e9 { format!("{:.2} GB", bytes / 1e9) } else { format!("{:.1} MB", bytes / 1e6) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_or_refused() {
        let read = |text: &str| parse_bytes("--memory", text);
        let known =
            [("2GB", 2_000_000_000), ("512 MiB", 536_870_912), ("1.5kb", 1500), ("7B", 7), ("1TiB", 1 << 40)];
        for (text, bytes) in known {
            assert_eq!(read(text).unwrap(), bytes, "{text}");
        }
        for text in ["", "2", "GB", "-1GB", "0MB", "nanGB", "infGB", "1e30TB", "2 GBs", "two GB"] {
            let error = read(text).unwrap_err().to_string();
            assert!(error.starts_with("--memory") && error.contains("2GB or 512MiB"), "{error}");
        }
    }
}
