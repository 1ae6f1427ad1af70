//! The public API of `dunlin_rng`. Written by generate.py; do not edit.

use dunlin_rng::Lanes as _;
use dunlin_rng::Stream as _;
use dunlin_rng::cases as _;
use dunlin_rng::stream as _;
const _: () = { fn f(x: dunlin_rng::Lanes) { match x { dunlin_rng::Lanes { .. } => { } } } };
const _: () = { fn f<T: Clone + Send + Sync + std::fmt::Debug>() { f::<dunlin_rng::Lanes>() } };
const _: () = { fn f(a: &mut dunlin_rng::Stream) { let _: dunlin_rng::Lanes = <dunlin_rng::Lanes>::new(a); } };
const _: () = { fn f(a: &mut dunlin_rng::Lanes) { let _: [u32; 16] = <dunlin_rng::Lanes>::next(a); } };
const _: () = { fn f(x: dunlin_rng::Stream) { match x { dunlin_rng::Stream { .. } => { } } } };
const _: () = { fn f<T: Clone + Send + Sync + std::fmt::Debug>() { f::<dunlin_rng::Stream>() } };
const _: () = { fn f(a: &mut dunlin_rng::Stream) { let _: u64 = <dunlin_rng::Stream>::next(a); } };
const _: () = { fn f(a: &mut dunlin_rng::Stream) { let _: f64 = <dunlin_rng::Stream>::unit(a); } };
const _: () = { fn f(a: &mut dunlin_rng::Stream) { let _: f32 = <dunlin_rng::Stream>::unit_f32(a); } };
const _: () = { fn f(a: &mut dunlin_rng::Stream, b: usize) { let _: usize = <dunlin_rng::Stream>::below(a, b); } };
const _: () = { fn f(a: &mut dunlin_rng::Stream) { let _: f64 = <dunlin_rng::Stream>::normal(a); } };
const _: () = { fn f<T>(a: &mut dunlin_rng::Stream, b: &mut [T]) { let _: () = <dunlin_rng::Stream>::shuffle::<T>(a, b); } };
const _: () = { fn f(a: usize, b: usize) { let _: usize = dunlin_rng::cases(a, b); } };
const _: () = { fn f(a: u64, b: &str, c: &[u64]) { let _: dunlin_rng::Stream = dunlin_rng::stream(a, b, c); } };
