//! The fixed binary tree that determines the order of additions in an all-reduce, and the number types that
//! can be reduced. Each leaf is the contribution of one logical worker, and a *part* is the partial result of
//! a subtree.

use bytemuck::Pod;
use serde::{Deserialize, Serialize};

/// A number that can be reduced.
pub trait Number: Pod + PartialOrd + Send + Sync + std::fmt::Debug {
    /// Returns the sum. Integers wrap, so that their sum is independent of the order.
    fn plus(self, other: Self) -> Self;
    /// Returns `self / count`, using integer division for integers.
    fn divided(self, count: usize) -> Self;
}

macro_rules! impl_number {
    ($plus:expr; $($t:ty),*) => {$(
        impl Number for $t {
            #[inline(always)]
            fn plus(self, other: $t) -> $t { let f: fn($t, $t) -> $t = $plus; f(self, other) }
            #[inline(always)]
            fn divided(self, count: usize) -> $t { self / count as $t }
        }
    )*};
}
impl_number!(|a, b| a + b; f32, f64);
impl_number!(|a, b| a.wrapping_add(b); u64, i64, u32, i32);

/// How values are combined. A mean is a sum divided by the number of leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// The sum.
    Sum,
    /// The sum divided by the number of leaves.
    Mean,
    /// The maximum. If two values are unordered (NaN), the earlier leaf's value is kept.
    Max,
}

/// A subtree that covers the leaves `start..end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Node {
    /// First leaf.
    pub start: u32,
    /// One past the last leaf.
    pub end: u32,
}

impl Node {
    /// Returns the subtree that consists of one leaf.
    pub fn leaf(leaf: usize) -> Node {
        Node { start: leaf as u32, end: leaf as u32 + 1 }
    }

    /// Returns the height of the smallest aligned power-of-two span that contains this node.
    fn level(self) -> u32 {
        let mut level = 0;
        while (self.start >> level) << level != self.start || self.start + (1 << level) < self.end {
            level += 1;
        }
        level
    }

    /// Returns the parent of `self` and `right` in a tree over `leaves`, or `None` if they are not siblings.
    ///
    /// # Examples
    /// ```
    /// use dunlin_comm::collective::Node;
    /// let node = |start, end| Node { start, end };
    /// assert_eq!(node(0, 2).join(node(2, 4), 5), Some(node(0, 4)));
    /// assert_eq!(node(2, 4).join(node(4, 5), 5), None, "neighbors, but not siblings");
    /// assert_eq!(node(0, 4).join(node(4, 5), 5), Some(node(0, 5)), "the last subtree may be incomplete");
    /// ```
    pub fn join(self, right: Node, leaves: usize) -> Option<Node> {
        if self.end != right.start {
            return None;
        }
        let level = self.level().max(right.level());
        let size = 1u32 << level;
        let parent_start = (self.start >> (level + 1)) << (level + 1);
        let is_complete = |node: Node| node.end == (node.start + size).min(leaves as u32);
        let are_siblings = self.start == parent_start && right.start == parent_start + size;
        (are_siblings && is_complete(self) && is_complete(right))
            .then_some(Node { start: self.start, end: right.end })
    }
}

/// A reducer that combines parts in tree order. Parts are pushed in leaf order, and siblings are combined
/// immediately, so at most log2(leaves) + 1 parts are pending.
#[derive(Debug)]
pub struct TreeReducer<P> {
    leaves: usize,
    stack: Vec<(Node, P)>,
}

impl<P> TreeReducer<P> {
    /// Creates a reducer for a tree over `leaves`.
    pub fn new(leaves: usize) -> TreeReducer<P> {
        TreeReducer { leaves, stack: Vec::new() }
    }

    /// Adds the next part in leaf order. `combine(left, right)` must accumulate `right` into `left`.
    // Always inlined, because the caller may be compiled with additional CPU features.
    #[inline(always)]
    pub fn push(&mut self, node: Node, part: P, mut combine: impl FnMut(&mut P, P)) {
        self.stack.push((node, part));
        while let [.., (left, _), (right, _)] = &self.stack[..] {
            let Some(joined) = left.join(*right, self.leaves) else { break };
            let Some((_, right)) = self.stack.pop() else { break };
            if let Some((node, left)) = self.stack.last_mut() {
                *node = joined;
                combine(left, right);
            }
        }
    }

    /// Returns the parts that could not be combined further. There is exactly one if all leaves were pushed.
    pub fn into_parts(self) -> Vec<(Node, P)> {
        self.stack
    }
}

/// Combines `other` into `into`, element by element.
pub(super) fn fold<T: Number>(op: Op, into: &mut [T], other: &[T]) {
    match op {
        Op::Sum | Op::Mean => into.iter_mut().zip(other).for_each(|(a, b)| *a = a.plus(*b)),
        Op::Max => into.iter_mut().zip(other).for_each(|(a, b)| *a = if *b > *a { *b } else { *a }),
    }
}

/// Combines like [`fold`], but with `other` as the left operand.
pub(super) fn fold_reversed<T: Number>(op: Op, into: &mut [T], other: &[T]) {
    match op {
        Op::Sum | Op::Mean => into.iter_mut().zip(other).for_each(|(b, a)| *b = a.plus(*b)),
        Op::Max => into.iter_mut().zip(other).for_each(|(b, a)| *b = if *b > *a { *b } else { *a }),
    }
}
