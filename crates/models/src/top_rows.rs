//! Finds the largest entries in each column of a table, such as the most probable words of each topic.

use dunlin::Table;
use dunlin::table::Element;
use std::cmp::Ordering;

/// Returns (key, row) for the `n` largest keys above `floor` in each column, in descending order. Ties go to the lower row.
pub(crate) fn top_rows<T: Element + PartialOrd>(
    table: Table<T>,
    n: usize,
    floor: T,
    key: impl Fn(T) -> T,
) -> Vec<Vec<(T, usize)>> {
    let width = table.range().next().map_or(0, |row| table.row(row).len());
    let keep_top = |list: &mut Vec<(T, usize)>| {
        list.sort_by(|a, b| b.0.partial_cmp(&a.0).unwrap_or(Ordering::Equal));
        list.truncate(n);
    };
    // A key must exceed its column's threshold to enter the list.
    let (mut lists, mut thresholds) = (vec![Vec::new(); width], vec![floor; width]);
    for row in table.range() {
        for ((value, threshold), list) in table.row(row).iter().zip(&mut thresholds).zip(&mut lists) {
            if key(*value) > *threshold {
                list.push((key(*value), row));
                if list.len() / 2 > n {
                    keep_top(list);
                    *threshold = list.last().map_or(floor, |(key, _)| *key);
                }
            }
        }
    }
    lists.iter_mut().for_each(keep_top);
    lists
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin::table::{Replica, Type};
    use dunlin::{Params, TableSpec};

    #[test]
    fn the_lists_start_a_full_sort() {
        let replicas = vec![Replica::new(TableSpec::new("counts", 300, 4).element(Type::I32), false)];
        let (mut params, mut rng) = (Params { replicas, lanes: 1 }, dunlin::rng::stream(0, "counts", &[]));
        params.table_mut::<i32>(0).flat_mut().fill_with(|| rng.below(41) as i32 - 20);
        let table = params.table::<i32>(0);
        for n in [0, 1, 25, 1000] {
            let sorted = |column: usize| {
                let entries = (0..300).map(|row| (table.row(row)[column].abs(), row));
                let mut entries: Vec<_> = entries.filter(|(key, _)| *key > 3).collect();
                entries.sort_by_key(|(key, row)| (-key, *row));
                entries.truncate(n);
                entries
            };
            assert_eq!(top_rows(table, n, 3, i32::abs), [0, 1, 2, 3].map(sorted));
        }
    }
}
