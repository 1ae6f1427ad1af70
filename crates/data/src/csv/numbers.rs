//! Numbers as spreadsheets format them: `$1,200.50`, `5%`, `41 250,5`, `(3.20)`, `12 kg`.

use dunlin_text::{Decimals, parse_number};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;

const CURRENCY_NAMES: [&str; 14] =
    ["USD", "EUR", "GBP", "CHF", "JPY", "CNY", "INR", "CAD", "AUD", "Rs", "Rs.", "kr", "zł", "円"];
const GROUP_SEPARATORS: [char; 6] = [' ', '\u{a0}', '\u{202f}', '\u{2009}', '\'', '’'];
const MAX_UNIT_CHARS: usize = 8;
/// The search for a decimal point, which slows parsing down, ends after this many ambiguous numbers.
const MAX_AMBIGUOUS_NUMBERS: usize = 1000;

pub(super) fn is_currency(unit: &str) -> bool {
    let is_symbol = |c: char| matches!(c, '$' | '¢'..='¥' | '฿' | '\u{20a0}'..='\u{20c0}' | '￥');
    // `US$` is a currency, but `$M`, as in `$1.5M`, includes a multiplier.
    unit.ends_with(is_symbol) && unit.chars().rev().skip(1).all(|c| c.is_ascii_uppercase())
        || CURRENCY_NAMES.contains(&unit)
}

/// Returns whether a `field` is in dollars, pounds or yen, which are usually written with a decimal point.
pub(super) fn is_in_dollars(field: &str) -> bool {
    field.trim_start_matches(['-', '(']).starts_with(['$', '£', '¥'])
}

/// Parses a number without a unit. `True` and `False` are 1 and 0.
pub(super) fn parse_unitless(field: &str, decimals: Decimals) -> Option<f64> {
    let keyword = |keyword: &str, value| field.eq_ignore_ascii_case(keyword).then_some(value);
    parse_number(field, decimals).or_else(|| keyword("true", 1.0)).or_else(|| keyword("false", 0.0))
}

/// Parses a field of a numeric column whose values are in `unit`, which may be empty.
pub(super) fn parse(field: &str, decimals: Decimals, unit: &str) -> Option<f64> {
    let formatted = FormattedNumber::split(field)?;
    let value = formatted.value(decimals)?;
    // Among percentages, a bare 0.5 could mean 0.5% or 50%.
    (formatted.unit == unit || formatted.unit.is_empty() && (unit != "%" || value == 0.0)).then_some(value)
}

/// A field split into sign, digits and unit.
pub(super) struct FormattedNumber<'a> {
    is_negative: bool,
    digits: Cow<'a, str>,
    pub(super) unit: String,
}

