//! The hashing trick (Weinberger et al. 2009). Saved models depend on this definition: a value's feature is the XXH3 hash
//! of its [`normalize`]d spelling, seeded with the hash of the column name, modulo the number of hashed features.
//!
//! Without a dictionary, a value that did not occur in training cannot be reported. To notice at least a column whose
//! format has changed, the schema keeps checksums of the values in the first rows if there are few.

use super::columns::{Plan, Role};
use super::vocabulary::{canonical, is_boolean, normalize};
use crate::messages::excerpt;
use crate::{LoadedData, Reader};
use dunlin_text::{Row, is_missing, is_missing_bytes};
use std::collections::{BTreeMap, BTreeSet};
use twox_hash::XxHash3_64;

/// A column's values are stored if it has at most this many distinct values, and [`MIN_ROWS_PER_VALUE`] rows for each.
const MAX_SAMPLED_VALUES: usize = 32;
const MIN_ROWS_PER_VALUE: usize = 4;

/// The map from the categorical values of a table to its features.
pub(super) struct Hashing {
    seeds: Vec<u64>,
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
            training_data.shape.columns.saturating_sub(training_data.names.columns.len())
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
            mask: count as u64 - 1,
            first_feature: plan.numeric_count as u32,
            normalizes: !reader.options.has_legacy_hashing(),
        })
    }

    /// Returns the feature of a `value` that is not missing.
    pub(super) fn feature(&self, column: usize, value: &str) -> u32 {
        let spelling = if self.normalizes { normalize(value) } else { canonical(value) };
        self.hash(column, spelling.as_bytes())
    }

    /// Returns the feature of `value` if it is certainly neither missing nor in need of normalization.
    #[inline(always)]
    pub(super) fn feature_if_plain(&self, column: usize, value: &[u8]) -> Option<u32> {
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
    fn hash(&self, column: usize, spelling: &[u8]) -> u32 {
        self.first_feature + (XxHash3_64::oneshot_with_seed(self.seeds[column], spelling) & self.mask) as u32
    }
}

/// The values of the hashed columns in the first rows of a table.
#[derive(Default)]
pub(super) struct Sample {
    /// The normalized values of each column that has few.
    columns: Vec<(String, Vec<String>)>,
    warnings: Vec<String>,
}

impl Sample {
    /// Returns an empty sample unless values are normalized and hashed.
    pub(super) fn new(rows: &[Row], plan: &Plan, reader: Reader) -> Sample {
        let mut sample = Sample::default();
        if !Hashing::new(plan, reader).is_some_and(|hashing| hashing.normalizes) {
            return sample;
        }
        // In training data, a single value may just mean that the rows are sorted by this column.
        let min_values = if reader.is_training() { 2 } else { 1 };
        for (position, role) in plan.roles.iter().enumerate() {
            let Role::Categorical(category) = role else { continue };
            let column = &plan.names.categories[*category].column;
            let fields = rows.iter().filter_map(|row| row.fields.get(position));
            let (mut spellings, mut merged) = (BTreeMap::new(), None);
            for field in fields.filter(|field| !is_missing(field)) {
                let first = *spellings.entry(normalize(field)).or_insert(field);
                merged = merged.or((canonical(first) != canonical(field)).then_some((first, field)));
            }
            if let Some((first, second)) = merged.filter(|_| reader.is_training()) {
                sample.warnings.push(format!(
                    "column {column:?} is hashed, so {:?} and {:?} are one category; if they differ, add a prefix such as \"v\"",
                    excerpt(first.as_bytes()),
                    excerpt(second.as_bytes())
                ));
            }
            if (min_values..=MAX_SAMPLED_VALUES.min(rows.len() / MIN_ROWS_PER_VALUE))
                .contains(&spellings.len())
            {
                sample.columns.push((column.clone(), spellings.into_keys().map(String::from).collect()));
            }
        }
        sample
    }

    /// Stores the sample of training data in its schema. For other data, warns about columns that have no value in
    /// common with the stored sample.
    pub(super) fn record(mut self, loaded: &mut LoadedData, reader: Reader) {
        let remarks = &mut loaded.notes.understood.remarks;
        remarks.append(&mut self.warnings);
        for (column, values) in self.columns {
            let checksums: BTreeSet<u32> =
                values.iter().map(|value| XxHash3_64::oneshot(value.as_bytes()) as u32).collect();
            let stored = reader.schema.and_then(|schema| schema.hashed_columns.get(&column));
            if reader.is_training() {
                loaded.schema.hashed_columns.insert(column, checksums);
            } else if stored.is_some_and(|stored| stored.is_disjoint(&checksums)) {
                remarks.push(format!(
                    "column {column:?} is hashed, and its first values, such as {:?}, differ from all those at the start of \
                     the training data; check that both have the same format",
                    excerpt(values[0].as_bytes())
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{LoadedData, ReadOptions, Reader};

    fn options() -> ReadOptions {
        let mut options = ReadOptions { categorical: vec!["c".into()], blocks: 1, ..ReadOptions::default() };
        options.set("hash-bits", &["16".into()]).unwrap();
        options
    }

    fn read(reader: Reader, [first, second]: [&str; 2]) -> LoadedData {
        let rows = format!("{first},0\n{second},1\n").repeat(8);
        reader.read_frame("table", format!("c,label\n{rows}").into()).unwrap()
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
    fn changed_format_is_reported() {
        let options = options();
        let train = read(Reader::new(&options), ["2024-01-01", "2024-01-02"]);
        let reader = Reader::new(&options).for_evaluation(&train.data, &train.schema);
        let warnings = read(reader, ["01/01/2024", "01/02/2024"]).notes.warnings();
        assert!(matches!(&warnings[..], [text] if text.contains("\"01/01/2024\"")));
        assert_eq!(read(reader, ["01/01/2024"; 2]).notes.warnings().len(), 1);
        assert_eq!(read(reader, ["2024-01-02", "2024-01-03"]).notes.warnings(), [""; 0]);
    }

    #[test]
    fn merged_training_values_are_reported() {
        let options = options();
        let warnings = |values| read(Reader::new(&options), values).notes.warnings();
        assert!(matches!(&warnings(["3.1", "3.10"])[..], [text] if text.contains("are one category")));
        assert_eq!(warnings(["3", "3.0"]), [""; 0]);
    }

    #[test]
    fn earlier_runs_keep_their_features() {
        let stored = ReadOptions { columns: vec![("hash_bits".into(), "16".into())], ..options() };
        let (mut resumed, mut child) = (options(), stored.clone());
        resumed.keep_hashing_of(&stored);
        child.set("hash-bits", &["16".into()]).unwrap();
        assert!(resumed == stored && child == stored);
        let blocks = |options: &ReadOptions, values| read(Reader::new(options), values).data.blocks;
        assert!(blocks(&stored, ["True", "007"]) != blocks(&options(), ["True", "007"]));
        assert!(blocks(&stored, ["1.0", "a"]) == blocks(&options(), ["1", "a"]));
    }
}
