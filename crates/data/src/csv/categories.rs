//! Encoding of categorical values as features, by a dictionary or by hashing.
//!
//! While a split is parsed, each distinct value gets a provisional ID. [`resolve`] then maps the IDs of all
//! splits to features. In training data, each distinct value becomes a new feature, in order of first
//! appearance. In other data, a value gets the feature that it has in the training data.

use super::columns::{Plan, Role};
use super::hashing::{Hashing, ValueSample, hashed_features};
use super::parse_stats::SkippedValues;
use super::vocabulary::{Vocabulary, canonical, has_variants};
use crate::collective::{Assignment, Indexer, Keys};
use crate::dictionary::{Dictionary, Entries, VacantSlot};
use crate::one_hot_names::OneHotNames;
use crate::parse::ParseResult;
use crate::spellings::is_in_scientific_notation;
use crate::{Reader, UNKNOWN};
use dunlin_error::{Error, Result};
use dunlin_text::is_missing;
use std::collections::BTreeMap;

/// The maximum number of features after one-hot encoding.
const MAX_FEATURES: usize = 1 << 24;

/// The encoder of one split.
pub(super) struct Encoder {
    dictionary: Dictionary,
    /// Counted only in test or prediction data, to report values not seen in training.
    occurrences: Option<Occurrences>,
    hashing: Option<Hashing>,
    numeric_count: usize,
    skips_normalization: bool,
    legacy_rules: bool,
}

/// The occurrences of IDs in the rows that were not dropped.
struct Occurrences {
    /// The number of rows with each ID.
    rows: Vec<u64>,
    /// The IDs that occur, in order of first appearance. A dropped row may have been the first to have a value, so
    /// the IDs themselves can be in another order, which depends on the splits.
    ids: Vec<u32>,
}

/// Returns whether `value`, such as the color `#00A`, was mistaken for the spreadsheet error `#N/A` by older
/// releases that stored no schema.
fn is_legacy_marker(value: &str) -> bool {
    value.len() > 3 && value.starts_with('#') && value.ends_with('A')
}

fn text_unless_missing(value: &[u8], legacy_rules: bool) -> Option<&str> {
    let text = std::str::from_utf8(value).ok()?;
    (!(is_missing(text) || legacy_rules && is_legacy_marker(text))).then_some(text)
}

fn too_many_values() -> String {
    format!(
        "the categorical columns have more than {MAX_FEATURES} distinct values; --hash-bits 24 hashes them instead"
    )
}

impl Encoder {
    pub(super) fn new(plan: &Plan, reader: Reader) -> Encoder {
        let categories = &plan.names.categories;
        let mut dictionary = Dictionary::new(categories.len());
        // The plan lists only the training categories that would otherwise count as missing; see
        // `Names::without_vocabulary`.
        for (column, category) in categories.iter().enumerate() {
            for (value, _) in &category.words {
                dictionary.get_or_insert(column, value);
            }
        }
        let hashing = Hashing::new(plan, reader);
        Encoder {
            occurrences: (!reader.is_training() && hashing.is_none())
                .then(|| Occurrences { rows: vec![0; dictionary.len()], ids: Vec::new() }),
            dictionary,
            hashing,
            numeric_count: plan.numeric_count,
            skips_normalization: !reader.is_training() || reader.legacy_rules,
            legacy_rules: reader.legacy_rules,
        }
    }

    /// Returns whether values are looked up in a dictionary instead of being hashed.
    #[inline(always)]
    pub(super) fn has_dictionary(&self) -> bool {
        self.hashing.is_none()
    }

    /// Returns the values that have occurred, unless values are hashed.
    pub(super) fn dictionary(&self) -> Option<&Dictionary> {
        self.has_dictionary().then_some(&self.dictionary)
    }

    /// Starts to load the memory that a lookup of `value` will read.
    #[inline(always)]
    pub(super) fn prefetch(&self, column: usize, value: &[u8]) {
        if self.has_dictionary() {
            self.dictionary.prefetch(column, value);
        }
    }

