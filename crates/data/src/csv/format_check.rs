//! Detection of a hashed column whose values have another format than in the training data.
//!
//! Without a dictionary, values that did not occur in training cannot all be reported. The schema instead keeps a
//! [`ColumnSummary`] of bounded size. Its sketch reveals new data that shares no value with the training data, and its
//! patterns reveal a change of notation, even in a single row of a column with millions of values. A column with few values is
//! known completely.

use super::columns::{Plan, Role};
use super::hashing::{MAX_LISTED_VALUES, Sketch, ValueSample, hashed_features};
use super::labels::find_similar;
use super::merge::similar_categories_warning;
use super::parser::ParsedSplit;
use super::vocabulary::{canonical, normalize};
use crate::columnar::directory_values;
use crate::messages::excerpt;
use crate::spellings::find_equivalent;
use crate::splits::Splits;
use crate::{LoadedData, Reader, timestamp};
use dunlin_error::Result;
use dunlin_text::{Row, is_missing};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap};

/// Patterns are stored only if the first rows have at least this many values for each. Otherwise, later rows probably
/// have further patterns.
const MIN_VALUES_PER_PATTERN: usize = 8;

/// The number of unseen values in a sketch that rules out chance, even if half of a column's values are always new.
const CONCLUSIVE_UNSEEN_VALUES: usize = 8;

/// The number of sampled values that must have an unfamiliar pattern, unless most of the first rows have one. A pattern that
/// is this common would almost certainly have been sampled in training.
const CONCLUSIVE_UNFAMILIAR_VALUES: usize = 8;

/// With more patterns than this in the training data, many rare ones were probably not sampled.
const MAX_COMPLETE_PATTERNS: usize = 8;

/// What the schema stores about the values of a hashed column.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ColumnSummary {
    sketch: Sketch,
    /// The [`pattern`] of each value in the first rows and in the sketch; empty if they are too varied.
    patterns: BTreeSet<String>,
    /// The hashes of all values, unless there are more than [`MAX_LISTED_VALUES`].
    #[serde(default)]
    hashes: Option<BTreeSet<u64>>,
}

impl ColumnSummary {
    /// Returns whether `value` is a time at midnight that had the other spelling in training. Typed columns give only the
    /// date, but a CSV file usually has the time too.
    fn spells_midnight_differently(&self, value: &str) -> bool {
        const MIDNIGHT: &str = " 00:00:00";
        let is_familiar = |value: &str| self.patterns.contains(&pattern(value));
        match value.strip_suffix(MIDNIGHT) {
            Some(date) => is_familiar(date),
            None => !is_familiar(value) && is_familiar(&format!("{value}{MIDNIGHT}")),
        }
    }
}

/// A hashed column of the table that has been parsed.
struct HashedColumn<'a> {
    name: String,
    sample: ValueSample,
    /// The values in the first rows.
    first_values: Vec<&'a str>,
    /// The values in the names of `key=value` directories.
    directory_values: Vec<String>,
}

/// The hashed columns of the table that has been parsed.
pub(super) struct FormatCheck<'a>(Vec<HashedColumn<'a>>);

