//! Price histories and their CSV reader.

use crate::trace::read::{Table, excerpt, parse_days, parse_time_of_day, read_text};
use crate::{Error, Result};
use std::collections::BTreeMap;
use std::io::BufRead;

/// Maximum price, in dollars per hour.
const MAX_DOLLARS: f64 = 1e6;
/// Maximum timestamp, in seconds (31 years).
const MAX_SECONDS: f64 = 1e9;
/// Maximum number of rows in a file.
const MAX_ROWS: usize = 10_000_000;

/// The price of a machine in each zone over time. A price applies until the zone's next price; the first also
/// applies to earlier times.
///
/// # Examples
/// ```
/// use dunlin_spot::market::PriceSeries;
/// let rows = "seconds,zone,dollars_per_hour\n0,a,1.0\n90,a,3.0\n";
/// let series = PriceSeries::read(rows.as_bytes(), "rows").unwrap();
/// assert_eq!(series.mean("a", 60.0, 120.0), Some(2.0)); // Half a minute at each price.
/// ```
#[derive(Clone, Debug, PartialEq)]
pub struct PriceSeries {
    /// Each zone's price changes, as (seconds, dollars per hour). Each list is sorted by time and never
    /// empty.
    zones: BTreeMap<String, Vec<(f64, f64)>>,
    /// The Unix time of second 0, if the rows have dates.
    start_unix: Option<f64>,
    notes: Vec<String>,
}

/// Column positions.
#[derive(Clone, Copy, Debug)]
struct Columns {
    count: usize,
    time: usize,
    is_date: bool,
    zone: Option<usize>,
    price: usize,
}

/// A parsed row.
struct Row {
    seconds: f64,
    zone: String,
    dollars: f64,
}

impl PriceSeries {
    /// Reads a table with the columns `seconds` or `date`, `dollars_per_hour` and, if there are several
    /// zones, `zone`.
    ///
    /// Seconds count from the start of the trace. Dates (`2024-05-31T13:45`, UTC; a space may replace the T)
    /// count from the earliest one. Rows are sorted by time, and the last row for a zone and time wins;
    /// [`PriceSeries::notes`] reports both corrections. Empty lines and lines starting with `#` are skipped.
    /// Compression, encoding, separator and quoting are auto-detected. `name` identifies the input in errors.
    ///
    /// # Errors
    /// Returns [`Error::Data`] with the file and line if the input is invalid.
    pub fn read(reader: impl BufRead, name: &str) -> Result<PriceSeries> {
        let (text, notes) = read_text(reader, name)?;
        let table = Table::new(&text, name)?;
        let error_at = |line: usize, problem: String| Error::data(format!("{name}:{line}: {problem}"));
        let (line, header) = table.first_line();
        if header.is_empty() {
            return Err(Error::data(format!("{name}: no rows; {FORMAT_HINT}")));
        }
        if table.names().is_empty() {
            return Err(error_at(line, format!("`{}` is not a header; {FORMAT_HINT}", excerpt(header))));
        }
        let columns = parse_columns(table.names()).map_err(|text| error_at(line, text))?;
        let mut rows = Vec::new();
        for fields in table.rows() {
            let fields = fields?;
            if rows.len() == MAX_ROWS {
                return Err(error_at(fields.line, format!("more than {MAX_ROWS} rows")));
            }
            rows.push(
                parse_row(&fields.fields, columns, &table).map_err(|text| error_at(fields.line, text))?,
            );
        }
        if rows.is_empty() {
            return Err(Error::data(format!("{name}: no row after the header; add at least one price")));
        }
        let mut series = PriceSeries::sorted(rows, columns.is_date);
        series.notes.splice(..0, notes);
        let last = series.zones.values().filter_map(|prices| prices.last()).map(|price| price.0);
        if last.fold(0.0, f64::max) > MAX_SECONDS {
            return Err(Error::data(format!("{name}: the rows span more than {MAX_SECONDS:e} s")));
        }
        Ok(series)
    }

