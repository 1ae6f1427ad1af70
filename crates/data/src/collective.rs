//! Communication among the ranks that load a dataset together; see [`crate::distributed`].
//!
//! `group` has the basic collectives, such as broadcast and all-reduce. `assignment` has collectives that
//! follow the order of the splits or blocks instead of that of the ranks. `unify` merges dictionaries.
//! `exchange` sends records to other ranks in bounded memory, and `assembler` builds blocks from them. `stream`
//! passes results to rank 0.

mod assembler;
mod assignment;
mod exchange;
mod group;
mod stream;
mod unify;

pub(crate) use assembler::Assembler;
pub(crate) use assignment::Assignment;
pub(crate) use exchange::Exchange;
pub use group::{Group, Transport};
pub(crate) use group::{SharedError, malformed_message};
pub(crate) use unify::{Indexer, Keys, partition};
