//! Conversion of Excel workbooks (`.xlsx`) to CSV, so that the readers of tables and ratings apply their usual rules.
//!
//! Line n of the CSV text is row n of the sheet. Numbers always have a decimal point.

use calamine::{DataRef, Reader, SheetType, SheetVisible, Xlsx, XlsxError};
use dunlin_error::{Error, Result};
use std::fmt::Write;
use std::io::{Cursor, Read};

/// The first bytes of a zip archive, which a workbook is.
pub(crate) const MAGIC: &[u8] = b"PK\x03\x04";
/// The maximum size of a sheet as CSV. A small workbook can expand to any size.
const MAX_CSV_BYTES: usize = 1 << 30;

/// A sheet as CSV.
pub(crate) struct Sheet {
    pub(crate) csv: String,
    /// A warning about the sheets that were not read.
    pub(crate) remark: Option<String>,
}

/// The cells of a sheet that have a value.
#[derive(Default)]
struct Cells {
    /// The cells as CSV fields, concatenated.
    text: String,
    /// The row, the column and the end in `text` of each cell.
    cells: Vec<(u32, u32, usize)>,
}

/// Converts the first visible sheet that has values.
///
/// # Errors
/// Returns [`Error::Data`] if the file is not a workbook, is damaged, or has no values.
pub(crate) fn read(name: &str, mut file: impl Read) -> Result<Sheet> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map_err(Error::io(name))?;
    let unreadable = |error: XlsxError| {
        Error::Data(format!(
            "{name}: this zip archive is not a readable .xlsx workbook ({error}); save the sheet as CSV, or extract the archive"
        ))
    };
    let mut workbook = Xlsx::new(Cursor::new(bytes)).map_err(unreadable)?;
    let sheets = workbook.sheets_metadata().iter();
    let sheets =
        sheets.filter(|sheet| sheet.typ == SheetType::WorkSheet && sheet.visible == SheetVisible::Visible);
    let (mut first, mut skipped) = (None, Vec::new());
    for sheet in sheets.map(|sheet| sheet.name.clone()).collect::<Vec<_>>() {
        let max_bytes = if first.is_none() { MAX_CSV_BYTES } else { 0 };
        let cells = read_cells(&mut workbook, &sheet, max_bytes).map_err(unreadable)?;
        match first {
            _ if cells.cells.is_empty() => {}
            None => first = Some((sheet, cells)),
            Some(_) => skipped.push(format!("{sheet:?}")),
        }
    }
    let (sheet, cells) =
        first.ok_or_else(|| Error::Data(format!("{name}: the workbook has no visible values")))?;
    let csv = cells.to_csv().map_err(|problem| Error::Data(format!("{name}: sheet {sheet:?} {problem}")))?;
    let remark =
        (!skipped.is_empty()).then(|| format!("only sheet {sheet:?} is read, not {}", skipped.join(", ")));
    Ok(Sheet { csv, remark })
}

/// Reads cells until their text exceeds `max_bytes`.
fn read_cells(
    workbook: &mut Xlsx<Cursor<Vec<u8>>>,
    sheet: &str,
    max_bytes: usize,
) -> std::result::Result<Cells, XlsxError> {
    let (mut reader, mut cells) = (workbook.worksheet_cells_reader(sheet)?, Cells::default());
    while cells.text.len() <= max_bytes
        && let Some(cell) = reader.next_cell()?
    {
        let (start, (row, column)) = (cells.text.len(), cell.get_position());
        push_field(&mut cells.text, cell.get_value());
        if cells.text.len() > start {
            cells.cells.push((row, column, cells.text.len()));
        }
    }
    Ok(cells)
}

fn push_field(out: &mut String, value: &DataRef) {
    // Writing to a string cannot fail.
    let _ = match value {
        DataRef::Empty => Ok(()),
        DataRef::Int(number) => write!(out, "{number}"),
        DataRef::Float(number) => write!(out, "{number}"),
        DataRef::Bool(value) => out.write_str(if *value { "TRUE" } else { "FALSE" }),
        DataRef::Error(_) => out.write_str("#N/A"),
        DataRef::SharedString(text) => push_text(out, text),
        DataRef::String(text) | DataRef::DateTimeIso(text) | DataRef::DurationIso(text) => {
            push_text(out, text)
        }
        DataRef::DateTime(duration) if duration.is_duration() => {
            write!(out, "{}", (duration.as_f64() * 86_400_000.0).round() / 1000.0)
        }
        // The serial number of the year 10000, which is beyond the dates of Excel.
        DataRef::DateTime(time) if !(0.0..2_958_466.0).contains(&time.as_f64()) => {
            write!(out, "{}", time.as_f64())
        }
        DataRef::DateTime(time) => match time.to_ymd_hms_milli() {
            (.., hour, minute, second, _) if time.as_f64() < 1.0 => {
                write!(out, "{hour:02}:{minute:02}:{second:02}")
            }
            (year, month, day, 0, 0, 0, _) => write!(out, "{year}-{month:02}-{day:02}"),
            (year, month, day, hour, minute, second, _) => {
                write!(out, "\"{year}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}\"")
            }
        },
    };
}

/// Appends `text` on one line. It is quoted unless no separator can be detected in it.
fn push_text(out: &mut String, text: &str) -> std::fmt::Result {
    match text.trim() {
        text if text.chars().all(char::is_alphanumeric) => out.write_str(text),
        text => write!(out, "\"{}\"", text.replace('"', "\"\"").replace(char::is_control, " ")),
    }
}

impl Cells {
    /// Formats the rows, without the empty columns on either side. The rows above the first value are blank lines.
    fn to_csv(&self) -> std::result::Result<String, &'static str> {
        if !self.cells.is_sorted_by(|left, right| (left.0, left.1) < (right.0, right.1)) {
            return Err("is damaged: its cells are out of order");
        }
        let columns = || self.cells.iter().map(|(_, column, _)| *column as usize);
        let (first_column, last_column) = (columns().min().unwrap_or(0), columns().max().unwrap_or(0));
        let rows = self.cells.last().map_or(0, |(row, ..)| *row as usize + 1);
        if rows.saturating_mul(last_column + 1 - first_column).saturating_add(self.text.len()) > MAX_CSV_BYTES
        {
            return Err("is larger than 1 GiB as CSV; delete any stray cells, or save it as CSV");
        }
        let first_row = self.cells.first().map_or(0, |(row, ..)| *row as usize);
        let (mut csv, mut cells, mut start) = ("\n".repeat(first_row), self.cells.iter().peekable(), 0);
        for row in first_row..rows {
            for column in first_column..=last_column {
                if let Some((.., end)) =
                    cells.next_if(|cell| (cell.0 as usize, cell.1 as usize) == (row, column))
                {
                    csv.push_str(&self.text[start..*end]);
                    start = *end;
                }
                csv.push(if column < last_column { ',' } else { '\n' });
            }
        }
        Ok(csv)
    }
}
