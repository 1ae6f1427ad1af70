//! Restricts tiles to the features that a data block uses.
//!
//! The more lanes there are, the smaller the share of a wide model's features that occur in each block. Transposing
//! all features would make a lane's work per epoch as large as the whole model, however few rows the lane has.

use super::tile::Tile;
use super::{DsSoftmax, WEIGHTS};
use crate::kernel::Rows;
use dunlin::data::{Contents, SparseRows};
use dunlin::{Block, Params};
use std::borrow::Cow;
use std::ops::Range;
use std::rc::Rc;

/// A block is renumbered only if a full tile has this many elements for each of its entries, and if it uses at most
/// [`MAX_USED_SHARE`] of the features. The copy of the block is then no larger than the memory that a tile saves.
const MIN_ELEMENTS_PER_ENTRY: usize = 8;
const MAX_USED_SHARE: f64 = 0.75;

/// A data block whose columns are the rows of its tiles.
pub(super) struct CompactBlock<'a> {
    block: Cow<'a, Block>,
    /// The table column of each tile row, or `None` if tiles have all columns.
    columns: Option<Rc<[u32]>>,
    /// Number of rows in a tile.
    features: usize,
    /// The tile row of the bias, if there is one.
    pub(super) bias: Option<usize>,
}

impl<'a> CompactBlock<'a> {
    /// Prepares `block` for tiles of up to `classes` classes.
    pub(super) fn new(model: &DsSoftmax, block: &'a Block, classes: usize) -> CompactBlock<'a> {
        let full = CompactBlock::with_all_features(model, block);
        let Contents::Sparse(rows) = &block.contents else { return full };
        if rows.columns.len() * MIN_ELEMENTS_PER_ENTRY > full.features * classes {
            return full;
        }
        let columns = used_columns(rows, full.features, full.bias);
        if columns.len() as f64 > MAX_USED_SHARE * full.features as f64 {
            return full;
        }
        let (mut tile_rows, mut rows) = (vec![0; full.features], rows.clone());
        columns.iter().zip(0..).for_each(|(column, row)| tile_rows[*column as usize] = row);
        rows.columns.iter_mut().for_each(|column| *column = tile_rows[*column as usize]);
        CompactBlock {
            block: Cow::Owned(Block { contents: Contents::Sparse(rows), ..*block }),
            features: columns.len(),
            columns: Some(columns),
            bias: full.bias.map(|column| tile_rows[column] as usize),
        }
    }

    /// Prepares `block` for a pass that also changes the weights of unused features.
    pub(super) fn with_all_features(model: &DsSoftmax, block: &'a Block) -> CompactBlock<'a> {
        CompactBlock {
            block: Cow::Borrowed(block),
            columns: None,
            features: model.width(),
            bias: model.bias_index(),
        }
    }

    /// Returns the rows and their classes, or `None` if the block has no labeled rows.
    pub(super) fn rows(&self) -> Option<(Rows<'_>, &[u32])> {
        Rows::new(&self.block)
    }

    /// Returns a zeroed tile for `classes` classes.
    pub(super) fn zeroed_tile(&self, classes: usize) -> Tile {
        Tile::new(self.features, classes, self.columns.clone())
    }

    /// Returns a tile with the weights of `classes`.
    pub(super) fn weight_tile(&self, params: &Params, classes: Range<usize>) -> Tile {
        let (weights, mut tile) = (params.table::<f32>(WEIGHTS), self.zeroed_tile(classes.len()));
        let rows = &weights.flat()[(classes.start - weights.range().start) * weights.stride()..];
        tile.gather(rows, weights.stride(), classes.len(), 0);
        tile
    }
}

/// Returns the columns of `rows` and that of the `bias`, in ascending order. They must be less than `width`.
fn used_columns(rows: &SparseRows, width: usize, bias: Option<usize>) -> Rc<[u32]> {
    let mut is_used = vec![false; width];
    rows.columns.iter().map(|column| *column as usize).chain(bias).for_each(|column| is_used[column] = true);
    (0..).zip(is_used).filter_map(|(column, is_used)| is_used.then_some(column)).collect()
}
