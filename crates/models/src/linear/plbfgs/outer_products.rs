//! Accumulates Σ h x xᵀ and Σ h over a block's rows, for each output. h is the curvature of a row's loss.

use crate::linear::cholesky::row_start;
use crate::linear::panel::{MIN_PANEL_SIZE, Panel};
use crate::linear::pass::{
    ROW_BATCH, add_gradient, add_interleaved_outer_product, add_outer_product, add_outer_products,
    split_batch, times,
};
use dunlin::TableMut;

/// The number of outputs whose sums are updated together.
const GROUP: usize = 8;

/// The number of batches after a sparse row that bypass the [`Panel`]. Every sparse row drains it, which is slow for a
/// few rows.
const DIRECT_BATCHES: usize = 4;

/// The order of the sums in memory. Both give bitwise identical results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// One triangle after the other, as in the table. Loops run along the rows of a triangle.
    ByOutput,
    /// A copy of shape (groups, triangle, [`GROUP`]). Loops run over the outputs of a group.
    Interleaved,
}

impl Layout {
    /// Returns the faster layout for triangles over `size` features and a block with this number of `rows`.
    pub(super) fn choose(size: usize, outputs: usize, rows: usize) -> Layout {
        // Short rows of a triangle vectorize poorly. With few outputs or rows, padding and copying would cost more.
        match outputs > GROUP / 2 && size <= GROUP * outputs && rows >= size {
            true => Layout::Interleaved,
            false => Layout::ByOutput,
        }
    }
}

/// The accumulator. It batches rows with many nonzeros for the vectorized kernels.
pub(super) struct OuterProducts<'a> {
    /// One row per output: the packed triangle, followed by Σ h.
    table: TableMut<'a, f64>,
    size: usize,
    outputs: usize,
    /// The triangles in the [`Layout::Interleaved`], or nothing.
    interleaved: Vec<f64>,
    /// The complete batches that remain to be added in the [`Layout::ByOutput`].
    panel: Option<Panel>,
    /// The number of batches since the last sparse row.
    consecutive_batches: usize,
    pending_rows: usize,
    values: Vec<f64>,
    /// The curvatures of the pending rows, for each group.
    curvatures: Vec<[[f64; GROUP]; ROW_BATCH]>,
    /// A buffer for the nonzeros of a row.
    entries: Vec<(usize, f64)>,
}

impl<'a> OuterProducts<'a> {
    pub(super) fn new(table: TableMut<'a, f64>, size: usize, outputs: usize, layout: Layout) -> Self {
        let (groups, mut interleaved) = (outputs.div_ceil(GROUP), Vec::new());
        if layout == Layout::Interleaved {
            interleaved.resize(groups * row_start(size) * GROUP, 0.0);
            for output in 0..outputs {
                let copies = interleaved_sums(&mut interleaved, size, output);
                copies.zip(table.row(output)).for_each(|(copy, sum)| *copy = *sum);
            }
        }
        let (values, curvatures) = (vec![0.0; ROW_BATCH * size], vec![[[0.0; GROUP]; ROW_BATCH]; groups]);
        OuterProducts {
            table,
            size,
            outputs,
            interleaved,
            panel: None,
            consecutive_batches: 0,
            pending_rows: 0,
            values,
            curvatures,
            entries: Vec::new(),
        }
    }

    /// Adds a row, given its (position, value) `entries` in ascending order and one curvature per output.
    #[inline(always)]
    pub(super) fn add(&mut self, entries: &[(usize, f64)], curvatures: &[f64]) {
        self.add_curvatures(curvatures);
        if self.is_sparse(entries.len()) {
            return self.add_sparse(entries, curvatures);
        }
        for (position, value) in entries {
            self.values[self.pending_rows * self.size + position] = *value;
        }
        self.finish_pending_row();
    }

    /// Adds a row like [`OuterProducts::add`], given all its `values`.
    #[inline(always)]
    pub(super) fn add_dense(&mut self, values: &[f64], curvatures: &[f64]) {
        self.add_curvatures(curvatures);
        if self.is_sparse(values.iter().filter(|value| **value != 0.0).count()) {
            let mut entries = std::mem::take(&mut self.entries);
            entries.clear();
            entries.extend(values.iter().copied().enumerate().filter(|(_, value)| *value != 0.0));
            self.add_sparse(&entries, curvatures);
            self.entries = entries;
        } else {
            self.values[self.pending_rows * self.size..][..self.size].copy_from_slice(values);
            self.finish_pending_row();
        }
    }

    /// Adds the pending rows, and leaves all sums in the table.
    #[inline(always)]
    pub(super) fn finish(mut self) {
        if self.pending_rows > 0 {
            self.flush();
        }
        if self.interleaved.is_empty() {
            return self.drain_panel();
        }
        for output in 0..self.outputs {
            let copies = interleaved_sums(&mut self.interleaved, self.size, output);
            copies.zip(self.table.row_mut(output)).for_each(|(copy, sum)| *sum = *copy);
        }
    }

    #[inline(always)]
    fn is_sparse(&self, nonzeros: usize) -> bool {
        3 * nonzeros <= self.size
    }

