//! The pass of `evaluate` for rows with few features or few zeros, which it processes in dense form.
//!
//! It works on copies of the tables whose outputs are grouped for the vectorized kernels. Every sum runs over rows and
//! inputs in order, so the results are bitwise identical to those of the sparse pass.

use super::evaluate::{Pass, PassSums};
use super::{DENSE_BLOCK, FEATURES, GRADIENT, MOMENTS, TRIAL};
use crate::linear::pass::{ROW_BATCH, add_batch_gradient, fill_batch, score_batch, split_batch};
use dunlin::TableMut;

/// The number of inputs up to which the zeros of a dense block cost too little to count them.
const MAX_SHORT_INPUTS: usize = 128;

/// The number of longer rows from which copying the tables is worthwhile.
const MIN_LONG_ROWS: usize = 16;

/// One value for each input and output, in the layout (groups of `W` outputs, inputs, `W`).
struct Grouped<const W: usize> {
    values: Vec<f64>,
    inputs: usize,
    /// The columns of the table that hold the outputs.
    columns: std::ops::Range<usize>,
}

impl<const W: usize> Grouped<W> {
    fn read(table: &TableMut<f64>, inputs: usize, columns: std::ops::Range<usize>) -> Self {
        let mut values = vec![0.0; columns.len().next_multiple_of(W) * inputs];
        for input in 0..inputs {
            for (output, value) in table.row(input)[columns.clone()].iter().enumerate() {
                values[Self::index(inputs, input, output)] = *value;
            }
        }
        Grouped { values, inputs, columns }
    }

    fn write(&self, table: &mut TableMut<f64>) {
        for input in 0..self.inputs {
            for (output, value) in table.row_mut(input)[self.columns.clone()].iter_mut().enumerate() {
                *value = self.values[Self::index(self.inputs, input, output)];
            }
        }
    }

    fn index(inputs: usize, input: usize, output: usize) -> usize {
        (output / W * inputs + input) * W + output % W
    }
}

impl Pass<'_> {
    /// Returns whether [`Pass::run_dense`] applies to this block, and is faster.
    pub(super) fn prefers_dense(&self) -> bool {
        let inputs = self.solver.inputs;
        match inputs {
            0 => false,
            1..=MAX_SHORT_INPUTS => self.rows.is_mostly_dense(inputs),
            _ => self.classes.len() >= MIN_LONG_ROWS && self.rows.starts_mostly_nonzero(MIN_LONG_ROWS),
        }
    }

    #[inline(always)]
    pub(super) fn run_dense<const W: usize>(self) -> PassSums {
        let Pass { solver, rows: block, classes, params, mut losses } = self;
        let (inputs, outputs) = (solver.inputs, if W == 1 { 1 } else { solver.outputs });
        let [trial, mut gradient_table, mut moments_table, table, features] =
            params.tables_mut::<f64, 5>([TRIAL, GRADIENT, MOMENTS, DENSE_BLOCK, FEATURES]);
        let weights = Grouped::<W>::read(&trial, inputs, 0..outputs);
        let mut gradient = Grouped::<W>::read(&gradient_table, inputs, 0..outputs);
        // The sums for the preconditioner, in the epochs that refresh it.
        let mut refresh = losses.outer_products(solver, table, classes.len()).map(|products| {
            let columns = [0..outputs, outputs..2 * outputs];
            (products, columns.map(|columns| Grouped::<W>::read(&moments_table, inputs, columns)))
        });
        let block_inputs: Vec<usize> =
            refresh.iter().flat_map(|_| 0..inputs).filter(|input| features.row(*input)[1] > 0.0).collect();
        let mut block_values = vec![0.0; block_inputs.len()];
        let has_bias = solver.objective.bias.is_enabled();
        let groups = outputs.div_ceil(W);
        let [mut values, mut squares] = [(); 2].map(|()| vec![0.0; ROW_BATCH * inputs]);
        let [mut slopes, mut curvatures] = [(); 2].map(|()| vec![[0.0; W]; ROW_BATCH * groups]);
        for (batch, classes) in classes.chunks(ROW_BATCH).enumerate() {
            let first_row = batch * ROW_BATCH;
            let rows = fill_batch(&block, first_row..first_row + classes.len(), has_bias, &mut values);
            score_batch(rows, &weights.values, &mut slopes);
            // The rows that pad the last batch are zero, and so add nothing.
            for (row, class) in classes.iter().enumerate() {
                block.prefetch_dense_after(first_row + row);
                let c = solver.objective.c * f64::from(block.weight(first_row + row));
                let slopes = &mut slopes.as_flattened_mut()[row * groups * W..][..outputs];
                let curvatures = &mut curvatures.as_flattened_mut()[row * groups * W..][..outputs];
                losses.add(first_row + row, *class, c, slopes, curvatures);
                let Some((products, _)) = &mut refresh else { continue };
                let values = if solver.dense_block_size == solver.penalized_inputs {
                    &rows[row][..solver.dense_block_size]
                } else {
                    block_values
                        .iter_mut()
                        .zip(&block_inputs)
                        .for_each(|(value, input)| *value = rows[row][*input]);
                    &block_values
                };
                products.add_dense(values, curvatures);
            }
            add_batch_gradient(rows, &slopes, &mut gradient.values);
            if let Some((_, [first, second])) = &mut refresh {
                add_batch_gradient(rows, &curvatures, &mut first.values);
                squares.iter_mut().zip(&values).for_each(|(square, value)| *square = value * value);
                add_batch_gradient(split_batch(&squares), &curvatures, &mut second.values);
            }
        }
        gradient.write(&mut gradient_table);
        if let Some((products, moments)) = refresh {
            moments.iter().for_each(|moments| moments.write(&mut moments_table));
            products.finish();
        }
        losses.total
    }
}
