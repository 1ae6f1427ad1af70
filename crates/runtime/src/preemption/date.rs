//! Timestamps in the formats of metadata services: `2017-09-18T08:22:00Z` and `Mon, 19 Sep 2016 18:29:47
//! GMT`.

const MONTHS: [&str; 12] =
    ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

/// Parses either format as a Unix timestamp. Returns `None` for any other input.
pub(super) fn read(text: &str) -> Option<f64> {
    let (date, time) = match text.strip_suffix('Z') {
        Some(text) => {
            let (date, time) = text.split_once('T')?;
            let mut parts = date.split('-').map(|part| part.parse::<u32>().ok());
            ((parts.next()??, parts.next()??, parts.next()??), time)
        }
        None => {
            let mut words = text.strip_suffix(" GMT")?.split_once(", ")?.1.split(' ');
            let day = words.next()?.parse().ok()?;
            let month = words.next()?;
            let month = MONTHS.iter().position(|name| *name == month)? as u32 + 1;
            ((words.next()?.parse().ok()?, month, day), words.next()?)
        }
    };
    let mut parts =
        time.split(':').map(|part| part.parse::<f64>().ok().filter(|part| (0.0..=60.0).contains(part)));
    let seconds = parts.next()?? * 3600.0 + parts.next()?? * 60.0 + parts.next()??;
    Some(f64::from(days(date)?) * 86_400.0 + seconds)
}

/// Returns the number of days from 1970-01-01 to the given date.
fn days((year, month, day): (u32, u32, u32)) -> Option<u32> {
    if !(1970..=9999).contains(&year) || !(1..=12).contains(&month) || !(1..=31).contains(&day) {
        return None;
    }
    // Starting the year in March puts the leap day last, and every five months then have 153 days.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let leap_days = year / 4 - year / 100 + year / 400;
    Some(year * 365 + leap_days + (153 * month + 2) / 5 + day - 1 - 719_468)
}

/// Formats a Unix timestamp in ISO 8601.
pub(super) fn iso(seconds: u64) -> String {
    let ((year, month, day), time) = (date(seconds / 86_400), time(seconds));
    format!("{year}-{month:02}-{day:02}T{time}Z")
}

/// Formats a Unix timestamp as an HTTP date.
pub(super) fn http(seconds: u64) -> String {
    let days = seconds / 86_400;
    let ((year, month, day), time) = (date(days), time(seconds));
    let name = ["Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed"][days as usize % 7];
    format!("{name}, {day:02} {} {year} {time} GMT", MONTHS[month as usize - 1])
}

fn time(seconds: u64) -> String {
    format!("{:02}:{:02}:{:02}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60)
}

/// Converts days since 1970 to year, month and day, by finding the last month that starts on or before that
/// day.
fn date(since_1970: u64) -> (u32, u32, u32) {
    let months = (1970..=9999).flat_map(|year| (1..=12).map(move |month| (year, month)));
    let months = months.map_while(|(year, month)| {
        let past = since_1970.checked_sub(days((year, month, 1))?.into())?;
        Some((year, month, past as u32 + 1))
    });
    months.last().unwrap_or((1970, 1, 1))
}

#[cfg(test)]
mod tests {
    use super::{http, iso, read};

    #[test]
    fn parses_both_formats_and_rejects_others() {
        for (text, seconds) in [
            ("1970-01-01T00:00:00Z", 0.0),
            ("2000-02-29T00:00:00Z", 951_782_400.0),
            ("2017-09-18T08:22:00Z", 1_505_722_920.0),
            ("Mon, 19 Sep 2016 18:29:47 GMT", 1_474_309_787.0),
            ("Mon, 01 Mar 2100 00:00:00 GMT", 4_107_542_400.0),
        ] {
            assert_eq!(read(text), Some(seconds), "{text}");
            assert!([iso(seconds as u64), http(seconds as u64)].contains(&text.to_string()), "{text}");
        }
        for text in [
            "",
            "Z",
            "soon",
            "2017-13-18T08:22:00Z",
            "2017-09-18T08:22Z",
            "2017-09-18 08:22:00",
            "Mon, 19 GMT",
        ] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
