//! Rankings and ID matching for `dunlin.Recommender`, computed by the code behind `dunlin recommend`.

use dunlin::data::Names;
use dunlin_models::ranking::ScoredItem;
use dunlin_models::recommend::Recommender;
use numpy::PyArray1;
use pyo3::exceptions::{PyMemoryError, PyValueError};
use pyo3::prelude::*;
use std::collections::BTreeSet;

/// Indices of users or items.
pub(crate) type Indices<'py> = Bound<'py, PyArray1<u32>>;

/// Items and their scores.
pub(crate) type Ranking<'py> = (Indices<'py>, Bound<'py, PyArray1<f32>>);

/// The number of users to rank between checks for Ctrl-C.
const USERS_PER_BATCH: usize = 4096;

/// Returns the index of each ID in `queries` among the `known` IDs, matching them as the file readers do.
#[pyfunction]
pub(crate) fn find_ids(known: Vec<String>, queries: Vec<String>) -> Vec<Option<u32>> {
    Names { rows: known, ..Names::default() }.find_rows(queries.iter().map(String::as_str))
}

/// Returns the `n` best items of each user, concatenated. If a user has fewer than `n` unseen items, the list
/// is padded with seen items that have a score of -inf.
///
/// User `u` has seen `items[starts[u]..starts[u + 1]]`; if `starts` is empty, no item is excluded.
pub(crate) fn best_items(
    py: Python,
    model: &Recommender,
    users: &[u32],
    n: usize,
    (starts, items): (&[i64], &[u32]),
) -> PyResult<Vec<ScoredItem>> {
    let seen_by = |user: &u32| match starts.get(*user as usize..) {
        Some([start, end, ..]) => items.get(*start as usize..*end as usize),
        _ => starts.is_empty().then_some(&[][..]),
    };
    let mut output = Vec::new();
    output
        .try_reserve_exact(users.len().saturating_mul(n))
        .map_err(|_| PyMemoryError::new_err(format!("n={n} items for each of {} users", users.len())))?;
    for users in users.chunks(USERS_PER_BATCH) {
        let seen: Option<Vec<&[u32]>> = users.iter().map(seen_by).collect();
        let seen =
            seen.ok_or_else(|| PyValueError::new_err("the stored seen items do not match the model"))?;
        let append = |position: usize, top_items: Vec<ScoredItem>| {
            let missing = n - top_items.len();
            output.extend(top_items);
            if missing > 0 {
                let padding = BTreeSet::from_iter(seen[position]).into_iter().take(missing);
                output.extend(padding.map(|item| ScoredItem { item: *item, score: f32::NEG_INFINITY }));
            }
        };
        py.detach(|| model.recommend(&model.user_factors(users), n, |position| seen[position], append));
        py.check_signals()?;
    }
    Ok(output)
}

/// Converts scored items to arrays.
pub(crate) fn to_arrays<'py>(py: Python<'py>, top_items: &[ScoredItem]) -> Ranking<'py> {
    let (items, scores) = top_items.iter().map(|scored| (scored.item, scored.score)).unzip();
    (PyArray1::from_vec(py, items), PyArray1::from_vec(py, scores))
}

/// Rejects indices of users or items that are not below `count`.
pub(crate) fn check_indices(indices: &[u32], count: usize) -> PyResult<()> {
    match indices.iter().find(|index| **index as usize >= count) {
        Some(index) => Err(PyValueError::new_err(format!("index {index} is out of range for {count} IDs"))),
        None => Ok(()),
    }
}
