//! Inference of column types and of the number format.

use super::{Columns, Plan, Use};
use crate::data::csv::numbers::{DecimalEvidence, Formatted, plain};
use crate::data::csv::profile::{ColumnType, MIN_IDENTIFIER_ROWS, Profile, is_numeric_date};
use dunlin_text::{Decimals, is_missing, number};
use std::collections::HashSet;

impl Columns<'_> {
    pub(super) fn column_type(&self, at: usize, profile: &Profile) -> ColumnType {
        if !self.reader.legacy_rules {
            profile.columns[at].column_type()
        } else if !self.is_text(at) {
            ColumnType::Numeric
        } else if self.is_mostly(at, is_numeric_date) {
            ColumnType::Date
        } else if self.is_unique(at) {
            ColumnType::Identifier
        } else {
            ColumnType::Categorical
        }
    }

    /// Returns whether most of the sampled values are text.
    pub(super) fn is_text(&self, at: usize) -> bool {
        if self.reader.legacy_rules {
            self.is_mostly(at, |value| plain(value, self.form.decimals).is_none())
        } else {
            self.sample.columns[at].is_mostly_text()
        }
    }

    fn is_mostly(&self, at: usize, test: impl Fn(&str) -> bool) -> bool {
        let present = || self.values(at).filter(|value| !is_missing(value));
        2 * present().filter(|value| test(value)).count() > present().count()
    }

    fn is_unique(&self, at: usize) -> bool {
        let mut seen = HashSet::new();
        self.rows.len() >= MIN_IDENTIFIER_ROWS && self.values(at).all(|value| seen.insert(value))
    }

    /// Returns whether the sampled values increase by one from row to row.
    pub(super) fn counts_rows(&self, at: usize) -> bool {
        let values: Option<Vec<f64>> = self.values(at).map(|text| number(text, self.form.decimals)).collect();
        self.rows.len() >= MIN_IDENTIFIER_ROWS
            && values.is_some_and(|all| all.windows(2).all(|pair| pair[1] == pair[0] + 1.0))
    }

    /// Returns whether a column has unique integers and the name of an ID or a row number.
    pub(in crate::data::csv) fn is_numeric_id(&self, at: usize) -> bool {
        const ROW_NUMBERS: [&str; 6] = ["order", "index", "no", "number", "row", "instant"];
        let (title, lowercase) = (&self.titles[at], self.titles[at].to_lowercase());
        let mut words = lowercase.split(|c: char| !c.is_alphanumeric());
        let is_id = words.clone().any(|word| ["id", "rowid", "rownames", "rownumber"].contains(&word))
            || title.ends_with("Id")
            || title == "PID"
            || title.strip_suffix("ID").is_some_and(|start| start.ends_with(char::is_lowercase));
        is_id && self.is_unique(at) && self.values(at).all(|value| value.parse::<u64>().is_ok())
            || words.any(|word| ROW_NUMBERS.contains(&word)) && self.counts_rows(at)
    }

    /// Chooses the decimal mark: by the option, else by the numbers in the table, else by the training schema.
    pub(super) fn choose_decimals(&self, plan: &mut Plan, profile: &Profile) {
        let mut evidence = DecimalEvidence::default();
        for (column, used_as) in profile.columns.iter().zip(&plan.uses) {
            let is_numeric = matches!(used_as, Use::Number(_) | Use::Label | Use::Weight);
            if is_numeric && (!column.is_mostly_text() || column.looks_like_quantities()) {
                evidence.merge(&column.decimals);
            }
        }
        let explicit = self.reader.options.decimal_comma;
        let training = self.reader.schema.and_then(|schema| schema.decimal_comma);
        let detected =
            (self.form.decimals != Decimals::Plain).then_some(self.form.decimals == Decimals::Comma);
        let proven = evidence.verdict().filter(|_| !self.reader.legacy_rules);
        plan.decimal_comma =
            explicit.or(proven).or(training).or(detected).or(evidence.point.then_some(false));
        let Some(field) = evidence.ambiguous else { return };
        let value =
            |decimals| Formatted::split(&field).and_then(|number| number.value(decimals)).unwrap_or_default();
        match plan.decimal_comma {
            None if field.contains(',')
                && !field.trim_start_matches(['-', '(']).starts_with(['$', '£', '¥']) =>
            {
                let (comma, point) = (value(Decimals::Comma), value(Decimals::Point));
                plan.decimal_question =
                    Some(format!("{field} is {comma} with --decimal comma and {point} with --decimal point"));
            }
            None => plan.decimal_comma = Some(false),
            Some(comma) if explicit.is_none() && training == Some(!comma) => plan.remarks.push(format!(
                "the decimal mark differs from that of the training data, so {field} is read as {}",
                value(plan.decimals())
            )),
            Some(_) => {}
        }
    }
}