impl<'a> FormatCheck<'a> {
    /// Summarizes the table with these `first_rows`, of which this rank has `parsed` some splits. All ranks must call this.
    pub(super) fn new(
        first_rows: &'a [Row],
        (parsed, splits): (&[ParsedSplit], &Splits),
        plan: &Plan,
        reader: Reader,
    ) -> Result<FormatCheck<'a>> {
        if hashed_features(plan, reader).is_none() {
            return Ok(FormatCheck(Vec::new()));
        }
        let categories = &plan.names.categories;
        let samples =
            splits.assignment.fold(vec![ValueSample::default(); categories.len()], |split, samples| {
                samples
                    .iter_mut()
                    .zip(parsed[split].categories.samples())
                    .for_each(|(all, own)| all.merge(own));
                Ok(())
            })?;
        let directories: BTreeSet<_> = splits.file_names().into_iter().flat_map(directory_values).collect();
        let column = |(index, sample)| {
            let position = plan.roles.iter().position(|role| *role == Role::Categorical(index))?;
            let fields = first_rows.iter().filter_map(|row| row.fields.get(position)).map(String::as_str);
            let first_values = fields.filter(|field| !is_missing(field)).collect();
            let name = categories[index].column.clone();
            let own_directories =
                directories.iter().filter(|(key, value)| *key == name && !is_missing(value));
            let directory_values = own_directories.map(|(_, value)| value.clone()).collect();
            Some(HashedColumn { name, sample, first_values, directory_values })
        };
        Ok(FormatCheck(samples.into_iter().enumerate().filter_map(column).collect()))
    }

    /// Compares the data with the training data of the model or its parent, and stores the summaries of training data in
    /// its schema.
    pub(super) fn record(self, loaded: &mut LoadedData, reader: Reader) {
        let remarks = &mut loaded.notes.understood.remarks;
        let (reference, description) = match reader.is_training() {
            true => (reader.parent_schema(), "the parent's training data"),
            false => (reader.schema, "the training data"),
        };
        for column in self.0 {
            let earlier = reference.and_then(|schema| schema.hashed_values.get(&column.name));
            remarks.extend(earlier.and_then(|earlier| {
                let unseen = || column.unseen_value_warning(earlier).filter(|_| !reader.is_training());
                column.format_warning(earlier, description).or_else(unseen)
            }));
            if reader.is_training() {
                remarks
                    .extend(column.merged_values_warning().filter(|_| !reader.options.has_legacy_hashing()));
                remarks.extend(similar_categories_warning(
                    &column.name,
                    find_similar(column.sample.iter().map(|(_, value)| value)),
                ));
                remarks.extend(column.timestamp_warning());
                loaded.schema.hashed_values.insert(column.name.clone(), column.summarize(earlier));
            }
        }
    }
}

