//! Conversion of blocks from one set of user, column and class indices to another.

use crate::algorithm::warm_start::WarmStart;
use crate::data::{Block, Contents, DenseRows, Documents, Ratings, RowPairs, Rows, SparseRows, UNKNOWN};

/// A change of indices. An index that maps to [`UNKNOWN`] is treated as a reader treats an unseen one.
pub(super) struct Reindex<'a> {
    /// The new index of each user, and the new number of users.
    users: (&'a [u32], usize),
    columns: &'a [u32],
    /// The new number of columns.
    width: usize,
    /// The new index of each class. If it is empty, classes do not change.
    classes: &'a [u32],
    /// The amounts to add to columns, by old index.
    shifts: &'a [(usize, f64)],
    target_shift: f64,
}

fn map(indices: &[u32], index: u32) -> u32 {
    indices.get(index as usize).copied().unwrap_or(UNKNOWN)
}

impl<'a> Reindex<'a> {
    /// Returns the conversion of feature rows or documents to other columns and classes.
    pub(super) fn to_union(columns: &'a [u32], width: usize, classes: &'a [u32]) -> Reindex<'a> {
        Reindex { users: (&[], 0), columns, width, classes, shifts: &[], target_shift: 0.0 }
    }

    /// Returns the conversion of a run's data to the indices and origins of its parent.
    pub(super) fn to_parent(start: &'a WarmStart) -> Reindex<'a> {
        Reindex {
            users: (&start.rows, start.shape.rows),
            columns: &start.columns,
            width: start.shape.columns,
            classes: &start.classes,
            shifts: &start.shifts,
            target_shift: start.target_shift,
        }
    }

    pub(super) fn block(&self, block: &Block) -> Block {
        let contents = match (&block.contents, Rows::of(block)) {
            (_, Some(rows)) => self.feature_rows(block, rows),
            (Contents::Ratings(ratings), _) => {
                let contents = Contents::Ratings(self.ratings(ratings));
                return Block { id: block.id, first_row: 0, end_row: self.users.1, contents };
            }
            (Contents::Documents(documents), _) => Contents::Documents(self.documents(documents)),
            (Contents::Pairs(pairs), _) => {
                let rows = self.block(&Block { contents: (*pairs.rows).clone(), ..*block }).contents;
                Contents::Pairs(RowPairs { rows: Box::new(rows), ..pairs.clone() })
            }
            (other, None) => other.clone(),
        };
        Block { contents, ..*block }
    }

    fn feature_rows(&self, block: &Block, rows: Rows) -> Contents {
        let class = |class: &u32| if self.classes.is_empty() { *class } else { map(self.classes, *class) };
        let classes = block.classes().iter().map(class).collect();
        let targets =
            block.targets().iter().map(|target| (f64::from(*target) + self.target_shift) as f32).collect();
        let weights = block.weights().to_vec();
        let mut sparse = SparseRows { offsets: vec![0], classes, targets, weights, ..SparseRows::default() };
        let mut entries: Vec<(u32, f64)> = Vec::new();
        for row in 0..rows.count() {
            entries.clear();
            rows.for_each_entry(row, |column, value| {
                entries.push((map(self.columns, column as u32), value.into()))
            });
            entries.extend(self.shifts.iter().map(|(column, shift)| (self.columns[*column], *shift)));
            entries.retain(|(column, value)| *column != UNKNOWN && *value != 0.0);
            entries.sort_by_key(|(column, _)| *column);
            for terms in entries.chunk_by(|left, right| left.0 == right.0) {
                sparse.columns.push(terms[0].0);
                sparse.values.push(terms.iter().map(|(_, value)| value).sum::<f64>() as f32);
            }
            sparse.offsets.push(sparse.columns.len() as u32);
        }
        match rows {
            Rows::Sparse { .. } => Contents::Sparse(sparse),
            Rows::Dense { .. } => Contents::Dense(to_dense(sparse, self.width)),
        }
    }

    /// Converts ratings and sorts them by user.
    fn ratings(&self, Ratings { users, items, ratings }: &Ratings) -> Ratings {
        let triples = users.iter().zip(items).zip(ratings);
        let mut triples: Vec<(u32, u32, f32)> = triples
            .map(|((user, item), value)| (map(self.users.0, *user), map(self.columns, *item), *value))
            .collect();
        triples.sort_by_key(|(user, ..)| *user);
        let (users, items, ratings) = triples.into_iter().collect();
        Ratings { users, items, ratings }
    }

    fn documents(&self, documents: &Documents) -> Documents {
        let mut converted = Documents { offsets: vec![0], ..Documents::default() };
        for bounds in documents.offsets.windows(2) {
            let entry = |index: usize| (map(self.columns, documents.words[index]), documents.counts[index]);
            let entries = (bounds[0] as usize..bounds[1] as usize).map(entry);
            let mut entries: Vec<(u32, u32)> = entries.filter(|(word, _)| *word != UNKNOWN).collect();
            entries.sort_unstable();
            converted.words.extend(entries.iter().map(|(word, _)| word));
            converted.counts.extend(entries.iter().map(|(_, count)| count));
            converted.offsets.push(converted.words.len() as u32);
        }
        converted
    }
}

fn to_dense(rows: SparseRows, width: usize) -> DenseRows {
    let mut values = vec![0.0; rows.classes.len() * width];
    for (row, bounds) in rows.offsets.windows(2).enumerate() {
        for entry in bounds[0] as usize..bounds[1] as usize {
            values[row * width + rows.columns[entry] as usize] = rows.values[entry];
        }
    }
    DenseRows { width, values, classes: rows.classes, targets: rows.targets, weights: rows.weights }
}
