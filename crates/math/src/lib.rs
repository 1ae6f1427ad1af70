//! Vectorized numerical kernels with runtime CPU dispatch.
//!
//! A loop is written once and compiled for several instruction sets, called *levels* ([`isa`]), one of which
//! is selected at run time. An [`isa::Kernel`] relies on auto-vectorization. A [`simd::Kernel`] uses explicit
//! operations on vectors of 16 floats, including shuffles. All levels give bitwise identical results: nothing
//! is reassociated, and operations are fused only on request.
//!
//! In this crate, a *lane* is an element of a SIMD vector, not a logical worker.

pub mod checksum;
mod compat;
pub mod float_compression;
pub mod isa;
pub mod loops;
pub mod product;
pub mod reduce;
pub mod simd;
pub mod small_counts;
pub mod sparse_product;