    /// Returns the ID of a value that has occurred before, or that can be hashed without further checks.
    #[inline(always)]
    pub(super) fn get(&mut self, column: usize, value: &[u8]) -> Option<u32> {
        match &mut self.hashing {
            Some(hashing) => hashing.feature_if_plain(column, value),
            None => self.dictionary.get(column, value),
        }
    }

    /// Returns the ID of `value`, or `None` if it is missing. With hashing, the ID is the feature.
    #[inline(always)]
    pub(super) fn encode(&mut self, column: usize, value: &[u8]) -> ParseResult<Option<u32>> {
        match &mut self.hashing {
            Some(hashing) => Ok(hashing.feature_if_plain(column, value).or_else(|| {
                text_unless_missing(value, self.legacy_rules).map(|text| hashing.feature(column, text))
            })),
            None => match self.dictionary.find(column, value) {
                Ok(id) => Ok(Some(id)),
                Err(slot) => self.insert(slot, column, value),
            },
        }
    }

    /// Returns a sample of the values of each column, if they are hashed.
    pub(super) fn samples(&self) -> &[ValueSample] {
        self.hashing.as_ref().map_or(&[], |hashing| &hashing.samples)
    }

    /// Returns values that may be rounded integers, with their columns. They include the first one of each column.
    pub(super) fn rounded_values(&self) -> impl Iterator<Item = (usize, &str)> {
        let hashed = self.hashing.iter().flat_map(|hashing| &hashing.rounded);
        let known = self.dictionary.entries().iter().filter(|(_, value)| is_in_scientific_notation(value));
        known.chain(hashed.map(|(column, value)| (*column, value.as_str())))
    }

    /// Implements [`Encoder::encode`] for a `value` that is not in the dictionary and belongs in `slot`.
    fn insert(&mut self, slot: VacantSlot, column: usize, value: &[u8]) -> ParseResult<Option<u32>> {
        let Some(text) = text_unless_missing(value, self.legacy_rules) else { return Ok(None) };
        let id = match (!self.skips_normalization).then(|| canonical(text)) {
            Some(spelling) if spelling != text => self.dictionary.get_or_insert(column, &spelling),
            _ => self.dictionary.insert(slot, text),
        };
        match &mut self.occurrences {
            Some(occurrences) => occurrences.rows.push(0),
            None if self.numeric_count + self.dictionary.len() > MAX_FEATURES => {
                return Err(too_many_values());
            }
            None => {}
        }
        Ok(Some(id))
    }

    /// Counts the `ids` of a row that is not dropped.
    #[inline(always)]
    pub(super) fn count_row(&mut self, ids: &[u32]) {
        let Some(occurrences) = &mut self.occurrences else { return };
        for id in ids {
            let rows = &mut occurrences.rows[*id as usize];
            if *rows == 0 {
                occurrences.ids.push(*id);
            }
            *rows += 1;
        }
    }
}

/// The result of [`resolve`].
pub(super) struct ResolvedCategories {
    /// The total number of features.
    pub(super) width: usize,
    /// For each local split, the feature of each ID. Empty if the IDs are the features.
    pub(super) features: Vec<Vec<u32>>,
    /// For each local split, the values that were not seen in training, by column position.
    pub(super) unseen: Vec<BTreeMap<usize, SkippedValues>>,
    /// The value of each one-hot feature. Only rank 0 has them, and only for training data.
    pub(super) values: Entries,
}

