//! INT96 timestamps whose type is not recorded, as Spark and Hive write them.
//!
//! They are read in microseconds, which is Spark's unit. Nanoseconds would wrap around outside the years 1677 to 2262. The
//! decoder returns their bytes, so that the conversion shows whether it drops nanoseconds.

use crate::decode_errors::decode_error;
use arrow_array::cast::AsArray;
use arrow_array::{ArrayRef, RecordBatch, TimestampMicrosecondArray};
use arrow_schema::{DataType, Field, Schema, SchemaRef, TimeUnit};
use dunlin_error::Result;
use parquet::arrow::ARROW_SCHEMA_META_KEY;
use parquet::arrow::arrow_reader::{ArrowReaderMetadata, ArrowReaderOptions};
use parquet::basic::Type as PhysicalType;
use parquet::data_type::Int96;
use parquet::file::metadata::{FileMetaData, ParquetMetaData};
use parquet::schema::types::{SchemaDescriptor, Type};
use std::sync::Arc;

const INT96_BYTES: i32 = 12;
const MICROSECONDS: DataType = DataType::Timestamp(TimeUnit::Microsecond, None);

/// Returns metadata that decodes the INT96 columns as bytes, and the schema after [`to_microseconds`]. Nothing changes if
/// Arrow or pandas has recorded the types.
pub(super) fn decode_as_bytes(
    metadata: ArrowReaderMetadata,
) -> parquet::errors::Result<(ArrowReaderMetadata, SchemaRef)> {
    let (file, schema) = (metadata.metadata().file_metadata(), metadata.schema().clone());
    let mut properties = file.key_value_metadata().into_iter().flatten();
    if properties.any(|property| [ARROW_SCHEMA_META_KEY, "pandas"].contains(&&*property.key)) {
        return Ok((metadata, schema));
    }
    let (mut fields, mut columns) = (schema.fields().to_vec(), file.schema().get_fields().to_vec());
    for (field, column) in fields.iter_mut().zip(&mut columns) {
        if matches!(field.data_type(), DataType::Timestamp(..))
            && column.is_primitive()
            && column.get_physical_type() == PhysicalType::INT96
        {
            // Both physical types have the same plain and dictionary encodings.
            let bytes = Type::primitive_type_builder(column.name(), PhysicalType::FIXED_LEN_BYTE_ARRAY)
                .with_length(INT96_BYTES)
                .with_repetition(column.get_basic_info().repetition());
            *column = bytes.build()?.into();
            *field = Field::clone(field).with_data_type(MICROSECONDS).into();
        }
    }
    if fields[..] == schema.fields()[..] {
        return Ok((metadata, schema));
    }
    let root = Type::group_type_builder(file.schema().name()).with_fields(columns).build()?;
    let descriptor = SchemaDescriptor::new(root.into()).into();
    let file = FileMetaData::new(file.version(), file.num_rows(), None, None, descriptor, None);
    let as_bytes = ParquetMetaData::new(file, metadata.metadata().row_groups().to_vec());
    let schema = Schema::new_with_metadata(fields, schema.metadata().clone());
    Ok((ArrowReaderMetadata::try_new(as_bytes.into(), ArrowReaderOptions::new())?, schema.into()))
}

/// Converts the INT96 bytes in a `batch` of the `columns` of `schema`. Calls `on_loss` with each field that loses nanoseconds.
pub(super) fn to_microseconds(
    batch: RecordBatch,
    (schema, columns): (&Schema, &[usize]),
    on_loss: impl Fn(&Field),
) -> Result<RecordBatch> {
    let needs_conversion = |(array, column): (&ArrayRef, &usize)| {
        *array.data_type() == DataType::FixedSizeBinary(INT96_BYTES)
            && *schema.field(*column).data_type() == MICROSECONDS
    };
    if !batch.columns().iter().zip(columns).any(needs_conversion) {
        return Ok(batch);
    }
    let (mut fields, mut arrays) = (batch.schema_ref().fields().to_vec(), batch.columns().to_vec());
    for ((field, array), column) in fields.iter_mut().zip(&mut arrays).zip(columns) {
        if needs_conversion((array, column)) {
            let mut is_exact = true;
            let mut convert = |bytes: &[u8]| {
                let (words, mut time) = (bytes.as_chunks().0, Int96::new());
                let word = |index: usize| u32::from_le_bytes(words[index]);
                time.set_data(word(0), word(1), word(2));
                // Outside the years 1677 to 2262, both sides wrap around alike.
                is_exact &= time.to_micros().wrapping_mul(1000) == time.to_nanos();
                time.to_micros()
            };
            let times = array.as_fixed_size_binary().iter().map(|bytes| bytes.map(&mut convert));
            *array = Arc::new(TimestampMicrosecondArray::from_iter(times));
            *field = schema.fields()[*column].clone();
            if !is_exact {
                on_loss(field);
            }
        }
    }
    RecordBatch::try_new(Schema::new(fields).into(), arrays).map_err(decode_error)
}
