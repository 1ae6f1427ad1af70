//! Copies of loaded blocks on local disks, from which a run recovers without reading its input again.
//!
//! Each rank keeps its own blocks and those of one other rank, its *partner*. The two rank numbers differ by
//! half the group size, because neighboring ranks often share a host. After a membership change, a rank that
//! has a copy of a block sends it to the block's new owner.

use super::{Dataset, Part};
use crate::block_arrays::BlockEnd;
use crate::collective::{Assembler, Group, malformed_message};
use crate::{Block, BlockStore, Contents, DetectedFormat, Names, Schema, Scratch, Shape};
use bytemuck::{cast_slice, try_cast_slice};
use dunlin_error::Result;
use std::ops::Range;

/// The indices of the two [stores](BlockCopies::stores).
const LOCAL_STORE: usize = 0;
const PARTNER_STORE: usize = 1;

/// The number of records in a chunk, the part of a block that is sent in one message. A chunk has up to 512
/// kB, plus any row offsets.
const RECORDS_PER_CHUNK: usize = 16;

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
    /// This rank's own blocks and those of its partner; `None` if they could not be written.
    stores: [Option<BlockStore>; 2],
    /// For each block, the store that it was written to and the indices of its chunks there.
    locations: Vec<Option<(usize, Range<usize>)>>,
}

impl BlockCopies {
    /// Writes the copies. A full disk is not an error, because the input can still be read again.
    fn create(part: &Part, scratch: &Scratch, group: Group) -> Result<BlockCopies> {
        let stubs = part.stubs();
        let stores =
            [part.store.clone().or_else(|| BlockStore::new(scratch).ok()), BlockStore::new(scratch).ok()];
        let mut copies = BlockCopies { locations: vec![None; stubs.len()], stubs, stores };
        for index in group.local_blocks(copies.stubs.len()) {
            let block = part.block(index)?;
            match part.store {
                Some(_) => copies.locations[index] = Some((LOCAL_STORE, index..index + 1)),
                None => copies.write(LOCAL_STORE, index, &block),
            }
            let (mut records, mut chunk) = (block.contents.records()?.peekable(), Vec::new());
            while chunk.is_empty() || records.peek().is_some() {
                chunk.clear();
                chunk.push(index as u32);
                for (lengths, values) in records.by_ref().take(RECORDS_PER_CHUNK) {
                    chunk.extend_from_slice(&lengths);
                    chunk.extend_from_slice(values);
                }
                copies.exchange_chunks(&chunk, group)?;
            }
        }
        while copies.exchange_chunks(&[], group)? {}
        Ok(copies)
    }

    /// Sends a `chunk` to the rank that keeps this rank's copies, and stores one from the partner. A chunk is
    /// the index of a block followed by some of its records, or is empty. Returns whether any rank has sent a
    /// non-empty one. All ranks call this in lockstep, so that each has only one chunk in flight.
    fn exchange_chunks(&mut self, chunk: &[u32], group: Group) -> Result<bool> {
        let (rank, size, transport) = (group.rank(), group.size(), group.transport());
        let partner = (rank + size - size / 2) % size;
        transport.send((rank + size / 2) % size, cast_slice(chunk))?;
        transport.receive(partner, &mut |bytes| {
            if bytes.is_empty() {
                return Ok(());
            }
            let parse = || {
                let (index, records) = try_cast_slice::<u8, u32>(bytes).ok()?.split_first()?;
                let index = Some(*index as usize)
                    .filter(|index| transport.blocks_of(partner, self.stubs.len()).contains(index))?;
                let stub = &self.stubs[index];
                Some((index, Block { contents: stub.contents.with_records([records])?, ..*stub }))
            };
            let (index, chunk) = parse().ok_or_else(malformed_message)?;
            self.write(PARTNER_STORE, index, &chunk);
            Ok(())
        })?;
        group.all_reduce(!chunk.is_empty(), |any, other| *any |= other)
    }

    /// Appends a `chunk` of the block at `index` to a store.
    fn write(&mut self, store: usize, index: usize, chunk: &Block) {
        self.stores[store].take_if(|store| store.push(chunk).is_err());
        let Some(end) = self.stores[store].as_ref().map(BlockStore::len) else { return };
        self.locations[index].get_or_insert((store, end - 1..end)).1.end = end;
    }

    /// Returns the store that has the block at `index`, and the indices of its chunks there.
    fn find(&self, index: usize) -> Option<(&BlockStore, Range<usize>)> {
        let (store, chunks) = self.locations.get(index)?.clone()?;
        Some((self.stores[store].as_ref()?, chunks))
    }

    fn load(&self, index: usize) -> Result<Contents> {
        let (store, mut chunks) = self.find(index).ok_or_else(malformed_message)?;
        let mut contents = store.load(chunks.next().unwrap_or_default(), None)?.contents;
        for chunk in chunks {
            contents.insert(BlockEnd::Back, store.load(chunk, None)?.contents.arrays()?);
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
        Ok(train.map(|train| Dataset { train, test, validation, schema, format }))
    }
}

/// Returns the rank that supplies each block: its owner if that rank has a copy, and otherwise the lowest rank
/// with one. Returns `None` if some block has no copy.
fn choose_senders(
    copies: Option<&BlockCopies>,
    owners: &[usize],
    group: Group,
) -> Result<Option<Vec<usize>>> {
    let has_copy = |index: usize| copies.is_some_and(|copies| copies.find(index).is_some());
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
