//! Dense matrices for the NCA solver. Products are bitwise identical with every instruction set.

use dunlin::Params;
use dunlin_math::isa;
use dunlin_math::product::Product;
use std::slice::{ChunksExact, ChunksExactMut};

/// A row-major matrix with at least one column.
#[derive(Clone, Debug)]
pub(in crate::dml) struct Matrix {
    pub(super) width: usize,
    pub(super) values: Vec<f32>,
}

impl Matrix {
    pub(super) fn zeros(height: usize, width: usize) -> Matrix {
        Matrix { width, values: vec![0.0; height * width] }
    }

    /// Copies a table without its padding.
    pub(super) fn read(params: &Params, table: usize) -> Matrix {
        let table = params.table::<f32>(table);
        let rows: Vec<&[f32]> = table.range().map(|row| table.row(row)).collect();
        Matrix { width: rows[0].len(), values: rows.concat() }
    }

    /// Overwrites the leading columns of a table.
    pub(super) fn write(&self, params: &mut Params, table: usize) {
        let mut table = params.table_mut::<f32>(table);
        for (index, row) in self.rows().enumerate() {
            table.row_mut(index)[..self.width].copy_from_slice(row);
        }
    }

    pub(super) fn add_to(&self, params: &mut Params, table: usize) {
        let mut table = params.table_mut::<f32>(table);
        for (index, row) in self.rows().enumerate() {
            add_scaled(table.row_mut(index), 1.0, row);
        }
    }

    pub(super) fn height(&self) -> usize {
        self.values.len() / self.width
    }

    pub(super) fn rows(&self) -> ChunksExact<'_, f32> {
        self.values.chunks_exact(self.width)
    }

    pub(super) fn rows_mut(&mut self) -> ChunksExactMut<'_, f32> {
        self.values.chunks_exact_mut(self.width)
    }

    /// Returns the Frobenius norm.
    pub(super) fn norm(&self) -> f64 {
        dot(&self.values, &self.values).sqrt()
    }

    pub(super) fn center(&mut self, means: &[f32]) {
        self.rows_mut().for_each(|row| add_scaled(row, -1.0, means));
    }

    pub(super) fn scale_columns(&mut self, scales: &[f32]) {
        for row in self.rows_mut() {
            row.iter_mut().zip(scales).for_each(|(value, scale)| *value *= scale);
        }
    }

    pub(super) fn scaled(mut self, factor: f32) -> Matrix {
        self.values.iter_mut().for_each(|value| *value *= factor);
        self
    }

    /// Returns `self + factor · other`.
    pub(super) fn plus_scaled(mut self, factor: f64, other: &Matrix) -> Matrix {
        add_scaled(&mut self.values, factor as f32, &other.values);
        self
    }

    /// Returns `self · other`.
    pub(super) fn matmul(&self, other: &Matrix) -> Matrix {
        product(self.by_rows(), other.by_columns())
    }

    /// Returns `selfᵀ · other`.
    pub(super) fn transpose_matmul(&self, other: &Matrix) -> Matrix {
        product(self.by_columns(), other.by_columns())
    }

    /// Returns `self · otherᵀ`.
    pub(super) fn matmul_transpose(&self, other: &Matrix) -> Matrix {
        product(self.by_rows(), other.by_rows())
    }

    fn by_rows(&self) -> Vectors<'_> {
        Vectors { values: &self.values, strides: [self.width, 1], count: self.height(), length: self.width }
    }

    fn by_columns(&self) -> Vectors<'_> {
        Vectors { values: &self.values, strides: [1, self.width], count: self.width, length: self.height() }
    }
}

/// The rows or the columns of a matrix.
struct Vectors<'a> {
    values: &'a [f32],
    strides: [usize; 2],
    count: usize,
    length: usize,
}

/// Returns the dot product of every vector of `left` with every vector of `right`.
fn product(left: Vectors, right: Vectors) -> Matrix {
    let mut result = Matrix::zeros(left.count, right.count);
    Product::new(isa::level())
        .left(left.values, left.strides, left.count, left.length)
        .right(right.values, right.strides, right.count, right.length)
        .add_to(&mut result.values, right.count);
    result
}

pub(super) fn dot(left: &[f32], right: &[f32]) -> f64 {
    left.iter().zip(right).map(|(left, right)| f64::from(*left) * f64::from(*right)).sum()
}

pub(super) fn add_scaled(sums: &mut [f32], factor: f32, values: &[f32]) {
    sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += factor * value);
}