impl HashedColumn<'_> {
    /// Returns the summary of these values and those of the `parent`, whose weights remain in the model.
    fn summarize(self, parent: Option<&ColumnSummary>) -> ColumnSummary {
        let mut patterns: BTreeSet<String> = self.first_values.iter().map(|value| pattern(value)).collect();
        let mut is_representative = patterns.len() * MIN_VALUES_PER_PATTERN <= self.first_values.len();
        patterns.extend(self.sample.iter().map(|(_, value)| pattern(value)));
        let mut hashes = self.sample.complete().map(|values| values.keys().copied().collect::<BTreeSet<_>>());
        let mut sketch = self.sample.sketch;
        if let Some(parent) = parent {
            let union = hashes.zip(parent.hashes.as_ref()).map(|(own, earlier)| &own | earlier);
            hashes = union.filter(|hashes| hashes.len() <= MAX_LISTED_VALUES);
            sketch.merge(&parent.sketch);
            is_representative =
                !parent.patterns.is_empty() && (is_representative || patterns.is_subset(&parent.patterns));
            patterns.extend(parent.patterns.iter().cloned());
        }
        let patterns = if is_representative { patterns } else { BTreeSet::new() };
        ColumnSummary { sketch, patterns, hashes }
    }

    /// Returns a warning if two values share a feature only because they are the same number or boolean.
    fn merged_values_warning(&self) -> Option<String> {
        let mut spellings = HashMap::new();
        let values =
            self.first_values.iter().copied().chain(self.directory_values.iter().map(String::as_str));
        let mut pairs = values.map(|value| (*spellings.entry(normalize(value)).or_insert(value), value));
        let (first, second) = pairs.find(|(first, value)| canonical(first) != canonical(value))?;
        Some(format!(
            "column {:?} is hashed, so {:?} and {:?} are one category; if they differ, add a prefix such as \"v\"",
            self.name,
            excerpt(first.as_bytes()),
            excerpt(second.as_bytes())
        ))
    }

    /// Returns a warning if the column has timestamps in two formats, which give the same time different features.
    fn timestamp_warning(&self) -> Option<String> {
        let notations = self.sample.notations.iter().filter(|(_, value)| timestamp::is_valid(value));
        let notations: Vec<_> = notations.collect();
        let conflict = notations.iter().find_map(|(notation, value)| {
            let (_, other) = notations.iter().find(|(other, _)| notation.conflicts_with(**other))?;
            Some([value.as_str(), other.as_str()])
        });
        // Two offsets may be those of summer and winter, so they count only if the same time occurs with both.
        let same_time = || {
            let sampled: Vec<&str> = self.sample.iter().map(|(_, value)| value).collect();
            let values = self.first_values.iter().chain(&sampled).map(|value| (0, *value));
            find_equivalent(values, |value| value.into()).remove(&0)
        };
        let [one, other] = conflict.or_else(same_time)?;
        Some(format!(
            "column {:?} is hashed, and has timestamps in different formats, such as {one:?} and {other:?}, so equal times \
             do not match; use the same format and type in all files",
            self.name
        ))
    }

    /// Returns a warning if the `training` data had only a few values, and this column has another.
    fn unseen_value_warning(&self, training: &ColumnSummary) -> Option<String> {
        let seen = training.hashes.as_ref()?;
        let (_, value) = self.sample.iter_known().find(|(hash, _)| !seen.contains(hash))?;
        Some(format!(
            "column {:?} is hashed, and has values that were not seen in training, such as {:?}",
            self.name,
            excerpt(value.as_bytes())
        ))
    }

    /// Returns a warning if the values seem to have another format than those of the `training` data.
    fn format_warning(&self, training: &ColumnSummary, description: &str) -> Option<String> {
        if let Some(value) =
            self.first_values.iter().find(|value| training.spells_midnight_differently(value))
        {
            return Some(format!(
                "column {:?} is hashed, and {description} spells times at midnight differently from {value:?}, so they \
                 do not match; use the same file format for both",
                self.name
            ));
        }
        let is_unfamiliar =
            |value: &&str| !training.patterns.is_empty() && !training.patterns.contains(&pattern(value));
        let unfamiliar: Vec<&str> = self.first_values.iter().copied().filter(is_unfamiliar).collect();
        // The sample also covers later rows and files.
        let possibly_unseen =
            self.sample.iter().filter(|(hash, _)| training.sketch.contains(*hash) != Some(true));
        let sampled: Vec<&str> = possibly_unseen.map(|(_, value)| value).filter(is_unfamiliar).collect();
        let answers: Vec<Option<bool>> =
            self.sample.iter().map(|(hash, _)| training.sketch.contains(hash)).collect();
        let [seen, unseen] =
            [true, false].map(|answer| answers.iter().filter(|other| **other == Some(answer)).count());
        let differs = match (seen, unseen) {
            (1.., 0) => false,
            (0, 1..) if unseen >= CONCLUSIVE_UNSEEN_VALUES.min(answers.len().div_ceil(2)) => true,
            _ => {
                2 * unfamiliar.len() > self.first_values.len()
                    || (sampled.len() >= CONCLUSIVE_UNFAMILIAR_VALUES
                        && training.patterns.len() <= MAX_COMPLETE_PATTERNS)
            }
        };
        let example = unfamiliar.first().or(sampled.first()).or(self.first_values.first());
        let example =
            example.map_or(String::new(), |value| format!(", such as {:?},", excerpt(value.as_bytes())));
        differs.then(|| {
            format!(
                "column {:?} is hashed, and its values{example} seem not to occur in {description}; check that both \
                 have the same format",
                self.name
            )
        })
    }
}

/// Returns the notation of `value`: its punctuation, with `0` for each integer, `A` for each word in capitals and `a` for
/// each other word. For example, `2024-01-31T10:00` gives `0-0-A:0`.
fn pattern(value: &str) -> String {
    let characters: Vec<char> = normalize(value).chars().collect();
    let symbol = |run: &[char]| match run {
        [mark] if !mark.is_alphanumeric() => *mark,
        _ if run.iter().all(char::is_ascii_digit) => '0',
        _ if run.iter().all(|character| character.is_ascii_digit() || character.is_uppercase()) => 'A',
        _ => 'a',
    };
    characters.chunk_by(|a, b| a.is_alphanumeric() && b.is_alphanumeric()).map(symbol).collect()
}

#[cfg(test)]
mod tests {
    use super::super::hashing::tests::{options, read};
    use crate::Reader;
    use std::ops::Range;

