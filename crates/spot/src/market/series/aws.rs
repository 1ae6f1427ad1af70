//! Reads the JSON and text output of `aws ec2 describe-spot-price-history`.

use super::records::{Kind, Record, Records};
use crate::trace::read::excerpt;
use crate::{Error, Result};
use serde::Deserialize;
use serde_json::Value;

/// The first field of every price in the text output.
const TEXT_TAG: &str = "SPOTPRICEHISTORY";
const FORMAT_HINT: &str = "expected the output of `aws ec2 describe-spot-price-history`";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry<'a> {
    timestamp: &'a str,
    spot_price: &'a str,
    availability_zone: Option<&'a str>,
    #[serde(default)]
    instance_type: &'a str,
    #[serde(default)]
    product_description: &'a str,
}

/// Reads the JSON output, or only the list that it contains. `name` identifies the input in errors.
pub(super) fn read_json(text: &str, name: &str) -> Result<Records> {
    let error = |problem: String| Error::data(format!("{name}: {problem}"));
    let json: Value = serde_json::from_str(text).map_err(|cause| error(format!("invalid JSON: {cause}")))?;
    let entries = json.get("SpotPriceHistory").unwrap_or(&json).as_array();
    let entries = entries.ok_or_else(|| error(format!("no SpotPriceHistory list; {FORMAT_HINT}")))?;
    let mut records = Records::new(Kind::Aws);
    for (number, entry) in (1..).zip(entries) {
        let error = |problem: String| error(format!("entry {number}: {problem}"));
        let entry = Entry::deserialize(entry)
            .map_err(|cause| error(format!("{}; {FORMAT_HINT}", excerpt(&cause.to_string()))))?;
        let record = Record {
            time: entry.timestamp,
            price: entry.spot_price,
            zone: entry.availability_zone,
            product: [entry.instance_type, entry.product_description],
        };
        records.push(&record, |price| price.parse().ok()).map_err(error)?;
    }
    if records.is_empty() {
        return Err(error("no prices; check the region, instance type and time range of the request".into()));
    }
    Ok(records)
}

/// Returns whether `text` is the output of `--output text`.
pub(super) fn is_text_output(text: &str) -> bool {
    lines(text).next().is_some_and(|(_, line)| line.starts_with(TEXT_TAG))
}

/// Reads the output of `--output text`. Its fields are in alphabetical order, and recent versions have the
/// zone's ID after its name.
pub(super) fn read_text_output(text: &str, name: &str) -> Result<Records> {
    let mut records = Records::new(Kind::Aws);
    for (number, line) in lines(text) {
        let error = |problem: String| Error::data(format!("{name}:{number}: {problem}"));
        let fields: Vec<&str> = line.split('\t').map(str::trim).collect();
        let ([TEXT_TAG, zone, instance_type, product, price, time]
        | [TEXT_TAG, zone, _, instance_type, product, price, time]) = fields[..]
        else {
            let line = excerpt(line);
            return Err(error(format!("`{line}` does not have 6 or 7 tab-separated fields; {FORMAT_HINT}")));
        };
        let record = Record { time, price, zone: Some(zone), product: [instance_type, product] };
        records.push(&record, |price| price.parse().ok()).map_err(error)?;
    }
    Ok(records)
}

/// Returns the numbered lines of `text`, without empty lines, comments and pagination tokens.
fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let is_skipped = |line: &str| line.is_empty() || line.starts_with('#') || line.starts_with("NEXTTOKEN");
    (1..).zip(text.lines().map(str::trim)).filter(move |(_, line)| !is_skipped(line))
}
