//! Inference of column types and of the number format.

use super::{Columns, Plan, Role};
use crate::csv::labels::has_leading_zero;
use crate::csv::numbers::{DecimalEvidence, FormattedNumber, MarkCheck, is_in_dollars, parse_unitless};
use crate::csv::profile::{ColumnType, MIN_IDENTIFIER_ROWS, Profile, is_numeric_date};
use crate::messages::join_truncated;
use dunlin_text::{Decimals, Separator, is_missing, parse_number};
use std::collections::HashSet;

impl Columns<'_> {
    pub(super) fn column_type(&self, position: usize, profile: &Profile) -> ColumnType {
        if !self.reader.legacy_rules {
            profile.columns[position].column_type()
        } else if !self.is_text(position) {
            ColumnType::Numeric
        } else if self.is_mostly(position, is_numeric_date) {
            ColumnType::Date
        } else if self.is_unique(position) {
            ColumnType::Identifier
        } else {
            ColumnType::Categorical
        }
    }

    /// Returns whether most of the sampled values are text.
    pub(super) fn is_text(&self, position: usize) -> bool {
        if self.reader.legacy_rules {
            self.is_mostly(position, |value| parse_unitless(value, self.dialect.decimals).is_none())
        } else {
            self.sample.columns[position].is_mostly_text()
        }
    }

    fn is_mostly(&self, position: usize, test: impl Fn(&str) -> bool) -> bool {
        let present = || self.values(position).filter(|value| !is_missing(value));
        2 * present().filter(|value| test(value)).count() > present().count()
    }

    pub(super) fn is_unique(&self, position: usize) -> bool {
        let mut seen = HashSet::new();
        self.rows.len() >= MIN_IDENTIFIER_ROWS && self.values(position).all(|value| seen.insert(value))
    }

    /// Returns whether the sampled values increase by one from row to row.
    pub(super) fn is_row_counter(&self, position: usize) -> bool {
        let values: Option<Vec<f64>> =
            self.values(position).map(|text| parse_number(text, self.dialect.decimals)).collect();
        self.rows.len() >= MIN_IDENTIFIER_ROWS
            && values.is_some_and(|all| all.windows(2).all(|pair| pair[1] == pair[0] + 1.0))
    }

    /// Returns a sampled integer with a leading zero, as in a postal code.
    pub(super) fn zero_padded_value(&self, position: usize) -> Option<&str> {
        self.values(position)
            .find(|value| has_leading_zero(value) && value.bytes().all(|byte| byte.is_ascii_digit()))
    }

    /// Returns whether a column has unique integers and the name of an ID or a row number.
    pub(in crate::csv) fn is_numeric_id(&self, position: usize) -> bool {
        const ROW_NUMBERS: [&str; 6] = ["order", "index", "no", "number", "row", "instant"];
        let (column_name, lowercase) =
            (&self.column_names[position], self.column_names[position].to_lowercase());
        let mut words = lowercase.split(|c: char| !c.is_alphanumeric());
        let is_id = words.clone().any(|word| ["id", "rowid", "rownames", "rownumber"].contains(&word))
            || column_name.ends_with("Id")
            || column_name == "PID"
            || column_name.strip_suffix("ID").is_some_and(|start| start.ends_with(char::is_lowercase));
        is_id && self.is_unique(position) && self.values(position).all(|value| value.parse::<u64>().is_ok())
            || words.any(|word| ROW_NUMBERS.contains(&word)) && self.is_row_counter(position)
    }

    /// Chooses the decimal mark: by the option, else by the numbers in the table, else by the training
    /// schema.
    pub(super) fn choose_decimals(&self, plan: &mut Plan, profile: &Profile) {
        let is_numeric = |position: &usize| {
            let column = &profile.columns[*position];
            matches!(plan.roles[*position], Role::Number(_) | Role::Label | Role::Weight)
                && (!column.is_mostly_text() || column.looks_like_quantities())
        };
        let numeric: Vec<usize> = (0..plan.roles.len()).filter(is_numeric).collect();
        let explicit = self.reader.options.decimal_comma;
        // For a data frame, the option only describes how its float columns are formatted. Its text columns
        // may still use another decimal mark.
        let allows_column_marks =
            !self.reader.legacy_rules && (explicit.is_none() || self.reader.is_dataframe);
        let is_typed_file = self.reader.is_dataframe && !self.reader.is_in_memory;
        for (position, format) in plan.formats.iter_mut().enumerate().filter(|_| allows_column_marks) {
            let training_mark = self.reader.number_schema().and_then(|schema| {
                schema
                    .column_decimal_comma(&self.column_names[position])
                    .or(schema.decimal_comma.filter(|_| is_typed_file))
            });
            format.decimal_comma = training_mark.map(|training_mark| {
                profile.columns[position].decimals.is_decimal_comma().unwrap_or(training_mark)
            });
        }
        let undecided: Vec<usize> =
            numeric.into_iter().filter(|position| plan.formats[*position].decimal_comma.is_none()).collect();
        let mut evidence = DecimalEvidence::default();
        undecided.iter().for_each(|position| evidence.merge(&profile.columns[*position].decimals));
        let training_has_comma = self.reader.number_schema().and_then(|schema| schema.decimal_comma);
        let detected =
            (self.dialect.decimals != Decimals::Plain).then_some(self.dialect.decimals == Decimals::Comma);
        let from_evidence = evidence.is_decimal_comma().filter(|_| !self.reader.legacy_rules);
        plan.decimal_comma = explicit
            .or(from_evidence)
            .or(training_has_comma)
            .or(detected)
            .or(evidence.point.then_some(false));
        self.check_ambiguous_number(plan, &evidence);
        if let Some(table_has_comma) = plan.decimal_comma.filter(|_| allows_column_marks) {
            self.choose_column_decimals(plan, table_has_comma, &undecided, profile);
        }
        if allows_column_marks && self.text_decimal_comma.is_none() {
            let check =
                |position: usize| MarkCheck::new(plan.column_decimals(position), self.values(position));
            plan.mark_checks = (0..plan.roles.len()).map(check).collect();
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
        let evidence = |position: usize| &profile.columns[position].decimals;
        let conflicting_columns: Vec<usize> = columns
            .iter()
            .copied()
            .filter(|position| evidence(*position).is_decimal_comma() == Some(!table_has_comma))
            .collect();
        for &position in columns {
            // The schema of a data frame does not store a table-wide decimal point, so columns whose numbers
            // contain commas record their own mark.
            if !conflicting_columns.is_empty()
                || self.reader.is_dataframe && !table_has_comma && evidence(position).has_commas
            {
                plan.formats[position].decimal_comma =
                    evidence(position).is_decimal_comma().or(Some(table_has_comma));
            }
        }
        if !conflicting_columns.is_empty() {
            let (column_mark, table_mark) =
                if table_has_comma { ("point", "comma") } else { ("comma", "point") };
            let column_names = join_truncated(
                conflicting_columns.iter().map(|position| format!("{:?}", self.column_names[*position])),
            );
            let mut remark = format!(
                "numbers are read with a decimal {column_mark} in {column_names}, and with a decimal {table_mark} in other columns"
            );
            let mut undecided_columns =
                columns.iter().filter(|position| evidence(**position).is_decimal_comma().is_none());
            let example = undecided_columns.find_map(|position| {
                let field = evidence(*position).ambiguous.as_ref()?;
                Some(format!(", where {field} is {}", plan.number(*position, field)?))
            });
            remark.extend(example);
            plan.remarks.push(remark);
        }
    }

    /// Records an ambiguity or a warning for a number such as `1,234` or `1.234` whose value is ambiguous.
    fn check_ambiguous_number(&self, plan: &mut Plan, evidence: &DecimalEvidence) {
        let Some(field) = &evidence.ambiguous else { return };
        let value = |decimals| {
            FormattedNumber::split(field).and_then(|number| number.value(decimals)).unwrap_or_default()
        };
        let (comma, point) = (value(Decimals::Comma), value(Decimals::Point));
        let (has_semicolons, is_euros) =
            (self.dialect.separator == Separator::Byte(b';'), field.contains('€'));
        let is_dollars = is_in_dollars(field);
        let training_has_comma = self.reader.number_schema().and_then(|schema| schema.decimal_comma);
        let had_commas = self.reader.may_have_commas_of_parent();
        // Dollar amounts and comma-separated files rarely have decimal commas, so they only give a warning.
        let follows_commas = had_commas && !is_dollars && self.dialect.separator != Separator::Byte(b',');
        match plan.decimal_comma {
            None if field.contains(',') && !is_dollars || is_euros || follows_commas => {
                plan.suggests_comma =
                    if is_euros { !field.contains(',') } else { has_semicolons || follows_commas };
                plan.decimal_ambiguity =
                    Some(format!("{field} is {comma} with --decimal comma and {point} with --decimal point"));
            }
            None => {
                plan.decimal_comma = Some(false);
                let is_doubtful = had_commas || has_semicolons && !is_dollars;
                plan.remarks.extend(evidence.thousands_warning().filter(|_| is_doubtful));
            }
            // Warn, because a semicolon-separated table is likely to have decimal commas even if the training
            // table did not.
            Some(false)
                if has_semicolons && field.contains(',') && self.reader.options.decimal_comma.is_none() =>
            {
                plan.remarks.extend(evidence.thousands_warning());
            }
            Some(is_comma)
                if self.reader.options.decimal_comma.is_none()
                    && training_has_comma.or(had_commas.then_some(true)) == Some(!is_comma) =>
            {
                plan.remarks.push(format!(
                    "the decimal mark differs from that of the {} data, so {field} is read as {}",
                    if had_commas { "parent's" } else { "training" },
                    value(plan.decimals())
                ));
            }
            Some(true)
                if self.dialect.separator == Separator::Byte(b',')
                    && !self.reader.is_dataframe
                    && !evidence.has_commas
                    && evidence.is_decimal_comma().or(self.reader.options.decimal_comma).is_none() =>
            {
                plan.remarks.push(format!(
                    "{field} is read as {comma}, because the training data has decimal commas; --decimal point reads it as {point}"
                ));
            }
            Some(_) => {}
        }
    }
}
