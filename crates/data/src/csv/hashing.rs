//! The hashing trick (Weinberger et al. 2009). Saved models depend on this definition: a value's feature is the XXH3 hash
//! of its [`normalize`]d spelling, seeded with the hash of the column name, modulo the number of hashed features.

use super::columns::Plan;
use super::vocabulary::{canonical, is_boolean, normalize};
use crate::spellings::is_in_scientific_notation;
use crate::timestamp::Notation;
use crate::{OneHotNames, Reader};
use dunlin_text::is_missing_bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use twox_hash::XxHash3_64;

/// The number of leading bits of a hash that select its bucket in a [`Sketch`].
const BUCKET_BITS: u32 = 6;
const EMPTY_BUCKET: u64 = u64::MAX;
/// The number of distinct values up to which a column's values are all listed.
pub(super) const MAX_LISTED_VALUES: usize = 64;

/// The map from the categorical values of a table to its features.
pub(super) struct Hashing {
    seeds: Vec<u64>,
    /// The values of each column that have been hashed.
    pub(super) samples: Vec<ValueSample>,
    /// The first value of each column that may be a rounded integer.
    pub(super) rounded: BTreeMap<usize, String>,
    mask: u64,
    first_feature: u32,
    /// False for earlier models, which hash the [`canonical`] spelling.
    normalizes: bool,
}

/// Returns the number of hashed features, which is a power of two, or `None` if values are not hashed.
pub(super) fn hashed_features(plan: &Plan, reader: Reader) -> Option<usize> {
    let count = match (reader.training_data, reader.keeps_names_compact) {
        // The training data has a name for every feature except the hashed ones.
        (Some(training_data), false) => {
            let names = OneHotNames::new(&training_data.names, reader.schema);
            training_data.shape.columns.saturating_sub(names.named_features())
        }
        _ => 1 << reader.options.hash_bits()?,
    };
    (count > 0 && !plan.names.categories.is_empty()).then_some(count)
}

impl Hashing {
    /// Returns `None` if values are not hashed.
    pub(super) fn new(plan: &Plan, reader: Reader) -> Option<Hashing> {
        let count = hashed_features(plan, reader)?;
        let categories = plan.names.categories.iter();
        Some(Hashing {
            seeds: categories.map(|category| XxHash3_64::oneshot(category.column.as_bytes())).collect(),
            samples: vec![ValueSample::default(); plan.names.categories.len()],
            rounded: BTreeMap::new(),
            mask: count as u64 - 1,
            first_feature: plan.numeric_count as u32,
            normalizes: !reader.options.has_legacy_hashing(),
        })
    }

    /// Returns the feature of a `value` that is not missing.
    pub(super) fn feature(&mut self, column: usize, value: &str) -> u32 {
        if is_in_scientific_notation(value) {
            self.rounded.entry(column).or_insert_with(|| value.into());
        }
        if let Some(notation) = Notation::of(value) {
            self.samples[column].add_notation(notation, value);
        }
        let spelling = if self.normalizes { normalize(value) } else { canonical(value) };
        self.hash(column, spelling.as_bytes())
    }

    /// Returns the feature of `value` if it is certainly neither missing nor in need of normalization.
    #[inline(always)]
    pub(super) fn feature_if_plain(&mut self, column: usize, value: &[u8]) -> Option<u32> {
        // In hexadecimal IDs, the kind of each byte is unpredictable, so this loop has no branch.
        let (is_alphanumeric, is_integer) =
            value.iter().fold((true, true), |(alphanumeric, integer), byte| {
                (alphanumeric & byte.is_ascii_alphanumeric(), integer & byte.is_ascii_digit())
            });
        let is_padded = is_integer & matches!(value, [b'0', _, ..]);
        let is_plain = is_alphanumeric && !is_padded && !is_boolean(value) && !is_missing_bytes(value);
        is_plain.then(|| self.hash(column, value))
    }

    #[inline(always)]
    fn hash(&mut self, column: usize, spelling: &[u8]) -> u32 {
        let hash = XxHash3_64::oneshot_with_seed(self.seeds[column], spelling);
        self.samples[column].add(hash, spelling);
        self.first_feature + (hash & self.mask) as u32
    }
}

/// A sample of a set of hashes that does not depend on their order: the smallest hash in each bucket (Li, Owen and Zhang
/// 2012, "One permutation hashing").
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<u64>", into = "Vec<u64>")]
pub(super) struct Sketch([u64; 1 << BUCKET_BITS]);

impl Sketch {
    fn bucket(hash: u64) -> usize {
        (hash >> (u64::BITS - BUCKET_BITS)) as usize
    }

    fn add(&mut self, hash: u64) {
        let smallest = &mut self.0[Sketch::bucket(hash)];
        *smallest = hash.min(*smallest);
    }

    pub(super) fn merge(&mut self, other: &Sketch) {
        other.hashes().for_each(|hash| self.add(hash));
    }

    pub(super) fn hashes(&self) -> impl Iterator<Item = u64> {
        self.0.into_iter().filter(|hash| *hash != EMPTY_BUCKET)
    }

    /// Returns whether the set contains `hash`, or `None` if the sample cannot tell.
    pub(super) fn contains(&self, hash: u64) -> Option<bool> {
        let smallest = self.0[Sketch::bucket(hash)];
        (hash <= smallest).then_some(hash == smallest)
    }
}

