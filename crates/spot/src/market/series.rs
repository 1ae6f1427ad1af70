//! Price histories.

mod aws;
mod records;
mod table;

use crate::trace::read::read_text;
use crate::{Error, Result};
use records::{MAX_SECONDS, Records, Row};
use std::collections::BTreeMap;
use std::io::BufRead;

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

impl PriceSeries {
    /// Reads a table with the columns `seconds` or `date`, `dollars_per_hour` and, if there are several
    /// zones, `zone`. Also reads the output of `aws ec2 describe-spot-price-history` for one instance type
    /// and product, as JSON, text or a table.
    ///
    /// Seconds count from the start of the trace. Dates (`2024-05-31T13:45`, UTC unless an offset follows; a
    /// space may replace the T) count from the earliest one. Rows are sorted by time, and the last row for a
    /// zone and time wins; [`PriceSeries::notes`] reports both corrections. Empty lines and lines starting
    /// with `#` are skipped. Compression, encoding, separator and quoting are auto-detected. `name` identifies
    /// the input in errors.
    ///
    /// # Errors
    /// Returns [`Error::Data`] with the file and line if the input is invalid.
    pub fn read(reader: impl BufRead, name: &str) -> Result<PriceSeries> {
        let (text, notes) = read_text(reader, name)?;
        let records = if text.trim_start().starts_with(['{', '[']) {
            aws::read_json(&text, name)?
        } else if aws::is_text_output(&text) {
            aws::read_text_output(&text, name)?
        } else {
            table::read(&text, name)?
        };
        let mut series = PriceSeries::sorted(records);
        series.notes.splice(..0, notes);
        let last = series.zones.values().filter_map(|prices| prices.last()).map(|price| price.0);
        if last.fold(0.0, f64::max) > MAX_SECONDS {
            return Err(Error::data(format!("{name}: the rows span more than {MAX_SECONDS:e} s")));
        }
        Ok(series)
    }

    fn sorted(records: Records) -> PriceSeries {
        let (is_dated, is_aws) = (records.is_dated(), records.is_aws());
        let mut rows = records.into_rows();
        let mut notes = Vec::new();
        let row_count = |count: usize| format!("{count} row{}", if count == 1 { "" } else { "s" });
        let out_of_order = rows.windows(2).filter(|pair| pair[1].seconds < pair[0].seconds).count();
        // AWS lists the latest price first, so its order needs no note.
        if out_of_order > 0 && !is_aws {
            notes.push(format!("the prices go back in time at {}; sorted", row_count(out_of_order)));
        }
        // The sort is stable, so the last duplicate stays last.
        rows.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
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
    fn time_offsets_are_converted_to_utc() {
        let read_date = |date: &str| read(&format!("date,dollars_per_hour\n{date},1\n"));
        let expected = read_date("2024-05-31T23:30").unwrap();
        for date in [
            "2024-06-01T01:30:00+02:00",
            "2024-06-01 05:00:00 +0530",
            "2024-05-31 16:30:00-07",
            "2024-05-31 23:30:00 UTC",
        ] {
            assert_eq!(read_date(date).unwrap(), expected, "{date}");
        }
        for time in ["12:00+2", "12:00+24:00", "12:00+02:60", "12:00 PST", "12:00Z+02:00", "12:00+-1"] {
            assert!(read_date(&format!("2024-05-31T{time}")).is_err(), "{time}");
        }
    }

    const AWS_JSON: &str = r#"{"SpotPriceHistory": [
        {"AvailabilityZone": "us-east-1a", "InstanceType": "m5.large", "ProductDescription": "SUSE Linux",
         "SpotPrice": "0.041000", "Timestamp": "2024-05-31T15:00:00+02:00"},
        {"AvailabilityZone": "us-east-1b", "InstanceType": "m5.large", "ProductDescription": "SUSE Linux",
         "SpotPrice": "0.035000", "Timestamp": "2024-05-31T12:00:00.000Z"}], "NextToken": ""}"#;
    const AWS_TEXT: &str = "\
        SPOTPRICEHISTORY\tus-east-1a\tm5.large\tSUSE Linux\t0.041000\t2024-05-31T13:00:00+00:00\n\
        SPOTPRICEHISTORY\tus-east-1b\tuse1-az2\tm5.large\tSUSE Linux\t0.035000\t2024-05-31T12:00:00+00:00\n\
        NEXTTOKEN\tabc\n";
    const AWS_CSV: &str = "\
        Timestamp,SpotPrice,AvailabilityZone,InstanceType,ProductDescription\n\
        2024-05-31 13:00:00+00:00,0.041000,us-east-1a,m5.large,SUSE Linux\n\
        2024-05-31 12:00:00+00:00,0.035000,us-east-1b,m5.large,SUSE Linux\n";

    #[test]
    fn aws_price_history_is_read_in_every_format() {
        let rows = "date,zone,dollars_per_hour\n2024-05-31T12:00,us-east-1b,0.035\n2024-05-31T13:00,us-east-1a,0.041\n";
        let bare_list = &AWS_JSON[AWS_JSON.find('[').unwrap()..=AWS_JSON.find(']').unwrap()];
        for text in [AWS_JSON, bare_list, AWS_TEXT, AWS_CSV] {
            assert_eq!(read(text).unwrap(), read(rows).unwrap(), "{text}");
        }
    }

    #[test]
    fn aws_prices_of_different_products_are_not_mixed() {
        for (text, location) in
            [(AWS_JSON, "p.csv: entry 2: "), (AWS_TEXT, "p.csv:2: "), (AWS_CSV, "p.csv:3: ")]
        {
            for (old, new, fix) in [
                ("m5.large", "c5.large", "--instance-types"),
                ("SUSE Linux", "Windows", "--product-descriptions"),
            ] {
                let error = read(&text.replacen(old, new, 1)).unwrap_err().to_string();
                assert!(error.starts_with(location), "{error}");
                assert!([old, new, fix].iter().all(|part| error.contains(part)), "{error}");
            }
        }
        for (text, expected) in [
            (r#"{"SpotPriceHistory": []}"#, "no prices"),
            (r#"{"Reservations": []}"#, "describe-spot-price-history"),
            (r#"[{"Timestamp": "2024-05-31T12:00Z"}]"#, "entry 1: missing field `SpotPrice`"),
            (&AWS_JSON[..100], "invalid JSON"),
            (&AWS_TEXT[..45], "p.csv:1: "),
        ] {
            let error = read(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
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
