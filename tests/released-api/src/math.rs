//! The public API of `dunlin_math`. Written by generate.py; do not edit.

use dunlin_math::isa as _;
use dunlin_math::isa::Isa as _;
use dunlin_math::isa::Kernel as _;
use dunlin_math::isa::level as _;
use dunlin_math::isa::limit as _;
use dunlin_math::isa::run as _;
use dunlin_math::isa::run_at as _;
use dunlin_math::isa::run_narrow as _;
use dunlin_math::isa::run_vectorised as _;
use dunlin_math::isa::run_wide as _;
use dunlin_math::loops as _;
use dunlin_math::loops::distance as _;
use dunlin_math::loops::exp as _;
use dunlin_math::loops::greatest as _;
use dunlin_math::loops::ln as _;
use dunlin_math::loops::sum as _;
use dunlin_math::product as _;
use dunlin_math::product::Product as _;
use dunlin_math::simd as _;
use dunlin_math::simd::Kernel as _;
use dunlin_math::simd::Portable as _;
use dunlin_math::simd::Simd as _;
use dunlin_math::simd::run as _;
const _: () = { fn f(x: dunlin_math::isa::Isa) { match x { dunlin_math::isa::Isa::Portable => { } dunlin_math::isa::Isa::Avx2 => { } dunlin_math::isa::Isa::Avx512 => { } } } };
const _: () = { fn f<T: Clone + Copy + Send + Sync + serde::ser::Serialize + std::cmp::Eq + std::cmp::Ord + std::fmt::Debug>() { f::<dunlin_math::isa::Isa>() } };
const _: () = { fn f() { let _: dunlin_math::isa::Isa = <dunlin_math::isa::Isa>::detected(); } };
const _: () = { fn f() { let _: dunlin_math::isa::Isa = <dunlin_math::isa::Isa>::fastest(); } };
const _: () = { fn f() { let _: Vec<dunlin_math::isa::Isa> = <dunlin_math::isa::Isa>::available(); } };
const _: () = { fn f(a: dunlin_math::isa::Isa) { let _: &'static str = <dunlin_math::isa::Isa>::word(a); } };
const _: () = { struct S<T>(T); impl<Base: dunlin_math::isa::Kernel> dunlin_math::isa::Kernel for S<Base> where Self:  {
    type Out = Base::Out;
    fn run(self: Self) -> Self::Out { panic!() }
} };
const _: () = { fn f() { let _: dunlin_math::isa::Isa = dunlin_math::isa::level(); } };
const _: () = { fn f(a: dunlin_math::isa::Isa) { let _: bool = dunlin_math::isa::limit(a); } };
const _: () = { fn f<K: dunlin_math::isa::Kernel>(a: K) { let _: K::Out = dunlin_math::isa::run::<K>(a); } };
const _: () = { fn f<K: dunlin_math::isa::Kernel>(a: dunlin_math::isa::Isa, b: K) { let _: K::Out = dunlin_math::isa::run_at::<K>(a, b); } };
const _: () = { fn f<K: dunlin_math::isa::Kernel>(a: dunlin_math::isa::Isa, b: K) { let _: Result<K::Out, K> = dunlin_math::isa::run_narrow::<K>(a, b); } };
const _: () = { fn f<K: dunlin_math::isa::Kernel>(a: dunlin_math::isa::Isa, b: K) { let _: Result<K::Out, K> = dunlin_math::isa::run_vectorised::<K>(a, b); } };
const _: () = { fn f<K: dunlin_math::isa::Kernel>(a: dunlin_math::isa::Isa, b: K) { let _: K::Out = dunlin_math::isa::run_wide::<K>(a, b); } };
const _: () = { fn f(a: &[f32], b: &[f32]) { let _: f32 = dunlin_math::loops::distance(a, b); } };
const _: () = { fn f(a: f32) { let _: f32 = dunlin_math::loops::exp(a); } };
const _: () = { fn f(a: &[f32]) { let _: f32 = dunlin_math::loops::greatest(a); } };
const _: () = { fn f(a: f32) { let _: f32 = dunlin_math::loops::ln(a); } };
const _: () = { fn f(a: &[f32]) { let _: f32 = dunlin_math::loops::sum(a); } };
const _: () = { fn f(x: dunlin_math::product::Product) { match x { dunlin_math::product::Product { .. } => { } } } };
const _: () = { fn f<T: Clone + Send + Sync + std::fmt::Debug>() { f::<dunlin_math::product::Product>() } };
const _: () = { fn f(a: dunlin_math::isa::Isa) { let _: dunlin_math::product::Product = <dunlin_math::product::Product>::new(a); } };
const _: () = { fn f(a: &mut dunlin_math::product::Product, b: &[f32], c: [usize; 2], d: usize, e: usize) { let _: &mut dunlin_math::product::Product = <dunlin_math::product::Product>::left(a, b, c, d, e); } };
const _: () = { fn f(a: &mut dunlin_math::product::Product, b: &[f32], c: [usize; 2], d: usize, e: usize) { let _: &mut dunlin_math::product::Product = <dunlin_math::product::Product>::right(a, b, c, d, e); } };
const _: () = { fn f(a: &mut dunlin_math::product::Product, b: &mut [f32], c: usize) { let _: () = <dunlin_math::product::Product>::add_to(a, b, c); } };
const _: () = { struct S<T>(T); impl<Base: dunlin_math::simd::Kernel> dunlin_math::simd::Kernel for S<Base> where Self:  {
    type Out = Base::Out;
    fn run<S: dunlin_math::simd::Simd>(self: Self, _: S) -> Self::Out { panic!() }
} };
const _: () = { fn f(x: dunlin_math::simd::Portable) { match x { dunlin_math::simd::Portable => { } } } };
const _: () = { fn f<T: Clone + Copy + Send + Sync>() { f::<dunlin_math::simd::Portable>() } };
const _: () = { struct S<T>(T); impl<Base: dunlin_math::simd::Simd> dunlin_math::simd::Simd for S<Base> where Self: Copy {
    type Floats = Base::Floats;
    const WIDE: bool = Base::WIDE;
    fn floats(self: Self, _: &[f32; 16]) -> Self::Floats { panic!() }
    fn counts(self: Self, _: &[i32; 16]) -> Self::Floats { panic!() }
    fn store(self: Self, _: Self::Floats, _: &mut [f32; 16]) { panic!() }
    fn splat(self: Self, _: f32) -> Self::Floats { panic!() }
    fn add(self: Self, _: Self::Floats, _: Self::Floats) -> Self::Floats { panic!() }
    fn sub(self: Self, _: Self::Floats, _: Self::Floats) -> Self::Floats { panic!() }
    fn mul(self: Self, _: Self::Floats, _: Self::Floats) -> Self::Floats { panic!() }
    fn fma(self: Self, _: Self::Floats, _: Self::Floats, _: Self::Floats) -> Self::Floats { panic!() }
    fn min(self: Self, _: Self::Floats, _: Self::Floats) -> Self::Floats { panic!() }
    fn least(self: Self, _: Self::Floats) -> f32 { panic!() }
    fn total(self: Self, _: Self::Floats) -> f32 { panic!() }
    fn at_most(self: Self, _: Self::Floats, _: f32) -> u32 { panic!() }
    fn scan(self: Self, _: Self::Floats) -> (Self::Floats, Self::Floats) { panic!() }
    fn first(self: Self, _: Self::Floats) -> f32 { panic!() }
    fn put(self: Self, _: &mut [Self::Floats], _: usize, _: f32) { panic!() }
    fn hit(self: Self, _: &[Self::Floats], _: Self::Floats, _: Self::Floats, _: Self::Floats, _: usize) -> usize { panic!() }
} };
const _: () = { struct S<T>(T); impl<Base: dunlin_math::simd::Simd> dunlin_math::simd::Simd for S<Base> where Self: Copy {
    type Floats = Base::Floats;
    const WIDE: bool = Base::WIDE;
    fn floats(self: Self, _: &[f32; 16]) -> Self::Floats { panic!() }
    fn counts(self: Self, _: &[i32; 16]) -> Self::Floats { panic!() }
    fn store(self: Self, _: Self::Floats, _: &mut [f32; 16]) { panic!() }
    fn splat(self: Self, _: f32) -> Self::Floats { panic!() }
    fn add(self: Self, _: Self::Floats, _: Self::Floats) -> Self::Floats { panic!() }
    fn sub(self: Self, _: Self::Floats, _: Self::Floats) -> Self::Floats { panic!() }
    fn mul(self: Self, _: Self::Floats, _: Self::Floats) -> Self::Floats { panic!() }
    fn fma(self: Self, _: Self::Floats, _: Self::Floats, _: Self::Floats) -> Self::Floats { panic!() }
    fn min(self: Self, _: Self::Floats, _: Self::Floats) -> Self::Floats { panic!() }
    fn least(self: Self, _: Self::Floats) -> f32 { panic!() }
    fn total(self: Self, _: Self::Floats) -> f32 { panic!() }
    fn at_most(self: Self, _: Self::Floats, _: f32) -> u32 { panic!() }
    fn scan(self: Self, _: Self::Floats) -> (Self::Floats, Self::Floats) { panic!() }
    fn first(self: Self, _: Self::Floats) -> f32 { panic!() }
    fn put(self: Self, _: &mut [Self::Floats], _: usize, _: f32) { panic!() }
    fn hit(self: Self, _: &[Self::Floats], _: Self::Floats, _: Self::Floats, _: Self::Floats, _: usize) -> usize { panic!() }
    const IS_RARE: bool = Base::IS_RARE;
} };
const _: () = { fn f<K: dunlin_math::simd::Kernel>(a: dunlin_math::isa::Isa, b: K) { let _: K::Out = dunlin_math::simd::run::<K>(a, b); } };
