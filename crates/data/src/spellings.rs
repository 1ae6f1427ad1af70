//! Detection of categories and IDs that the training data spells in several ways, as files from different programs do.

use crate::timestamp;
use foldhash::HashMap;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// The number of values per column, among those that are not in their normal form, with which all others are compared.
const MAX_CANDIDATES: usize = 4096;

/// Returns whether `id` looks like `4.61169E+18`, as spreadsheets and pandas write a long integer after rounding it.
pub(crate) fn is_in_scientific_notation(id: &str) -> bool {
    let may_be_integer = |value: f64| value.abs() >= 1.0;
    matches!(id.strip_prefix('-').unwrap_or(id).as_bytes(), [_, b'.' | b',', ..])
        && id.contains(['e', 'E'])
        && id.replace(',', ".").parse().is_ok_and(may_be_integer)
}

/// Returns two values with the same meaning for each column that has them. `values` yields distinct pairs of a column
/// and a value. Values have the same meaning if they are equal timestamps, or equal after `normalize`.
pub(crate) fn find_equivalent<'a>(
    values: impl Iterator<Item = (usize, &'a str)> + Clone,
    normalize: fn(&str) -> Cow<'_, str>,
) -> BTreeMap<usize, [&'a str; 2]> {
    let normalize =
        |value: &'a str| timestamp::standardize_as_naive(value).map_or_else(|| normalize(value), Cow::Owned);
    let mut candidates = BTreeMap::<usize, HashMap<Cow<str>, &str>>::new();
    for (column, value) in values.clone() {
        let normal_form = normalize(value);
        if normal_form != value {
            let candidates = candidates.entry(column).or_default();
            if candidates.len() < MAX_CANDIDATES {
                candidates.insert(normal_form, value);
            }
        }
    }
    let mut pairs = BTreeMap::new();
    for (column, value) in values.take_while(|_| !candidates.is_empty()) {
        let candidate = candidates.get(&column).and_then(|candidates| candidates.get(&normalize(value)));
        if let Some(other) = candidate.filter(|other| **other != value) {
            pairs.entry(column).or_insert([value, *other]);
        }
    }
    pairs
}
