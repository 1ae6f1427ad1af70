//! Parsing of single fields, including the handling of missing values.

use super::{BadValue, Label, RowParser};
use crate::Missing;
use crate::csv::columns::Role;
use crate::csv::labels::{is_missing_class, parse_weight};
use crate::csv::numbers::{self, FormattedNumber};
use crate::csv::vocabulary::without_zero_fraction;
use crate::parse::{Parsed, bad_number, count_with_noun, excerpt};
use crate::reader::Purpose;
use dunlin_text::{Decimals, is_missing};
use std::fmt;

const MAX_FEATURES: u32 = 1 << 24;
const MAX_EXAMPLES: usize = 5;

/// The values of one column that were treated as missing.
#[derive(Default)]
pub(super) struct SkippedValues {
    rows: u64,
    examples: Vec<String>,
}

impl SkippedValues {
    fn add(&mut self, field: &str) {
        self.rows += 1;
        if self.examples.len() < MAX_EXAMPLES {
            let example = format!("{:?}", excerpt(field.as_bytes()));
            if !self.examples.contains(&example) {
                self.examples.push(example);
            }
        }
    }
}

impl fmt::Display for SkippedValues {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}, such as {}", count_with_noun(self.rows, "row"), self.examples.join(", "))
    }
}

/// Returns whether releases without a schema took `field`, such as the color `#00A`, for the spreadsheet error `#N/A`.
fn is_legacy_marker(field: &str) -> bool {
    field.len() > 3 && field.starts_with('#') && field.ends_with('A')
}

