//! Tests of Parquet and Arrow input.