impl<'a> FormattedNumber<'a> {
    pub(super) fn split(field: &'a str) -> Option<FormattedNumber<'a>> {
        if parse_unitless(field, Decimals::Plain).is_some() {
            return Some(FormattedNumber { is_negative: false, digits: field.into(), unit: String::new() });
        }
        let start = field.find(|c: char| c.is_ascii_digit())?;
        let end = field.rfind(|c: char| c.is_ascii_digit())? + 1;
        let start =
            start - usize::from(field[..start].ends_with(['.', ',']) && !field[..start].ends_with("Rs."));
        let end = end + usize::from(matches!(&field[end..], "." | ","));
        let (prefix, digits, suffix) = (&field[..start], &field[start..end], field[end..].trim());
        // Accountants write negative amounts in parentheses.
        let in_parentheses = prefix.contains('(') && suffix.ends_with(')');
        let suffix = if in_parentheses { suffix[..suffix.len() - 1].trim() } else { suffix };
        let is_sign = |c: char| matches!(c, '+' | '-' | '−') || in_parentheses && c == '(';
        let currency = prefix.trim_matches(|c: char| is_sign(c) || c.is_whitespace());
        let is_unit = suffix.chars().count() <= MAX_UNIT_CHARS
            && suffix.chars().all(|c| c.is_alphabetic() || "%°/²³+".contains(c));
        let is_valid = prefix.matches(is_sign).count() <= 1
            && (currency.is_empty() || is_currency(currency))
            && (is_unit || is_currency(suffix));
        if !is_valid || in_parentheses && field.len() == digits.len() + 2 && !digits.contains(['.', ',']) {
            return None;
        }
        let is_negative = in_parentheses || prefix.contains(['-', '−']);
        Some(FormattedNumber {
            is_negative,
            digits: remove_grouping(digits)?,
            unit: [currency, suffix].concat(),
        })
    }

    pub(super) fn value(&self, decimals: Decimals) -> Option<f64> {
        // A number never starts with a thousands group of 0.
        let zero_group = if decimals == Decimals::Comma { "0." } else { "0," };
        if self.digits.trim_start_matches(['+', '-']).starts_with(zero_group) {
            return None;
        }
        parse_unitless(&self.digits, decimals).map(|value| if self.is_negative { -value } else { value })
    }

    /// Returns the value, parsed with whichever decimal mark makes it a valid number.
    pub(super) fn any_value(&self) -> Option<f64> {
        self.value(Decimals::Point).or_else(|| self.value(Decimals::Comma))
    }
}

/// Rewrites a number with Indian grouping, such as `12,50,000`, so that it parses only with a decimal point.
fn remove_indian_grouping(digits: &str) -> Option<String> {
    let (integer, fraction) = digits.split_once('.').unwrap_or((digits, "0"));
    let (first, rest) = integer.split_once(',')?;
    let (pairs, last) = rest.rsplit_once(',')?;
    let is_grouped =
        (1..=2).contains(&first.len()) && pairs.split(',').all(|pair| pair.len() == 2) && last.len() == 3;
    is_grouped.then(|| format!("{}.{fraction}", integer.replace(',', "")))
}

/// Removes the commas of Indian grouping, and spaces or apostrophes between groups of three digits.
fn remove_grouping(digits: &str) -> Option<Cow<'_, str>> {
    if !digits.contains(GROUP_SEPARATORS) {
        return Some(remove_indian_grouping(digits).map_or(digits.into(), Cow::Owned));
    }
    let (integer, fraction) = digits.split_at(digits.find(['.', ',']).unwrap_or(digits.len()));
    let mut groups = integer.split(GROUP_SEPARATORS);
    let is_grouped = (1..=3).contains(&groups.next()?.len()) && groups.all(|group| group.len() == 3);
    (is_grouped && !integer.starts_with('0'))
        .then(|| (integer.replace(GROUP_SEPARATORS, "") + fraction).into())
}

/// The evidence that fields give about their decimal mark.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct DecimalEvidence {
    /// Whether some field is a number only with a decimal point.
    pub(super) point: bool,
    /// Whether some field is a number only with a decimal comma.
    pub(super) comma: bool,
    /// Whether some number contains a comma, as a decimal mark or as a thousands separator.
    pub(super) has_commas: bool,
    /// An example of a field whose value depends on the decimal mark, such as `1,234` or `1.234`. Examples
    /// with a comma are preferred, and then those that are not in dollars.
    pub(super) ambiguous: Option<String>,
    /// The number of such fields that were added.
    #[serde(skip)]
    ambiguous_count: usize,
}

impl DecimalEvidence {
    pub(crate) fn add(&mut self, field: &str) {
        let is_informative =
            field.contains(',') || field.contains('.') && !(self.point && self.ambiguous.is_some());
        let Some(formatted) = is_informative.then(|| FormattedNumber::split(field)).flatten() else { return };
        self.has_commas |= field.contains(',');
        match (formatted.value(Decimals::Point), formatted.value(Decimals::Comma)) {
            (Some(_), None) => self.point = true,
            (None, Some(_)) => self.comma = true,
            (point, comma) if point != comma => self.add_ambiguous(field),
            _ => {}
        }
    }

    /// Adds a `field` for which [`MarkCheck::is_doubtful`] holds, unless an earlier one has shown the mark.
    pub(crate) fn add_doubtful(&mut self, field: &str) {
        if !self.point && !self.comma {
            self.add(field);
        }
    }