impl RowParser<'_> {
    /// Parses the field at position `position` of the current row.
    pub(super) fn parse_field(&mut self, position: usize, field: &[u8]) -> Parsed<()> {
        let text = || std::str::from_utf8(field).unwrap_or("?");
        let parsed = match self.plan.roles.get(position).copied() {
            Some(Role::Number(column)) => self.parse_feature(position, column as usize, text()),
            Some(Role::Categorical(category)) => self.parse_category(position, category, text()),
            Some(Role::Label) => self.parse_label(position, text()),
            Some(Role::Weight) => self.parse_row_weight(position, text()),
            Some(Role::Empty) if !field.is_empty() => {
                return Err(format!(
                    "unexpected value {:?} in column {position}, which has no name",
                    excerpt(field)
                ));
            }
            Some(Role::Skip | Role::Empty) | None => Ok(()),
        };
        parsed.inspect_err(|message| {
            self.bad_value = Some(BadValue { message: message.clone(), lines_back: 0 })
        })
    }

    /// Records text such as `none` that counts as missing in a training data frame, where imputation is the
    /// default.
    fn record_missing_marker(&mut self, position: usize, field: &str) {
        if self.reader.is_frame && self.reader.reference.is_none() && !field.is_empty() {
            self.markers.entry(position).or_default().add(field);
        }
    }

    /// Parses a number, or returns `None` if it is missing.
    fn parse_number(&mut self, position: usize, field: &str) -> Parsed<Option<f64>> {
        let value = self.plan.number(position, field);
        if value.is_some() {
            return Ok(value);
        }
        if is_missing(field) {
            self.record_missing_marker(position, field);
            return Ok(None);
        }
        let (column_name, format) = (&self.plan.column_names[position], &self.plan.formats[position]);
        let parses_with = |decimals| {
            numbers::parse(field, decimals, &format.unit).is_some_and(|value| (value as f32).is_finite())
        };
        let shown = excerpt(field.as_bytes());
        if let Some((_, mark)) = [(Decimals::Point, "point"), (Decimals::Comma, "comma")]
            .into_iter()
            .find(|(decimals, _)| parses_with(*decimals))
        {
            return Err(format!(
                "value {shown:?} (column {column_name:?}) is a number only with --decimal {mark}; other numbers use a different decimal mark"
            ));
        }
        if format.is_declared {
            self.unusable.entry(position).or_default().add(field);
            return Ok(None);
        }
        if !format.unit.is_empty() && FormattedNumber::split(field).is_some() {
            return Err(format!(
                "value {shown:?} is not in {}, the unit of column {column_name:?}",
                format.unit
            ));
        }
        Err(format!("{} (column {column_name:?})", bad_number(field.as_bytes(), "value")))
    }

    fn parse_feature(&mut self, position: usize, column: usize, field: &str) -> Parsed<()> {
        let value = self.parse_number(position, field)?;
        let column_name = &self.plan.column_names[position];
        self.values[column] = match (value, self.missing, self.reader.reference) {
            (Some(value), ..) => self.subtract_origin(column, value),
            (None, Missing::Drop, _) => {
                self.is_dropped = true;
                0.0
            }
            // Replaced once the mean is known.
            (None, Missing::Mean, None) => f64::NAN,
            (None, Missing::Mean, Some(reference)) => f64::from(*reference.names.means.get(column).ok_or_else(|| {
                format!("no value in column {column_name:?}, and the model stores no means; train it again or use --missing drop")
            })?),
            (None, Missing::Refuse, _) if field.is_empty() => return Err(format!("no value in column {column_name:?}")),
            (None, Missing::Refuse, _) => return Err(format!("{} (column {column_name:?})", bad_number(field.as_bytes(), "value"))),
        };
        Ok(())
    }

    fn parse_label(&mut self, position: usize, field: &str) -> Parsed<()> {
        if self.targets {
            if let Some(target) = self.parse_number(position, field)? {
                self.label = Label::Target(target);
                return Ok(());
            }
        } else if !self.is_missing_label(field) {
            self.class.clear();
            self.class.extend_from_slice(field.as_bytes());
            self.label = Label::Class;
            return Ok(());
        }
        if self.reader.purpose == Purpose::Either
            || self.reader.options.any_labels && self.reader.reference.is_some()
        {
            return Ok(());
        }
        if self.missing != Missing::Refuse {
            self.is_dropped = true; // labels are never imputed
            return Ok(());
        }
        let column_name = &self.plan.column_names[position];
        Err(
            if field.is_empty()
                || self.targets
                || self.plan.is_numeric_label
                || self.reader.reference.is_some()
            {
                format!("no label in column {column_name:?}")
            } else {
                format!(
                    "no label in column {column_name:?} (if {field:?} is a class, use --label {column_name:?} --categorical {column_name:?})"
                )
            },
        )
    }

    fn is_missing_label(&self, field: &str) -> bool {
        let ignores_labels = self.reader.options.any_labels;
        if !is_missing(field)
            || ignores_labels && self.reader.reference.is_none() && self.missing != Missing::Drop
        {
            return false;
        }
        if field.is_empty() || self.plan.is_label_verbatim {
            return field.is_empty();
        }
        let is_class = ignores_labels
            || self.reader.legacy_rules
            || self.plan.names.classes.iter().any(|class| class == field);
        self.plan.is_numeric_label || is_missing_class(field) && !is_class
    }

    fn parse_row_weight(&mut self, position: usize, field: &str) -> Parsed<()> {
        self.is_dropped |= is_missing(field) && self.missing != Missing::Refuse;
        if !self.is_dropped {
            self.weight = Some(parse_weight(
                field.as_bytes(),
                self.plan.column_decimals(position),
                &self.plan.column_names[position],
            )?);
        }
        Ok(())
    }

    /// One-hot encodes a categorical value. A missing or unseen value sets none of the column's features.
    fn parse_category(&mut self, position: usize, category: usize, field: &str) -> Parsed<()> {
        let vocabulary = &mut self.categories[category];
        if let Some(feature) = vocabulary.get(field) {
            self.one_hot.push(feature);
        } else if is_missing(field) || self.reader.legacy_rules && is_legacy_marker(field) {
            if self.missing == Missing::Refuse {
                let marker =
                    if field.is_empty() { String::new() } else { format!(" ({field:?} counts as missing)") };
                return Err(format!("no value in column {:?}{marker}", self.plan.column_names[position]));
            }
            self.is_dropped |= self.missing == Missing::Drop;
            self.record_missing_marker(position, field);
        } else if self.reader.reference.is_some() {
            match vocabulary.find(field) {
                Some(feature) => self.one_hot.push(feature),
                None => self.unusable.entry(position).or_default().add(field),
            }
        } else {
            let key = if self.reader.legacy_rules { field } else { without_zero_fraction(field) };
            let feature = vocabulary.get(key).unwrap_or(self.features);
            if feature == self.features {
                if feature >= MAX_FEATURES {
                    return Err(format!(
                        "the categorical columns have more than {MAX_FEATURES} distinct values"
                    ));
                }
                vocabulary.insert(key, feature);
                let known = &mut self.plan.names.categories[category];
                self.plan.names.columns.push(format!("{}={key}", known.column));
                known.words.push((key.into(), feature));
                self.features += 1;
            }
            self.one_hot.push(feature);
        }
        Ok(())
    }
}
