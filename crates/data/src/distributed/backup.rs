//! Copies of loaded blocks on local disks, from which a run recovers without reading its input again.
//!
//! Each rank keeps its own blocks and those of one other rank. That rank is half the group away, because
//! neighboring ranks often share a host. After a membership change, the ranks that have a block send it to its
//! new host.

use super::{Dataset, Part};
use crate::collective::{Assembler, Group, malformed_message};
use crate::{Block, BlockStore, DetectedFormat, Names, Schema, Scratch, Shape};
use bytemuck::{cast_slice, try_cast_slice};
use dunlin_error::Result;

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

/// The copies of some blocks of a list.
#[derive(Debug)]
struct Copies {
    stubs: Vec<Block>,
    /// This rank's own blocks and those of its partner; `None` if they could not be written.
    stores: [Option<BlockStore>; 2],
    /// For each block, the store that it was written to and its index there.
    locations: Vec<Option<(usize, usize)>>,
}

impl Copies {
    /// Writes the copies. A full disk is not an error, because the input can still be read again.
    fn create(part: &Part, scratch: &Scratch, group: Group) -> Result<Copies> {
        let (stubs, rank, size) = (part.stubs(), group.rank(), group.size());
        let stores =
            [part.store.clone().or_else(|| BlockStore::new(scratch).ok()), BlockStore::new(scratch).ok()];
        let mut copies = Copies { locations: vec![None; stubs.len()], stubs, stores };
        let (to, from, transport) =
            ((rank + size / 2) % size, (rank + size - size / 2) % size, group.transport());
        let [mut own, mut partner] = [rank, from].map(|rank| transport.blocks_of(rank, copies.stubs.len()));
        // Alternating between sending and receiving bounds the number of blocks in flight.
        while !own.is_empty() || !partner.is_empty() {
            if let Some(index) = own.next() {
                let block = part.block(index)?;
                transport.send(to, cast_slice(&block.contents.to_record()?))?;
                match part.store {
                    Some(_) => copies.locations[index] = Some((0, index)),
                    None => copies.write(0, index, &block),
                }
            }
            let Some(index) = partner.next() else { continue };
            transport.receive(from, &mut |bytes| {
                let stub = &copies.stubs[index];
                let contents =
                    try_cast_slice(bytes).ok().and_then(|record| stub.contents.with_records(record));
                let block = Block { contents: contents.ok_or_else(malformed_message)?, ..*stub };
                copies.write(1, index, &block);
                Ok(())
            })?;
        }
        Ok(copies)
    }

    fn write(&mut self, store: usize, index: usize, block: &Block) {
        self.stores[store].take_if(|store| store.push(block).is_err());
        self.locations[index] = self.stores[store].as_ref().map(|written| (store, written.len() - 1));
    }

    /// Returns the store that has the block at `index`, and its index there.
    fn find(&self, index: usize) -> Option<(&BlockStore, usize)> {
        let (store, index) = (*self.locations.get(index)?)?;
        Some((self.stores[store].as_ref()?, index))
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
        // A schema omits empty fields, which only a self-describing format can do.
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
                    let (store, position) =
                        copies.and_then(|copies| copies.find(index)).ok_or_else(malformed_message)?;
                    assembler.add_block(index, store.load(position, None)?.contents)?;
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
