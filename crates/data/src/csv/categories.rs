//! Encoding of categorical values as features, by a dictionary or by hashing.
//!
//! While a split is parsed, each distinct value gets a provisional ID. [`resolve`] then maps the IDs of all
//! splits to features: new ones in order of first appearance for training data, and those of the training data
//! otherwise.

use super::columns::{Plan, Role};
use super::tally::SkippedValues;
use super::vocabulary::{Vocabulary, has_variants, without_zero_fraction};
use crate::collective::Assignment;
use crate::dictionary::Dictionary;
use crate::{Names, Reader, UNKNOWN};
use dunlin_error::{Error, Result};
use std::collections::BTreeMap;
use twox_hash::XxHash3_64;

/// The maximum number of features after one-hot encoding.
const MAX_FEATURES: usize = 1 << 24;

/// The encoder of one split.
pub(super) struct Encoder {
    dictionary: Dictionary,
    /// The number of rows with each ID. It is counted only for new data, to report unseen values.
    occurrences: Option<Vec<u64>>,
    hashing: Option<Hashing>,
    numeric_count: usize,
    keeps_spelling: bool,
}

/// The hashing trick (Weinberger et al. 2009): a value's feature is its XXH3 hash, seeded with the hash of the
/// column name, modulo the number of hashed features. Saved models depend on this definition.
struct Hashing {
    seeds: Vec<u64>,
    mask: u64,
}

/// Returns the number of hashed features, which is a power of two, or `None` if values are not hashed.
fn hashed_features(plan: &Plan, reader: Reader) -> Option<usize> {
    let count = match (reader.reference, reader.vocabulary) {
        // Only hashed features have no names.
        (Some(reference), None) => reference.shape.columns.saturating_sub(reference.names.columns.len()),
        _ => 1 << reader.options.hash_bits()?,
    };
    (count > 0 && !plan.names.categories.is_empty()).then_some(count)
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
        // These are values that would otherwise count as missing; see `Names::without_vocabulary`.
        for (column, category) in categories.iter().enumerate() {
            for (value, _) in &category.words {
                dictionary.get_or_insert(column, value);
            }
        }
        let seeds =
            || categories.iter().map(|category| XxHash3_64::oneshot(category.column.as_bytes())).collect();
        Encoder {
            occurrences: reader.reference.map(|_| vec![0; dictionary.len()]),
            dictionary,
            hashing: hashed_features(plan, reader)
                .map(|count| Hashing { seeds: seeds(), mask: count as u64 - 1 }),
            numeric_count: plan.numeric_count,
            keeps_spelling: reader.reference.is_some() || reader.legacy_rules,
        }
    }

    /// Returns the ID of a value that has occurred before.
    #[inline(always)]
    pub(super) fn get(&mut self, column: usize, value: &[u8]) -> Option<u32> {
        let id = self.dictionary.get(column, value)?;
        self.occurrences.iter_mut().for_each(|counts| counts[id as usize] += 1);
        Some(id)
    }

    /// Counts another occurrence of a value whose ID the caller has kept.
    #[inline(always)]
    pub(super) fn count(&mut self, id: u32) {
        if let (Some(counts), None) = (&mut self.occurrences, &self.hashing) {
            counts[id as usize] += 1;
        }
    }

    /// Returns the ID of a value that is not missing. With hashing, the ID is the feature.
    pub(super) fn add(&mut self, column: usize, value: &str) -> std::result::Result<u32, String> {
        if let Some(Hashing { seeds, mask }) = &self.hashing {
            let hash = XxHash3_64::oneshot_with_seed(seeds[column], without_zero_fraction(value).as_bytes());
            return Ok(self.numeric_count as u32 + (hash & mask) as u32);
        }
        let id = self
            .dictionary
            .get_or_insert(column, if self.keeps_spelling { value } else { without_zero_fraction(value) });
        match &mut self.occurrences {
            Some(counts) => counts.push(1),
            None if self.numeric_count + self.dictionary.len() > MAX_FEATURES => {
                return Err(too_many_values());
            }
            None => {}
        }
        Ok(id)
    }
}