    fn sorted(mut rows: Vec<Row>, is_dated: bool) -> PriceSeries {
        let mut notes = Vec::new();
        let row_count = |count: usize| format!("{count} row{}", if count == 1 { "" } else { "s" });
        let out_of_order = rows.windows(2).filter(|pair| pair[1].seconds < pair[0].seconds).count();
        if out_of_order > 0 {
            notes.push(format!("the prices go back in time at {}; sorted", row_count(out_of_order)));
            // The sort is stable, so the last duplicate stays last.
            rows.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
        }
        let start = if is_dated { rows.first().map_or(0.0, |row| row.seconds) } else { 0.0 };
        let total = rows.len();
        let mut zones: BTreeMap<String, Vec<(f64, f64)>> = BTreeMap::new();
        for Row { seconds, zone, dollars } in rows {
            let prices = zones.entry(zone).or_default();
            match prices.last_mut().filter(|last| last.0 == seconds - start) {
                Some(last) => last.1 = dollars,
                None => prices.push((seconds - start, dollars)),
            }
        }
        let unique: usize = zones.values().map(Vec::len).sum();
        if unique < total {
            notes.push(format!(
                "found {} with a duplicate zone and time; using the last price",
                row_count(total - unique)
            ));
        }
        PriceSeries { zones, start_unix: is_dated.then_some(start), notes }
    }

    /// Aligns dated prices with a run that started at Unix time `unix`.
    ///
    /// # Examples
    /// ```
    /// use dunlin_spot::market::PriceSeries;
    /// let rows = "date,dollars_per_hour\n1970-01-02T00:00,1\n1970-01-03T00:00,2\n";
    /// let series = PriceSeries::read(rows.as_bytes(), "rows").unwrap();
    /// let series = series.aligned_to_start(2.0 * 86_400.0 - 30.0);
    /// assert_eq!(series.mean("", 0.0, 60.0), Some(1.5));
    /// ```
    pub fn aligned_to_start(mut self, unix: f64) -> PriceSeries {
        if let Some(start) = &mut self.start_unix {
            let shift = std::mem::replace(start, unix) - unix;
            self.zones.values_mut().flatten().for_each(|(seconds, _)| *seconds += shift);
        }
        self
    }

    /// Returns the zone names, or a single empty name if the rows have no zones.
    pub fn zones(&self) -> impl Iterator<Item = &str> {
        self.zones.keys().map(String::as_str)
    }

    /// Returns the price zone for a machine in `zone`, or `None` if it is missing or ambiguous. Prices
    /// without zones apply to all machines, and a single zone's prices also apply to machines without a zone.
    pub fn zone_of(&self, zone: Option<&str>) -> Option<&str> {
        let has_one_zone = self.zones.len() == 1;
        self.zones().find(|priced_zone| {
            zone == Some(priced_zone) || (has_one_zone && (priced_zone.is_empty() || zone.is_none()))
        })
    }

    /// Returns user-facing notes on corrections made while reading.
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// Returns the mean hourly price in `zone` over `from_s..to_s` seconds, or `None` if the zone has no
    /// prices.
    pub fn mean(&self, zone: &str, from_s: f64, to_s: f64) -> Option<f64> {
        let prices = self.zones.get(zone)?;
        let first = prices.partition_point(|price| price.0 <= from_s).saturating_sub(1);
        let mut current = (from_s, prices[first].1);
        let mut sum = 0.0;
        for &(seconds, dollars) in prices[first + 1..].iter().take_while(|price| price.0 < to_s) {
            let seconds = seconds.max(from_s);
            sum += (seconds - current.0) * current.1;
            current = (seconds, dollars);
        }
        if current.0 == from_s {
            return Some(current.1); // Return a constant price exactly, without rounding.
        }
        Some((sum + (to_s - current.0) * current.1) / (to_s - from_s))
    }
}

