//! Parameter tables and the numerical code that synchronizes them.
//!
//! This crate holds the engine's loops over parameters, so that release builds can optimize them for speed
//! and the rest of the engine for size. Use it through the re-exports of the `dunlin` crate.
//!
//! These terms are used throughout:
//!
//! - A *lane* is a logical worker with its own share of the data. A worker (a process or thread) hosts one or
//!   more lanes. Results depend on the number of lanes, but not on the workers that host them.
//! - A *clock* is one step of a lane, at whose end its updates are sent to the other lanes.
//! - A *block* is a slice of the training data. A *row block* is a range of a table's rows, which the
//!   `rotation` strategy passes from lane to lane.

#[doc(hidden)]
pub mod arithmetic;
#[doc(hidden)]
pub mod blocks;
pub mod channel;
pub mod codec;
mod compat;
pub mod placement;
pub mod replica;
pub mod schedule;
pub mod stats;
pub mod table;

use dunlin_error::{Error, Result};
use dunlin_rng as rng;
