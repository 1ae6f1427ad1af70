//! Copies of parameter tables in double precision.

use dunlin::model::SavedModel;
use dunlin::table::Type;
use dunlin::{Error, Result};
use std::ops::Range;

/// A matrix in row-major order.
#[derive(Clone, Debug)]
pub(crate) struct Matrix {
    pub(crate) width: usize,
    pub(crate) values: Vec<f64>,
}

/// Returns the index of the saved table `name`.
pub(crate) fn find_table(model: &SavedModel, name: &str) -> Result<usize> {
    let index = model.params.replicas.iter().position(|table| table.spec.saved && table.spec.name == name);
    index.ok_or_else(|| Error::Damaged(format!("the {} model has no table {name}", model.card.model)))
}

impl Matrix {
    /// Copies the saved table `name`.
    pub(crate) fn from_table(model: &SavedModel, name: &str) -> Result<Matrix> {
        let (index, params) = (find_table(model, name)?, &model.params);
        let spec = &params.replicas[index].spec;
        let mut values = Vec::with_capacity(spec.rows * spec.width);
        for row in 0..spec.rows {
            match spec.element {
                Type::F64 => values.extend_from_slice(params.table::<f64>(index).row(row)),
                _ => values.extend(params.table::<f32>(index).row(row).iter().copied().map(f64::from)),
            }
        }
        Ok(Matrix { width: spec.width, values })
    }

    pub(crate) fn rows(&self) -> usize {
        self.values.len() / self.width.max(1)
    }

    pub(crate) fn row(&self, row: usize) -> &[f64] {
        &self.values[row * self.width..][..self.width]
    }

    pub(crate) fn select_rows(&self, rows: Range<usize>) -> Matrix {
        Matrix {
            width: self.width,
            values: self.values[rows.start * self.width..rows.end * self.width].to_vec(),
        }
    }

    /// Appends a row of zeros, which unknown categories and IDs select.
    pub(crate) fn with_zero_row(mut self) -> Matrix {
        self.values.resize(self.values.len() + self.width, 0.0);
        self
    }

    pub(crate) fn transposed(&self) -> Matrix {
        let column = |column: usize| self.values.iter().skip(column).step_by(self.width).copied();
        Matrix { width: self.rows(), values: (0..self.width).flat_map(column).collect() }
    }
}
