//! Copies of loaded blocks on local disks, from which a run recovers without reading its input again.
//!
//! Each rank keeps its own blocks and those of one other rank, its *partner*. The two rank numbers differ by
//! half the group size, because neighboring ranks often share a host. After a membership change, a rank that
//! has a copy of a block sends it to the block's new owner.

use super::{Dataset, Part};
use crate::block_arrays::End;
use crate::collective::{Assembler, Group, malformed_message};
use crate::{Block, BlockStore, Contents, DetectedFormat, Names, Schema, Scratch, Shape};
use bytemuck::{cast_slice, try_cast_slice};
use dunlin_error::Result;
use std::ops::Range;

/// The indices of the two [stores](Copies::stores).
const OWN: usize = 0;
const PARTNER: usize = 1;

/// The number of records in a *piece*, the part of a block that is sent in one message. A piece has up to 512
/// kB, plus any row offsets.
const RECORDS_PER_PIECE: usize = 16;

/// The blocks that one rank keeps for recovery. The files are deleted when it is dropped.
#[derive(Debug)]
pub struct Backup {
    /// The training, test and validation blocks.
    lists: [Option<Copies>; 3],
    shape: Shape,
    schema: Schema,
    format: DetectedFormat,
    /// Whether this rank was rank 0, which alone has the names of the dataset.
    is_leader: bool,
}

/// One rank's copies of the training, the test or the validation blocks.
#[derive(Debug)]
struct Copies {
    stubs: Vec<Block>,
    /// This rank's own blocks and those of its partner; `None` if they could not be written.
    stores: [Option<BlockStore>; 2],
    /// For each block, the store that it was written to and the indices of its pieces there.
    locations: Vec<Option<(usize, Range<usize>)>>,
}

impl Copies {
    /// Writes the copies. A full disk is not an error, because the input can still be read again.
    fn create(part: &Part, scratch: &Scratch, group: Group) -> Result<Copies> {
        let stubs = part.stubs();
        let stores =
            [part.store.clone().or_else(|| BlockStore::new(scratch).ok()), BlockStore::new(scratch).ok()];
        let mut copies = Copies { locations: vec![None; stubs.len()], stubs, stores };
        for index in group.local_blocks(copies.stubs.len()) {
            let block = part.block(index)?;
            match part.store {
                Some(_) => copies.locations[index] = Some((OWN, index..index + 1)),
                None => copies.write(OWN, index, &block),
            }
            let (mut records, mut piece) = (block.contents.records()?.peekable(), Vec::new());
            while piece.is_empty() || records.peek().is_some() {
                piece.clear();
                piece.push(index as u32);
                for (lengths, values) in records.by_ref().take(RECORDS_PER_PIECE) {
                    piece.extend_from_slice(&lengths);
                    piece.extend_from_slice(values);
                }
                copies.swap_pieces(&piece, group)?;
            }
        }
        while copies.swap_pieces(&[], group)? {}
        Ok(copies)
    }

    /// Sends a `piece` to the rank that keeps this rank's copies, and stores one from the partner. A piece is the index
    /// of a block followed by some of its records, or is empty. Returns whether any rank has sent a non-empty one. All
    /// ranks call this in step, so that each has only one piece in flight.
    fn swap_pieces(&mut self, piece: &[u32], group: Group) -> Result<bool> {
        let (rank, size, transport) = (group.rank(), group.size(), group.transport());
        let partner = (rank + size - size / 2) % size;
        transport.send((rank + size / 2) % size, cast_slice(piece))?;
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
            let (index, piece) = parse().ok_or_else(malformed_message)?;
            self.write(PARTNER, index, &piece);
            Ok(())
        })?;
        group.all_reduce(!piece.is_empty(), |any, more| *any |= more)
    }

    /// Appends a `piece` of the block at `index` to a store.
    fn write(&mut self, store: usize, index: usize, piece: &Block) {
        self.stores[store].take_if(|store| store.push(piece).is_err());
        let Some(end) = self.stores[store].as_ref().map(BlockStore::len) else { return };
        self.locations[index].get_or_insert((store, end - 1..end)).1.end = end;
    }

    /// Returns the store that has the block at `index`, and the indices of its pieces there.
    fn find(&self, index: usize) -> Option<(&BlockStore, Range<usize>)> {
        let (store, pieces) = self.locations.get(index)?.clone()?;
        Some((self.stores[store].as_ref()?, pieces))
    }

    fn load(&self, index: usize) -> Result<Contents> {
        let (store, mut pieces) = self.find(index).ok_or_else(malformed_message)?;
        let mut contents = store.load(pieces.next().unwrap_or_default(), None)?.contents;
        for piece in pieces {
            contents.insert(End::Back, store.load(piece, None)?.contents.arrays()?);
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
            *list = part.map(|part| Copies::create(part, scratch, group)).transpose()?;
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
fn choose_senders(copies: Option<&Copies>, owners: &[usize], group: Group) -> Result<Option<Vec<usize>>> {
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
