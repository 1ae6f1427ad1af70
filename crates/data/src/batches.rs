//! Input for prediction and evaluation with a saved model, in blocks that are small enough to be processed
//! one at a time.

use crate::block_arrays::BlockEnd;
use crate::distributed::{FileSet, Group, Inputs, Part};
use crate::{Block, Contents, Data, Names, Notes, Pairing, ReadOptions, Reader, Scratch};
use dunlin_error::{Error, Result};
use std::borrow::Cow;
use std::ops::Range;

/// The approximate maximum of input bytes per block. A large input gets more blocks to stay within it.
const INPUT_BYTES_PER_BLOCK: u64 = 1 << 20;

/// A list of blocks in memory or on disk. The blocks are the same in both cases.
#[derive(Debug)]
pub struct Batches(Part);

impl From<Data> for Batches {
    fn from(data: Data) -> Batches {
        Batches(Part { data: Data { names: Names::default(), ..data }, store: None })
    }
}

impl Reader<'_> {
    /// Reads `source` as input for a saved model. The blocks are stored in `scratch` if it is given. A large
    /// input gets more blocks than the options request. Ratings stay in file order unless the training data
    /// has blocks, in which case they are grouped by the users of those blocks.
    ///
    /// # Errors
    /// Returns the errors of [`Reader::read_to_disk`].
    pub fn read_batches(self, source: &str, scratch: Option<&Scratch>) -> Result<(Batches, Notes)> {
        self.read_listed_batches(source, self.list_files(source).as_ref(), scratch)
    }

    /// Returns the files of `source`, unless it is a stream, is synthetic or is read as pairs.
    pub fn list_files(self, source: &str) -> Option<FileSet> {
        if self.options.pairing == Pairing::None { FileSet::list_on_this_host(source) } else { None }
    }

    /// Works like [`Reader::read_batches`], given the result of [`Reader::list_files`].
    ///
    /// # Errors
    /// Returns the errors of [`Reader::read_batches`].
    pub fn read_listed_batches(
        self,
        source: &str,
        files: Option<&FileSet>,
        scratch: Option<&Scratch>,
    ) -> Result<(Batches, Notes)> {
        // Reuse the listing for Parquet and Arrow files, which are always read from a file set. Text would gain
        // nothing: a file set must first be tested for being splittable, and checks each file again after reading it.
        let inputs = match files {
            Some(files) if files.is_columnar(Group::single())? => Inputs::Files(files),
            _ => Inputs::Source(source),
        };
        self.read_blocks(inputs, files.map_or(0, FileSet::bytes), scratch, Group::single())
    }

    /// Returns whether several ranks can read `files` with [`Reader::read_batches_part`]. All ranks of `group` must call this.
    ///
    /// # Errors
    /// Returns the errors of [`FileSet::is_splittable`].
    pub fn can_split(self, files: &FileSet, group: Group) -> Result<bool> {
        // The search can fail on a host without files. If it fails on all, the serial reader reports the error.
        let found = self.find_corpus(&files.source).ok().map(|corpus| corpus.is_some());
        let is_corpus = group.all_reduce(found, |found, other| *found = other.max(*found))?;
        Ok(is_corpus == Some(false) && files.is_splittable(self.options, group)?)
    }

    /// Reads this rank's part of the blocks of [`Reader::read_batches`]. All ranks of `group` must call this, and only
    /// rank 0 gets complete notes.
    ///
    /// # Errors
    /// Returns the errors of [`Reader::read_batches`].
    pub fn read_batches_part(
        self,
        files: &FileSet,
        scratch: Option<&Scratch>,
        group: Group,
    ) -> Result<(Batches, Notes)> {
        self.read_blocks(Inputs::Files(files), files.bytes(), scratch, group)
    }

    /// Lists `source` on the hosts of all ranks, and reads it with [`Reader::read_batches_part`]. Every rank gets
    /// [`Notes::left_out`], and rank 0 the ID columns. Returns `None` on all ranks if `source` cannot be split.
    ///
    /// # Errors
    /// Returns the errors of [`Reader::read_batches`], or [`Error::Data`] if hosts have different copies of a file.
    pub fn read_batches_on_ranks(
        self,
        source: &str,
        scratch: Option<&Scratch>,
        group: Group,
    ) -> Result<Option<(Batches, Notes)>> {
        let Some(files) = FileSet::list(source, None, group)? else { return Ok(None) };
        if !self.can_split(&files, group)? {
            return Ok(None);
        }
        if let Some(error) = files.find_differing_copy("data", group)? {
            return Err(error);
        }
        if let Some(id_columns) = self.id_columns
            && files.is_columnar(group)?
        {
            // Rank 0 reads these columns later, from its own copies.
            if files.is_spread_across_hosts() {
                return Err(Error::Usage(format!(
                    "--id-columns: rank 0 needs all Parquet or Arrow files of {source}; put them on shared storage, or \
                     run the command on each host without --cluster"
                )));
            }
            id_columns
                .manifest
                .get_or_init(|| self.list_files(source).map(|files| files.manifest()).unwrap_or_default());
        }
        let (batches, mut notes) = self.read_batches_part(&files, scratch, group)?;
        notes.left_out = group.broadcast(0, Some(notes.left_out))?;
        notes.add_remarks(files.empty_host_warning());
        self.id_columns.map_or(Ok(()), |id_columns| id_columns.gather(scratch, group))?;
        Ok(Some((batches, notes)))
    }

    fn read_blocks(
        self,
        inputs: Inputs,
        bytes: u64,
        scratch: Option<&Scratch>,
        group: Group,
    ) -> Result<(Batches, Notes)> {
        let blocks = self.options.blocks.max((bytes / INPUT_BYTES_PER_BLOCK) as usize);
        let options = &ReadOptions { blocks, ..self.options.clone() };
        let (loaded, store) =
            Reader { options, reads_batches: true, ..self }.read_part(inputs, scratch, group)?;
        // Some synthetic sources leave the store empty and return their blocks in memory.
        let store = store.filter(|store| !store.is_empty());
        Ok((Batches(Part { store, ..Batches::from(loaded.data).0 }), loaded.notes))
    }
}

