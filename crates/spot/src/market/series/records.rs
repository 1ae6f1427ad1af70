//! Validates and collects the prices of a file in any format.

use crate::trace::read::{excerpt, parse_days, parse_time_of_day};

/// Maximum price, in dollars per hour.
const MAX_DOLLARS: f64 = 1e6;
/// Maximum timestamp, in seconds (31 years).
pub(super) const MAX_SECONDS: f64 = 1e9;
/// Maximum number of rows in a file.
const MAX_ROWS: usize = 10_000_000;

/// The kind of price history, which determines how it specifies times.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Seconds,
    Dates,
    Aws,
}

/// The unparsed fields of one price.
pub(super) struct Record<'a> {
    pub(super) time: &'a str,
    pub(super) price: &'a str,
    pub(super) zone: Option<&'a str>,
    /// The instance type and the product description, which are empty if the file omits them.
    pub(super) product: [&'a str; 2],
}

/// A parsed price.
pub(super) struct Row {
    pub(super) seconds: f64,
    pub(super) zone: String,
    pub(super) dollars: f64,
}

/// The valid prices read so far, in file order.
pub(super) struct Records {
    kind: Kind,
    rows: Vec<Row>,
    /// The product of the first row, which all rows must share.
    product: Option<[String; 2]>,
}

impl Records {
    pub(super) fn new(kind: Kind) -> Records {
        Records { kind, rows: Vec::new(), product: None }
    }

    /// Adds `record`, using `parse_number` for its numbers. The caller adds the location to an error.
    pub(super) fn push(
        &mut self,
        record: &Record<'_>,
        parse_number: impl Fn(&str) -> Option<f64>,
    ) -> Result<(), String> {
        if self.rows.len() == MAX_ROWS {
            return Err(format!("more than {MAX_ROWS} rows"));
        }
        let &Record { time, price, zone, product } = record;
        let seconds = if self.is_dated() {
            parse_timestamp(time).ok_or_else(|| {
                format!("date `{}` is invalid: expected a date such as 2024-05-31T13:45", excerpt(time))
            })?
        } else {
            parse_number(time).filter(|seconds| (0.0..=MAX_SECONDS).contains(seconds)).ok_or_else(|| {
                format!("seconds `{}` is invalid: expected 0 to {MAX_SECONDS:e}", excerpt(time))
            })?
        };
        let dollars = parse_number(price).filter(|dollars| (0.0..=MAX_DOLLARS).contains(dollars));
        let dollars = dollars.ok_or_else(|| {
            let column = if self.is_aws() { "SpotPrice" } else { "dollars_per_hour" };
            format!("{column} `{}` is invalid: expected a number from 0 to {MAX_DOLLARS:e}", excerpt(price))
        })?;
        if zone == Some("") {
            return Err("the zone has no name; omit the column if there is only one zone".into());
        }
        self.check_product(product)?;
        self.rows.push(Row { seconds, zone: zone.unwrap_or_default().into(), dollars });
        Ok(())
    }

    fn check_product(&mut self, product: [&str; 2]) -> Result<(), String> {
        let first = self.product.get_or_insert_with(|| product.map(String::from));
        let options = ["--instance-types", "--product-descriptions"];
        let Some(index) = (0..2).find(|&index| first[index] != product[index]) else { return Ok(()) };
        Err(format!(
            "this price is for `{}`, but earlier ones are for `{}`; select one with `aws ec2 \
             describe-spot-price-history {}`",
            excerpt(product[index]),
            excerpt(&first[index]),
            options[index]
        ))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(super) fn is_dated(&self) -> bool {
        self.kind != Kind::Seconds
    }

    pub(super) fn is_aws(&self) -> bool {
        self.kind == Kind::Aws
    }

    pub(super) fn into_rows(self) -> Vec<Row> {
        self.rows
    }
}

/// Parses a date such as 2024-05-31T13:45:10+02:00 as Unix time. The seconds are optional, and so is the
/// suffix: `Z`, `UTC` or an offset.
fn parse_timestamp(text: &str) -> Option<f64> {
    let (day, time) = text.split_once([' ', 'T'])?;
    let (time, offset_ms) = match time.split_once(['+', '-']) {
        Some((local, offset)) if !local.ends_with('Z') => {
            (local, parse_offset(offset)? * if time.contains('-') { -1 } else { 1 })
        }
        _ => (time.trim_end_matches("UTC"), 0),
    };
    Some((parse_days(day)? * 86_400_000 + parse_time_of_day(time.trim())? - offset_ms) as f64 / 1000.0)
}

/// Parses the unsigned part of a UTC offset (`05:30`, `0530` or `05`) as milliseconds.
fn parse_offset(text: &str) -> Option<i64> {
    let digits = text.replacen(':', "", 1);
    let is_valid = matches!(digits.len(), 2 | 4) && digits.bytes().all(|byte| byte.is_ascii_digit());
    let (hours, minutes) = is_valid.then(|| digits.split_at(2))?;
    parse_time_of_day(&format!("{hours}:{minutes:0>2}"))
}
