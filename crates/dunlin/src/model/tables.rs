//! Construction of tables that have only some of their rows in memory, for saving and applying models that
//! are larger than memory.

use crate::table::{Axis, Params, Replica, Storage, TableSpec};

/// Returns a table whose only rows are `values`, starting at row `first`.
pub(super) fn partial(spec: &TableSpec, first: usize, values: Storage) -> Replica {
    let base = Storage::zeroed(spec.element, 0);
    Replica { spec: spec.clone(), values, first, base, touched: Vec::new(), left: Vec::new(), tracked: false }
}

/// Returns a table without rows.
pub(super) fn empty(spec: &TableSpec) -> Replica {
    partial(spec, 0, Storage::zeroed(spec.element, 0))
}

/// Returns whether a table can be read in parts by models that allow it.
pub(super) fn is_divisible(spec: &TableSpec) -> bool {
    spec.saved && spec.axis != Axis::Whole
}

/// Returns a copy of `params` in which the divisible tables have no rows.
pub(super) fn without_divisible(params: &Params) -> Params {
    let copy =
        |replica: &Replica| if is_divisible(&replica.spec) { empty(&replica.spec) } else { replica.clone() };
    Params { replicas: params.replicas.iter().map(copy).collect(), lanes: 1 }
}
