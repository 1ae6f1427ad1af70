//! A transposed copy of the resident classes' weights, used for the duration of a visit.
//!
//! The table has one row per class so that classes can rotate between lanes, but processing an example needs
//! all classes of a feature to be contiguous. A visit therefore transposes the rows into a [`Tile`] and
//! transposes them back at the end.

use dunlin::table::{AlignedVec, prefer_huge_pages, prefetch_slice};
use std::ops::Range;
use std::rc::Rc;

/// A (features, width) matrix of weights. The width is the [`padded_width`] of the classes, and the padding
/// is zero.
#[derive(Clone, Debug)]
pub(super) struct Tile {
    /// Number of elements per feature.
    pub(super) width: usize,
    values: AlignedVec<f32>,
    /// The table column of each feature, or `None` if the tile has all columns.
    columns: Option<Rc<[u32]>>,
}

/// Returns `classes` rounded up to a sum of the vector lengths that [`Tile::dot`] supports.
pub(super) fn padded_width(classes: usize) -> usize {
    if classes <= 4 { classes.max(1).next_power_of_two() } else { classes.next_multiple_of(8) }
}

/// Number of classes transposed together. Each class's row is a separate memory stream.
const TRANSPOSE_CLASSES: usize = 16;
/// Number of features transposed together. Their tile rows stay in cache until all classes are copied.
const TRANSPOSE_FEATURES: usize = 64;
/// Tiles above this size do not fit in the fast caches and are prefetched.
const PREFETCH_THRESHOLD_BYTES: usize = 1600 << 10;

impl Tile {
    /// Returns a zeroed tile for `classes` classes with `features` weights each, which belong to the table's `columns`.
    pub(super) fn new(features: usize, classes: usize, columns: Option<Rc<[u32]>>) -> Tile {
        let width = padded_width(classes);
        let mut values = AlignedVec::zeroed(features * width);
        prefer_huge_pages(values.as_mut_slice());
        Tile { width, values, columns }
    }

    /// Copies `rows`, a (`classes`, `stride`) matrix, into the tile's classes `offset..offset + classes`.
    pub(super) fn gather(&mut self, rows: &[f32], stride: usize, classes: usize, offset: usize) {
        let (width, values) = (self.width, self.values.as_mut_slice());
        transpose(values.len() / width, classes, self.columns.as_deref(), |feature, column, classes| {
            let class_rows = &rows[classes.start * stride + column..];
            for (class, weight) in values[feature * width + offset..][classes].iter_mut().enumerate() {
                *weight = class_rows[class * stride];
            }
        });
    }

    /// Writes the classes `offset..offset + classes` back to `rows`, multiplied by `scale`. With `scale` 1,
    /// this is the inverse of [`Tile::gather`].
    pub(super) fn scatter(&self, rows: &mut [f32], stride: usize, classes: usize, offset: usize, scale: f32) {
        self.scatter_with(rows, stride, classes, offset, |target, weight| *target = scale * weight);
    }

    /// Works like [`Tile::scatter`], but calls `update` with each element of `rows` and the tile's value for it.
    pub(super) fn scatter_with(
        &self,
        rows: &mut [f32],
        stride: usize,
        classes: usize,
        offset: usize,
        update: impl Fn(&mut f32, f32),
    ) {
        let (width, values) = (self.width, self.values.as_slice());
        transpose(values.len() / width, classes, self.columns.as_deref(), |feature, column, classes| {
            let class_rows = &mut rows[classes.start * stride + column..];
            for (class, weight) in values[feature * width + offset..][classes].iter().enumerate() {
                update(&mut class_rows[class * stride], *weight);
            }
        });
    }

    /// Prefetches the weights of the features `columns` if the tile is large.
    #[inline(always)]
    pub(super) fn prefetch(&self, columns: &[u32]) {
        let values = self.values.as_slice();
        if size_of_val(values) <= PREFETCH_THRESHOLD_BYTES {
            return;
        }
        for column in columns {
            prefetch_slice(&values[*column as usize * self.width..][..self.width]);
        }
    }

    /// Sets `scores` to the product of a sparse row and the tile, plus the bias.
    #[inline(always)]
    pub(super) fn dot(&self, columns: &[u32], values: &[f32], bias: Option<usize>, scores: &mut [f32]) {
        let mut first = 0;
        first = self.dot_chunks::<64>(first, columns, values, bias, scores);
        first = self.dot_chunks::<32>(first, columns, values, bias, scores);
        first = self.dot_chunks::<16>(first, columns, values, bias, scores);
        first = self.dot_chunks::<8>(first, columns, values, bias, scores);
        first = self.dot_chunks::<4>(first, columns, values, bias, scores);
        first = self.dot_chunks::<2>(first, columns, values, bias, scores);
        self.dot_chunks::<1>(first, columns, values, bias, scores);
    }

