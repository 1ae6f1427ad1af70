//! Trivial models for the algorithms that predict neither classes nor targets, and are compared by their own metrics.

use super::Unit;
use crate::Sums;
use crate::data::{Block, Contents};

/// The name of the sum that counts the evaluated rows, documents, pairs or ratings.
const ROWS: &str = "evaluated_rows";

type Measure = dyn Fn(&Unit, &mut Sums);

/// A trivial model, such as a single cluster. See [`Algorithm::baseline`](crate::Algorithm::baseline).
#[non_exhaustive]
pub struct Baseline {
    pub(crate) description: &'static str,
    measure: Box<Measure>,
}

impl std::fmt::Debug for Baseline {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Baseline").field("description", &self.description).finish_non_exhaustive()
    }
}

impl Baseline {
    /// Creates a baseline. `description` completes the sentence "The baseline ...". `measure` adds the same sums as
    /// [`Algorithm::measure`](crate::Algorithm::measure) does for a test block.
    pub fn new(description: &'static str, measure: impl Fn(&Unit, &mut Sums) + 'static) -> Baseline {
        Baseline { description, measure: Box::new(measure) }
    }

    /// Evaluates the baseline on a held-out block. `beside` is as in [`Unit::beside`].
    pub(crate) fn measure(&self, block: &Block, beside: Option<&Block>, sums: &mut Sums) {
        let rows =
            if matches!(block.contents, Contents::Documents(_)) { block.rows() } else { block.samples() };
        sums.add(ROWS, rows as f64);
        (self.measure)(&Unit { beside, ..Unit::single_lane(block) }, sums);
    }

    /// Returns the number of rows in the `sums` of [`Baseline::measure`].
    pub(crate) fn rows(sums: &Sums) -> u64 {
        sums.get(ROWS) as u64
    }
}
