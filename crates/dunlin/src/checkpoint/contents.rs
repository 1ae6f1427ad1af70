//! The contents of checkpoint files, which borrow the tables so that writing them needs no copy.

use super::LaneState;
use crate::{Error, Result};
use serde::Serialize;
use std::borrow::Cow;
use std::hash::Hasher;
use twox_hash::XxHash3_64;

/// The consecutive segments of a file.
#[derive(Debug, Default)]
pub(crate) struct FileContents<'a>(Vec<Cow<'a, [u8]>>);

impl From<Vec<u8>> for FileContents<'_> {
    fn from(bytes: Vec<u8>) -> Self {
        FileContents(vec![bytes.into()])
    }
}

impl<'a> FileContents<'a> {
    /// Returns the postcard encoding of a [`LaneState`] with these fields.
    pub(crate) fn of_lane(
        locals: Vec<(u32, Vec<u8>)>,
        rows: Vec<(u16, u64, &'a [u8])>,
        lane_tables: Vec<(u16, &'a [u8])>,
    ) -> Result<FileContents<'a>> {
        let mut contents = FileContents::default();
        contents.push_list(locals.into_iter().map(|(block, bytes)| (block, bytes.into())))?;
        contents.push_list(rows.into_iter().map(|(table, first, bytes)| ((table, first), bytes.into())))?;
        contents.push_list(lane_tables.into_iter().map(|(table, bytes)| (table, bytes.into())))?;
        Ok(contents)
    }

    fn push_list<K: Serialize>(
        &mut self,
        entries: impl ExactSizeIterator<Item = (K, Cow<'a, [u8]>)>,
    ) -> Result<()> {
        let damaged = |error| Error::Damaged(format!("cannot encode the state of a lane: {error}"));
        self.0.push(postcard::to_stdvec(&entries.len()).map_err(damaged)?.into());
        for (key, bytes) in entries {
            self.0.extend([postcard::to_stdvec(&(key, bytes.len())).map_err(damaged)?.into(), bytes]);
        }
        Ok(())
    }

    /// Copies the borrowed segments.
    pub(super) fn into_owned(self) -> FileContents<'static> {
        FileContents(self.0.into_iter().map(|segment| segment.into_owned().into()).collect())
    }

    pub(super) fn size(&self) -> u64 {
        self.0.iter().map(|segment| segment.len() as u64).sum()
    }

    /// Returns the [`checksum`](crate::table::io::checksum) of the file.
    pub(super) fn checksum(&self) -> String {
        let mut hasher = XxHash3_64::new();
        self.0.iter().for_each(|segment| hasher.write(segment));
        format!("{:016x}", hasher.finish())
    }

    /// Returns up to `limit` bytes from `offset` on.
    pub(super) fn read(&self, mut offset: usize, limit: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        for segment in &self.0 {
            let rest = segment.get(offset..).unwrap_or_default();
            bytes.extend_from_slice(&rest[..rest.len().min(limit - bytes.len())]);
            offset = offset.saturating_sub(segment.len());
        }
        bytes
    }
}

/// Decodes a lane's file. The file shrinks as its parts are copied, so that the state is never in memory twice.
pub(super) fn decode_lane(mut file: Vec<u8>) -> postcard::Result<LaneState> {
    type Fields<'a> = (Vec<(u32, &'a [u8])>, Vec<(u16, u64, &'a [u8])>, Vec<(u16, &'a [u8])>);
    let (locals, rows, lane_tables): Fields = postcard::from_bytes(&file)?;
    let mut ranges = Vec::new();
    let mut defer = |bytes: &[u8]| {
        let start = bytes.as_ptr().addr() - file.as_ptr().addr();
        ranges.push(start..start + bytes.len());
        Vec::new()
    };
    let mut state = LaneState {
        locals: locals.into_iter().map(|(block, bytes)| (block, defer(bytes))).collect(),
        rows: rows.into_iter().map(|(table, first, bytes)| (table, first, defer(bytes))).collect(),
        carries: lane_tables.into_iter().map(|(table, bytes)| (table, defer(bytes))).collect(),
    };
    let parts = (state.locals.iter_mut().map(|(_, bytes)| bytes))
        .chain(state.rows.iter_mut().map(|(.., bytes)| bytes))
        .chain(state.carries.iter_mut().map(|(_, bytes)| bytes));
    for (part, range) in parts.rev().zip(ranges.into_iter().rev()) {
        *part = file[range.clone()].to_vec();
        file.truncate(range.start);
        file.shrink_to_fit();
    }
    Ok(state)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lane_files_have_the_derived_encoding() {
        let bytes = |length: usize| (0..length).map(|index| (index * 7) as u8).collect::<Vec<u8>>();
        let state = LaneState {
            locals: vec![(3, bytes(5)), (70_000, Vec::new())],
            rows: vec![(0, 1 << 40, bytes(20_000)), (300, 0, bytes(128))],
            carries: vec![(1, bytes(127))],
        };
        let (_, expected) = state.clone().into_file(0).unwrap();
        let rows = state.rows.iter().map(|(table, first, bytes)| (*table, *first, &bytes[..])).collect();
        let contents =
            FileContents::of_lane(state.locals.clone(), rows, vec![(1, &state.carries[0].1)]).unwrap();
        let chunks = (0..expected.len() + 1000).step_by(999).flat_map(|offset| contents.read(offset, 999));
        assert_eq!(chunks.collect::<Vec<u8>>(), expected);
        assert_eq!(contents.size(), expected.len() as u64);
        assert_eq!(contents.checksum(), crate::table::io::checksum(&expected));
        assert!(decode_lane(expected[..expected.len() - 1].to_vec()).is_err());
        let decoded = decode_lane(expected).unwrap();
        assert_eq!(
            (decoded.locals, decoded.rows, decoded.carries),
            (state.locals, state.rows, state.carries)
        );
    }
}