impl Batches {
    /// Joins the results of [`Reader::read_batches_part`], as [`Dataset::join`](crate::distributed::Dataset::join) does.
    pub fn join(ranks: Vec<Batches>, blocks_of: impl Fn(usize, usize) -> Range<usize>) -> Option<Batches> {
        let with_hosted_blocks = |(rank, batches): (usize, Batches)| {
            let hosted = blocks_of(rank, batches.len());
            (batches.0, hosted)
        };
        Part::join(ranks.into_iter().enumerate().map(with_hosted_blocks).collect()).map(Batches)
    }

    /// Merges `parts`, whose ratings were read with the blocks of the same training data, one block at a time. The
    /// result is sorted by user, and is stored in `scratch` if it is given.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] unless there are parts with the same blocks, and [`Error::Io`] if a scratch file fails.
    pub fn merge_ratings(mut parts: Vec<Batches>, scratch: Option<&Scratch>) -> Result<Batches> {
        if parts.len() == 1 {
            return Ok(parts.remove(0));
        }
        let first = parts.first().filter(|first| parts.iter().all(|part| part.len() == first.len()));
        let Some(Batches(Part { data, .. })) = first else {
            return Err(Error::Usage("the ratings to merge must have the same blocks".into()));
        };
        let merge = |(index, block): (usize, &Block)| -> Result<Block> {
            let blocks = parts.iter().map(|part| part.load(index)).collect::<Result<Vec<_>>>()?;
            Ok(block.with_ratings_of(blocks.iter().map(|block| &**block)))
        };
        let merged = Part::build((data.shape.clone(), Names::default()), scratch, |store| {
            data.blocks.iter().enumerate().map(|block| store(merge(block)?)).collect()
        });
        merged.map(Batches)
    }

    /// Returns the number of blocks.
    pub fn len(&self) -> usize {
        self.0.data.blocks.len()
    }

    /// Returns whether there are no blocks.
    pub fn is_empty(&self) -> bool {
        self.0.data.blocks.is_empty()
    }

    /// Returns the size of a block in memory.
    pub fn bytes(&self, index: usize) -> usize {
        self.0
            .store
            .as_ref()
            .map_or_else(|| self.0.data.blocks[index].bytes(), |store| store.block_bytes(index))
    }

    /// Returns the size of the largest block in memory.
    pub fn max_bytes(&self) -> usize {
        (0..self.len()).map(|index| self.bytes(index)).max().unwrap_or(0)
    }

    /// Returns the number of feature rows, documents or ratings in a block.
    pub fn rows(&self, index: usize) -> usize {
        match self.0.data.blocks[index].contents {
            Contents::Ratings(_) => self.bytes(index) / (3 * size_of::<u32>()),
            _ => self.0.data.blocks[index].rows(),
        }
    }

    /// Returns the number of rows in the blocks of each rank. All ranks must call this.
    ///
    /// # Errors
    /// Returns an error if a rank fails.
    pub fn rows_by_rank(&self, group: Group) -> Result<Vec<usize>> {
        group.concat(vec![group.local_blocks(self.len()).map(|index| self.rows(index)).sum()])
    }

    /// Returns the index of the block that holds the ratings of `user`. The blocks must be sorted by user.
    pub fn block_of_user(&self, user: usize) -> usize {
        self.0.data.blocks.partition_point(|block| block.end_row <= user).min(self.len().saturating_sub(1))
    }

    /// Returns the users of some `blocks`, which must be sorted by user.
    pub fn users_of(&self, blocks: Range<usize>) -> Range<usize> {
        let blocks = &self.0.data.blocks[blocks];
        blocks.first().zip(blocks.last()).map_or(0..0, |(first, last)| first.first_row..last.end_row)
    }

    /// Returns a block with its contents.
    ///
    /// # Errors
    /// Returns the errors of [`BlockStore::load`](crate::BlockStore::load).
    pub fn load(&self, index: usize) -> Result<Cow<'_, Block>> {
        self.0.block(index)
    }

    /// Concatenates a non-empty range of blocks into one block.
    ///
    /// # Errors
    /// Returns the errors of [`BlockStore::load`](crate::BlockStore::load), or a usage error for several blocks of pairs.
    pub fn concat(&self, blocks: Range<usize>) -> Result<Cow<'_, Block>> {
        let mut joined = self.load(blocks.start)?;
        for index in blocks.skip(1) {
            let (next, joined) = (self.load(index)?, joined.to_mut());
            joined.contents.insert(BlockEnd::Back, next.contents.arrays()?);
            joined.end_row = next.end_row;
        }
        Ok(joined)
    }
}
