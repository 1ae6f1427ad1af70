//! Tables of formatted values, for terminals and pages.

use std::fmt::{Display, Formatter, Result};

/// A table with a title. Its texts may come from the user's data, so a page must escape them. [`Display`] aligns the
/// columns and replaces control characters.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Table {
    /// The title.
    pub title: String,
    /// The number of leading columns that hold text. The others hold numbers.
    pub text_columns: usize,
    /// The column names.
    pub header: Vec<String>,
    /// The cells of each row.
    pub rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates a table.
    pub fn new<'a>(
        title: String,
        text_columns: usize,
        header: impl IntoIterator<Item = &'a str>,
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> Table {
        let header = header.into_iter().map(String::from).collect();
        Table { title, text_columns, header, rows: rows.into_iter().collect() }
    }
}

impl Display for Table {
    fn fmt(&self, out: &mut Formatter<'_>) -> Result {
        let printable = |text: &str| text.replace(char::is_control, "\u{fffd}");
        let lines = || std::iter::once(&self.header).chain(&self.rows);
        let width = |column: usize| lines().filter_map(|line| Some(line.get(column)?.chars().count())).max();
        let widths: Vec<usize> = (0..self.header.len()).filter_map(width).collect();
        out.write_str(&printable(&self.title))?;
        for line in lines() {
            let cell = |(column, (text, width)): (usize, (&String, &usize))| match column < self.text_columns
            {
                true => format!("  {text:<0$}", (*width).min(MAX_PADDING)),
                false => format!("  {text:>0$}", (*width).min(MAX_PADDING)),
            };
            let line: String = line.iter().zip(&widths).enumerate().map(cell).collect();
            write!(out, "\n{}", printable(line.trim_end()))?;
        }
        Ok(())
    }
}

/// The maximum width to which cells are padded, so that one long name does not widen every row.
const MAX_PADDING: usize = 60;
