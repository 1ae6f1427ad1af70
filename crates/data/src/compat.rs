//! Hidden aliases that keep the names of earlier releases compiling.

use crate::{Block, BlockStore, ClassIndex, ColumnCounts, Names, PairList, Rows, ScratchFile, Shape};
use dunlin_rng::Stream;
use std::ops::Range;

#[doc(hidden)]
pub use crate::{
    BlockStore as Store, ChunkLocation as Piece, ClassIndex as ByClass, DetectedFormat as Understood,
    ScaleSensitivity as Units, SpillTarget as Shelf, WeightedLabels as Weighted, describe_data as told,
    extract_columns as join_columns, pair_rows as pair, partition_by_weight as cut,
    partition_columns as cut_columns, read_with_notes as read_noting, shuffle_on_disk as mix_on_disk,
    shuffle_rows as mix, source_files as files_of, to_relative_path as below,
};

impl Block {
    #[doc(hidden)]
    pub fn fault(&self, shape: &Shape, columns: &Range<usize>, is_test: bool) -> Option<String> {
        self.validation_error(shape, columns, is_test)
    }
}

impl BlockStore {
    #[doc(hidden)]
    pub fn gathered<'a>(
        parts: impl IntoIterator<Item = (&'a BlockStore, Range<usize>)>,
    ) -> Option<BlockStore> {
        BlockStore::concat(parts)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn marked(self, mask: u32) -> BlockStore {
        self.with_id_bits(mask)
    }
}

impl ClassIndex {
    #[doc(hidden)]
    pub fn has_alike(&self, position: usize) -> bool {
        self.has_positive(position)
    }

    #[doc(hidden)]
    pub fn alike(&self, position: usize, rng: &mut Stream) -> Option<usize> {
        self.sample_positive(position, rng)
    }

    #[doc(hidden)]
    pub fn unlike(&self, position: usize, rng: &mut Stream) -> Option<usize> {
        self.sample_negative(position, rng)
    }
}

impl ColumnCounts {
    #[doc(hidden)]
    pub fn cut(&self, count: usize) -> Vec<Range<usize>> {
        self.partition(count)
    }
}

impl Names {
    #[doc(hidden)]
    pub fn in_file(&self, column: usize, value: f32) -> String {
        self.format_original(column, value)
    }
}

impl PairList {
    #[doc(hidden)]
    pub fn of_classes(classes: &[u32]) -> PairList {
        PairList::from_classes(classes)
    }
}

impl Rows<'_> {
    #[doc(hidden)]
    #[inline(always)]
    pub fn stored(&self, row: usize) -> usize {
        self.entry_count(row)
    }

    #[doc(hidden)]
    #[inline(always)]
    pub fn each(&self, row: usize, visit: impl FnMut(usize, f32)) {
        self.for_each_entry(row, visit);
    }

    #[doc(hidden)]
    pub fn square(&self, row: usize) -> f64 {
        self.squared_norm(row)
    }

    #[doc(hidden)]
    pub fn squares(&self) -> Vec<f64> {
        self.squared_norms()
    }
}

impl ScratchFile {
    #[doc(hidden)]
    pub fn place(&self) -> &str {
        self.path()
    }
}
