//! Dual ascent on the resident classes, one example at a time.
//!
//! The weights are W_k = C Σ_i (1[y_i = k] − a_ik) x_i. The dual variables a_i form a distribution over the
//! classes and equal the predicted probabilities at the optimum. They maximize
//!
//! ```text
//! D(a) = C Σ_i H(a_i) − ½ Σ_k ‖W_k‖²,   H the entropy
//! ```
//!
//! The first term separates over examples and the second over classes. Each lane changes only the variables
//! of its own examples and its resident classes S, and preserves each example's mass s = Σ_{k ∈ S} a_ik.
//! Concurrent updates by different lanes are therefore independent, and their gains add up. With the
//! distribution p = a_S / s over S, margins m_k = w_k·x_i and q_k = C ‖x_i‖², example i contributes
//!
//! ```text
//! C s [H(p) + m·p − s/2 Σ_k q_k (p_k − p_old_k)²] + constant
//! ```
//!
//! This is the subproblem of the softmax model with different curvatures, and [`solve_per_class`] solves it
//! exactly.
//!
//! With one lane, S contains all classes, s = 1, and D never decreases. With more lanes, S is one class block
//! plus the reserve class, which absorbs the surplus or deficit of each block; see [`super::reserve`].

use super::reserve::Reserve;
use super::tile::Tile;
use crate::kernel::{DynamicWidth, Rows};
use crate::softmax::double_precision;
use crate::softmax::dual::{Scratch, solve, solve_per_class};
use dunlin_math::isa::Kernel;
use dunlin_math::loops::{l1_distance, max_value, sum};

/// A kernel that makes passes over a data block with the resident classes. It returns whether any dual
/// variable changed, or `None` if a margin is not finite.
pub(super) struct Pass<'a> {
    pub(super) rows: Rows<'a>,
    pub(super) labels: &'a [u32],
    /// The order in which to visit the rows.
    pub(super) order: &'a [u32],
    /// Number of passes.
    pub(super) passes: usize,
    /// ‖x‖² of each row.
    pub(super) squared_norms: &'a [f32],
    /// The dual variables of the resident classes, of shape (rows, classes).
    pub(super) duals: &'a mut [f32],
    /// Number of resident classes.
    pub(super) classes: usize,
    /// The reserve class, or `None` if all classes are resident.
    pub(super) reserve: Option<&'a mut Reserve>,
    /// The weights of the resident classes, followed by those of the reserve.
    pub(super) tile: &'a mut Tile,
    /// The row of the bias, if there is one.
    pub(super) bias: Option<usize>,
    /// The weight C of the loss.
    pub(super) c: f32,
    /// A chunk of 16 dual variables is left unchanged if it would move by at most this L1 distance.
    pub(super) min_change: f32,
}

impl Kernel for Pass<'_> {
    type Out = Option<bool>;

    #[inline(always)]
    fn run(mut self) -> Option<bool> {
        let mut has_changed = false;
        let (width, classes) = (self.tile.width, self.classes);
        let (active_classes, gamma) =
            self.reserve.as_ref().map_or((classes, 1.0), |reserve| (classes + 1, reserve.hold));
        let mut scratch = Scratch::new(DynamicWidth::<false>(width));
        let [mut margins, mut new, mut old, mut buffer] = std::array::from_fn(|_| vec![0.0f32; width]);
        let (order, passes) = (self.order, self.passes);
        for index in (0..passes).flat_map(|_| 0..order.len()) {
            self.prefetch_rows(index);
            let row = order[index] as usize;
            old[..classes].copy_from_slice(&self.duals[row * classes..][..classes]);
            let mut mass = 1.0;
            if let Some(reserve) = &self.reserve {
                old[classes] = reserve.masses[row];
                mass = sum(&old);
            }
            let next_columns = order
                .get(index + 1)
                .map_or(&[][..], |next_columns| self.rows.stored_columns(*next_columns as usize));
            let (columns, values) = self.rows.row(row);
            self.tile.dot(columns, values, self.bias, &mut margins);
            // Prefetch the next row's weights while this row is being solved.
            self.tile.prefetch(next_columns);
            let curvature = self.c * mass * self.squared_norms[row];
            let is_solved = match &self.reserve {
                None if curvature > double_precision::CURVATURE_THRESHOLD => {
                    let (class_range, a, label) =
                        (..classes, f64::from(curvature), self.labels[row] as usize);
                    let (new, step) = (&mut new[class_range], &mut buffer[class_range]);
                    if !double_precision::solve(
                        &margins[class_range],
                        &old[class_range],
                        |_| a,
                        Some(label),
                        new,
                        step,
                    )? {
                        continue;
                    }
                    self.duals[row * classes..][class_range].copy_from_slice(new);
                    step.iter_mut().for_each(|step| *step *= self.c);
                    for (chunk, step) in buffer.chunks(16).enumerate() {
                        self.tile.add(columns, values, self.bias, step, 16 * chunk);
                    }
                    has_changed = true;
                    continue;
                }
                None => solve(&mut margins, &old, curvature, active_classes, &mut new, &mut scratch),
                Some(reserve) => {
                    margins[classes] += reserve.prices[row];
                    let inverse = 1.0 / mass;
                    buffer.iter_mut().zip(&old).for_each(|(fraction, old)| *fraction = old * inverse);
                    solve_with_reserve(
                        &mut margins,
                        &buffer,
                        [curvature, gamma],
                        classes,
                        &mut new,
                        &mut scratch,
                    )
                }
            };
            is_solved.then_some(())?;
            new.iter_mut().for_each(|new| *new *= mass);
            new[active_classes..].fill(0.0);
            if !drop_small_changes(
                &old,
                &mut new,
                self.min_change.min(double_precision::MAX_SKIPPED_SCORE_CHANGE / curvature),
            ) {
                continue;
            }
            has_changed = true;
            self.duals[row * classes..][..classes].copy_from_slice(&new[..classes]);
            if let Some(reserve) = &mut self.reserve {
                reserve.masses[row] = new[classes];
            }
            update_weights(self.tile, (columns, values, self.bias), &old, &mut new, self.c, (classes, gamma));
        }
        Some(has_changed)
    }
}

