//! The 128-bit integers of Polars, which the Arrow format does not define.
//!
//! Parquet files store them as 16 bytes without a logical type, so their columns can be skipped but not read. The Arrow
//! schema in such a file is invalid, but is needed for the types of the other columns, such as durations.

use arrow_ipc::Int;
use arrow_schema::{Field, Schema};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use parquet::arrow::{ARROW_SCHEMA_META_KEY, parquet_to_arrow_schema};
use parquet::file::metadata::FileMetaData;

/// The metadata key that marks a column with 128-bit integers.
const WIDE_INTEGERS_KEY: &str = "dunlin:int128";

/// Returns whether [`repair_schema`] has found 128-bit integers in this column.
pub(crate) fn has_wide_integers(field: &Field) -> bool {
    field.metadata().contains_key(WIDE_INTEGERS_KEY)
}

/// Returns the schema of a Parquet file with 128-bit integers, in which they are bytes. Returns `None` for other files.
pub(super) fn repair_schema(file: &FileMetaData) -> Option<Schema> {
    let mut properties = file.key_value_metadata()?.clone();
    let encoded =
        properties.iter_mut().find(|property| property.key == ARROW_SCHEMA_META_KEY)?.value.as_mut()?;
    let mut bytes = BASE64_STANDARD.decode(&encoded).ok()?;
    // The message follows a continuation marker and its length.
    let message = bytes.get_mut(8..)?;
    let columns = arrow_ipc::root_as_message(message).ok()?.header_as_schema()?.fields()?;
    let offsets: Vec<Vec<usize>> = columns.iter().map(wide_integer_offsets).collect();
    if offsets.iter().all(Vec::is_empty) {
        return None;
    }
    // The decoder ignores a valid type that does not suit the stored values.
    for offset in offsets.iter().flatten() {
        *message.get_mut(*offset)? = 64;
    }
    *encoded = BASE64_STANDARD.encode(bytes);
    let schema = parquet_to_arrow_schema(file.schema_descr(), Some(&properties)).ok()?;
    let mut fields: Vec<Field> = schema.fields().iter().map(|field| field.as_ref().clone()).collect();
    for (field, _) in fields.iter_mut().zip(&offsets).filter(|(_, offsets)| !offsets.is_empty()) {
        field.metadata_mut().insert(WIDE_INTEGERS_KEY.to_string(), String::new());
    }
    Some(Schema::new_with_metadata(fields, schema.metadata().clone()))
}

/// Returns the offsets in the message of the bit widths of the 128-bit integers in `field` and its children.
fn wide_integer_offsets(field: arrow_ipc::Field) -> Vec<usize> {
    let integer = field.type_as_int().filter(|integer| integer.bitWidth() == 128);
    let offset =
        integer.map(|Int { _tab: table }| table.loc() + usize::from(table.vtable().get(Int::VT_BITWIDTH)));
    field.children().into_iter().flatten().flat_map(wide_integer_offsets).chain(offset).collect()
}
