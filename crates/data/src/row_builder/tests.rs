use super::*;
use crate::Layout;

/// Builds a dataset with mean imputation, adding each row with `add`. Also returns the length of the dense prefix.
fn build(rows: &[Vec<f64>], layout: Layout, add: impl Fn(&mut RowBuilder, &[f64])) -> (Data, usize) {
    let options = ReadOptions { layout, blocks: 3, ..ReadOptions::default() };
    let mut builder = RowBuilder::new(&options, None);
    for (row, index) in rows.iter().zip(0..) {
        add(&mut builder, row);
        builder.end_row(index % 2);
    }
    let (mut sums, mut missing) = (vec![0.0; rows[0].len()], vec![0; rows[0].len()]);
    builder.add_column_sums(&mut sums, &mut missing).unwrap();
    let mean = |(sum, missing): (f64, u64)| (sum / (rows.len() as u64 - missing) as f64) as f32;
    builder.set_imputed_values(&sums.into_iter().zip(missing).map(mean).collect::<Vec<_>>());
    let (dense_rows, labels) = (builder.dense.rows, LabelIndex::from_values(vec![0, 1]));
    (builder.finish("rows", &labels, Names::default(), &options, None).unwrap().0, dense_rows)
}

#[test]
fn dense_storage_gives_the_same_blocks_as_sparse_storage() {
    const ROWS: usize = 6000;
    let mut rng = dunlin_rng::stream(1, "dense prefix", &[]);
    // The prefix covers all rows, ends in a later chunk of its queue, or ends in the first.
    for (zero_percent, prefix) in [(0, ROWS..ROWS + 1), (54, 3600..ROWS), (95, 1..1000)] {
        let mut value = |_| match rng.below(100) {
            percent if percent < zero_percent => [0.0, -0.0, -1e-60][rng.below(3)],
            99 => f64::NAN,
            _ => f64::from(rng.unit_f32() - 0.3).powi(9),
        };
        let rows: Vec<Vec<f64>> = (0..ROWS).map(|_| (0..41).map(&mut value).collect()).collect();
        let [sparse, dense] = [Layout::Sparse, Layout::Dense].map(|layout| {
            let (expected, _) = build(&rows, layout, |builder, row| {
                row.iter().zip(0..).for_each(|(value, column)| builder.add_entry(column, *value as f32));
            });
            let (data, dense_rows) = build(&rows, layout, RowBuilder::set_entries);
            assert!(prefix.contains(&dense_rows), "{dense_rows} dense rows at {zero_percent}% zeros");
            assert_eq!(data.shape, expected.shape);
            for (block, expected) in data.blocks.iter().zip(&expected.blocks) {
                assert_eq!(block.checksum().unwrap(), expected.checksum().unwrap());
            }
            data.shape.mean_square
        });
        assert!((sparse / dense - 1.0).abs() < 1e-12);
    }
}

#[test]
fn zeros_do_not_change_the_rounding_of_the_sum_of_squares() {
    let mut rng = dunlin_rng::stream(1, "sum of squares", &[]);
    for zero_odds in [2, 300].repeat(20) {
        let length = rng.below(2000);
        let value = |_| if rng.below(zero_odds) == 0 { 0.0 } else { rng.unit_f32().powi(5) };
        let mut values: Vec<f32> = (0..length).map(value).collect();
        let sum = sum_of_nonzero_squares(&values);
        values.retain(|value| *value != 0.0);
        assert_eq!(sum, sum_of_squares(&values));
    }
}
