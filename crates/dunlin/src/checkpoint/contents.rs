//! The contents of checkpoint files, which borrow the tables so that writing them needs no copy.

use super::{FileEntry, LaneState};
use crate::data::{ChunkLocation, ScratchFile};
use crate::util::postcard_io::from_reader;
use crate::{Error, Result};
use dunlin_math::checksum::update_checksum;
use dunlin_store::Store;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::hash::Hasher;
use std::io::{self, Read, Take, Write};
use std::sync::Arc;
use twox_hash::XxHash3_64;

/// A part of a file.
#[derive(Debug)]
enum Segment<'a> {
    Memory(Cow<'a, [u8]>),
    /// A chunk of a scratch file, with its length.
    Spilled(Arc<ScratchFile>, ChunkLocation, usize),
}

impl Segment<'_> {
    fn len(&self) -> usize {
        match self {
            Segment::Memory(bytes) => bytes.len(),
            Segment::Spilled(.., length) => *length,
        }
    }

    fn bytes(&self) -> Result<Cow<'_, [u8]>> {
        match self {
            Segment::Memory(bytes) => Ok(Cow::Borrowed(bytes)),
            Segment::Spilled(file, location, length) => {
                let mut bytes = vec![0; *length];
                file.read(*location, &mut [&mut bytes])?;
                Ok(bytes.into())
            }
        }
    }
}

/// A writer that appends to a scratch file. It falls back to memory, so that a full disk does not end a run that
/// has its checkpoints elsewhere or can do without them.
struct SpillWriter<'a> {
    file: &'a Arc<ScratchFile>,
    segments: Vec<Segment<'static>>,
}

impl Write for SpillWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.segments.push(match self.file.append(&[bytes]) {
            Ok(location) => Segment::Spilled(self.file.clone(), location, bytes.len()),
            Err(_) => Segment::Memory(bytes.to_vec().into()),
        });
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The consecutive segments of a file.
#[derive(Debug, Default)]
pub(crate) struct FileContents<'a>(Vec<Segment<'a>>);

impl<'a, T: Into<Cow<'a, [u8]>>> From<T> for FileContents<'a> {
    fn from(bytes: T) -> Self {
        FileContents(vec![Segment::Memory(bytes.into())])
    }
}

impl<'a> FileContents<'a> {
    /// Returns the output of `write`, which is kept in `file` instead of memory.
    pub(crate) fn spilled(
        file: &Arc<ScratchFile>,
        write: impl FnOnce(&mut dyn Write) -> Result<()>,
    ) -> Result<FileContents<'a>> {
        let mut writer = SpillWriter { file, segments: Vec::new() };
        write(&mut writer)?;
        Ok(FileContents(writer.segments))
    }

    /// Returns the postcard encoding of a [`LaneState`] with these fields.
    pub(crate) fn of_lane(
        locals: Vec<(u32, FileContents<'a>)>,
        rows: Vec<(u16, u64, &'a [u8])>,
        lane_tables: Vec<(u16, &'a [u8])>,
    ) -> Result<FileContents<'a>> {
        let mut contents = FileContents::default();
        contents.push_list(locals.into_iter())?;
        contents.push_list(rows.into_iter().map(|(table, first, bytes)| ((table, first), bytes.into())))?;
        contents.push_list(lane_tables.into_iter().map(|(table, bytes)| (table, bytes.into())))?;
        Ok(contents)
    }

    fn push_list<K: Serialize>(
        &mut self,
        entries: impl ExactSizeIterator<Item = (K, FileContents<'a>)>,
    ) -> Result<()> {
        self.push_value(&entries.len())?;
        for (key, contents) in entries {
            self.push_value(&(key, contents.size()))?;
            self.0.extend(contents.0);
        }
        Ok(())
    }

    fn push_value(&mut self, value: &impl Serialize) -> Result<()> {
        let damaged = |error| Error::Damaged(format!("cannot encode the state of a lane: {error}"));
        self.0.push(Segment::Memory(postcard::to_vec(value).map_err(damaged)?.into()));
        Ok(())
    }

    /// Copies the borrowed segments.
    pub(super) fn into_owned(self) -> FileContents<'static> {
        let owned = self.0.into_iter().map(|segment| match segment {
            Segment::Memory(bytes) => Segment::Memory(bytes.into_owned().into()),
            Segment::Spilled(file, location, length) => Segment::Spilled(file, location, length),
        });
        FileContents(owned.collect())
    }

    pub(super) fn size(&self) -> u64 {
        self.0.iter().map(|segment| segment.len() as u64).sum()
    }

    /// Returns the manifest entry of the file, with its [`checksum`](crate::table::io::checksum).
    pub(super) fn entry(&self, name: &str) -> Result<FileEntry> {
        let mut hasher = XxHash3_64::new();
        for segment in &self.0 {
            update_checksum(&mut hasher, &segment.bytes()?);
        }
        Ok(self.hashed_entry(name, &hasher))
    }

    fn hashed_entry(&self, name: &str, hasher: &XxHash3_64) -> FileEntry {
        FileEntry { name: name.into(), bytes: self.size(), xxh3: format!("{:016x}", hasher.finish()) }
    }

    /// Writes the file to `store` and returns its entry, whose checksum is computed on the way to avoid a second pass.
    pub(super) fn upload(&self, store: &Store, name: &str) -> Result<FileEntry> {
        let (hasher, hashed) = (RefCell::new(XxHash3_64::new()), Cell::new(0));
        store.upload(name, self.size(), |offset, length| {
            let part = self.read(offset as usize, length)?;
            if offset == hashed.get() {
                update_checksum(&mut hasher.borrow_mut(), &part);
                hashed.set(offset + part.len() as u64);
            }
            Ok(part)
        })?;
        match hashed.get() == self.size() {
            true => Ok(self.hashed_entry(name, &hasher.into_inner())),
            false => self.entry(name), // The store requested the parts out of order.
        }
    }

    /// Returns up to `limit` bytes from `offset` on.
    pub(super) fn read(&self, mut offset: usize, limit: usize) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for segment in &self.0 {
            let length = segment.len().saturating_sub(offset).min(limit - bytes.len());
            if length > 0 {
                bytes.extend_from_slice(&segment.bytes()?[offset..][..length]);
            }
            offset = offset.saturating_sub(segment.len());
        }
        Ok(bytes)
    }
}

