//! The reserve class, a slack variable that moves an example's probability mass between class blocks that are
//! never resident together.
//!
//! If every distribution must sum to 1, a lane can move mass only within its resident class block. Each data
//! block therefore has an extra class, the *reserve*, which is always resident. Example i has dual variables
//! a_ik and mass r_i in the reserve. For a constant ε, they satisfy Σ_k a_ik + r_i = 1 + ε, and r_i = ε at
//! the optimum. Let Δ_i = ε − r_i = Σ_k a_ik − 1, and let H be the entropy. For fixed multipliers τ and
//! penalty coefficient γ, the solver maximizes the augmented Lagrangian (Hestenes 1969, Powell 1969) of the
//! constraint Δ = 0:
//!
//! ```text
//! L(a, r) = C Σ_i [H(a_i) + H(r_i) + (ln ε + τ_i) r_i] − ½ Σ_k ‖W_k‖² − (γ/2) Σ_b ‖C Σ_{i ∈ b} Δ_i x_i‖²
//! ```
//!
//! The entropy of the reserve penalizes the violation of each row. The last sum, over data blocks b,
//! penalizes the violation that the rows of a block share. Without it convergence would take hundreds of
//! epochs, because adding one vector to all W_k leaves the probabilities unchanged and barely affects the
//! penalty.
//!
//! The reserve then behaves like any other class, with margin ln ε + τ_i + v·x_i, weights v = γ C Σ_b Δ_i x_i
//! and γ times the curvature. Every visit increases L, on any number of lanes. After each epoch, the
//! multipliers move toward the values that would give the same margin for the reserve at r_i = ε. With step
//! size s, the update is
//!
//! ```text
//! τ_i += s (v·x_i − ln(r_i / ε))
//! ```
//!
//! # Safeguard
//!
//! If Σ_i Δ_i² grows from one epoch to the next, τ has moved faster than the dual variables can follow. τ is
//! then held fixed for one epoch, in which L can only increase. In addition, the step size s is permanently
//! halved and γ is doubled. s starts at 1, or lower with more than four data blocks. With fixed multipliers,
//! the method is block coordinate ascent on a concave function, so it cannot diverge.

use crate::kernel::Rows;
use dunlin::{Error, Result};
use dunlin_math::isa::Kernel;
use dunlin_math::loops::ln;
use serde::{Deserialize, Serialize};

/// ε, the mass of the reserve at the optimum. A smaller value transfers mass more slowly, and a larger one
/// enforces the constraint less tightly.
pub(super) const RESERVE_MASS: f32 = 0.1;

/// Returns the initial γ for B data blocks and K classes:
///
/// ```text
/// max(0.3, B² / 100) × min(1, √(20 / K))
/// ```
///
/// The formula was tuned on 20 Newsgroups and LSHTC1-small (1,139 classes) with 2 to 16 lanes. The safeguard
/// corrects it on other data.
fn initial_penalty(block_count: f64, classes: usize) -> f32 {
    ((0.01 * block_count * block_count).max(0.3) * (20.0 / classes.max(1) as f64).sqrt().min(1.0)) as f32
}

/// The limit on C ‖x‖². Storing the reserve's mass in single precision perturbs scores by about 10⁻⁸ C ‖x‖²,
/// which makes them meaningless above this limit.
const MAX_CURVATURE: f64 = 1e7;

/// Checks that C is small enough for single-precision masses, given ‖x‖² of each row in `squared_norms`.
///
/// # Errors
/// Returns [`Error::Usage`] if C times the median of `squared_norms` exceeds [`MAX_CURVATURE`].
pub(super) fn check(squared_norms: &[f32], c: f64) -> Result<()> {
    let mut squared_norms = squared_norms.to_vec();
    let middle = squared_norms.len() / 2;
    let Some((_, median, _)) =
        (!squared_norms.is_empty()).then(|| squared_norms.select_nth_unstable_by(middle, f32::total_cmp))
    else {
        return Ok(());
    };
    let curvature = c * f64::from(*median);
    if curvature <= MAX_CURVATURE {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "ds-softmax: c = {c} times the median squared row norm is {curvature:.2e}, and the limit on \
         more than one lane is {MAX_CURVATURE:e}; use --lanes 1, or divide the columns by their \
         standard deviation"
    )))
}

/// The safeguard applies if Σ_i Δ_i² grows by more than this factor in one epoch.
const MAX_RESIDUAL_GROWTH: f64 = 1.1;

/// The state of a data block's reserve class.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Reserve {
    /// The mass r_i of each row.
    pub masses: Vec<f32>,
    /// The Lagrange multiplier of each row, stored as ln ε + τ_i.
    #[doc(alias = "multipliers")]
    pub prices: Vec<f32>,
    /// The weights v of the reserve class, with the bias last.
    pub weights: Vec<f32>,
    /// The penalty coefficient γ of the augmented Lagrangian.
    #[doc(alias = "gamma")]
    pub hold: f32,
    /// The step size s of the multiplier update.
    pub step: f32,
    /// Σ_i Δ_i² at the last check.
    pub residual: f64,
}

impl Reserve {
    /// Returns the reserve at zero weights for a block of `rows` rows and `width` features. The dataset has
    /// `classes` classes and is `block_count` times as large as this block.
    pub(super) fn new(rows: usize, width: usize, block_count: f64, classes: usize) -> Reserve {
        Reserve {
            masses: vec![RESERVE_MASS; rows],
            prices: vec![(classes as f32 * RESERVE_MASS).ln(); rows],
            weights: vec![0.0; width],
            hold: initial_penalty(block_count, classes),
            step: (2.0 / block_count.sqrt()).min(1.0) as f32,
            residual: 0.0,
        }
    }

    /// Returns f − 1, where f is the factor that normalizes the dual variables of `row`.
    #[inline(always)]
    pub(super) fn normalization_correction(&self, row: usize) -> f32 {
        let excess = RESERVE_MASS - self.masses[row];
        -excess / (1.0 + excess)
    }

    /// Applies the safeguard between epochs and returns whether the multipliers may be updated.
    pub(super) fn check_residual(&mut self) -> bool {
        let excess = self.masses.iter().map(|mass| f64::from(RESERVE_MASS - mass));
        let residual = excess.map(|excess| excess * excess).sum::<f64>();
        let has_grown = self.residual > 0.0 && residual > MAX_RESIDUAL_GROWTH * self.residual;
        self.residual = residual;
        if has_grown {
            self.step *= 0.5;
            let gamma = &mut self.hold;
            *gamma *= 2.0;
            self.weights.iter_mut().for_each(|weight| *weight *= 2.0);
        }
        !has_grown
    }
}

/// A kernel that updates the Lagrange multipliers of a block.
pub(super) struct MultiplierUpdate<'a> {
    pub(super) rows: Rows<'a>,
    pub(super) reserve: &'a mut Reserve,
    /// The index of the bias among the weights, if there is one.
    pub(super) bias: Option<usize>,
}

impl Kernel for MultiplierUpdate<'_> {
    type Out = ();

    #[inline(always)]
    fn run(mut self) {
        let Reserve { masses, prices: multipliers, weights, step, .. } = self.reserve;
        let bias = self.bias.map_or(0.0, |bias| weights[bias]);
        for (row, (mass, multiplier)) in masses.iter().zip(multipliers).enumerate() {
            let (columns, values) = self.rows.row(row);
            let mut margin = bias;
            for (column, value) in columns.iter().zip(values) {
                margin = value.mul_add(weights[*column as usize], margin);
            }
            *multiplier += *step * (margin - ln((mass / RESERVE_MASS).max(1e-6)));
        }
    }
}