    #[inline(always)]
    fn dot_chunks<const W: usize>(
        &self,
        mut first: usize,
        columns: &[u32],
        values: &[f32],
        bias: Option<usize>,
        scores: &mut [f32],
    ) -> usize {
        let tile = self.values.as_slice();
        while first + W <= self.width {
            let mut sums = [0.0f32; W];
            let (chunks, width) = (tile.get(first..).unwrap_or_default(), self.width as u32);
            for entry in 0..columns.len().min(values.len()) {
                if let Some(row) = chunks[chunk_range::<W>(columns[entry], width)].first_chunk() {
                    sums = mul_add(values[entry], *row, sums);
                }
            }
            if let Some(row) = bias.and_then(|bias| chunks[bias * self.width..].first_chunk()) {
                sums = mul_add(1.0, *row, sums);
            }
            if let Some(scores) = scores[first..].first_chunk_mut() {
                *scores = sums;
            }
            first += W;
        }
        first
    }

    /// Adds the outer product of a sparse row and `step` to the classes that start at `first_class`, and adds
    /// `step` to their bias.
    #[inline(always)]
    pub(super) fn add(
        &mut self,
        columns: &[u32],
        values: &[f32],
        bias: Option<usize>,
        step: &[f32],
        first_class: usize,
    ) {
        let width = step.len();
        match width {
            16 => self.add_chunk::<16>(columns, values, bias, step, first_class),
            8 => self.add_chunk::<8>(columns, values, bias, step, first_class),
            4 => self.add_chunk::<4>(columns, values, bias, step, first_class),
            2 => self.add_chunk::<2>(columns, values, bias, step, first_class),
            _ => self.add_chunk::<1>(columns, values, bias, step, first_class),
        }
    }

    /// Adds the outer product of a sparse row and `step` to all classes, and adds `step` to their bias.
    /// `step` must have the tile's width.
    #[inline(always)]
    pub(super) fn add_to_all(&mut self, columns: &[u32], values: &[f32], bias: Option<usize>, step: &[f32]) {
        let mut first = 0;
        while first + 32 <= step.len() {
            self.add_chunk::<32>(columns, values, bias, &step[first..], first);
            first += 32;
        }
        while first < step.len() {
            let end = step.len().min(first + 16);
            self.add(columns, values, bias, &step[first..end], first);
            first = end;
        }
    }

    #[inline(always)]
    fn add_chunk<const W: usize>(
        &mut self,
        columns: &[u32],
        values: &[f32],
        bias: Option<usize>,
        step: &[f32],
        first_class: usize,
    ) {
        let (width, Some(step)) = (self.width, step.first_chunk::<W>()) else { return };
        let (tile, step) = (self.values.as_mut_slice(), *step);
        let chunks = tile.get_mut(first_class..).unwrap_or_default();
        for entry in 0..columns.len().min(values.len()) {
            if let Some(row) = chunks[chunk_range::<W>(columns[entry], width as u32)].first_chunk_mut() {
                *row = mul_add(values[entry], step, *row);
            }
        }
        if let Some(row) = bias.and_then(|bias| chunks[bias * width..].first_chunk_mut()) {
            *row = mul_add(1.0, step, *row);
        }
    }

    /// Returns all elements in row-major order.
    pub(super) fn flat(&self) -> &[f32] {
        self.values.as_slice()
    }

    /// Returns all elements in row-major order, mutably.
    pub(super) fn flat_mut(&mut self) -> &mut [f32] {
        self.values.as_mut_slice()
    }
}

/// Calls `copy` with each of a tile's `features`, its table column and each group of `classes`, in an order that
/// suits the cache.
#[inline(always)]
fn transpose(
    features: usize,
    classes: usize,
    columns: Option<&[u32]>,
    mut copy: impl FnMut(usize, usize, Range<usize>),
) {
    for first_feature in (0..features).step_by(TRANSPOSE_FEATURES) {
        for first_class in (0..classes).step_by(TRANSPOSE_CLASSES) {
            for feature in first_feature..features.min(first_feature + TRANSPOSE_FEATURES) {
                let column = columns.map_or(feature, |columns| columns[feature] as usize);
                copy(feature, column, first_class..classes.min(first_class + TRANSPOSE_CLASSES));
            }
        }
    }
}

/// Returns the first `W` elements of row `column` in a tile of this `width`. With 32-bit factors, indexing
/// needs only one comparison.
#[inline(always)]
fn chunk_range<const W: usize>(column: u32, width: u32) -> Range<usize> {
    let start = column as usize * width as usize;
    start..start + W
}

/// Returns `sums` + `value` × `terms`.
#[inline(always)]
fn mul_add<const W: usize>(value: f32, terms: [f32; W], mut sums: [f32; W]) -> [f32; W] {
    let mut k = 0;
    while k < W {
        sums[k] = value.mul_add(terms[k], sums[k]);
        k += 1;
    }
    sums
}