    type Spelling = fn(u64) -> String;

    const TIMESTAMP: Spelling =
        |index| format!("2024-01-{:02} 10:{:02}:{:02}", 1 + index / 3600, index / 60 % 60, index % 60);
    const HEXADECIMAL: Spelling = |index| format!("{:08x}", (index + 1).wrapping_mul(0x9e37_79b9) as u32);
    /// Few values, by which the rows are sorted.
    const SORTED: Spelling = |index| ["Chad", "New Zealand", "Peru"][index as usize / 4000].into();

    /// Returns the warnings about the `rows` in the spelling `new`, after training on 10,000 rows in the spelling `training`.
    fn warnings(training: Spelling, new: impl Fn(u64) -> String, rows: Range<u64>) -> Vec<String> {
        let options = options();
        let train = read(Reader::new(&options), (0..10_000).map(training));
        let schema = serde_json::from_str(&serde_json::to_string(&train.schema).unwrap()).unwrap();
        read(Reader::new(&options).for_evaluation(&train.data, &schema), rows.map(new)).notes.warnings()
    }

    #[test]
    fn changed_notation_is_reported_in_one_row() {
        let iso = warnings(TIMESTAMP, |index| TIMESTAMP(index).replace(' ', "T"), 7..8);
        std::assert_matches!(&iso[..], [text] if text.contains("\"2024-01-01T10:00:07\""));
        assert_eq!(warnings(HEXADECIMAL, |index| HEXADECIMAL(index).to_uppercase(), 0..1).len(), 1);
        assert_eq!(
            warnings(|index| format!("{index}0000000000000000"), |index| format!("{index}e+16"), 3..4).len(),
            1
        );
    }

    #[test]
    fn changed_notation_is_reported_in_later_rows() {
        for distinct in [50, 10_000] {
            let spell =
                |index| TIMESTAMP(index % distinct).replace(' ', if index < 5000 { " " } else { "T" });
            let found = warnings(TIMESTAMP, spell, 0..10_000);
            std::assert_matches!(&found[..], [text] if text.contains("T10:"));
        }
    }

    #[test]
    fn changed_values_in_the_same_notation_are_reported() {
        assert_eq!(
            warnings(|index| format!("{}", 100_000 + index), |index| format!("{index}"), 0..10_000).len(),
            1
        );
        assert_eq!(warnings(SORTED, |_| "Tchad".into(), 0..1).len(), 1);
    }

    #[test]
    fn one_changed_value_among_a_few_is_reported() {
        let decimal: Spelling = |index| ["0.1", "0.01", "0.00001"][index as usize % 3].into();
        let found = warnings(decimal, |index| decimal(index).replace("0.00001", "1e-05"), 0..30);
        std::assert_matches!(&found[..], [text] if text.contains("not seen in training, such as \"1e-05\""));
    }

    #[test]
    fn every_new_value_is_reported_if_the_training_data_had_few() {
        for new in 64..100 {
            let values = |index| if index == 500 { new } else { index % 64 }.to_string();
            let found = warnings(|index| (index % 64).to_string(), values, 0..1000);
            std::assert_matches!(&found[..], [text] if text.contains(&format!("such as \"{new}\"")));
        }
    }

    #[test]
    fn unchanged_format_is_not_reported() {
        for spelling in [TIMESTAMP, HEXADECIMAL, SORTED] {
            // In the last range, half of the values are new.
            for rows in [5000..5001, 4000..4300, 0..10_000, 8000..12_000] {
                assert_eq!(warnings(spelling, spelling, rows), [""; 0]);
            }
        }
    }

    #[test]
    fn a_long_tail_of_patterns_is_not_reported() {
        const PAGE: Spelling = |index| match index % 100 {
            99 => {
                format!("{:b}", index / 100).chars().map(|bit| if bit == '0' { "a/" } else { "b-" }).collect()
            }
            _ => "home".into(),
        };
        assert_eq!(warnings(PAGE, PAGE, 5000..15_000), [""; 0]);
    }

