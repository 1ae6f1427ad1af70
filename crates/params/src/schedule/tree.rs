//! A sum tree for weighted sampling, with O(log n) draws and updates.

/// Non-negative weights under a binary tree of their sums.
///
/// Each sum is recomputed from its two children rather than adjusted by a difference. Errors therefore do not
/// accumulate, and the same weights give bitwise identical sums regardless of their history.
#[derive(Clone, Debug)]
pub struct SumTree {
    /// Index of the first leaf; a power of two.
    leaves: usize,
    length: usize,
    /// Node 1 is the root, node n has the children 2n and 2n + 1.
    nodes: Vec<f64>,
}

/// Maximum weight, chosen so that any sum that fits in memory is finite.
const MAX_WEIGHT: f64 = 1e200;

impl SumTree {
    /// Creates `length` weights of zero.
    pub fn new(length: usize) -> SumTree {
        let leaves = length.max(1).next_power_of_two();
        SumTree { leaves, length, nodes: vec![0.0; 2 * leaves] }
    }

    /// Returns the number of weights.
    pub fn len(&self) -> usize {
        self.length
    }

    /// Returns whether there are no weights.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Returns the sum of all weights.
    pub fn total(&self) -> f64 {
        self.nodes[1]
    }

    /// Returns weight `index`.
    pub fn get(&self, index: usize) -> f64 {
        self.nodes[self.leaves + index]
    }

    /// Sets weight `index`. NaN and negative values count as zero, and infinity as very large.
    pub fn set(&mut self, index: usize, weight: f64) {
        let mut node = self.leaves + index;
        self.nodes[node] = if weight > 0.0 { weight.min(MAX_WEIGHT) } else { 0.0 };
        while node > 1 {
            node /= 2;
            self.nodes[node] = self.nodes[2 * node] + self.nodes[2 * node + 1];
        }
    }

    /// Returns the index whose cumulative weight interval contains `point`, which runs from 0 to the total.
    /// Never returns a zero weight, and returns `None` if all are zero.
    pub fn find(&self, mut point: f64) -> Option<usize> {
        if self.total() <= 0.0 {
            return None;
        }
        let mut node = 1;
        while node < self.leaves {
            let left = self.nodes[2 * node];
            node *= 2;
            // Rounding may put the point past the end of a sum.
            if point >= left && self.nodes[node + 1] > 0.0 {
                (point, node) = (point - left, node + 1);
            }
        }
        Some((node - self.leaves).min(self.length - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::stream;

    #[test]
    fn find_returns_the_containing_interval() {
        for length in [1, 2, 3, 7, 64, 100] {
            let mut rng = stream(length as u64, "sum-tree-test", &[]);
            let mut tree = SumTree::new(length);
            assert_eq!(tree.find(0.0), None);
            let weights: Vec<f64> = (0..length).map(|_| rng.below(4) as f64).collect();
            weights.iter().enumerate().for_each(|(index, weight)| tree.set(index, *weight));
            assert_eq!(tree.total(), weights.iter().sum::<f64>());
            let mut start = 0.0;
            for (index, weight) in weights.iter().enumerate() {
                for part in 0..*weight as usize {
                    assert_eq!(tree.find(start + part as f64 + 0.5), Some(index), "{weights:?}");
                }
                start += weight;
            }
            if start > 0.0 {
                let past = tree.find(start * 2.0);
                assert!(past.is_some_and(|index| weights[index] > 0.0), "{past:?} of {weights:?}");
            }
        }
    }

    #[test]
    fn invalid_weights_are_clamped() {
        let mut tree = SumTree::new(3);
        [f64::NAN, f64::INFINITY, -1.0]
            .into_iter()
            .enumerate()
            .for_each(|(index, weight)| tree.set(index, weight));
        assert_eq!((tree.get(0), tree.get(2)), (0.0, 0.0));
        assert!(tree.total().is_finite());
        assert_eq!(tree.find(5.0), Some(1));
    }
}
