//! Lookup of categories and classes that tolerates differences in spelling, such as `1` and `1.0`, `true` and
//! `True`, different notations of a timestamp, or different Unicode normalization forms or line endings.

use crate::timestamp;
use foldhash::HashMap;
use std::borrow::Cow;
use unicode_normalization::{UnicodeNormalization, is_nfc};

/// A map from the values of a column to their indices.
#[derive(Default)]
pub(super) struct Vocabulary {
    exact: HashMap<String, u32>,
    /// Indices by normalized value; `None` where several values share one.
    normalized: HashMap<String, Option<u32>>,
}

impl Vocabulary {
    /// Creates the vocabulary of a trained model.
    pub(super) fn from_entries<'a>(values: impl Iterator<Item = (&'a str, u32)>) -> Vocabulary {
        let mut vocabulary = Vocabulary::default();
        for (value, index) in values {
            vocabulary.exact.insert(value.into(), index);
            vocabulary
                .normalized
                .entry(lookup_key(value).into())
                .and_modify(|shared| *shared = None)
                .or_insert(Some(index));
        }
        vocabulary
    }

    pub(super) fn get(&self, value: &str) -> Option<u32> {
        self.exact.get(value).copied()
    }

    /// Returns the index of `value`, or of the only entry that is the same number, boolean, timestamp or Unicode text.
    pub(super) fn find(&self, value: &str) -> Option<u32> {
        self.get(value)
            .or_else(|| self.get(without_zero_fraction(value)))
            .or_else(|| *self.normalized.get(&*lookup_key(value))?)
    }
}

/// Returns, for each of `values`, the position of the category or class in `known` that it spells differently, as `1`
/// does `01` or `True`. No position is returned twice. The lists must have no value in common.
pub fn match_spellings(values: &[&str], known: &[&str]) -> Vec<Option<usize>> {
    let with_variants = known.iter().copied().zip(0..).filter(|(value, _)| has_variants(value));
    let (vocabulary, mut is_matched) = (Vocabulary::from_entries(with_variants), vec![false; known.len()]);
    let positions = values.iter().map(|value| Some(vocabulary.find(value)? as usize));
    positions
        .map(|position| position.filter(|position| !std::mem::replace(&mut is_matched[*position], true)))
        .collect()
}

/// Returns whether `value` may match a differently spelled one in [`Vocabulary::find`].
#[inline]
pub(super) fn has_variants(value: &str) -> bool {
    // In hexadecimal IDs, the first letter is unpredictable, so there is only one branch per eight bytes.
    let is_numeric = |byte: &u8| byte.is_ascii_digit() | (b','..=b'.').contains(byte);
    value.as_bytes().chunks(8).all(|bytes| bytes.iter().fold(true, |all, byte| all & is_numeric(byte)))
        || !value.is_ascii()
        || value.contains('\n')
        || is_boolean(value.as_bytes())
        || timestamp::starts_like_date(value)
}

/// Extends [`normalize`], which also determines the hashed features of stored models, to timestamps.
fn lookup_key(value: &str) -> Cow<'_, str> {
    timestamp::standardize(value).map_or_else(|| normalize(value), Cow::Owned)
}

#[inline(always)]
pub(super) fn is_boolean(value: &[u8]) -> bool {
    value.eq_ignore_ascii_case(b"true") || value.eq_ignore_ascii_case(b"false")
}

/// Splits a decimal number at its mark. Returns `None` for text, and for `1.000` and `1,000`, which may be a
/// thousand.
fn split_number(value: &str) -> Option<(&str, &str)> {
    let (integer, fraction) = value.split_once(['.', ',']).unwrap_or((value, ""));
    let digits = integer.strip_prefix('-').unwrap_or(integer);
    let is_number =
        !digits.is_empty() && digits.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit());
    (is_number && fraction.len() != 3).then_some((integer, fraction))
}

/// Turns `1.0` into `1`. pandas writes integers that way when their column has a missing value.
fn without_zero_fraction(value: &str) -> &str {
    if value.bytes().rfind(|byte| *byte != b'0') != Some(b'.') {
        return value;
    }
    match split_number(value) {
        Some((integer, fraction)) if !value.contains(',') && fraction.bytes().all(|byte| byte == b'0') => {
            integer
        }
        _ => value,
    }
}

/// Turns `-0`, which results from rounding a small negative float, into `0`.
fn without_negative_zero(integer: &str) -> &str {
    if integer == "-0" { "0" } else { integer }
}

/// Returns `text` in Unicode normalization form C. macOS writes `é` as `e` and a combining accent, and most other
/// systems as one character.
pub(super) fn composed(text: &str) -> Cow<'_, str> {
    if text.is_ascii() || is_nfc(text) { text.into() } else { Cow::Owned(text.nfc().collect()) }
}

/// Returns the spelling under which a categorical value of the training data is stored.
#[inline]
pub(super) fn canonical(value: &str) -> Cow<'_, str> {
    composed(without_negative_zero(without_zero_fraction(value)))
}

/// Returns the spelling that all forms of a number, a boolean or a Unicode text share. It works on text, so that long
/// IDs stay distinct.
pub(super) fn normalize(value: &str) -> Cow<'_, str> {
    let Some((integer, fraction)) = split_number(value) else {
        return match is_boolean(value.as_bytes()) {
            true if value.eq_ignore_ascii_case("true") => "1".into(),
            true => "0".into(),
            // The reader of text files turns a quoted CRLF into LF, but Parquet files keep it.
            false if value.contains("\r\n") => composed(value).replace("\r\n", "\n").into(),
            false => composed(value),
        };
    };
    let integer = Some(integer.trim_start_matches('0')).filter(|digits| !digits.is_empty()).unwrap_or("0");
    match fraction.trim_end_matches('0') {
        "" => without_negative_zero(integer).into(),
        fraction => format!("{integer}.{fraction}").into(),
    }
}