/// A [`Sketch`] with the values that its hashes belong to: a uniform sample of the distinct values.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct ValueSample {
    pub(super) sketch: Sketch,
    /// The value in each bucket that is not empty.
    values: BTreeMap<usize, String>,
    /// The values by hash. The list stops growing once it has more than [`MAX_LISTED_VALUES`].
    listed: BTreeMap<u64, String>,
    /// The first value in each notation of timestamps. Unlike the sketch, these cover all values.
    pub(super) notations: BTreeMap<Notation, String>,
}

impl ValueSample {
    fn add_notation(&mut self, notation: Notation, value: &str) {
        self.notations.entry(notation).or_insert_with(|| value.into());
    }

    #[inline(always)]
    fn add(&mut self, hash: u64, value: &[u8]) {
        let is_in_sketch = self.sketch.contains(hash);
        if is_in_sketch != Some(true) && self.listed.len() <= MAX_LISTED_VALUES {
            self.list(hash, value);
        }
        if is_in_sketch == Some(false) {
            self.replace(hash, value);
        }
    }

    #[cold]
    fn list(&mut self, hash: u64, value: &[u8]) {
        self.listed.entry(hash).or_insert_with(|| String::from_utf8_lossy(value).into_owned());
    }

    /// Returns all hashes and their values, unless there are more than [`MAX_LISTED_VALUES`].
    pub(super) fn complete(&self) -> Option<&BTreeMap<u64, String>> {
        Some(&self.listed).filter(|listed| listed.len() <= MAX_LISTED_VALUES)
    }

    /// Works like [`ValueSample::iter`], followed by the listed values.
    pub(super) fn iter_known(&self) -> impl Iterator<Item = (u64, &str)> {
        self.iter().chain(self.listed.iter().map(|(hash, value)| (*hash, value.as_str())))
    }

    #[cold]
    fn replace(&mut self, hash: u64, value: &[u8]) {
        self.sketch.add(hash);
        self.values.insert(Sketch::bucket(hash), String::from_utf8_lossy(value).into_owned());
    }

    pub(super) fn merge(&mut self, other: &ValueSample) {
        other.iter_known().for_each(|(hash, value)| self.add(hash, value.as_bytes()));
        other.notations.iter().for_each(|(notation, value)| self.add_notation(*notation, value));
    }

    /// Returns the hashes and their values.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &str)> {
        self.sketch.hashes().zip(self.values.values().map(String::as_str))
    }
}

impl Default for Sketch {
    fn default() -> Sketch {
        Sketch([EMPTY_BUCKET; _])
    }
}

impl From<Vec<u64>> for Sketch {
    fn from(hashes: Vec<u64>) -> Sketch {
        let mut sketch = Sketch::default();
        hashes.into_iter().for_each(|hash| sketch.add(hash));
        sketch
    }
}

impl From<Sketch> for Vec<u64> {
    fn from(sketch: Sketch) -> Vec<u64> {
        sketch.hashes().collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use crate::{LoadedData, ReadOptions, Reader};
    use std::fmt::Display;

    pub(in crate::csv) fn options() -> ReadOptions {
        let mut options = ReadOptions { categorical: vec!["c".into()], blocks: 1, ..ReadOptions::default() };
        options.set("hash-bits", &["16".into()]).unwrap();
        options
    }

    /// Reads a table whose column `c` has these `values`.
    pub(in crate::csv) fn read(reader: Reader, values: impl IntoIterator<Item: Display>) -> LoadedData {
        let rows: String = values
            .into_iter()
            .zip([0, 1].iter().cycle())
            .map(|(value, label)| format!("{value},{label}\n"))
            .collect();
        crate::testing::read_csv(reader, &format!("c,label\n{rows}"))
    }

    #[test]
    fn spellings_of_a_value_have_the_same_feature() {
        let options = options();
        for (training, other) in [
            (["1", "0"], ["True", "FALSE"]),
            (["2134", "0"], ["02134", "00"]),
            (["1.50", "-2.0"], ["1.5", "-2"]),
            (["\u{e9}", "a"], ["e\u{301}", "a"]),
        ] {
            let train = read(Reader::new(&options), training);
            let test = read(Reader::new(&options).for_evaluation(&train.data, &train.schema), other);
            assert!(test.data.blocks == train.data.blocks, "{other:?}");
            assert_eq!(test.notes.warnings(), [""; 0]);
        }
    }

    #[test]
    fn earlier_runs_keep_their_features() {
        let stored = ReadOptions { columns: vec![("hash_bits".into(), "16".into())], ..options() };
        let (mut resumed, mut child) = (options(), stored.clone());
        resumed.keep_hashing_of(&stored);
        child.set("hash-bits", &["16".into()]).unwrap();
        assert!(resumed == stored && child == stored);
        let blocks =
            |options: &ReadOptions, values: [&str; 2]| read(Reader::new(options), values).data.blocks;
        assert!(blocks(&stored, ["True", "007"]) != blocks(&options(), ["True", "007"]));
        assert!(blocks(&stored, ["1.0", "a"]) == blocks(&options(), ["1", "a"]));
    }
}
