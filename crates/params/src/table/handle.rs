//! Typed handles through which a model reads and writes table rows.

use super::Element;
use dunlin_os::memory::prefetch;
use std::ops::Range;

/// A read handle for a (rows, width) table.
#[derive(Clone, Copy, Debug)]
pub struct Table<'a, T> {
    pub(super) values: &'a [T],
    /// Offset of `values` within the full table, in elements.
    pub(super) offset: usize,
    pub(super) stride: usize,
    pub(super) width: usize,
}

impl<'a, T: Element> Table<'a, T> {
    /// Returns row `row`.
    #[inline(always)]
    pub fn row(&self, row: usize) -> &'a [T] {
        &self.values[row * self.stride - self.offset..][..self.width]
    }

    /// Returns row `row` with its zero padding, `stride` elements in all.
    #[inline(always)]
    pub fn padded(&self, row: usize) -> &'a [T] {
        &self.values[row * self.stride - self.offset..][..self.stride]
    }

    /// Returns the number of available rows. Under `rotation`, only the rows of the lane's current row block
    /// are available.
    pub fn rows(&self) -> usize {
        self.values.len() / self.stride
    }

    /// Returns the range of available rows.
    pub fn range(&self) -> Range<usize> {
        self.offset / self.stride..(self.offset + self.values.len()) / self.stride
    }

    /// Returns the elements per row, without padding.
    pub fn width(&self) -> usize {
        self.width
    }

    /// Returns the elements per row, including padding.
    pub fn stride(&self) -> usize {
        self.stride
    }

    /// Returns all available rows, with padding, as one slice.
    pub fn flat(&self) -> &'a [T] {
        self.values
    }
}

/// A write handle for a (rows, width) table.
#[derive(Debug)]
pub struct TableMut<'a, T> {
    pub(super) values: &'a mut [T],
    /// Offset of `values` within the full table, in elements.
    pub(super) offset: usize,
    pub(super) touched: &'a mut [u8],
    pub(super) stride: usize,
    pub(super) width: usize,
}

/// A [`TableMut`] whose stride is a constant, so that finding a row takes a single bounds check and no multiplication.
#[derive(Debug)]
#[non_exhaustive]
pub struct StridedRows<'a, T, const STRIDE: usize> {
    /// The available rows and their flags, starting with row `first`.
    rows: &'a mut [[T; STRIDE]],
    touched: &'a mut [u8],
    first: usize,
}

impl<'a, T: Element, const STRIDE: usize> StridedRows<'a, T, STRIDE> {
    /// Converts `table`.
    ///
    /// # Panics
    /// Panics if its stride is not `STRIDE`.
    #[inline(always)]
    pub fn new(table: TableMut<'a, T>) -> Self {
        assert_eq!(table.stride, STRIDE, "the table has another stride");
        let first = table.offset / STRIDE;
        let (rows, touched) = (table.values.as_chunks_mut().0, &mut table.touched[first..]);
        let count = rows.len().min(touched.len());
        StridedRows { rows: &mut rows[..count], touched: &mut touched[..count], first }
    }

    /// Returns row `row` with its padding.
    #[inline(always)]
    pub fn row(&self, row: usize) -> &[T; STRIDE] {
        &self.rows[row.wrapping_sub(self.first)]
    }

    /// Returns row `row` with its padding, for writing.
    #[inline(always)]
    pub fn row_mut(&mut self, row: usize) -> &mut [T; STRIDE] {
        let index = row.wrapping_sub(self.first);
        self.touched[index] = 1;
        &mut self.rows[index]
    }
}

impl<T: Element> TableMut<'_, T> {
    /// Returns row `row`.
    #[inline(always)]
    pub fn row(&self, row: usize) -> &[T] {
        &self.values[row * self.stride - self.offset..][..self.width]
    }

    /// Returns row `row` for writing.
    #[inline(always)]
    pub fn row_mut(&mut self, row: usize) -> &mut [T] {
        self.touch(row);
        &mut self.values[row * self.stride - self.offset..][..self.width]
    }

    /// Returns row `row` with its padding, `stride` elements in all.
    #[inline(always)]
    pub fn padded(&self, row: usize) -> &[T] {
        &self.values[row * self.stride - self.offset..][..self.stride]
    }

    /// Returns row `row` with its padding for writing. The padding must stay zero.
    #[inline(always)]
    pub fn padded_mut(&mut self, row: usize) -> &mut [T] {
        self.touch(row);
        &mut self.values[row * self.stride - self.offset..][..self.stride]
    }

    /// Returns one element.
    #[inline(always)]
    pub fn at(&self, row: usize, column: usize) -> &T {
        &self.values[row * self.stride - self.offset + column]
    }

    /// Returns one element for writing.
    #[inline(always)]
    pub fn at_mut(&mut self, row: usize, column: usize) -> &mut T {
        self.touch(row);
        &mut self.values[row * self.stride - self.offset + column]
    }

    /// Returns the first `W` elements of row `row` as an array for writing. `W` must not exceed the stride. A
    /// compile-time width makes inner loops about 1.4 times as fast.
    #[inline(always)]
    pub fn array_mut<const W: usize>(&mut self, row: usize) -> &mut [T; W] {
        self.touch(row);
        match self.values[row * self.stride - self.offset..].first_chunk_mut() {
            Some(array) => array,
            None => wrong_width(W),
        }
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> usize {
        self.touched.len()
    }

    /// Returns the elements per row, without padding.
    pub fn width(&self) -> usize {
        self.width
    }

    /// Returns the elements per row, including padding.
    pub fn stride(&self) -> usize {
        self.stride
    }

    /// Returns all available rows, with padding, as one slice for writing. Every row is marked as written.
    pub fn flat_mut(&mut self) -> &mut [T] {
        (0..self.touched.len()).for_each(|row| self.touch(row));
        self.values
    }

    /// Prefetches row `row` into the CPU cache.
    #[inline(always)]
    pub fn prefetch(&self, row: usize) {
        prefetch(&self.values[row * self.stride - self.offset..]);
    }

    /// Marks `row` as written in this clock.
    #[inline(always)]
    fn touch(&mut self, row: usize) {
        self.touched[row] = 1;
    }
}

#[cold]
fn wrong_width(width: usize) -> ! {
    panic!("rows are shorter than {width}")
}
