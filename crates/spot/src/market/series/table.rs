//! Reads prices from a table with a header.

use super::records::{Kind, Record, Records};
use crate::trace::read::{Table, excerpt};
use crate::{Error, Result};

/// The format hint appended to errors.
const FORMAT_HINT: &str = "expected the header seconds (or date),zone,dollars_per_hour and rows such as \
                           3600,us-east-1a,0.918, or the output of `aws ec2 describe-spot-price-history`";

/// The meaning of a column.
#[derive(Clone, Copy, PartialEq)]
enum Column {
    Time(Kind),
    Price,
    Zone,
    InstanceType,
    Product,
    Ignored,
}

impl Column {
    /// Parses a column name, ignoring case, spaces and punctuation. Unknown columns are not ignored, because
    /// they might distinguish products whose prices must not be mixed.
    fn parse(name: &str) -> Option<Column> {
        Some(match &*name.replace([' ', '_', '-'], "").to_ascii_lowercase() {
            "seconds" => Column::Time(Kind::Seconds),
            "date" => Column::Time(Kind::Dates),
            "timestamp" => Column::Time(Kind::Aws),
            "dollarsperhour" | "spotprice" => Column::Price,
            "zone" | "availabilityzone" => Column::Zone,
            "instancetype" => Column::InstanceType,
            "productdescription" => Column::Product,
            "availabilityzoneid" | "note" | "notes" | "remark" | "remarks" | "comment" | "comments" => {
                Column::Ignored
            }
            _ => return None,
        })
    }
}

/// Reads the table in `text`. `name` identifies it in errors.
pub(super) fn read(text: &str, name: &str) -> Result<Records> {
    let table = Table::new(text, name)?;
    let error_at = |line: usize, problem: String| Error::data(format!("{name}:{line}: {problem}"));
    let (line, header) = table.first_line();
    if header.is_empty() {
        return Err(Error::data(format!("{name}: no rows; {FORMAT_HINT}")));
    }
    if table.names().is_empty() {
        return Err(error_at(line, format!("`{}` is not a header; {FORMAT_HINT}", excerpt(header))));
    }
    let (columns, kind) = parse_header(table.names()).map_err(|text| error_at(line, text))?;
    let mut records = Records::new(kind);
    for row in table.rows() {
        let row = row?;
        if row.fields.len() != columns.len() {
            let problem = format!("{} columns, but the header has {}", row.fields.len(), columns.len());
            return Err(error_at(row.line, problem));
        }
        let field = |column| Some(row.fields[columns.iter().position(|other| *other == column)?].as_str());
        let [time, price, instance_type, product] =
            [Column::Time(kind), Column::Price, Column::InstanceType, Column::Product]
                .map(|column| field(column).unwrap_or_default());
        let record = Record { time, price, zone: field(Column::Zone), product: [instance_type, product] };
        records.push(&record, |field| table.number(field)).map_err(|text| error_at(row.line, text))?;
    }
    if records.is_empty() {
        return Err(Error::data(format!("{name}: no row after the header; add at least one price")));
    }
    Ok(records)
}

fn parse_header(names: &[String]) -> std::result::Result<(Vec<Column>, Kind), String> {
    let (mut columns, mut kinds) = (Vec::new(), Vec::new());
    for name in names {
        if name.is_empty() && columns.is_empty() {
            columns.push(Column::Ignored); // The row index that pandas and R write.
            continue;
        }
        let column =
            Column::parse(name).filter(|column| *column == Column::Ignored || !columns.contains(column));
        let column = column
            .ok_or_else(|| format!("column `{}` is unknown or duplicated; {FORMAT_HINT}", excerpt(name)))?;
        if let Column::Time(kind) = column {
            kinds.push(kind);
        }
        columns.push(column);
    }
    match kinds[..] {
        [kind] if columns.contains(&Column::Price) => Ok((columns, kind)),
        _ => Err(format!("`{}` is not a valid header; {FORMAT_HINT}", excerpt(&names.join(",")))),
    }
}
