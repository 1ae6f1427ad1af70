//! Minimum-cost assignment, used to give workers the roles that move the fewest bytes.

use dunlin_spot::assignment::{TieBreak, hungarian};

/// Assigns each row a distinct column so that the sum of `cost[row][column]` is minimal, and returns the
/// column of each row. There must be at least as many columns as rows.
///
/// Uses [`hungarian`], in O(rows² x columns). Ties favor earlier columns, so the result is deterministic.
///
/// # Examples
/// ```
/// let cost = [vec![4.0, 1.0, 3.0], vec![2.0, 0.0, 5.0]];
/// assert_eq!(dunlin_pipeline::matching::min_cost_assignment(&cost), [1, 0]);
/// ```
pub fn min_cost_assignment(cost: &[Vec<f64>]) -> Vec<usize> {
    let columns = cost.first().map_or(0, Vec::len);
    hungarian(cost.len(), columns, &cost.concat(), TieBreak::FirstColumn)
}