/// Applies a row's dual update to the weights: w_k += C (old_k − new_k) x. The update of class
/// `reserve_class` is scaled by `gamma`. Overwrites `new`.
#[inline(always)]
fn update_weights(
    tile: &mut Tile,
    (columns, values, bias): (&[u32], &[f32], Option<usize>),
    old: &[f32],
    new: &mut [f32],
    c: f32,
    (reserve_class, gamma): (usize, f32),
) {
    for (chunk, (old, new)) in old.chunks(16).zip(new.chunks_mut(16)).enumerate() {
        if *old == *new {
            continue;
        }
        new.iter_mut().zip(old).for_each(|(new, old)| *new = c * (*old - *new));
        if let Some(step) = new.get_mut(reserve_class.wrapping_sub(16 * chunk)) {
            *step *= gamma;
        }
        tile.add(columns, values, bias, new, 16 * chunk);
    }
}

/// Solves for the new distribution over the resident classes and the reserve, whose curvature is scaled by
/// `gamma`. Returns false if a margin is not finite.
#[inline(always)]
fn solve_with_reserve<R: AsMut<[f32]>>(
    margins: &mut [f32],
    old: &[f32],
    [curvature, gamma]: [f32; 2],
    classes: usize,
    new: &mut [f32],
    scratch: &mut Scratch<R>,
) -> bool {
    let (max_curvature, class_range) = (curvature * gamma.max(1.0), ..=classes);
    let curvature = |k: usize| if k == classes { gamma * curvature } else { curvature };
    if max_curvature <= double_precision::CURVATURE_THRESHOLD {
        return solve_per_class(margins, old, (curvature, max_curvature), classes + 1, new, scratch);
    }
    let (a, changes) = (|k: usize| f64::from(curvature(k)), &mut vec![0.0; classes + 1]);
    double_precision::solve(&margins[class_range], &old[class_range], a, None, &mut new[class_range], changes)
        .is_some()
}

/// Reverts chunks of dual variables that barely changed, and preserves the total mass by adding the
/// difference to the largest variable. Returns false if no change remains.
#[inline(always)]
fn drop_small_changes(old: &[f32], new: &mut [f32], min_change: f32) -> bool {
    let mut has_changes = false;
    for (old, new) in old.chunks(16).zip(new.chunks_mut(16)) {
        match l1_distance(old, new) <= min_change {
            true => new.copy_from_slice(old),
            false => has_changes = true,
        }
    }
    if has_changes {
        let lost_mass = sum(old) - sum(new);
        let max_dual = max_value(new);
        let largest_dual = new.iter_mut().find(|new| **new == max_dual);
        largest_dual.into_iter().for_each(|new| *new = (*new + lost_mass).max(0.0));
    }
    has_changes
}

impl Pass<'_> {
    /// Prefetches upcoming rows, which are in random order, in two stages: first a row's offset, then its
    /// entries.
    #[inline(always)]
    fn prefetch_rows(&mut self, index: usize) {
        if let Some(upcoming_row) = self.order.get(index + 8) {
            let upcoming_row = *upcoming_row as usize;
            self.rows.prefetch_offset(upcoming_row);
            dunlin::table::prefetch(&self.squared_norms[upcoming_row..]);
            dunlin::table::prefetch(&self.duals[upcoming_row * self.classes..]);
        }
        if let Some(next_row) = self.order.get(index + 4) {
            self.rows.prefetch(*next_row as usize);
        }
    }
}
