//! Matching the IDs in new data with those of a model.
//!
//! Tools rewrite numeric IDs: pandas turns `1` into `1.0` if the column has a missing value, spreadsheets
//! drop leading zeros or write `1E+05`, and R writes `1e+05`. An ID without an exact match therefore matches the known ID of
//! equal value, if there is only one.

use super::ids::Ids;
use crate::tsv::is_formula;
use crate::{Names, timestamp};
use std::borrow::Cow;
use std::collections::HashMap;

/// The user IDs or the item IDs of a model.
#[derive(Debug)]
pub(super) struct KnownIds {
    exact: Ids,
    /// Maps a canonical form to the index of the non-canonical ID that has it; `None` if several IDs share
    /// it.
    aliases: HashMap<String, Option<u32>>,
}

impl KnownIds {
    pub(super) fn new(names: &[String]) -> KnownIds {
        let mut aliases = HashMap::new();
        for (name, index) in names.iter().zip(0..) {
            let key = lookup_key(name);
            if key != name.as_str() {
                aliases.entry(key.into_owned()).and_modify(|other| *other = None).or_insert(Some(index));
            }
        }
        KnownIds { exact: Ids::from_names(names), aliases }
    }

    #[inline(always)]
    pub(super) fn find(&self, id: &[u8]) -> Option<u32> {
        self.exact.get(id).or_else(|| self.find_equivalent(id))
    }

    fn find_equivalent(&self, id: &[u8]) -> Option<u32> {
        let key = lookup_key(std::str::from_utf8(id).ok()?);
        match (self.exact.get(key.as_bytes()), self.aliases.get(&*key)) {
            (index, None) | (None, Some(&index)) => index,
            (Some(_), Some(_)) => None,
        }
    }
}

/// Extends [`canonical`], which also determines stored checksums, to timestamps.
fn lookup_key(id: &str) -> Cow<'_, str> {
    timestamp::standardize(id).map_or_else(|| canonical(id), Cow::Owned)
}

/// Normalizes an ID: writes integers as plain digits, and strips the leading `'` that
/// [`tsv_cell`](crate::tsv_cell) adds to formulas.
pub(super) fn canonical(id: &str) -> Cow<'_, str> {
    if !id.starts_with('0') && id.bytes().all(|byte| byte.is_ascii_digit()) {
        return id.into();
    }
    if let Some(formula) = id.strip_prefix('\'').filter(|rest| is_formula(rest)) {
        return formula.into();
    }
    let (integer, fraction) = id.split_once('.').unwrap_or((id, ""));
    let digits = integer.strip_prefix('-').unwrap_or(integer);
    if !digits.is_empty()
        && digits.bytes().all(|byte| byte.is_ascii_digit())
        && fraction.bytes().all(|byte| byte == b'0')
    {
        let zeros = integer.bytes().take(integer.len() - 1).take_while(|byte| *byte == b'0').count();
        return integer[zeros..].into();
    }
    match (id.contains("e+") || id.contains("E+")).then(|| id.parse::<f64>()) {
        Some(Ok(value)) if value.fract() == 0.0 && value.abs() < 1e15 => value.to_string().into(),
        _ => id.into(),
    }
}

impl Names {
    /// Returns the index of each user in `ids`, or `None` for an unknown one.
    ///
    /// An ID without an exact match matches the known ID that is the same integer or timestamp, if there is only one.
    ///
    /// # Examples
    /// ```
    /// let rows = ["1", "007", "02", "002"].map(String::from).into();
    /// let names = dunlin_data::Names { rows, ..Default::default() };
    /// assert_eq!(names.find_rows(["1e+00", "7.00E+00"]), [Some(0), Some(1)]);
    /// assert_eq!(names.find_rows(["1.0", "7", "02", "2"]), [Some(0), Some(1), Some(2), None]);
    /// ```
    pub fn find_rows<'a>(&self, ids: impl IntoIterator<Item = &'a str>) -> Vec<Option<u32>> {
        find_all(&self.rows, ids)
    }

    /// Returns the index of each item in `ids`, matched as in [`Names::find_rows`].
    pub fn find_columns<'a>(&self, ids: impl IntoIterator<Item = &'a str>) -> Vec<Option<u32>> {
        find_all(&self.columns, ids)
    }
}

fn find_all<'a>(names: &[String], ids: impl IntoIterator<Item = &'a str>) -> Vec<Option<u32>> {
    let known_ids = KnownIds::new(names);
    ids.into_iter().map(|id| known_ids.find(id.as_bytes())).collect()
}
