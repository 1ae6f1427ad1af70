//! Table elements, and the cache-line-aligned arrays that hold them.

use super::Type;
use super::memo::Memo;
use bytemuck::Pod;
use dunlin_comm::Buffer;

/// An element type of a table.
pub trait Element: Pod + PartialEq + Send + Sync + std::fmt::Debug {
    /// The runtime tag of this type.
    const TYPE: Type;
    /// Returns the array in `storage` if it has this element type.
    fn slot(storage: &Storage) -> Option<&AlignedVec<Self>>;
    /// Returns the mutable array in `storage` if it has this element type.
    fn slot_mut(storage: &mut Storage) -> Option<&mut AlignedVec<Self>>;
    /// Converts from `f64`, rounding for integers.
    fn from_f64(value: f64) -> Self;
    /// Converts to `f64`.
    fn to_f64(self) -> f64;
    /// Converts a small integer exactly.
    fn from_i32(value: i32) -> Self;
    /// Returns self + other, wrapping for integers.
    fn plus(self, other: Self) -> Self;
    /// Returns (self − other) + 0, so that no update is −0. Wraps for integers.
    fn minus(self, other: Self) -> Self;
    /// Returns self / count, rounding toward zero for integers.
    fn divided(self, count: usize) -> Self;
}

macro_rules! elements {
    ($($t:ty, $tag:ident, $from:expr, $plus:expr, $minus:expr;)*) => {$(
        impl Element for $t {
            const TYPE: Type = Type::$tag;
            fn slot(storage: &Storage) -> Option<&AlignedVec<$t>> {
                match storage { Storage::$tag(array) => Some(array), _ => None }
            }
            fn slot_mut(storage: &mut Storage) -> Option<&mut AlignedVec<$t>> {
                match storage { Storage::$tag(array) => Some(array), _ => None }
            }
            fn from_f64(value: f64) -> $t { let f: fn(f64) -> $t = $from; f(value) }
            fn to_f64(self) -> f64 { self as f64 }
            #[inline(always)]
            fn from_i32(value: i32) -> $t { value as $t }
            #[inline(always)]
            fn plus(self, other: $t) -> $t { let f: fn($t, $t) -> $t = $plus; f(self, other) }
            #[inline(always)]
            fn minus(self, other: $t) -> $t { let f: fn($t, $t) -> $t = $minus; f(self, other) }
            #[inline(always)]
            fn divided(self, count: usize) -> $t { self / count as $t }
        }
    )*};
}
elements! {
    f32, F32, |v| v as f32, |a, b| a + b, |a, b| (a - b) + 0.0;
    f64, F64, |v| v, |a, b| a + b, |a, b| (a - b) + 0.0;
    i32, I32, |v| v.round() as i32, |a, b| a.wrapping_add(b), |a, b| a.wrapping_sub(b);
}

/// A flat array that starts on a cache line. It converts to and from a [`Buffer`], so it can be sent without
/// a copy.
#[derive(Clone, Debug, Default)]
pub struct AlignedVec<T> {
    buffer: Buffer,
    /// The values derived from the elements. Every write access clears them.
    memo: Memo,
    element: std::marker::PhantomData<T>,
}

impl<T: Pod> AlignedVec<T> {
    /// Creates `length` zeros. Pages are mapped on first write.
    pub fn zeroed(length: usize) -> AlignedVec<T> {
        AlignedVec::from(Buffer::zeroed(length * size_of::<T>()))
    }

    /// Replaces the elements by `length` zeros, and keeps the allocation if it is large enough.
    pub fn reset(&mut self, length: usize) {
        self.buffer.clear();
        self.buffer.resize(length * size_of::<T>());
        self.bytes_mut().fill(0);
    }

    /// Returns the elements.
    #[inline(always)]
    pub fn as_slice(&self) -> &[T] {
        bytemuck::cast_slice(self.buffer.bytes())
    }

    /// Returns the elements mutably.
    #[inline(always)]
    pub fn as_mut_slice(&mut self) -> &mut [T] {
        bytemuck::cast_slice_mut(self.bytes_mut())
    }

    #[inline(always)]
    fn bytes_mut(&mut self) -> &mut [u8] {
        self.memo.clear();
        self.buffer.bytes_mut()
    }
}

impl<T: Pod> From<Buffer> for AlignedVec<T> {
    /// Takes over `buffer`, dropping any trailing partial element.
    fn from(mut buffer: Buffer) -> AlignedVec<T> {
        buffer.resize(buffer.len() / size_of::<T>() * size_of::<T>());
        AlignedVec { buffer, memo: Memo::default(), element: std::marker::PhantomData }
    }
}

/// The elements of a table, of any type.
#[derive(Clone, Debug)]
pub enum Storage {
    /// 32-bit floats.
    F32(AlignedVec<f32>),
    /// 64-bit floats.
    F64(AlignedVec<f64>),
    /// 32-bit counts.
    I32(AlignedVec<i32>),
}

impl Storage {
    /// Creates `length` zeros of type `element`.
    pub fn zeroed(element: Type, length: usize) -> Storage {
        Storage::from_buffer(element, Buffer::zeroed(length * element.bytes()))
    }

    /// Takes over `buffer` as elements of type `element`.
    pub fn from_buffer(element: Type, buffer: Buffer) -> Storage {
        match element {
            Type::F32 => Storage::F32(AlignedVec::from(buffer)),
            Type::F64 => Storage::F64(AlignedVec::from(buffer)),
            Type::I32 => Storage::I32(AlignedVec::from(buffer)),
        }
    }

    /// Returns the underlying buffer.
    pub fn into_buffer(self) -> Buffer {
        match self {
            Storage::F32(array) => array.buffer,
            Storage::F64(array) => array.buffer,
            Storage::I32(array) => array.buffer,
        }
    }

    /// Returns the underlying bytes mutably.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        match self {
            Storage::F32(array) => array.bytes_mut(),
            Storage::F64(array) => array.bytes_mut(),
            Storage::I32(array) => array.bytes_mut(),
        }
    }

    pub(super) fn memo(&self) -> &Memo {
        match self {
            Storage::F32(array) => &array.memo,
            Storage::F64(array) => &array.memo,
            Storage::I32(array) => &array.memo,
        }
    }

    /// Returns Σ |self − other| and Σ |other|, or `None` if the element types differ.
    pub fn distance(&self, other: &Storage) -> Option<[f64; 2]> {
        fn sums<T: Element>(values: &AlignedVec<T>, other: &AlignedVec<T>) -> [f64; 2] {
            let pairs = values.as_slice().iter().zip(other.as_slice()).map(|(a, b)| (a.to_f64(), b.to_f64()));
            pairs.fold([0.0; 2], |[distance, size], (a, b)| [distance + (a - b).abs(), size + b.abs()])
        }
        match (self, other) {
            (Storage::F32(values), Storage::F32(other)) => Some(sums(values, other)),
            (Storage::F64(values), Storage::F64(other)) => Some(sums(values, other)),
            (Storage::I32(values), Storage::I32(other)) => Some(sums(values, other)),
            _ => None,
        }
    }

    /// Returns the element type.
    pub fn element(&self) -> Type {
        match self {
            Storage::F32(_) => Type::F32,
            Storage::F64(_) => Type::F64,
            Storage::I32(_) => Type::I32,
        }
    }

    /// Returns the underlying bytes.
    pub fn bytes(&self) -> &[u8] {
        match self {
            Storage::F32(array) => array.buffer.bytes(),
            Storage::F64(array) => array.buffer.bytes(),
            Storage::I32(array) => array.buffer.bytes(),
        }
    }
}
