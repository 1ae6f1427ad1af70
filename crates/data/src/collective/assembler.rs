//! Assembly of blocks from parsed rows. Any rank may hold a run of consecutive rows of a block, and sends it
//! to the rank that owns the block.

use super::exchange::Exchange;
use super::group::{Group, malformed_message};
use crate::block_arrays::BlockEnd;
use crate::{Block, Contents, Scratch};
use dunlin_error::Result;
use std::ops::Range;

/// A function that receives each finished block, including the stubs of other ranks, and returns the block,
/// or its stub if it has written the block to disk. When data is kept on disk, the function receives the
/// blocks in order.
pub(crate) type BlockCallback<'a> = &'a mut dyn FnMut(Block) -> Result<Block>;

/// A builder for a list of blocks. All ranks must create one and [finish](Assembler::finish) it.
pub(crate) struct Assembler<'a> {
    /// A stub for each block that is not finished yet.
    blocks: Vec<Block>,
    is_finished: Vec<bool>,
    /// For each local block, the first run of rows that this rank has added, with the index of the run's
    /// split. To save a copy, this run bypasses the exchange, and the other runs are inserted before and
    /// after it.
    local_runs: Vec<Option<(usize, Contents)>>,
    owners: Vec<usize>,
    rank: usize,
    /// Whether local rows may bypass the exchange.
    keeps_local_rows: bool,
    exchange: Exchange<'a>,
    on_block: BlockCallback<'a>,
}

impl<'a> Assembler<'a> {
    /// Creates a builder for the blocks described by `stubs`, where `owners` has the rank that receives each
    /// block.
    pub(crate) fn new(
        group: Group<'a>,
        (stubs, owners): (Vec<Block>, Vec<usize>),
        scratch: Option<&Scratch>,
        on_block: BlockCallback<'a>,
    ) -> Result<Assembler<'a>> {
        // A single rank adds whole blocks in order, so its exchange needs no scratch file.
        let scratch = scratch.filter(|_| group.size() > 1);
        Ok(Assembler {
            is_finished: vec![false; stubs.len()],
            local_runs: vec![None; stubs.len()],
            blocks: stubs,
            exchange: Exchange::new(group, owners.clone(), scratch)?,
            owners,
            rank: group.rank(),
            keeps_local_rows: scratch.is_none(),
            on_block,
        })
    }

    /// Creates a builder for blocks with these row `ranges` and the same layout as `empty`. Each block goes
    /// to the rank that hosts it.
    pub(crate) fn for_ranges(
        group: Group<'a>,
        (ranges, empty): (Vec<Range<usize>>, &Contents),
        scratch: Option<&Scratch>,
        on_block: BlockCallback<'a>,
    ) -> Result<Assembler<'a>> {
        let owners = group.block_owners(ranges.len());
        let stub = |(rows, id): (Range<usize>, u32)| Block {
            id,
            first_row: rows.start,
            end_row: rows.end,
            contents: empty.to_empty(),
        };
        Assembler::new(group, (ranges.into_iter().zip(0..).map(stub).collect(), owners), scratch, on_block)
    }

    /// Adds the whole contents of the block at `index`.
    pub(crate) fn add_block(&mut self, index: usize, contents: Contents) -> Result<()> {
        if self.keeps_local_rows && self.owners[index] == self.rank {
            return self.finish_block(index, contents);
        }
        self.send(index, &contents)
    }

    /// Adds the `rows` of the split with the index `split`. `take` returns the contents of the next rows, given
    /// their range within the split.
    pub(crate) fn add_rows(
        &mut self,
        split: usize,
        rows: Range<usize>,
        mut take: impl FnMut(Range<usize>) -> Result<Contents>,
    ) -> Result<()> {
        self.exchange.set_sort_key(split)?;
        let (mut index, mut start) =
            (self.blocks.partition_point(|block| block.end_row <= rows.start), rows.start);
        while start < rows.end {
            let block = self.blocks.get(index).ok_or_else(malformed_message)?;
            let end = block.end_row.min(rows.end);
            let (is_whole, contents) =
                (end - start == block.rows(), take(start - rows.start..end - rows.start)?);
            if is_whole {
                self.add_block(index, contents)?;
            } else if self.keeps_local_rows
                && self.owners[index] == self.rank
                && self.local_runs[index].is_none()
            {
                self.local_runs[index] = Some((split, contents));
            } else {
                self.send(index, &contents)?;
            }
            (index, start) = (index + 1, end);
        }
        Ok(())
    }

    fn send(&mut self, index: usize, contents: &Contents) -> Result<()> {
        contents.records()?.try_for_each(|(lengths, values)| self.exchange.push(index, [&lengths, values]))
    }

    fn finish_block(&mut self, index: usize, contents: Contents) -> Result<()> {
        self.blocks[index] = (self.on_block)(Block { contents, ..self.blocks[index] })?;
        self.is_finished[index] = true;
        Ok(())
    }

    /// Waits for the rows of all ranks and returns the blocks.
    pub(crate) fn finish(self) -> Result<Vec<Block>> {
        let Assembler { mut blocks, is_finished, mut local_runs, exchange, on_block, .. } = self;
        let mut buckets = exchange.finish()?;
        for (index, block) in blocks.iter_mut().enumerate().filter(|(index, _)| !is_finished[*index]) {
            let (split, mut contents) =
                local_runs[index].take().unwrap_or_else(|| (0, block.contents.to_empty()));
            let earlier =
                contents.with_records(buckets.take_before(index, split)?).ok_or_else(malformed_message)?;
            contents.insert(BlockEnd::Front, earlier.arrays()?);
            contents.append_records(buckets.take(index)?).ok_or_else(malformed_message)?;
            *block = on_block(Block { contents, ..*block })?;
        }
        Ok(blocks)
    }
}