    #[inline(always)]
    fn add_curvatures(&mut self, curvatures: &[f64]) {
        for (output, curvature) in curvatures.iter().enumerate() {
            self.table.row_mut(output)[row_start(self.size)] += curvature;
            self.curvatures[output / GROUP][self.pending_rows][output % GROUP] = *curvature;
        }
    }

    #[inline(always)]
    fn finish_pending_row(&mut self) {
        self.pending_rows += 1;
        if self.pending_rows == ROW_BATCH {
            self.flush();
        }
    }

    #[inline(always)]
    fn add_sparse(&mut self, entries: &[(usize, f64)], curvatures: &[f64]) {
        if self.interleaved.is_empty() {
            self.drain_panel();
            for (output, curvature) in curvatures.iter().enumerate() {
                add_outer_product(entries, *curvature, self.table.row_mut(output));
            }
            return;
        }
        let triangles = self.interleaved.as_chunks_mut::<GROUP>().0.chunks_exact_mut(row_start(self.size));
        for (triangle, curvatures) in triangles.zip(&self.curvatures) {
            add_interleaved_outer_product(entries, curvatures[self.pending_rows], triangle);
        }
    }

    #[inline(always)]
    fn drain_panel(&mut self) {
        self.panel.iter_mut().for_each(|panel| panel.drain(&mut self.table, TableMut::row_mut));
        self.consecutive_batches = 0;
    }

    #[inline(always)]
    fn flush(&mut self) {
        let rows = split_batch(&self.values);
        self.consecutive_batches += 1;
        if self.interleaved.is_empty()
            && self.size >= MIN_PANEL_SIZE
            && self.consecutive_batches > DIRECT_BATCHES
        {
            let panel = self.panel.get_or_insert_with(|| Panel::new(self.size, self.outputs));
            for (row, values) in rows.into_iter().enumerate() {
                let curvature = |output: usize| self.curvatures[output / GROUP][row][output % GROUP];
                panel.push(values, curvature);
            }
            if panel.is_full() {
                panel.drain(&mut self.table, TableMut::row_mut);
            }
        } else if self.interleaved.is_empty() {
            for output in 0..self.outputs {
                let curvatures = self.curvatures[output / GROUP].map(|group| group[output % GROUP]);
                add_outer_products(rows, curvatures, self.table.row_mut(output));
            }
        } else {
            let triangles = self.interleaved.chunks_exact_mut(row_start(self.size) * GROUP);
            for (triangle, curvatures) in triangles.zip(&self.curvatures) {
                for position in 0..self.size {
                    let mut scaled = *curvatures;
                    for row in 0..ROW_BATCH {
                        scaled[row] = times(scaled[row], rows[row][position]);
                    }
                    let sums = &mut triangle[row_start(position) * GROUP..row_start(position + 1) * GROUP];
                    add_gradient(rows, &scaled, sums);
                }
            }
        }
        self.values.fill(0.0);
        self.pending_rows = 0;
    }
}

/// Iterates over the triangle of one `output` in the [`Layout::Interleaved`].
fn interleaved_sums(all: &mut [f64], size: usize, output: usize) -> impl Iterator<Item = &mut f64> {
    let groups = &mut all.as_chunks_mut::<GROUP>().0[output / GROUP * row_start(size)..][..row_start(size)];
    groups.iter_mut().map(move |group| &mut group[output % GROUP])
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin::table::{Replica, Type};
    use dunlin::{Params, TableSpec};

    const SIZE: usize = MIN_PANEL_SIZE + 3;
    const OUTPUTS: usize = 11;

    /// Returns the entries and curvatures of a row. Sparse rows are frequent at first, and then rare.
    fn row(index: usize) -> (Vec<(usize, f64)>, Vec<f64>) {
        let positions = (index % 2..SIZE)
            .step_by(if index.is_multiple_of(if index < 26 { 3 } else { 130 }) { 4 } else { 1 });
        let entries = positions.map(|position| (position, ((index * SIZE + position) as f64).sin()));
        (entries.collect(), (0..OUTPUTS).map(|output| 1.0 / (1 + index + output) as f64).collect())
    }

    /// Returns the sums over two blocks.
    fn sums(layout: Layout) -> Vec<Vec<f64>> {
        let spec = TableSpec::new("sums", OUTPUTS, row_start(SIZE) + 1).element(Type::F64);
        let mut params = Params { replicas: vec![Replica::new(spec, false)], lanes: 1 };
        for block in [0..13, 13..181] {
            let mut products = OuterProducts::new(params.table_mut(0), SIZE, OUTPUTS, layout);
            block.map(row).for_each(|(entries, curvatures)| products.add(&entries, &curvatures));
            products.finish();
        }
        (0..OUTPUTS).map(|output| params.table::<f64>(0).row(output).to_vec()).collect()
    }

    #[test]
    fn both_layouts_give_the_same_sums() {
        let found = sums(Layout::Interleaved);
        assert_eq!(found, sums(Layout::ByOutput));
        for (output, found) in found.iter().enumerate() {
            let mut expected = vec![0.0; row_start(SIZE) + 1];
            for (entries, curvatures) in (0..181).map(row) {
                add_outer_product(&entries, curvatures[output], &mut expected);
                expected[row_start(SIZE)] += curvatures[output];
            }
            assert!(found.iter().zip(expected).all(|(found, expected)| (found - expected).abs() < 1e-12));
        }
    }
}
