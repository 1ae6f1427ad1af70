//! Loading of a dataset by a group of ranks, each of which parses only a part of the input.
//!
//! 1. The ranks agree on the input files and on which ranks have each of them ([`FileSet`]).
//! 2. The concatenated files are divided into *splits*: byte ranges that start at a row. Each split is parsed
//!    by one rank, with dictionaries of its own (`splits`).
//! 3. Dictionaries and statistics are merged in split order (`collective`), which gives the same indices as
//!    parsing all files in sequence.
//! 4. Rows are sent to the ranks that host their blocks.
//!
//! The blocks are bitwise identical for any number of ranks and any placement of the files. A single rank
//! runs the same code with a [`Group`] of one, in which nothing is serialized.
//!
//! Afterward, every rank has the [`Shape`](crate::Shape) of the whole dataset and a list of all blocks, in
//! which those of other ranks are empty *stubs*. Only rank 0 has the names of categories, users and items.
//!
//! A few steps do not get faster with more ranks: floating-point sums are passed from split to split so that
//! they are rounded identically, and every rank computes the whole shuffle permutation. They take a few
//! nanoseconds per row or numeric value, whereas parsing takes tens of nanoseconds per value.

mod backup;
mod dataset;
#[doc(hidden)] // Public for its fuzz target.
pub mod packing;
#[cfg(test)]
mod tests;

pub use crate::collective::{Group, Transport};
pub use crate::part::Part;
pub use crate::splits::{FileSet, Inputs, Manifest};
pub use backup::Backup;
pub use dataset::{Dataset, Report};
