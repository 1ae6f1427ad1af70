//! Decoding of lists of numbers and of Spark ML vectors.

use super::table::RowError;
use super::values::{NULL, Scalars, Values};
use crate::decode_errors::decode_error;
use arrow_array::Array;
use arrow_array::cast::AsArray;
use arrow_buffer::ArrowNativeType;
use arrow_schema::DataType;
use dunlin_error::Result;
use std::ops::Range;
use std::rc::Rc;

/// The fields of the struct in which Spark stores a vector.
pub(super) const SPARK_FIELDS: [&str; 4] = ["type", "size", "indices", "values"];
/// The `type` of a sparse vector. Only these have a size and indices.
const SPARSE: i64 = 0;

/// A batch of lists.
pub(super) struct Lists {
    values: Rc<Values>,
    /// The range of `values` of each row; `None` for null.
    rows: Vec<Option<Range<usize>>>,
}

impl Lists {
    pub(super) fn decode(array: &dyn Array) -> Result<Lists> {
        fn to_usize(offsets: &[impl ArrowNativeType]) -> Vec<usize> {
            offsets.iter().map(|offset| offset.as_usize()).collect()
        }
        let (values, offsets) = match array.data_type() {
            DataType::List(_) => {
                (array.as_list::<i32>().values(), to_usize(array.as_list::<i32>().value_offsets()))
            }
            DataType::LargeList(_) => {
                (array.as_list::<i64>().values(), to_usize(array.as_list::<i64>().value_offsets()))
            }
            DataType::FixedSizeList(_, length) => (
                array.as_fixed_size_list().values(),
                (0..=array.len()).map(|row| row * *length as usize).collect(),
            ),
            other => return Err(decode_error(format!("unexpected values of type {other}"))),
        };
        let (first, nulls) = (offsets[0], array.nulls());
        let range = |row: usize| {
            nulls
                .is_none_or(|nulls| nulls.is_valid(row))
                .then(|| offsets[row] - first..offsets[row + 1] - first)
        };
        let values = Values::decode(&values.slice(first, offsets[array.len()] - first))?;
        Ok(Lists { values: values.into(), rows: (0..array.len()).map(range).collect() })
    }

    /// Returns the length of each list, or `None` for null.
    pub(super) fn lengths(&self) -> impl Iterator<Item = Option<usize>> {
        self.rows.iter().map(|range| range.as_ref().map(Range::len))
    }

    /// Returns the element at `index` of each list, or null if it has none.
    pub(super) fn element(&self, index: usize) -> Scalars {
        let position =
            |range: &Option<Range<usize>>| range.clone()?.nth(index).map(|position| position as u32);
        let indices = self.rows.iter().map(|range| position(range).unwrap_or(NULL)).collect();
        Scalars { values: self.values.clone(), indices: Some(indices), is_dictionary: false }
    }
}

/// A batch of dense or sparse vectors.
pub(crate) struct Vectors {
    values: Lists,
    /// The indices of the sparse vectors; `None` for a column of plain lists.
    indices: Option<Lists>,
    /// The size of each vector; `None` for null.
    pub(super) sizes: Vec<Option<usize>>,
}

impl Vectors {
    /// Decodes an array of Spark vectors or of lists.
    pub(super) fn decode(array: &dyn Array) -> Result<Vectors> {
        let Some(fields) = array.as_struct_opt() else {
            let values = Lists::decode(array)?;
            return Ok(Vectors { sizes: values.lengths().collect(), values, indices: None });
        };
        let [kinds, sizes, indices, values] = SPARK_FIELDS
            .map(|name| fields.column_by_name(name).ok_or_else(|| decode_error("a vector lacks a field")));
        let (kinds, sizes) = (Values::decode(kinds?)?, Values::decode(sizes?)?);
        let (mut indices, values) = (Lists::decode(indices?)?, Lists::decode(values?)?);
        let size = |row: usize| match kinds.get(row).integer() {
            _ if fields.is_null(row) => None,
            Some(SPARSE) => {
                indices.rows[row].get_or_insert(0..0);
                Some(sizes.get(row).integer().and_then(|size| size.try_into().ok()).unwrap_or(0))
            }
            _ => {
                indices.rows[row] = None;
                values.rows[row].as_ref().map(Range::len)
            }
        };
        Ok(Vectors { sizes: (0..array.len()).map(size).collect(), values, indices: Some(indices) })
    }

    /// Returns the vector in `row` if it is stored densely in double precision, as Spark's are.
    #[inline(always)]
    pub(crate) fn dense_row(&self, row: usize) -> Option<&[f64]> {
        let is_sparse = self.indices.as_ref().is_some_and(|indices| indices.rows[row].is_some());
        let positions = self.values.rows[row].clone().filter(|_| self.sizes[row].is_some() && !is_sparse)?;
        self.values.values.as_doubles()?.get(positions)
    }

    /// Passes the index and the value of each stored entry of `row` to `visit`, by ascending index. A null entry
    /// is NaN. Returns false if the whole vector is null.
    #[inline(always)]
    pub(crate) fn for_each(
        &self,
        row: usize,
        mut visit: impl FnMut(usize, f64) -> std::result::Result<(), String>,
    ) -> std::result::Result<bool, String> {
        let Some(size) = self.sizes[row] else { return Ok(false) };
        let positions = self.values.rows[row].clone().unwrap_or_default();
        let value = |position: usize| self.values.values.get(position).number();
        let sparse =
            self.indices.as_ref().and_then(|indices| Some((&indices.values, indices.rows[row].clone()?)));
        let Some((indices, range)) = sparse else {
            return positions
                .enumerate()
                .try_for_each(|(index, entry)| visit(index, value(entry)))
                .map(|()| true);
        };
        if range.len() != positions.len() {
            return Err(format!(
                "a sparse vector has {} indices but {} values",
                range.len(),
                positions.len()
            ));
        }
        let mut next = 0;
        for (index, position) in range.zip(positions) {
            match indices.get(index).integer() {
                Some(index) if (next..size as i64).contains(&index) => {
                    visit(index as usize, value(position))?;
                    next = index + 1;
                }
                _ => {
                    return Err(format!(
                        "the indices of a sparse vector of size {size} must ascend and be below its size"
                    ));
                }
            }
        }
        Ok(true)
    }
}

/// Checks that all `lengths` of the column `name` are as `expected`.
pub(super) fn check_lengths(
    name: &str,
    lengths: impl Iterator<Item = Option<usize>>,
    expected: usize,
) -> std::result::Result<(), RowError> {
    match lengths
        .enumerate()
        .find_map(|(row, length)| Some((row, length.filter(|length| *length != expected)?)))
    {
        None => Ok(()),
        Some((row, length)) => Err(RowError {
            row,
            message: format!(
                "column {name:?} has {length} values, but {expected} in its first row; make all rows equally long, or \
                 skip the column with --ignore {name:?}"
            ),
        }),
    }
}
