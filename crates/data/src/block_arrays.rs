//! The contents of a block as flat arrays of 32-bit values, the form in which they are stored, sent and hashed.

use crate::{Block, Contents, DenseRows, Documents, Ratings, RowPairs, SparseRows};
use bytemuck::cast_slice;
use dunlin_error::{Error, Result};
use twox_hash::XxHash3_64;

#[cold]
pub(crate) fn pairs_unsupported() -> Error {
    Error::Usage(
        "--memory: pairs of rows cannot be stored on disk; omit --memory, or train on labeled rows".into(),
    )
}

impl Contents {
    /// Returns contents with the same layout and no rows.
    pub(crate) fn to_empty(&self) -> Contents {
        match self {
            Contents::Sparse(_) => Contents::Sparse(SparseRows::default()),
            Contents::Dense(rows) => Contents::Dense(DenseRows { width: rows.width, ..DenseRows::default() }),
            Contents::Ratings(_) => Contents::Ratings(Ratings::default()),
            Contents::Documents(_) => Contents::Documents(Documents::default()),
            Contents::Pairs(pairs) => Contents::Pairs(RowPairs {
                rows: Box::new(pairs.rows.to_empty()),
                pairs: Vec::new(),
                similar: Vec::new(),
            }),
        }
    }

    /// Returns the arrays in field order, padded with empty ones.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] for pairs.
    pub(crate) fn arrays(&self) -> Result<[&[u32]; 6]> {
        Ok(match self {
            Contents::Sparse(SparseRows { offsets, columns, values, classes, targets, weights }) => {
                [offsets, columns, cast_slice(values), classes, cast_slice(targets), cast_slice(weights)]
            }
            Contents::Dense(DenseRows { values, classes, targets, weights, .. }) => {
                [cast_slice(values), classes, cast_slice(targets), cast_slice(weights), &[], &[]]
            }
            Contents::Ratings(Ratings { users, items, ratings }) => {
                [users, items, cast_slice(ratings), &[], &[], &[]]
            }
            Contents::Documents(Documents { offsets, words, counts }) => {
                [offsets, words, counts, &[], &[], &[]]
            }
            Contents::Pairs(_) => return Err(pairs_unsupported()),
        })
    }

    /// Returns the lengths of the [`arrays`](Contents::arrays).
    pub(crate) fn array_lengths(&self) -> Result<[u32; 6]> {
        let arrays = self.arrays()?;
        match arrays.iter().all(|array| u32::try_from(array.len()).is_ok()) {
            true => Ok(arrays.map(|array| array.len() as u32)),
            false => Err(Error::Data("a block has more than 2^32 values; increase --blocks".into())),
        }
    }

    /// Returns the contents as one record; see [`Contents::with_records`].
    pub(crate) fn to_record(&self) -> Result<Vec<u32>> {
        let lengths = self.array_lengths()?;
        Ok([&[&lengths[..]], &self.arrays()?[..]].concat().concat())
    }

    /// Returns contents with this layout and the rows in `records`. Each record holds the
    /// [`array_lengths`](Contents::array_lengths) of consecutive rows, followed by their arrays. Returns `None` if a
    /// record is truncated.
    pub(crate) fn with_records(&self, mut records: &[u32]) -> Option<Contents> {
        let mut contents = self.to_empty();
        while let Some(lengths) = records.split_off(..6) {
            let mut arrays = [&[][..]; 6];
            for (array, length) in arrays.iter_mut().zip(lengths) {
                *array = records.split_off(..*length as usize)?;
            }
            contents.append(arrays);
        }
        records.is_empty().then_some(contents)
    }

    /// Appends rows that are given as the [`arrays`](Contents::arrays) of contents with the same layout.
    pub(crate) fn append(&mut self, [first, second, third, fourth, fifth, sixth]: [&[u32]; 6]) {
        match self {
            Contents::Sparse(rows) => {
                append_offsets(&mut rows.offsets, first);
                rows.columns.extend_from_slice(second);
                rows.values.extend_from_slice(cast_slice(third));
                rows.classes.extend_from_slice(fourth);
                rows.targets.extend_from_slice(cast_slice(fifth));
                rows.weights.extend_from_slice(cast_slice(sixth));
            }
            Contents::Dense(rows) => {
                rows.values.extend_from_slice(cast_slice(first));
                rows.classes.extend_from_slice(second);
                rows.targets.extend_from_slice(cast_slice(third));
                rows.weights.extend_from_slice(cast_slice(fourth));
            }
            Contents::Ratings(ratings) => {
                ratings.users.extend_from_slice(first);
                ratings.items.extend_from_slice(second);
                ratings.ratings.extend_from_slice(cast_slice(third));
            }
            Contents::Documents(documents) => {
                append_offsets(&mut documents.offsets, first);
                documents.words.extend_from_slice(second);
                documents.counts.extend_from_slice(third);
            }
            Contents::Pairs(_) => unreachable!("pairs have no arrays"),
        }
    }
}

fn append_offsets(offsets: &mut Vec<u32>, more: &[u32]) {
    let base = offsets.pop().unwrap_or(0);
    offsets.extend(more.iter().map(|offset| base.wrapping_add(*offset)));
}

impl Block {
    /// Returns a block with the same ID, row range and layout, but without contents.
    pub(crate) fn to_stub(&self) -> Block {
        Block { contents: self.contents.to_empty(), ..*self }
    }

    /// Returns a hash of the row range and the contents.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the block holds pairs.
    pub fn checksum(&self) -> Result<u64> {
        let bounds = [self.first_row as u64, self.end_row as u64];
        let arrays = self.contents.arrays()?.into_iter().map(cast_slice);
        Ok(arrays.fold(XxHash3_64::oneshot(cast_slice(&bounds)), XxHash3_64::oneshot_with_seed))
    }
}
