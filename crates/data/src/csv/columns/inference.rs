//! Inference of column types and of the number format.

use super::{Columns, Plan, Role};
use crate::csv::numbers::{DecimalEvidence, FormattedNumber, parse_unitless};
use crate::csv::profile::{ColumnType, MIN_IDENTIFIER_ROWS, Profile, is_numeric_date};
use crate::messages::join_truncated;
use dunlin_text::{Decimals, Separator, is_missing, parse_number};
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
            self.is_mostly(at, |value| parse_unitless(value, self.dialect.decimals).is_none())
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
    pub(super) fn is_row_counter(&self, at: usize) -> bool {
        let values: Option<Vec<f64>> =
            self.values(at).map(|text| parse_number(text, self.dialect.decimals)).collect();
        self.rows.len() >= MIN_IDENTIFIER_ROWS
            && values.is_some_and(|all| all.windows(2).all(|pair| pair[1] == pair[0] + 1.0))
    }

    /// Returns whether a column has unique integers and the name of an ID or a row number.
    pub(in crate::csv) fn is_numeric_id(&self, at: usize) -> bool {
        const ROW_NUMBERS: [&str; 6] = ["order", "index", "no", "number", "row", "instant"];
        let (column_name, lowercase) = (&self.column_names[at], self.column_names[at].to_lowercase());
        let mut words = lowercase.split(|c: char| !c.is_alphanumeric());
        let is_id = words.clone().any(|word| ["id", "rowid", "rownames", "rownumber"].contains(&word))
            || column_name.ends_with("Id")
            || column_name == "PID"
            || column_name.strip_suffix("ID").is_some_and(|start| start.ends_with(char::is_lowercase));
        is_id && self.is_unique(at) && self.values(at).all(|value| value.parse::<u64>().is_ok())
            || words.any(|word| ROW_NUMBERS.contains(&word)) && self.is_row_counter(at)
    }

    /// Chooses the decimal mark: by the option, else by the numbers in the table, else by the training
    /// schema.
    pub(super) fn choose_decimals(&self, plan: &mut Plan, profile: &Profile) {
        let is_numeric = |at: &usize| {
            let column = &profile.columns[*at];
            matches!(plan.roles[*at], Role::Number(_) | Role::Label | Role::Weight)
                && (!column.is_mostly_text() || column.looks_like_quantities())
        };
        let numeric: Vec<usize> = (0..plan.roles.len()).filter(is_numeric).collect();
        let explicit = self.reader.options.decimal_comma;
        // For a data frame, the option also describes how its floats were serialized, which says nothing about its text.
        let allows_column_marks = !self.reader.legacy_rules && (explicit.is_none() || self.reader.is_frame);
        for (at, format) in plan.formats.iter_mut().enumerate().filter(|_| allows_column_marks) {
            let stored =
                self.reader.schema.and_then(|schema| schema.column_decimal_comma(&self.column_names[at]));
            format.decimal_comma =
                stored.map(|stored| profile.columns[at].decimals.is_decimal_comma().unwrap_or(stored));
        }
        let undecided: Vec<usize> =
            numeric.into_iter().filter(|at| plan.formats[*at].decimal_comma.is_none()).collect();
        let mut evidence = DecimalEvidence::default();
        undecided.iter().for_each(|at| evidence.merge(&profile.columns[*at].decimals));
        let training = self.reader.schema.and_then(|schema| schema.decimal_comma);
        let detected =
            (self.dialect.decimals != Decimals::Plain).then_some(self.dialect.decimals == Decimals::Comma);
        let proven = evidence.is_decimal_comma().filter(|_| !self.reader.legacy_rules);
        plan.decimal_comma =
            explicit.or(proven).or(training).or(detected).or(evidence.point.then_some(false));
        self.check_ambiguous_number(plan, &evidence);
        if let Some(table_has_comma) = plan.decimal_comma.filter(|_| allows_column_marks) {
            self.choose_column_decimals(plan, table_has_comma, &undecided, profile);
        }
    }

    /// Gives `columns` decimal marks of their own if one of them contradicts the mark of the table.
    fn choose_column_decimals(
        &self,
        plan: &mut Plan,
        table_has_comma: bool,
        columns: &[usize],
        profile: &Profile,
    ) {
        let evidence = |at: usize| &profile.columns[at].decimals;
        let others: Vec<usize> = columns
            .iter()
            .copied()
            .filter(|at| evidence(*at).is_decimal_comma() == Some(!table_has_comma))
            .collect();
        for &at in columns {
            // The schema of a data frame has no decimal point for the whole table.
            if !others.is_empty() || self.reader.is_frame && !table_has_comma && evidence(at).has_commas {
                plan.formats[at].decimal_comma = evidence(at).is_decimal_comma().or(Some(table_has_comma));
            }
        }
        if !others.is_empty() {
            let (column_mark, table_mark) =
                if table_has_comma { ("point", "comma") } else { ("comma", "point") };
            let column_names =
                join_truncated(others.iter().map(|at| format!("{:?}", self.column_names[*at])));
            let mut remark = format!(
                "numbers are read with a decimal {column_mark} in {column_names}, and with a decimal {table_mark} in other columns"
            );
            let mut guessed = columns.iter().filter(|at| evidence(**at).is_decimal_comma().is_none());
            let example = guessed.find_map(|at| {
                let field = evidence(*at).ambiguous.as_ref()?;
                Some(format!(", where {field} is {}", plan.number(*at, field)?))
            });
            remark.extend(example);
            plan.remarks.push(remark);
        }
    }

    /// Records a question or a warning for a number such as `1,234` or `1.234` whose value is ambiguous.
    fn check_ambiguous_number(&self, plan: &mut Plan, evidence: &DecimalEvidence) {
        let Some(field) = &evidence.ambiguous else { return };
        let value = |decimals| {
            FormattedNumber::split(field).and_then(|number| number.value(decimals)).unwrap_or_default()
        };
        let (comma, point) = (value(Decimals::Comma), value(Decimals::Point));
        let (has_semicolons, is_euros) =
            (self.dialect.separator == Separator::Byte(b';'), field.contains('€'));
        let is_dollars = field.trim_start_matches(['-', '(']).starts_with(['$', '£', '¥']);
        let training = self.reader.schema.and_then(|schema| schema.decimal_comma);
        match plan.decimal_comma {
            None if field.contains(',') && !is_dollars || is_euros => {
                plan.suggests_comma = if is_euros { !field.contains(',') } else { has_semicolons };
                plan.decimal_question =
                    Some(format!("{field} is {comma} with --decimal comma and {point} with --decimal point"));
            }
            None => {
                plan.decimal_comma = Some(false);
                plan.remarks.extend(evidence.thousands_warning().filter(|_| has_semicolons && !is_dollars));
            }
            // A semicolon table is likely to have decimal commas, whatever the training table had.
            Some(false)
                if has_semicolons && field.contains(',') && self.reader.options.decimal_comma.is_none() =>
            {
                plan.remarks.extend(evidence.thousands_warning());
            }
            Some(is_comma) if self.reader.options.decimal_comma.is_none() && training == Some(!is_comma) => {
                plan.remarks.push(format!(
                    "the decimal mark differs from that of the training data, so {field} is read as {}",
                    value(plan.decimals())
                ));
            }
            Some(_) => {}
        }
    }
}
