//! The conditions under which models with the setting `shard_features` use [sharded features](dunlin::sharding).

use dunlin::{Block, Error, Result, Shape};

/// With fewer columns, the additional rounds of messages cost more than exchanging whole tables.
const MIN_COLUMNS: usize = 10_000;
/// If rows have more than this fraction of the columns, lanes share almost all of them.
const MAX_DENSITY: f64 = 0.1;

/// Returns whether data of this shape gains from sharding.
pub(crate) fn suits(shape: &Shape) -> bool {
    shape.columns >= MIN_COLUMNS
        && shape.entries as f64 <= MAX_DENSITY * shape.rows as f64 * shape.columns as f64
}

/// Rejects dense rows, whose columns the engine cannot renumber.
pub(crate) fn check_sparse(block: &Block) -> Result<()> {
    match block.contents.is_dense() && block.rows() > 0 {
        true => Err(Error::Data(format!(
            "block {} is dense, unlike the others; set shard_features=false",
            block.id
        ))),
        false => Ok(()),
    }
}
