//! The solver state that stays with a data block.

use super::reserve::Reserve;
use crate::kernel::Rows;
use crate::linear::squared_norms;
use dunlin_math::isa::Kernel;
use dunlin_math::loops::{exp, ln};
use serde::{Deserialize, Serialize};

/// The state of a data block. For each class block, it holds the dual variables of the rows or, for the
/// stochastic solver, their *log-masses*: the log-sum-exp of each row's margins over the block's classes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Local {
    /// ‖x‖² of each row, including the bias column.
    #[doc(alias = "squared_norms")]
    pub squares: Vec<f32>,
    /// The state for each class block.
    pub parts: Vec<Part>,
    /// The dual solver's reserve class, or `None` if all classes are resident at once.
    pub reserve: Option<Reserve>,
    /// For the stochastic solver: −ln Σ_k exp(w_k·x) of each row, from the previous epoch. For conjugate
    /// gradients: each row's normalizers at the trial steps, or its total mass during the warm start.
    #[doc(alias = "normalizers")]
    pub offsets: Vec<f32>,
}

/// The state of a data block's rows for one class block.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[doc(alias = "ClassBlockState")]
pub struct Part {
    /// The first class of the block.
    pub first: usize,
    /// Number of classes in the block.
    pub classes: usize,
    /// The dual variables, of shape (rows, classes). Empty for the stochastic solver. The warm start of
    /// conjugate gradients packs two residuals into each element instead.
    pub duals: Vec<f32>,
    /// For the stochastic solver: each row's log-sum-exp of these classes' margins at the last visit. For the
    /// warm start: the sums themselves, of shape (tiles, rows).
    #[doc(alias = "log_sum_exp")]
    pub log_mass: Vec<f32>,
}

impl Part {
    /// Returns the initial state, with all mass on each row's true class, which corresponds to zero weights.
    pub(super) fn new(first: usize, classes: usize, labels: &[u32], has_duals: bool) -> Part {
        let mut part = Part { first, classes, ..Part::default() };
        if !has_duals {
            part.log_mass = if classes == 0 { Vec::new() } else { vec![(classes as f32).ln(); labels.len()] };
            return part;
        }
        part.duals.resize(labels.len() * classes, 0.0);
        for (row, label) in labels.iter().enumerate() {
            let class = (*label as usize).wrapping_sub(first);
            if class < classes {
                part.duals[row * classes + class] = 1.0;
            }
        }
        part
    }
}

impl Local {
    /// Returns a state in which only the squared row norms are filled in.
    pub(super) fn new(rows: &mut Rows, row_count: usize, has_bias: bool) -> Local {
        Local { squares: squared_norms(rows, row_count, has_bias), ..Local::default() }
    }
}

/// A kernel that combines the log-masses of all class blocks into each row's log-sum-exp over all classes.
pub(super) struct LogSumExp<'a> {
    pub(super) parts: &'a [Part],
    /// Number of rows.
    pub(super) rows: usize,
}

impl Kernel for LogSumExp<'_> {
    type Out = Vec<f32>;

    #[inline(always)]
    fn run(self) -> Vec<f32> {
        let parts = || self.parts.iter().filter(|part| part.classes > 0);
        let mut maxima = vec![f32::NEG_INFINITY; self.rows];
        for part in parts() {
            for (max, log_mass) in maxima.iter_mut().zip(&part.log_mass) {
                *max = if *log_mass > *max { *log_mass } else { *max };
            }
        }
        let mut sums = vec![0.0f32; self.rows];
        for part in parts() {
            for ((sum, log_mass), max) in sums.iter_mut().zip(&part.log_mass).zip(&maxima) {
                *sum += exp(log_mass - max);
            }
        }
        for (max, sum) in maxima.iter_mut().zip(&sums) {
            *max += ln(*sum);
        }
        maxima
    }
}
