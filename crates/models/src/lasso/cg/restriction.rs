//! The restriction of the sharded solver to a *working set*: the columns that are nonzero or likely to become so.
//!
//! With an L1 penalty, most columns of wide data stay at zero. While the fits work on the others, their vectors and messages
//! have only those columns, and a pass skips the other entries. Once they have converged, a pass over all columns either
//! confirms the solutions or yields the next working set.

use super::columns::{Column, Shifts, gather};
use super::search::Search;
use dunlin::Block;
use dunlin::data::{Contents, SparseRows};
use dunlin::sharding::Subset;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The approximate number of entries that are filtered at a time, so that the result stays in the cache.
const BATCH_ENTRIES: usize = 1 << 13;

/// One lane's part of a working set.
#[derive(Serialize, Deserialize)]
pub(super) struct Restriction {
    /// The local indices and the statistics of the members that the lane owns.
    pub(super) indices: Vec<u32>,
    pub(super) columns: Vec<Column>,
    /// Each fit's means of all columns that the lane owns.
    means: Vec<Vec<f64>>,
    /// The members that the lane uses, once a pass has needed them.
    #[serde(skip)]
    pub(super) view: Option<Arc<View>>,
}

/// The members of a working set that a lane's rows use.
pub(super) struct View {
    pub(super) subset: Subset,
    pub(super) shifts: Shifts,
}

impl Restriction {
    /// Restricts `search` to the `columns` at `indices`.
    pub(super) fn apply(search: &mut Search, columns: &[Column], indices: Vec<u32>) -> Restriction {
        Restriction {
            means: search.restrict(&indices),
            columns: gather(columns, &indices),
            indices,
            view: None,
        }
    }

    /// Gives `search` all columns again.
    pub(super) fn lift(self, search: &mut Search) {
        search.expand(&self.indices, self.means);
    }
}

impl View {
    /// Creates a view, given the `shifts` of all columns that the lane uses.
    pub(super) fn new(subset: Subset, shifts: &Shifts) -> View {
        View { shifts: Shifts::new(gather(&shifts.offsets, subset.members())), subset }
    }

    /// Calls `visit` with consecutive rows of a sparse `block`, whose columns are positions in the working set.
    pub(super) fn for_each_batch(&self, block: &Block, mut visit: impl FnMut(&Block)) {
        let Contents::Sparse(all) = &block.contents else { return };
        let step = (BATCH_ENTRIES * block.rows()).div_ceil(all.values.len().max(1)).max(1);
        let mut batch = Block { contents: Contents::Sparse(SparseRows::default()), ..*block };
        for first in (0..block.rows()).step_by(step) {
            let end = block.rows().min(first + step);
            if let Contents::Sparse(rows) = &mut batch.contents {
                self.filter(all, &all.offsets[first..=end], rows);
                rows.targets = all.targets[first..end].to_vec();
                rows.weights = all.weights.get(first..end).unwrap_or_default().to_vec();
            }
            (batch.first_row, batch.end_row) = (block.first_row + first, block.first_row + end);
            visit(&batch);
        }
    }

    /// Sets the entries of `out` to the members in the rows of `all` with these `offsets`.
    fn filter(&self, all: &SparseRows, offsets: &[u32], out: &mut SparseRows) {
        let (positions, entries) =
            (self.subset.positions(), offsets[0] as usize..offsets[offsets.len() - 1] as usize);
        // The lookups have a loop of their own, in which their cache misses overlap.
        out.columns.clear();
        out.columns.extend(all.columns[entries.clone()].iter().map(|column| positions[*column as usize]));
        out.values.clear();
        out.values.extend_from_slice(&all.values[entries.clone()]);
        out.offsets.clear();
        out.offsets.push(0);
        let (columns, values, mut count) = (&mut out.columns[..], &mut out.values[..], 0);
        for bounds in offsets.windows(2) {
            // Membership is unpredictable, so other entries are overwritten instead of skipped with a branch.
            for entry in bounds[0] as usize - entries.start..bounds[1] as usize - entries.start {
                let (position, value) = (columns[entry], values[entry]);
                (columns[count], values[count]) = (position, value);
                count += usize::from(position != Subset::ABSENT);
            }
            out.offsets.push(count as u32);
        }
        out.columns.truncate(count);
        out.values.truncate(count);
    }
}