    fn add_ambiguous(&mut self, field: &str) {
        let preference = |field: &str| (field.contains(','), field.contains(',') || !is_in_dollars(field));
        if self.ambiguous.as_ref().is_none_or(|example| preference(example) < preference(field)) {
            self.ambiguous = Some(field.into());
        }
        self.ambiguous_count += 1;
    }

    /// Returns whether a number with a point or an ambiguous one was added.
    pub(crate) fn has_marks(&self) -> bool {
        self.point || self.ambiguous.is_some()
    }

    /// Returns whether more numbers with a point are worth adding.
    pub(crate) fn needs_points(&self) -> bool {
        !self.point && self.ambiguous_count < MAX_AMBIGUOUS_NUMBERS
    }

    pub(crate) fn merge(&mut self, other: &DecimalEvidence) {
        self.point |= other.point;
        self.comma |= other.comma;
        self.has_commas |= other.has_commas;
        other.ambiguous.iter().for_each(|field| self.add_ambiguous(field));
    }

    /// Returns a warning if a field such as `1.200` is ambiguous and no other field shows whether its mark
    /// groups thousands.
    pub(crate) fn thousands_warning(&self) -> Option<String> {
        Some(format!("{}, use --decimal comma", self.describe_ambiguity(Decimals::Point)?))
    }

    /// Returns a warning if the doubtful numbers of a `column` that is read with `decimals` are all ambiguous.
    pub(crate) fn doubtful_mark_warning(&self, column: &str, decimals: Decimals) -> Option<String> {
        let ambiguity = self.describe_ambiguity(decimals)?;
        Some(format!("column {column:?}: {ambiguity}, write it in the format of the other numbers"))
    }

    /// Gives both values of an ambiguous field that is read with `decimals`, unless another field shows the mark.
    fn describe_ambiguity(&self, decimals: Decimals) -> Option<String> {
        let field = self.ambiguous.as_ref().filter(|_| !self.point && !self.comma)?;
        let number = FormattedNumber::split(field)?;
        let other = if decimals == Decimals::Comma { Decimals::Point } else { Decimals::Comma };
        Some(format!("{field} is read as {}; if it means {}", number.value(decimals)?, number.value(other)?))
    }

    /// Returns whether the decimal mark is a comma, or `None` if the evidence is absent or contradictory.
    pub(crate) fn is_decimal_comma(&self) -> Option<bool> {
        (self.point != self.comma).then_some(self.comma)
    }
}

/// The check for numbers of one column that may be meant with the other decimal mark.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MarkCheck {
    decimals: Decimals,
    /// Whether a thousands separator would be unexpected after the sampled numbers.
    doubts_grouping: bool,
}

impl MarkCheck {
    /// Creates the check for a column that is read with `decimals` and starts with the fields of `sample`.
    pub(crate) fn new<'a>(decimals: Decimals, sample: impl Iterator<Item = &'a str>) -> MarkCheck {
        let (mut has_fractions, mut has_points) = (false, false);
        for field in sample {
            if let Some(value) = FormattedNumber::split(field).and_then(|number| number.value(decimals)) {
                has_fractions |= value.fract() != 0.0;
                has_points |= field.contains('.');
            }
        }
        // Most programs write decimal points, so a first point is doubtful even among whole numbers.
        let doubts_grouping = has_fractions || decimals == Decimals::Comma && !has_points;
        MarkCheck { decimals, doubts_grouping }
    }

    /// Returns whether the number `field` groups thousands unexpectedly, or is in dollars and has a decimal comma.
    pub(crate) fn is_doubtful(self, field: &str) -> bool {
        match self.decimals {
            Decimals::Comma if field.contains(',') && is_in_dollars(field) => true,
            Decimals::Comma => self.doubts_grouping && field.contains('.'),
            Decimals::Point => self.doubts_grouping && field.contains(','),
            Decimals::Plain => false,
        }
    }
}