/// Decodes a lane's file. Each range of rows goes to `store_rows` as soon as it is read, so that the rows are never in
/// memory twice.
pub(super) fn decode_lane(
    mut file: Take<impl Read>,
    mut store_rows: impl FnMut(usize, usize, Vec<u8>) -> bool,
) -> io::Result<LaneState> {
    let locals = read_list(&mut file)?.collect::<io::Result<_>>()?;
    for entry in read_list::<(u16, u64), _>(&mut file)? {
        let ((table, first), bytes) = entry?;
        if !store_rows(table.into(), first as usize, bytes) {
            return Err(io::Error::other(format!("rows starting at {first} do not fit table {table}")));
        }
    }
    let carries = read_list(&mut file)?.collect::<io::Result<_>>()?;
    Ok(LaneState { locals, rows: Vec::new(), carries })
}

/// Reads the entries that [`FileContents::push_list`] has written.
fn read_list<K: DeserializeOwned, R: Read>(
    file: &mut Take<R>,
) -> io::Result<impl Iterator<Item = io::Result<(K, Vec<u8>)>>> {
    Ok((0..from_reader::<u64>(file)?).map(|_| {
        let (key, length): (K, u64) = from_reader(file)?;
        if length > file.limit() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut bytes = vec![0; length as usize];
        file.read_exact(&mut bytes).map(|()| (key, bytes))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lane_files_have_the_derived_encoding() {
        let bytes = |length: usize| (0..length).map(|index| (index * 7) as u8).collect::<Vec<u8>>();
        let state = LaneState {
            locals: vec![(3, bytes(5000)), (70_000, Vec::new())],
            rows: vec![(0, 1 << 40, bytes(20_000)), (300, 0, bytes(128))],
            carries: vec![(1, bytes(127))],
        };
        let (_, expected) = state.clone().into_file(0).unwrap();
        let rows = state.rows.iter().map(|(table, first, bytes)| (*table, *first, &bytes[..])).collect();
        let file = crate::data::Scratch::new(&std::env::temp_dir()).file("test").unwrap();
        let spilled = FileContents::spilled(&file, |out| {
            state.locals[0]
                .1
                .chunks(700)
                .try_for_each(|chunk| out.write_all(chunk))
                .map_err(Error::io("test"))
        });
        let locals = vec![(3, spilled.unwrap()), (70_000, Vec::new().into())];
        let contents = FileContents::of_lane(locals, rows, vec![(1, &state.carries[0].1)]).unwrap();
        let chunks =
            (0..expected.len() + 1000).step_by(999).flat_map(|offset| contents.read(offset, 999).unwrap());
        assert_eq!(chunks.collect::<Vec<u8>>(), expected);
        assert_eq!(contents.size(), expected.len() as u64);
        assert_eq!(contents.entry("lane").unwrap().xxh3, crate::table::io::checksum(&expected));
        let dir = crate::util::temp_dir::TempDir::new("contents").unwrap();
        let uploaded = contents.upload(&Store::open(dir.path()).unwrap(), "lane").unwrap();
        assert_eq!(uploaded, contents.entry("lane").unwrap());
        assert_eq!(std::fs::read(dir.path().join("lane")).unwrap(), expected);
        let mut ends = (0..expected.len()).step_by(7).chain([expected.len() - 1]);
        assert!(ends.all(|end| LaneState::from_file(&expected[..end]).is_err()));
        assert_eq!(LaneState::from_file(&expected).unwrap(), state);
    }
}
