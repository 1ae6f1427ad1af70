//! Solves the linear assignment problem, which arises when machines are assigned to pipeline stages so that
//! the fewest bytes move.

/// The column that the search visits next if several are equally near. It determines which of several optimal
/// assignments is returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TieBreak {
    /// The column with the lowest index.
    FirstColumn,
    /// The last column that has no row yet, which ends the search sooner. If there is none, the first column.
    LastFreeColumn,
}

/// Assigns each row a distinct column, minimizing the sum of `costs[row * columns + column]`, and returns the
/// column of each row. There must be at least as many columns as rows, and all costs must be finite.
///
/// This is the Hungarian method (Jonker and Volgenant 1987), which takes O(rows² x columns). Each row follows
/// a shortest augmenting path, and dual potentials keep the edge lengths nonnegative.
pub fn hungarian(rows: usize, columns: usize, costs: &[f64], tie_break: TieBreak) -> Vec<usize> {
    let (mut row_potential, mut column_potential) = (vec![0.0; rows], vec![0.0; columns]);
    let mut row_of: Vec<Option<usize>> = vec![None; columns];
    let mut column_of = vec![0; rows];
    let (mut distance, mut predecessor, mut visited) =
        (vec![f64::INFINITY; columns], vec![0; columns], vec![false; columns]);
    let mut visited_columns = Vec::with_capacity(columns);
    for row in 0..rows {
        distance.fill(f64::INFINITY);
        visited.fill(false);
        visited_columns.clear();
        let (mut current_row, mut path_length) = (row, 0.0);
        let free_column = loop {
            let (mut nearest_column, mut min_distance) = (0, f64::INFINITY);
            let edges = column_potential.iter().zip(&costs[current_row * columns..][..columns]).enumerate();
            for (column, (potential, cost)) in edges.filter(|(column, _)| !visited[*column]) {
                let candidate = path_length + cost - row_potential[current_row] - potential;
                if candidate < distance[column] {
                    (distance[column], predecessor[column]) = (candidate, current_row);
                }
                let wins_tie = tie_break == TieBreak::LastFreeColumn && row_of[column].is_none();
                if distance[column] < min_distance || distance[column] == min_distance && wins_tie {
                    (min_distance, nearest_column) = (distance[column], column);
                }
            }
            let Some(matched_row) = row_of[nearest_column] else { break nearest_column };
            visited[nearest_column] = true;
            visited_columns.push(nearest_column);
            (current_row, path_length) = (matched_row, min_distance);
        };
        row_potential[row] += distance[free_column];
        for &column in &visited_columns {
            let delta = distance[free_column] - distance[column];
            column_potential[column] -= delta;
            row_of[column].into_iter().for_each(|matched_row| row_potential[matched_row] += delta);
        }
        let mut column = free_column;
        loop {
            let matched_row = predecessor[column];
            row_of[column] = Some(matched_row);
            if matched_row == row {
                column_of[row] = column;
                break;
            }
            column = std::mem::replace(&mut column_of[matched_row], column);
        }
    }
    column_of
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_rng::stream;

    /// Returns the minimum cost by exhaustive search.
    fn brute_force(cost: &[Vec<f64>], taken: &mut Vec<usize>) -> f64 {
        let Some(row) = cost.get(taken.len()) else { return 0.0 };
        let mut best = f64::INFINITY;
        for (column, entry) in row.iter().enumerate() {
            if !taken.contains(&column) {
                taken.push(column);
                best = best.min(entry + brute_force(cost, taken));
                taken.pop();
            }
        }
        best
    }

    #[test]
    fn assignment_matches_exhaustive_search() {
        for seed in 0..300 {
            let mut stream = stream(seed, "places", &[]);
            let rows = 1 + stream.below(5);
            let columns = rows + stream.below(3);
            let cost: Vec<Vec<f64>> =
                (0..rows).map(|_| (0..columns).map(|_| stream.below(6) as f64).collect()).collect();
            for tie_break in [TieBreak::FirstColumn, TieBreak::LastFreeColumn] {
                let assignment = hungarian(rows, columns, &cost.concat(), tie_break);
                let sum: f64 = assignment.iter().zip(&cost).map(|(column, row)| row[*column]).sum();
                assert_eq!(sum, brute_force(&cost, &mut Vec::new()), "{cost:?}");
                let mut distinct = assignment.clone();
                distinct.sort_unstable();
                distinct.dedup();
                assert_eq!(distinct.len(), rows);
            }
        }
    }

    #[test]
    fn equal_costs_follow_the_tie_break() {
        assert_eq!(hungarian(2, 3, &[0.0; 6], TieBreak::FirstColumn), [0, 1]);
        assert_eq!(hungarian(2, 3, &[0.0; 6], TieBreak::LastFreeColumn), [2, 1]);
    }
}
