//! A compile-only test of the public Rust API of release 83c3f0b.
//!
//! The modules import every public path, call every function with its released signature, match every
//! struct and enum exhaustively, and implement every trait. If this crate stops compiling, a change broke
//! programs written against the release: restore the item or add an alias to the crate's `compat.rs`.

#![allow(warnings, clippy::all, reason = "generated code that never runs")]

#[rustfmt::skip]
mod comm;
#[rustfmt::skip]
mod engine;
#[rustfmt::skip]
mod math;
#[rustfmt::skip]
mod models;
#[rustfmt::skip]
mod pipeline;
#[rustfmt::skip]
mod rng;
#[rustfmt::skip]
mod spot;
#[rustfmt::skip]
mod text;
