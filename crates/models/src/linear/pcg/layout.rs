//! Conversion between one vector per output, on which owners work, and a matrix of shape (features, outputs), which
//! the passes over the data need. The matrix uses the first vector's allocation, so a single output is never copied.

/// The number of features that are transposed at a time, to keep their rows in the cache.
const TILE_FEATURES: usize = 64;

/// Returns the matrix of the first `owned` entries of `columns`, with room for `used` features. The first column is left
/// empty.
pub(super) fn to_matrix<T: Copy + Default>(
    mut columns: Vec<&mut Vec<T>>,
    owned: usize,
    used: usize,
) -> Vec<T> {
    let (width, mut matrix) = (columns.len(), std::mem::take(columns[0]));
    matrix.resize(used * width, T::default());
    if width > 1 {
        for start in (0..owned).step_by(TILE_FEATURES).rev() {
            let features = start..owned.min(start + TILE_FEATURES);
            features.clone().rev().for_each(|feature| matrix[feature * width] = matrix[feature]);
            for (output, column) in columns.iter().enumerate().skip(1) {
                let rows = matrix[start * width..].chunks_exact_mut(width);
                rows.zip(&column[features.clone()]).for_each(|(row, value)| row[output] = *value);
            }
        }
    }
    matrix
}

/// Sets `columns` to those of the first `owned` rows of `matrix`.
pub(super) fn to_columns<T: Copy>(matrix: Vec<T>, mut columns: Vec<&mut Vec<T>>, owned: usize) {
    let width = columns.len();
    for column in &mut columns[1..] {
        column.clear();
        column.reserve_exact(owned);
    }
    for tile in matrix[..owned * width].chunks(TILE_FEATURES * width) {
        for (output, column) in columns.iter_mut().enumerate().skip(1) {
            column.extend(tile.chunks_exact(width).map(|row| row[output]));
        }
    }
    *columns[0] = first_column(matrix, width, owned);
}

/// Returns the first column of the first `owned` rows of `matrix`.
pub(super) fn first_column<T: Copy>(mut matrix: Vec<T>, width: usize, owned: usize) -> Vec<T> {
    if width > 1 {
        (0..owned).for_each(|feature| matrix[feature] = matrix[feature * width]);
    }
    matrix.truncate(owned);
    matrix
}