    #[test]
    fn two_spellings_of_midnight_are_reported() {
        let options = options();
        let hours = |midnight| {
            (0..240)
                .map(move |hour| format!("2024-01-01 {:02}:00:00", hour % 24).replace(" 00:00:00", midnight))
        };
        for (trained, new) in [("", " 00:00:00"), (" 00:00:00", ""), ("", "")] {
            let training = read(Reader::new(&options), hours(trained));
            let reader = Reader::new(&options).for_evaluation(&training.data, &training.schema);
            assert_eq!(
                read(reader, hours(new)).notes.warnings().concat().contains("midnight"),
                trained != new
            );
        }
    }

    #[test]
    fn two_formats_of_timestamps_in_the_training_data_are_reported() {
        let options = options();
        let is_reported = |values: &[&str]| {
            let rows = (0..3000).map(TIMESTAMP).filter(|_| values.len() == 1);
            let rows = rows.chain(values.iter().map(|value| value.to_string()));
            read(Reader::new(&options), rows).notes.warnings().concat().contains("in different formats")
        };
        for time in ["T11:00:00", " 11:00", " 11:00:00.000", " 11:00:00Z", " 11:00:00+00:00"] {
            assert!(is_reported(&[&format!("2025-02-03{time}")]), "{time}");
        }
        for time in ["", " 11:00:00.250000", " 11:00:00.000000001", " 11:00-12:00", " gate 4", "-1000"] {
            assert!(!is_reported(&[&format!("2025-02-03{time}")]), "{time}");
        }
        assert!(is_reported(&["2025-02-03", "2025-02-04 00:00:00"]));
        assert!(is_reported(&["2025-02-03 11:00:00.250", "2025-02-04 11:00:00.125000"]));
        assert!(!is_reported(&["2025-02-03 11:00:00.25", "2025-02-04 11:00:00.125", "2025-02-04 11:00:00"]));
        assert!(is_reported(&["2025-02-03 11:00:00+01:00", "2025-02-03 10:00:00+00:00"]));
        assert!(!is_reported(&["2025-02-03 11:00:00+01:00", "2025-07-03 11:00:00+02:00"]));
    }

    #[test]
    fn retraining_compares_with_the_parent_and_remembers_its_values() {
        let options = options();
        let parent = read(Reader::new(&options), (0..1000).map(TIMESTAMP));
        let retrain = |values: Vec<String>| {
            read(Reader::new(&options).with_parent(&parent.data.names, &parent.schema), values)
        };
        assert_eq!(retrain((0..1100).map(TIMESTAMP).collect()).notes.warnings(), [""; 0]);
        let child = retrain((0..1000).map(|index| TIMESTAMP(index).replace(' ', "T")).collect());
        std::assert_matches!(&child.notes.warnings()[..], [text] if text.contains("the parent's training data"));
        let reader = Reader::new(&options).for_evaluation(&child.data, &child.schema);
        assert_eq!(read(reader, (0..1000).map(TIMESTAMP)).notes.warnings(), [""; 0]);
    }

    #[test]
    fn rounded_ids_are_reported_with_and_without_hashing() {
        let unhashed = crate::ReadOptions { categorical: vec!["c".into()], ..Default::default() };
        for options in [options(), unhashed] {
            let warnings =
                |other| read(Reader::new(&options), ["4611686018427387905", other]).notes.warnings();
            std::assert_matches!(&warnings("4.61169E+18")[..], [text] if text.contains("may have been rounded"));
            assert_eq!(warnings("1.5e-05"), [""; 0]);
            let one_of_many = (0..5000).map(|index| index.to_string()).chain(["4.6E+18".into()]);
            assert!(read(Reader::new(&options), one_of_many).notes.warnings().concat().contains("rounded"));
        }
    }

    #[test]
    fn merged_training_values_are_reported() {
        let options = options();
        let warnings = |values: [&str; 2]| read(Reader::new(&options), values).notes.warnings();
        std::assert_matches!(&warnings(["3.1", "3.10"])[..], [text] if text.contains("are one category"));
        assert_eq!(warnings(["3", "3.0"]), [""; 0]);
        std::assert_matches!(&warnings(["red", "RED"])[..], [text] if text.contains("are separate categories"));
    }
}
