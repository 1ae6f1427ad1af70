//! Run files: TOML files whose keys are flag names.

use dunlin::{Error, Result};
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use std::collections::BTreeMap;

/// Reads a run file.
///
/// # Errors
/// Returns [`Error::Usage`] with the file name and line number if the file is unreadable or invalid. An
/// unknown key gets a spelling suggestion.
pub(crate) fn read<T: DeserializeOwned>(path: &str) -> Result<T> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| Error::Usage(format!("cannot read the run file {path}: {error}")))?;
    toml::from_str(&text).map_err(|error| {
        let line = error
            .span()
            .map_or(1, |span| 1 + text.bytes().take(span.start).filter(|byte| *byte == b'\n').count());
        let message = dunlin::util::humanize::describe_types(&error.message().replace('\n', "; "));
        Error::Usage(format!("{path}:{line}: {message}{}", suggest_key(error.message())))
    })
}

/// Returns a spelling suggestion for serde's "unknown field `X`, expected one of ..." message.
fn suggest_key(message: &str) -> String {
    let names: Vec<&str> = message.split('`').skip(1).step_by(2).collect();
    let names = names.split_first().filter(|_| message.starts_with("unknown field"));
    names.map(|(unknown, known)| dunlin::util::humanize::did_you_mean(unknown, known)).unwrap_or_default()
}

/// Deserializes a TOML table as `key=value` strings.
pub(crate) fn pairs<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> std::result::Result<Vec<String>, D::Error> {
    let table = BTreeMap::<String, toml::Value>::deserialize(deserializer)?;
    let text = |value: toml::Value| match value {
        toml::Value::String(text) => text,
        other => other.to_string(),
    };
    Ok(table.into_iter().map(|(key, value)| format!("{key}={}", text(value))).collect())
}

#[derive(Deserialize)]
#[serde(untagged)]
enum StringOrList {
    Text(String),
    List(Vec<String>),
}

/// Deserializes a list or a comma-separated string.
pub(crate) fn list<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Vec<String>, D::Error> {
    Ok(match StringOrList::deserialize(deserializer)? {
        StringOrList::Text(text) => text.split(',').map(String::from).collect(),
        StringOrList::List(list) => list,
    })
}

/// Deserializes a string or an integer as a string.
pub(crate) fn string_or_integer<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> std::result::Result<Option<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum StringOrInteger {
        Number(i64),
        Text(String),
    }
    Ok(Some(match StringOrInteger::deserialize(deserializer)? {
        StringOrInteger::Number(number) => number.to_string(),
        StringOrInteger::Text(text) => text,
    }))
}

/// Deserializes one file name or a list of file names.
pub(crate) fn files<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> std::result::Result<Vec<String>, D::Error> {
    Ok(match StringOrList::deserialize(deserializer)? {
        StringOrList::Text(text) => vec![text],
        StringOrList::List(list) => list,
    })
}

/// Splits `key=value` strings.
///
/// # Errors
/// Returns [`Error::Usage`] if a string has no `=` or no key.
pub(crate) fn split(set: &[String]) -> Result<Vec<(&str, &str)>> {
    set.iter()
        .map(|text| match text.split_once('=') {
            Some((key, value)) if !key.is_empty() => Ok((key, value)),
            _ => Err(Error::Usage(format!("invalid value '{text}' for --set: expected key=value"))),
        })
        .collect()
}
