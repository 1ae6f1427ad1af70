//! Formats the factor tables of a trained model as tab-separated text.

use dunlin::Table;
use dunlin::data::push_f32;
use std::ops::Range;

/// Returns one line for each available row of `table`: its name, then the values in each range of `columns`. The
/// line for row 0 follows a header that consists of `header` and the names of `rank` factors.
pub(crate) fn factors_tsv(
    table: Table<f32>,
    (header, rank): (&str, usize),
    name: &dyn Fn(usize) -> String,
    columns: &[Range<usize>],
) -> String {
    let mut text = Vec::with_capacity(12 * table.flat().len());
    if table.range().start == 0 {
        let factors: String = (0..rank).map(|factor| format!("\tfactor_{factor}")).collect();
        text.extend(format!("{header}{factors}\n").bytes());
    }
    for row in table.range() {
        text.extend_from_slice(name(row).as_bytes());
        for column in columns.iter().cloned().flatten() {
            text.push(b'\t');
            // Write 0 for a column that the table lacks, such as the bias of a model without biases.
            push_f32(&mut text, table.row(row).get(column).copied().unwrap_or(0.0));
        }
        text.push(b'\n');
    }
    String::from_utf8(text).expect("names and numbers are valid UTF-8")
}
