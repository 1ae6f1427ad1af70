//! Minimum-cost assignment, used to give workers the roles that move the fewest bytes.

/// Assigns each row a distinct column so that the sum of `cost[row][column]` is minimal, and returns the
/// column of each row. There must be at least as many columns as rows.
///
/// Uses the Hungarian method with potentials (Jonker and Volgenant 1987) in O(rows² x columns). The result is
/// deterministic.
///
/// # Examples
/// ```
/// let cost = [vec![4.0, 1.0, 3.0], vec![2.0, 0.0, 5.0]];
/// assert_eq!(dunlin_pipeline::matching::min_cost_assignment(&cost), [1, 0]);
/// ```
pub fn min_cost_assignment(cost: &[Vec<f64>]) -> Vec<usize> {
    let columns = cost.first().map_or(0, Vec::len);
    // Row 0 and column 0 are sentinels.
    let (mut row_potential, mut column_potential) = (vec![0.0; cost.len() + 1], vec![0.0; columns + 1]);
    let mut row_of = vec![0; columns + 1];
    for row in 1..=cost.len() {
        row_of[0] = row;
        let mut current = 0;
        let (mut slack, mut visited, mut predecessor) =
            (vec![f64::INFINITY; columns + 1], vec![false; columns + 1], vec![0; columns + 1]);
        while row_of[current] != 0 {
            visited[current] = true;
            let (from, mut step, mut next) = (row_of[current], f64::INFINITY, 0);
            for column in (1..=columns).filter(|column| !visited[*column]) {
                let reduced = cost[from - 1][column - 1] - row_potential[from] - column_potential[column];
                if reduced < slack[column] {
                    (slack[column], predecessor[column]) = (reduced, current);
                }
                if slack[column] < step {
                    (step, next) = (slack[column], column);
                }
            }
            for column in 0..=columns {
                if visited[column] {
                    row_potential[row_of[column]] += step;
                    column_potential[column] -= step;
                } else {
                    slack[column] -= step;
                }
            }
            current = next;
        }
        while current != 0 {
            (row_of[current], current) = (row_of[predecessor[current]], predecessor[current]);
        }
    }
    let mut assignment = vec![0; cost.len()];
    for (column, row) in row_of.iter().enumerate().skip(1).filter(|(_, row)| **row > 0) {
        assignment[row - 1] = column - 1;
    }
    assignment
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
            let assignment = min_cost_assignment(&cost);
            let sum: f64 = assignment.iter().zip(&cost).map(|(column, row)| row[*column]).sum();
            assert_eq!(sum, brute_force(&cost, &mut Vec::new()), "{cost:?}");
            let mut distinct = assignment.clone();
            distinct.sort_unstable();
            distinct.dedup();
            assert_eq!(distinct.len(), rows);
        }
    }
}
