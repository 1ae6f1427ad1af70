//! Interpretation of labels (integer classes, text classes or regression targets) and of sample weights.

use super::columns::Plan;
use super::numbers::parse_unitless;
use super::vocabulary::{Vocabulary, composed};
use crate::Reader;
use crate::messages::excerpt;
use crate::parse::{self, ParseResult};
use crate::row_builder::LabelIndex;
use dunlin_text::{Decimals, is_missing, parse_number};
use std::collections::HashMap;

/// The distinct labels of a table, indexed in order of first appearance.
#[derive(Default)]
pub(super) struct LabelSet {
    positions: foldhash::HashMap<Vec<u8>, u32>,
    pub(super) list: Vec<Vec<u8>>,
}

impl LabelSet {
    pub(super) fn get(&self, label: &[u8]) -> Option<u32> {
        self.positions.get(label).copied()
    }

    pub(super) fn position(&mut self, label: &[u8]) -> u32 {
        if let Some(position) = self.positions.get(label) {
            return *position;
        }
        let next = self.list.len() as u32;
        self.positions.insert(label.to_vec(), next);
        self.list.push(label.to_vec());
        next
    }
}

/// Finds two names that differ only in case, full-width characters, the kind of space or trailing periods.
pub(super) fn find_similar<'a>(mut classes: impl Iterator<Item = &'a str>) -> Option<[&'a str; 2]> {
    let to_plain = |character: char| match character as u32 {
        code_point @ 0xff01..=0xff5e => char::from_u32(code_point - 0xfee0).unwrap_or(character),
        _ if character.is_whitespace() => ' ',
        _ => character,
    };
    let normalize = |name: &str| {
        composed(name)
            .chars()
            .map(to_plain)
            .collect::<String>()
            .to_lowercase()
            .trim_end_matches('.')
            .to_string()
    };
    let mut seen = HashMap::new();
    classes.find_map(|name| seen.insert(normalize(name), name).map(|other| [other, name]))
}

/// Returns the labels as regression targets if all are numbers and at least one is not an integer.
pub(super) fn regression_targets(labels: &LabelSet, plan: &Plan) -> Option<Vec<f64>> {
    let position = plan.label().filter(|_| !plan.is_label_verbatim)?;
    let value = |label: &Vec<u8>| plan.number(position, std::str::from_utf8(label).ok()?);
    let values: Vec<f64> = labels.list.iter().map(value).collect::<Option<_>>()?;
    values.iter().any(|value| value.fract() != 0.0).then_some(values)
}

/// Returns whether a field of a text label column is a missing value. Markers that could be class names, such
/// as `none`, do not count as missing.
pub(crate) fn is_missing_class(field: &str) -> bool {
    let is_name = || ["none", "nil", "missing", "-", "."].iter().any(|name| field.eq_ignore_ascii_case(name));
    is_missing(field) && !is_name() && !matches!(field, "Na" | "Nan")
}

/// Returns whether a value is a code such as `007`, which would change if it were printed as a number.
pub(super) fn has_leading_zero(value: &str) -> bool {
    matches!(value.as_bytes(), [b'0', b'0'..=b'9', ..])
}

/// Maps labels to classes: integers if all labels are, else text in alphabetical order, or the classes of the
/// training data. Also returns the class names, if they are text, and up to ten labels that were not seen in
/// training.
pub(super) fn resolve_classes(
    labels: &LabelSet,
    plan: &Plan,
    reader: Reader,
) -> ParseResult<(LabelIndex, Vec<String>, Vec<String>)> {
    let texts: Vec<String> =
        labels.list.iter().map(|label| String::from_utf8_lossy(label).into_owned()).collect();
    let training_classes = reader
        .training_data
        .map(|data| &data.names.classes)
        .filter(|training_classes| !training_classes.is_empty());
    let decimals = plan.label().map_or(plan.decimals(), |position| plan.column_decimals(position));
    // A boolean column of a Parquet file has the classes 0 and 1, which a CSV file spells `false` and `true`.
    let number = if !reader.is_training() { parse_unitless } else { parse_number };
    let integer = |label: &String| match number(label, decimals).filter(|_| !reader.legacy_rules) {
        Some(value) => (value.fract() == 0.0 && value.abs() < (1u64 << 53) as f64).then_some(value as i64),
        None => parse::parse_label(label.as_bytes()).ok(),
    };
    let has_text_classes = match reader.training_data {
        Some(_) => training_classes.is_some(),
        None => {
            plan.is_label_verbatim
                || !reader.legacy_rules && texts.iter().any(|label| has_leading_zero(label))
        }
    };
    if !has_text_classes {
        match (texts.iter().map(|label| integer(label).ok_or(label)).collect(), reader.training_data) {
            (Ok(integers), _) => return Ok((LabelIndex::from_values(integers), Vec::new(), Vec::new())),
            (Err(invalid_label), Some(training_data)) => {
                let classes = training_data.shape.classes.len();
                return Err(format!(
                    "label {invalid_label:?} is not an integer, but the {classes} classes of the training data are"
                ));
            }
            (Err(_), None) => {}
        }
    }
    let mut sorted = training_classes.unwrap_or(&texts).clone();
    if training_classes.is_none() {
        sorted.sort_unstable();
    }
    let vocabulary = Vocabulary::from_entries(sorted.iter().map(String::as_str).zip(0..));
    // Files in the C4.5 style end each row with a period. An unseen label maps to -1, which no class has.
    let class = |label: &String| {
        vocabulary.find(label).or_else(|| vocabulary.get(label.strip_suffix('.')?)).map_or(-1, i64::from)
    };
    let classes: Vec<i64> = texts.iter().map(class).collect();
    let unknown = texts.iter().zip(&classes).filter(|(_, class)| **class < 0).map(|(text, _)| text.clone());
    let unknown = unknown.take(10).collect();
    Ok((LabelIndex::from_values(classes), sorted, unknown))
}

/// Returns the error message for a fractional label given to a classifier.
pub(super) fn fractional_label_error(labels: &LabelSet, column_name: &str) -> String {
    let label = labels.list.iter().find(|label| parse::parse_label(label).is_err());
    let snippet = excerpt(label.map_or(b"", Vec::as_slice));
    format!(
        "label {snippet} in column {column_name:?} is a number, not a class; for regression, use lasso, or mlp with --set task=regression; \
         --label NAME selects another column, and --categorical {column_name:?} makes each value a class"
    )
}

/// Returns a warning if a label that is declared as text changes by becoming an integer class, as `+1` and `1.0` do.
pub(super) fn rewritten_label_warning(labels: &LabelSet, plan: &Plan) -> Option<String> {
    let column_name = plan.names.label.as_ref().filter(|_| plan.is_label_declared_text)?;
    let mut texts = labels.list.iter().map(|label| String::from_utf8_lossy(label));
    let label = texts.find(|text| !text.parse::<i64>().is_ok_and(|integer| integer.to_string() == *text))?;
    Some(format!(
        "text labels such as {label:?} are read as integers; --categorical {column_name:?} keeps them as written"
    ))
}

/// Parses `field` of the weight column named `column_name`.
pub(super) fn parse_weight(field: &[u8], decimals: Decimals, column_name: &str) -> ParseResult<f32> {
    let weight =
        parse_number(std::str::from_utf8(field).unwrap_or("?"), decimals).map(|weight| weight as f32);
    weight.filter(|weight| weight.is_finite() && *weight >= 0.0).ok_or_else(|| {
        format!(
            "invalid weight {:?} in column {column_name:?}; expected a finite, non-negative number",
            excerpt(field)
        )
    })
}
