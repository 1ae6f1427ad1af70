//! The Dirichlet priors in the form that the samplers use.

/// The pseudo-counts that the priors add.
#[derive(Clone, Copy)]
pub(super) struct Prior {
    /// The pseudo-count α of each topic in a document.
    pub(super) alpha: f32,
    /// The pseudo-count β of each word in a topic.
    pub(super) beta: f32,
    /// The sum of β over the vocabulary, Vβ.
    pub(super) beta_sum: f32,
}

impl Prior {
    /// Returns 1 / (count + Vβ), treating a negative count as 0.
    #[inline(always)]
    pub(super) fn inverse_total(&self, count: i32) -> f32 {
        1.0 / (count.max(0) as f32 + self.beta_sum)
    }

    /// Returns count + β, treating a negative count as 0.
    #[inline(always)]
    pub(super) fn smoothed_count(&self, count: i32) -> f32 {
        count.max(0) as f32 + self.beta
    }
}
