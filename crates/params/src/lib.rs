//! Parameter tables and the numerical code that synchronizes them.
//!
//! This crate holds the engine's loops over parameters, so that release builds can optimize them for speed and
//! the rest of the engine for size. Use it through the re-exports of the `dunlin` crate.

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
