//! Communication among the ranks that load a dataset together; see [`crate::distributed`].
//!
//! `group` has the basic collectives, and `assignment` those over an ordered sequence of splits or blocks. `exchange`
//! sends records to other ranks in bounded memory, and `assembler` builds blocks from them.

mod assembler;
mod assignment;
mod exchange;
mod group;

pub(crate) use assembler::Assembler;
pub(crate) use assignment::{Assignment, Indexer};
pub(crate) use exchange::Exchange;
pub use group::{Group, Transport};
pub(crate) use group::{SharedError, malformed_message};
