//! Copies of loaded blocks on local disks, from which a run recovers without reading its input again.
//!
//! Each rank keeps its own blocks and those of one other rank, its *partner*. The two rank numbers differ by
//! half the group size, because neighboring ranks often share a host. After a membership change, a rank that
//! has a copy of a block sends it to the block's new owner.

use super::packing::{pack, unpack};
use super::{Dataset, Part};
use crate::collective::{Assembler, Group, malformed_message};
use crate::scratch_file::{ChunkLocation, ScratchFile};
use crate::{Block, BlockStore, Contents, DetectedFormat, Names, Schema, Scratch, Shape};
use dunlin_error::Result;
use std::ops::Range;
use std::sync::Arc;

/// The size at which a *chunk* is complete. A chunk is the part of a block that is sent in one message, and consists of
/// packed [records](Contents::records).
const CHUNK_BYTES: usize = 512 << 10;

/// The blocks that one rank keeps for recovery. The files are deleted when it is dropped.
#[derive(Debug)]
pub struct Backup {
    /// The training, test and validation blocks.
    lists: [Option<BlockCopies>; 3],
    shape: Shape,
    schema: Schema,
    format: DetectedFormat,
    /// Whether this rank was rank 0, which alone has the names of the dataset.
    is_leader: bool,
}

/// One rank's copies of the training, the test or the validation blocks.
#[derive(Debug)]
struct BlockCopies {
    stubs: Vec<Block>,
    /// This rank's own blocks and their indices, if they are on disk already.
    spilled: Option<(BlockStore, Range<usize>)>,
    /// The chunks of the other blocks; `None` if they could not be written.
    file: Option<Arc<ScratchFile>>,
    /// The location and size of each chunk, by block.
    chunks: Vec<Vec<(ChunkLocation, usize)>>,
}

impl BlockCopies {
    /// Writes the copies. A full disk is not an error, because the input can still be read again.
    fn create(part: &Part, scratch: &Scratch, group: Group) -> Result<BlockCopies> {
        let stubs = part.stubs();
        let local = group.local_blocks(stubs.len());
        let mut copies = BlockCopies {
            spilled: part.store.clone().map(|store| (store, local.clone())),
            file: scratch.file("backup").ok(),
            chunks: vec![Vec::new(); stubs.len()],
            stubs,
        };
        let mut chunk = Vec::new();
        for index in local {
            let block = part.block(index)?;
            for (lengths, values) in block.contents.records()? {
                if chunk.len() >= CHUNK_BYTES {
                    copies.replicate(index, &mut chunk, group)?;
                }
                pack(&lengths, &mut chunk);
                pack(values, &mut chunk);
            }
            copies.replicate(index, &mut chunk, group)?;
        }
        while copies.exchange_chunks(&[], group)? {}
        Ok(copies)
    }

    /// Stores a `chunk` of the local block at `index` on both ranks, and clears it.
    fn replicate(&mut self, index: usize, chunk: &mut Vec<u8>, group: Group) -> Result<()> {
        if self.spilled.is_none() {
            self.write(index, chunk);
        }
        chunk.extend((index as u32).to_le_bytes());
        self.exchange_chunks(chunk, group)?;
        chunk.clear();
        Ok(())
    }

    /// Sends a `message` to the rank that keeps this rank's copies, and stores one from the partner. A message is
    /// a chunk followed by the index of its block, or is empty. Returns whether any rank has sent a
    /// non-empty one. All ranks call this in lockstep, so that each has only one chunk in flight.
    fn exchange_chunks(&mut self, message: &[u8], group: Group) -> Result<bool> {
        let (rank, size, transport) = (group.rank(), group.size(), group.transport());
        let partner = (rank + size - size / 2) % size;
        if partner == rank {
            return Ok(false);
        }
        transport.send((rank + size / 2) % size, message)?;
        transport.receive(partner, &mut |bytes| {
            if bytes.is_empty() {
                return Ok(());
            }
            let (chunk, index) = bytes.split_last_chunk().ok_or_else(malformed_message)?;
            let index = u32::from_le_bytes(*index) as usize;
            if !transport.blocks_of(partner, self.stubs.len()).contains(&index) {
                return Err(malformed_message());
            }
            self.write(index, chunk);
            Ok(())
        })?;
        group.all_reduce(!message.is_empty(), |any, other| *any |= other)
    }

    /// Appends a `chunk` of the block at `index` to the file.
    fn write(&mut self, index: usize, chunk: &[u8]) {
        match self.file.as_ref().and_then(|file| file.append(&[chunk]).ok()) {
            Some(location) => self.chunks[index].push((location, chunk.len())),
            None => self.file = None,
        }
    }

    /// Returns the store that has the block at `index`, if it is a local block on disk.
    fn store_with(&self, index: usize) -> Option<&BlockStore> {
        self.spilled.as_ref().filter(|(_, local)| local.contains(&index)).map(|(store, _)| store)
    }