/// Assigns features to the IDs of all splits. All ranks must call this.
///
/// # Errors
/// Returns [`Error::Data`] if there are too many distinct values.
pub(super) fn resolve(
    encoders: Vec<Encoder>,
    splits: &Assignment,
    plan: &Plan,
    reader: Reader,
    source: &str,
) -> Result<ResolvedCategories> {
    let (hashed, columns) = (hashed_features(plan, reader), plan.names.categories.len());
    if hashed.is_some() || columns == 0 {
        return Ok(ResolvedCategories {
            width: plan.first_one_hot() + hashed.unwrap_or(0),
            features: Vec::new(),
            unseen: Vec::new(),
            values: Entries::default(),
        });
    }
    let (mut local, mut entry_counts) = (Vec::new(), Vec::new());
    for Encoder { dictionary, occurrences, .. } in encoders {
        entry_counts.extend(occurrences.map(|occurrences| (dictionary.entries().clone(), occurrences)));
        local.push(dictionary.into_entries());
    }
    let mut values = Entries::default();
    let resolve_on_rank_0 = |lists| {
        if !reader.is_training() {
            return Ok(look_up(lists, plan, reader)?.concat());
        }
        let all = Entries::concat(lists, columns)?;
        let features = plan.first_one_hot()..plan.first_one_hot() + all.len();
        if features.end > MAX_FEATURES {
            return Err(Error::Data(format!("{source}: {}", too_many_values())));
        }
        values = all;
        Ok(features.map(|feature| feature as u32).collect())
    };
    // Every rank that applies a saved model has its names.
    let features = match reader.reads_batches && !reader.is_training() {
        true => look_up(local, plan, reader)?,
        false => splits.unify(local, Dictionary::new(columns), resolve_on_rank_0)?,
    };
    let position =
        |column| plan.roles.iter().position(|role| *role == Role::Categorical(column)).unwrap_or(0);
    let positions: Vec<usize> = (0..columns).map(position).collect();
    let unseen = entry_counts.iter().zip(&features).map(|((entries, occurrences), features)| {
        let mut unseen = BTreeMap::<usize, SkippedValues>::new();
        for id in occurrences.ids.iter().map(|id| *id as usize).filter(|id| features[*id] == UNKNOWN) {
            let position = positions[entries.columns()[id] as usize];
            unseen.entry(position).or_default().add_rows(entries.value(id), occurrences.rows[id]);
        }
        unseen
    });
    let unseen = unseen.collect();
    let width = splits.group.broadcast(0, Some(plan.first_one_hot() + values.len()))?;
    Ok(ResolvedCategories { width, features, unseen, values })
}

/// Returns the feature that each value of the `lists` has in the training data, or [`UNKNOWN`].
fn look_up(lists: Vec<Entries>, plan: &Plan, reader: Reader) -> Result<Vec<Vec<u32>>> {
    let mut distinct = Dictionary::new(plan.names.categories.len());
    let mut ids = lists.into_iter().map(|list| distinct.insert_all(list)).collect::<Result<Vec<_>>>()?;
    let features = training_features(&distinct, plan, reader);
    ids.iter_mut().flatten().for_each(|id| *id = features[*id as usize]);
    Ok(ids)
}

/// Returns the feature of each entry of `dictionary` in the training data, or [`UNKNOWN`].
fn training_features(dictionary: &Dictionary, plan: &Plan, reader: Reader) -> Vec<u32> {
    let (columns, mut features) = (plan.names.categories.len(), vec![UNKNOWN; dictionary.len()]);
    let Some(training_names) = reader.training_names().map(|names| OneHotNames::new(names, reader.schema))
    else {
        return features;
    };
    let lookup = dictionary.filtered_lookup();
    training_names.for_each(|column, value, feature| {
        lookup(column, value).into_iter().for_each(|id| features[id as usize] = feature);
    });
    // Match the remaining values by their normalized spelling. That is slow, so it is limited to columns with
    // an unmatched value that can be spelled in several ways.
    let is_unseen_variant = |value: &str, feature: u32| feature == UNKNOWN && has_variants(value);
    let mut training_values: Vec<Option<Vec<(&str, u32)>>> = vec![None; columns];
    for ((column, value), feature) in dictionary.entries().iter().zip(&features) {
        if is_unseen_variant(value, *feature) {
            training_values[column] = Some(Vec::new());
        }
    }
    if training_values.iter().any(Option::is_some) {
        training_names.for_each(|column, value, feature| {
            training_values[column]
                .iter_mut()
                .filter(|_| has_variants(value))
                .for_each(|training_values| training_values.push((value, feature)));
        });
    }
    let variants: Vec<Vocabulary> = training_values
        .into_iter()
        .map(|training_values| Vocabulary::from_entries(training_values.into_iter().flatten()))
        .collect();
    for ((column, value), feature) in dictionary.entries().iter().zip(&mut features) {
        if is_unseen_variant(value, *feature) {
            *feature = variants[column].find(value).unwrap_or(UNKNOWN);
        }
    }
    features
}