/// The format hint appended to errors.
const FORMAT_HINT: &str =
    "expected the header seconds (or date),zone,dollars_per_hour and rows such as 3600,us-east-1a,0.918";

fn parse_columns(names: &[String]) -> std::result::Result<Columns, String> {
    let names: Vec<String> = names.iter().map(|name| name.to_ascii_lowercase().replace(' ', "_")).collect();
    let position = |expected: &str| names.iter().position(|name| name == expected);
    // Reject other columns: they might distinguish instance types, whose prices must not be mixed.
    let known = [
        "seconds",
        "date",
        "zone",
        "dollars_per_hour",
        "note",
        "notes",
        "remark",
        "remarks",
        "comment",
        "comments",
    ];
    let unexpected = names.iter().enumerate().find(|(index, name)| {
        !known.contains(&name.as_str()) || names[..*index].contains(name) // Duplicate column.
    });
    let time = position("seconds").xor(position("date"));
    match (unexpected, time, position("dollars_per_hour")) {
        (None, Some(time), Some(price)) => {
            let is_date = position("date").is_some();
            Ok(Columns { count: names.len(), time, is_date, zone: position("zone"), price })
        }
        (Some((_, name)), ..) => {
            Err(format!("column `{}` is unknown or duplicated; {FORMAT_HINT}", excerpt(name)))
        }
        _ => Err(format!("`{}` is not a valid header; {FORMAT_HINT}", excerpt(&names.join(",")))),
    }
}

fn parse_row(fields: &[String], columns: Columns, table: &Table) -> std::result::Result<Row, String> {
    if fields.len() != columns.count {
        return Err(format!("{} columns, but the header has {}", fields.len(), columns.count));
    }
    let time = fields[columns.time].as_str();
    let seconds = if columns.is_date {
        parse_timestamp(time).ok_or_else(|| {
            format!("date `{}` is invalid: expected a date such as 2024-05-31T13:45", excerpt(time))
        })?
    } else {
        let parsed = table.number(time).filter(|seconds| (0.0..=MAX_SECONDS).contains(seconds));
        parsed
            .ok_or_else(|| format!("seconds `{}` is invalid: expected 0 to {MAX_SECONDS:e}", excerpt(time)))?
    };
    let price = fields[columns.price].as_str();
    let dollars = table.number(price).filter(|dollars| (0.0..=MAX_DOLLARS).contains(dollars));
    let dollars = dollars.ok_or_else(|| {
        format!(
            "dollars_per_hour `{}` is invalid: expected a number from 0 to {MAX_DOLLARS:e}",
            excerpt(price)
        )
    })?;
    let zone = columns.zone.map_or("", |zone| fields[zone].as_str());
    if columns.zone.is_some() && zone.is_empty() {
        return Err("the zone has no name; omit the column if there is only one zone".into());
    }
    Ok(Row { seconds, zone: zone.into(), dollars })
}

