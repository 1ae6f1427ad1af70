//! Vectorized numerical kernels with runtime CPU dispatch.
//!
//! A loop is written once and compiled for several instruction sets ([`isa`]), one of which is selected at
//! run time. An [`isa::Kernel`] relies on auto-vectorization. A [`simd::Kernel`] uses explicit 16-lane
//! operations, including shuffles. All levels give bitwise identical results: nothing is reassociated, and
//! operations are fused only on request.

pub mod isa;
pub mod loops;
pub mod product;
pub mod simd;