/// The result of [`resolve`].
pub(super) struct Resolved {
    /// The total number of features.
    pub(super) width: usize,
    /// For each local split, the feature of each ID. Empty if the IDs are the features.
    pub(super) features: Vec<Vec<u32>>,
    /// For each local split, the values that were not seen in training, by column position.
    pub(super) unseen: Vec<BTreeMap<usize, SkippedValues>>,
}

/// Assigns features to the IDs of all splits. For training data, rank 0 adds their names to `plan`. All ranks must
/// call this.
///
/// # Errors
/// Returns [`Error::Data`] if there are too many distinct values.
pub(super) fn resolve(
    encoders: Vec<Encoder>,
    splits: &Assignment,
    plan: &mut Plan,
    reader: Reader,
    source: &str,
) -> Result<Resolved> {
    let (hashed, columns) = (hashed_features(plan, reader), plan.names.categories.len());
    if hashed.is_some() || columns == 0 {
        return Ok(Resolved {
            width: plan.numeric_count + hashed.unwrap_or(0),
            features: Vec::new(),
            unseen: Vec::new(),
        });
    }
    let (mut dictionaries, mut counted) = (Vec::new(), Vec::new());
    for Encoder { dictionary, occurrences, .. } in encoders {
        counted.extend(occurrences.map(|counts| (dictionary.entries().clone(), counts)));
        dictionaries.push(dictionary);
    }
    let mut width = plan.numeric_count;
    let features = splits.unify(
        dictionaries,
        || Dictionary::new(columns),
        |all| match reader.training_names() {
            Some(training) => Ok(look_up(&all, training)),
            None if width + all.len() > MAX_FEATURES => {
                Err(Error::Data(format!("{source}: {}", too_many_values())))
            }
            None => {
                width += all.len();
                Ok(add_names(all, &mut plan.names))
            }
        },
    )?;
    let position =
        |column| plan.roles.iter().position(|role| *role == Role::Categorical(column)).unwrap_or(0);
    let positions: Vec<usize> = (0..columns).map(position).collect();
    let unseen = counted.iter().zip(&features).map(|((entries, counts), features)| {
        let mut unseen = BTreeMap::<usize, SkippedValues>::new();
        for (((column, value), rows), _) in
            entries.iter().zip(counts).zip(features).filter(|(_, feature)| **feature == UNKNOWN)
        {
            unseen.entry(positions[column]).or_default().add_rows(value, *rows);
        }
        unseen
    });
    let unseen = unseen.collect();
    Ok(Resolved { width: splits.group.broadcast(0, Some(width))?, features, unseen })
}

/// Makes each value a new feature of `names`, and returns these features.
fn add_names(values: Dictionary, names: &mut Names) -> Vec<u32> {
    let (first, count) = (names.columns.len() as u32, values.len());
    names.columns.reserve_exact(count);
    for ((column, value), feature) in values.into_entries().iter().zip(first..) {
        let category = &mut names.categories[column];
        names.columns.push([&category.column, "=", value].concat());
        category.words.push((value.into(), feature));
    }
    (first..first + count as u32).collect()
}

/// Returns the feature of each value in the `training` data, or [`UNKNOWN`].
fn look_up(values: &Dictionary, training: &Names) -> Vec<u32> {
    let mut features = vec![UNKNOWN; values.len()];
    for (column, category) in training.categories.iter().enumerate() {
        for (value, feature) in &category.words {
            values.get(column, value.as_bytes()).into_iter().for_each(|id| features[id as usize] = *feature);
        }
    }
    let mut variants: Vec<Option<Vocabulary>> = training.categories.iter().map(|_| None).collect();
    for ((column, value), feature) in values.entries().iter().zip(&mut features) {
        if *feature == UNKNOWN && has_variants(value) {
            let known = training.categories[column].words.iter().filter(|(known, _)| has_variants(known));
            let known = || Vocabulary::from_entries(known.map(|(known, feature)| (known.as_str(), *feature)));
            *feature = variants[column].get_or_insert_with(known).find(value).unwrap_or(UNKNOWN);
        }
    }
    features
}