/// Parses a date such as 2024-05-31T13:45:10Z as Unix time. Seconds and the suffix (Z or +00:00) are
/// optional.
fn parse_timestamp(text: &str) -> Option<f64> {
    let (day, time) = text.split_once([' ', 'T'])?;
    Some(
        (parse_days(day)? * 86_400_000 + parse_time_of_day(time.trim().trim_end_matches("+00:00"))?) as f64
            / 1000.0,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(rows: &str) -> Result<PriceSeries> {
        PriceSeries::read(rows.as_bytes(), "p.csv")
    }

    #[test]
    fn price_applies_until_the_next_in_its_zone() {
        let rows = "zone,dollars_per_hour,seconds\n# of two zones\na,1,100\nb,5,0\na,2,160\n\na,4,200\n";
        let series = read(rows).unwrap();
        assert_eq!(series.zones().collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(series.notes(), ["the prices go back in time at 1 row; sorted"]);
        for (from, to, expected) in
            [(0.0, 60.0, 1.0), (100.0, 160.0, 1.0), (130.0, 190.0, 1.5), (180.0, 240.0, 10.0 / 3.0)]
        {
            let mean = series.mean("a", from, to).unwrap();
            assert!((mean - expected).abs() < 1e-12, "{from}..{to}: {mean}, expected {expected}");
        }
        assert_eq!((series.mean("b", 1e6, 2e6), series.mean("c", 0.0, 1.0)), (Some(5.0), None));
    }

    #[test]
    fn dates_start_at_the_earliest_and_last_duplicate_wins() {
        let rows = "date,dollars_per_hour\n2024-05-31T12:01:00Z,3\n2024-05-31 12:00,1\n2024-05-31T12:01:00+00:00,2\n";
        let series = read(rows).unwrap();
        assert_eq!(series.mean("", 0.0, 60.0), Some(1.0));
        assert_eq!(series.mean("", 60.0, 120.0), Some(2.0));
        assert_eq!(series.notes().len(), 2);
    }

    #[test]
    fn invalid_rows_are_rejected_with_line_numbers() {
        let cases = [
            ("", "p.csv: no rows"),
            ("seconds,dollars_per_hour\n", "p.csv: no row after"),
            ("0,a,1\n", "p.csv:1: `0,a,1` is not a header"),
            ("seconds,date,dollars_per_hour\n0,0,1\n", "p.csv:1: `seconds,date"),
            ("seconds,zone\n0,a\n", "p.csv:1: `seconds,zone`"),
            ("seconds,seconds,dollars_per_hour\n", "p.csv:1: column `seconds`"),
            ("seconds,dollars_per_hour\n0,1\n1,1\n2,1,2\n", "p.csv:4: 3 columns"),
            ("seconds,dollars_per_hour\n0,1\n-1,1\n", "p.csv:3: seconds `-1`"),
            ("seconds,dollars_per_hour\nnan,1\n", "p.csv:2: seconds `nan`"),
            ("seconds,dollars_per_hour\n0,-0.5\n", "p.csv:2: dollars_per_hour `-0.5`"),
            ("seconds,dollars_per_hour\n0,inf\n", "p.csv:2: dollars_per_hour `inf`"),
            ("seconds,zone,dollars_per_hour\n0,,1\n", "p.csv:2: the zone has no name"),
            ("date,dollars_per_hour\n2024-02-30T00:00,1\n", "p.csv:2: date `2024-02-30T00:00`"),
            ("date,dollars_per_hour\n0001-01-01T00:00,1\n9999-01-01T00:00,1\n", "p.csv: the rows span"),
        ];
        for (rows, expected) in cases {
            let error = read(rows).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{rows:?}: {error}");
        }
        assert!(read("seconds,dollars_per_hour\n0,1\n").is_ok());
        assert!(PriceSeries::read(&b"seconds,dollars_per_hour\n\xff,1\n"[..], "p").is_err());
    }

    #[test]
    fn spreadsheet_exports_are_parsed() {
        let expected = read("seconds,zone,dollars_per_hour\n0,a b,0.918\n60,a b,1.5\n").unwrap();
        for text in [
            "Seconds,Zone,Dollars per hour,Remarks\n0,a b,0.918,usual\n60,a b,1.5,dear\n",
            "seconds;zone;dollars_per_hour\r\n0;a b;0,918\r\n60;a b;1,5\r\n",
            "\"zone\",\"dollars_per_hour\",\"seconds\"\n\"a b\",\"0.918\",\"0\"\n\"a b\",\"1.5\",\"60\"\n,,\n",
            "seconds\tzone\tdollars_per_hour\t\r0\ta b\t0.918\t\r60\ta b\t1.5\t\r",
        ] {
            assert_eq!(read(text).unwrap(), expected, "{text}");
        }
    }
}
