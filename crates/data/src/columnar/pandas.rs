//! The descriptions of a DataFrame's index and types that pandas adds to the metadata of a file.

use arrow_schema::{Field, Schema};
use serde::Deserialize;
use serde_json::Value;

/// Returns an entry for each level of the index: the name of a column, or the description of a range.
fn index_levels(schema: &Schema) -> Vec<Value> {
    let metadata = schema.metadata().get("pandas").and_then(|text| serde_json::from_str(text).ok());
    let metadata: Value = metadata.unwrap_or_default();
    metadata["index_columns"].as_array().cloned().unwrap_or_default()
}

/// Returns the names of the columns that hold the index.
pub(super) fn index_columns(schema: &Schema) -> Vec<String> {
    index_levels(schema).iter().filter_map(|level| level.as_str().map(String::from)).collect()
}

/// Returns the frequency of a column of periods. pandas stores them as ordinals, whose meaning depends on it.
pub(crate) fn period_frequency(field: &Field) -> Option<String> {
    (field.extension_type_name() == Some("pandas.period")).then(|| {
        let metadata = field.extension_type_metadata().and_then(|text| serde_json::from_str(text).ok());
        let metadata: Value = metadata.unwrap_or_default();
        metadata["freq"].as_str().unwrap_or("?").into()
    })
}

/// A named index of evenly spaced integers, which has no column in the file.
#[derive(Deserialize)]
pub(crate) struct RangeIndex {
    pub(crate) name: String,
    start: i64,
    stop: i64,
    step: i64,
}

impl RangeIndex {
    pub(crate) fn of(schema: &Schema) -> Option<RangeIndex> {
        let index = RangeIndex::deserialize(index_levels(schema).first()?).ok()?;
        (index.step != 0).then_some(index)
    }

    pub(crate) fn len(&self) -> usize {
        let is_empty = (self.start < self.stop) != (self.step > 0);
        if is_empty { 0 } else { self.start.abs_diff(self.stop).div_ceil(self.step.unsigned_abs()) as usize }
    }

    /// Returns the value of `row`, which is meaningful below [`RangeIndex::len`].
    pub(crate) fn get(&self, row: usize) -> i64 {
        self.start.wrapping_add(self.step.wrapping_mul(row as i64))
    }
}