    /// Returns the file, if it has the block at `index`.
    fn file_with(&self, index: usize) -> Option<&ScratchFile> {
        self.file.as_deref().filter(|_| self.chunks.get(index).is_some_and(|chunks| !chunks.is_empty()))
    }

    fn contains(&self, index: usize) -> bool {
        self.store_with(index).is_some() || self.file_with(index).is_some()
    }

    fn load(&self, index: usize) -> Result<Contents> {
        if let Some(store) = self.store_with(index) {
            return Ok(store.load(index, None)?.contents);
        }
        let file = self.file_with(index).ok_or_else(malformed_message)?;
        let (mut contents, mut chunk) = (self.stubs[index].contents.to_empty(), Vec::new());
        for (location, size) in &self.chunks[index] {
            chunk.resize(*size, 0);
            file.read(*location, &mut [&mut chunk])?;
            unpack(&chunk)
                .and_then(|records| contents.append_records([records]))
                .ok_or_else(malformed_message)?;
        }
        Ok(contents)
    }
}

impl Backup {
    /// Stores the blocks of `dataset` in the `scratch` directories of two ranks each. All ranks must call this.
    ///
    /// # Errors
    /// Returns an error if a rank fails.
    pub fn create(dataset: &Dataset, scratch: &Scratch, group: Group) -> Result<Backup> {
        let mut lists = [None, None, None];
        for (list, part) in lists.iter_mut().zip(dataset.parts()) {
            *list = part.map(|part| BlockCopies::create(part, scratch, group)).transpose()?;
        }
        let (schema, format) = (dataset.schema.clone(), dataset.format.clone());
        Ok(Backup {
            lists,
            shape: dataset.train.data.shape.clone(),
            schema,
            format,
            is_leader: group.rank() == 0,
        })
    }

    /// Rebuilds the dataset for a new `group` from the `local` backups of its ranks, which must belong to the same
    /// dataset. With a `scratch` directory, the data stays on disk. The result has no names.
    ///
    /// Returns `None` if rank 0 has changed or some block has no copy left. All ranks must call this.
    ///
    /// # Errors
    /// Returns an error if the disk or a rank fails.
    pub fn restore(
        local: Option<&Backup>,
        scratch: Option<&Scratch>,
        group: Group,
    ) -> Result<Option<Dataset>> {
        // The schema is sent as JSON, because it omits empty fields and postcard cannot deserialize that.
        let describe = |backup: &Backup| {
            let stubs = backup.lists.each_ref().map(|list| list.as_ref().map(|copies| copies.stubs.clone()));
            (
                stubs,
                backup.shape.clone(),
                serde_json::to_string(&backup.schema).unwrap_or_default(),
                backup.format.clone(),
            )
        };
        let Some((lists, shape, schema, format)) =
            group.compute_on(0, || Ok(local.filter(|backup| backup.is_leader).map(describe)))?
        else {
            return Ok(None);
        };
        let mut parts = [None, None, None];
        for (list, stubs) in lists.into_iter().enumerate() {
            let Some(stubs) = stubs else { continue };
            let copies = local.and_then(|backup| backup.lists[list].as_ref());
            let owners = group.block_owners(stubs.len());
            let Some(senders) = choose_senders(copies, &owners, group)? else { return Ok(None) };
            parts[list] = Some(Part::build((shape.clone(), Names::default()), scratch, |store| {
                let mut assembler = Assembler::new(group, (stubs, owners), scratch, store)?;
                for index in (0..senders.len()).filter(|index| senders[*index] == group.rank()) {
                    assembler.add_block(index, copies.ok_or_else(malformed_message)?.load(index)?)?;
                }
                assembler.finish()
            })?);
        }
        let [train, test, validation] = parts;
        let schema = serde_json::from_str(&schema).map_err(|_| malformed_message())?;
        Ok(train.map(|train| Dataset { train, test, validation, schema, format, test_files: 0 }))
    }
}

/// Returns the rank that supplies each block: its owner if that rank has a copy, and otherwise the lowest rank
/// with one. Returns `None` if some block has no copy.
fn choose_senders(
    copies: Option<&BlockCopies>,
    owners: &[usize],
    group: Group,
) -> Result<Option<Vec<usize>>> {
    let has_copy = |index: usize| copies.is_some_and(|copies| copies.contains(index));
    let local: Vec<Option<usize>> =
        (0..owners.len()).map(|index| has_copy(index).then_some(group.rank())).collect();
    let senders = group.all_reduce(local, |senders, others| {
        for ((sender, other), owner) in senders.iter_mut().zip(others).zip(owners) {
            if sender.is_none() || other == Some(*owner) {
                *sender = other;
            }
        }
    })?;
    Ok(senders.into_iter().collect())
}
