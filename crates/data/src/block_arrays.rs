//! The contents of a block as flat arrays of 32-bit values, the form in which they are stored, sent and hashed.

use crate::{Block, Contents, DenseRows, Documents, Ratings, RowPairs, SparseRows};
use bytemuck::cast_slice;
use dunlin_error::{Error, Result};
use twox_hash::XxHash3_64;

/// The maximum number of values in a record, which then takes 64 kB with its six lengths. Offsets are exempt.
const RECORD_LEN: usize = (16 << 10) - 6;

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

    /// Divides the contents into records, from which [`Contents::with_records`] rebuilds them. A record
    /// consists of the lengths of six [`arrays`](Contents::arrays), followed by their values. Each record
    /// returned here holds a part of a single array, and its other five lengths are 0.
    pub(crate) fn records(&self) -> Result<impl Iterator<Item = ([u32; 6], &[u32])>> {
        let has_offsets = matches!(self, Contents::Sparse(_) | Contents::Documents(_));
        Ok(self.arrays()?.into_iter().enumerate().flat_map(move |(index, array)| {
            // The receiver expects the offsets in each record to start at 0, so they cannot be divided.
            let max_len = if has_offsets && index == 0 { u32::MAX as usize } else { RECORD_LEN };
            array.chunks(max_len).map(move |values| {
                let mut lengths = [0; 6];
                lengths[index] = values.len() as u32;
                (lengths, values)
            })
        }))
    }

    /// Builds contents with the same layout as `self` from `chunks`, each of which holds whole
    /// [`records`](Contents::records). Returns `None` if a record is truncated.
    pub(crate) fn with_records(
        &self,
        chunks: impl IntoIterator<Item = impl AsRef<[u32]>>,
    ) -> Option<Contents> {
        let mut contents = self.to_empty();
        contents.append_records(chunks).map(|()| contents)
    }

    /// Appends the rows in `chunks`, each of which holds whole [`records`](Contents::records). Returns `None`
    /// if a record is truncated.
    pub(crate) fn append_records(
        &mut self,
        chunks: impl IntoIterator<Item = impl AsRef<[u32]>>,
    ) -> Option<()> {
        for chunk in chunks {
            let mut records = chunk.as_ref();
            while !records.is_empty() {
                let mut arrays = [&[][..]; 6];
                for (array, length) in arrays.iter_mut().zip(records.split_off(..6)?) {
                    *array = records.split_off(..*length as usize)?;
                }
                self.insert(BlockEnd::Back, arrays);
            }
        }
        Some(())
    }

    /// Adds rows that are given as the [`arrays`](Contents::arrays) of contents with the same layout.
    pub(crate) fn insert(
        &mut self,
        end: BlockEnd,
        [first, second, third, fourth, fifth, sixth]: [&[u32]; 6],
    ) {
        match self {
            Contents::Sparse(rows) => {
                end.insert_offsets(&mut rows.offsets, first);
                end.insert(&mut rows.columns, second);
                end.insert(&mut rows.values, third);
                end.insert(&mut rows.classes, fourth);
                end.insert(&mut rows.targets, fifth);
                end.insert(&mut rows.weights, sixth);
            }
            Contents::Dense(rows) => {
                end.insert(&mut rows.values, first);
                end.insert(&mut rows.classes, second);
                end.insert(&mut rows.targets, third);
                end.insert(&mut rows.weights, fourth);
            }
            Contents::Ratings(ratings) => {
                end.insert(&mut ratings.users, first);
                end.insert(&mut ratings.items, second);
                end.insert(&mut ratings.ratings, third);
            }
            Contents::Documents(documents) => {
                end.insert_offsets(&mut documents.offsets, first);
                end.insert(&mut documents.words, second);
                end.insert(&mut documents.counts, third);
            }
            Contents::Pairs(_) => unreachable!("pairs have no arrays"),
        }
    }
}

/// The end of a block at which rows are added.
#[derive(Clone, Copy)]
pub(crate) enum BlockEnd {
    Front,
    Back,
}

impl BlockEnd {
    fn insert<T: bytemuck::Pod>(self, array: &mut Vec<T>, new_values: &[u32]) {
        let (length, new_values) = (array.len(), cast_slice(new_values));
        array.extend_from_slice(new_values);
        if let BlockEnd::Front = self {
            array.copy_within(..length, new_values.len());
            array[..new_values.len()].copy_from_slice(new_values);
        }
    }

    fn insert_offsets(self, offsets: &mut Vec<u32>, new_values: &[u32]) {
        if new_values.is_empty() {
            return;
        }
        let existing = std::mem::take(offsets);
        let (front, back) = if let BlockEnd::Front = self {
            (new_values, &existing[..])
        } else {
            (&existing[..], new_values)
        };
        let base = front.last().copied().unwrap_or(0);
        let shifted =
            back.iter().skip(usize::from(!front.is_empty())).map(|offset| base.wrapping_add(*offset));
        *offsets = front.iter().copied().chain(shifted).collect();
    }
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
