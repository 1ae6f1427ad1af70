//! Named sums that models accumulate during training and evaluation.

use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeMap;

/// Named sums over samples, such as the total loss. Partial sums are merged in a fixed order, so the totals
/// are reproducible.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Sums {
    by_name: BTreeMap<Cow<'static, str>, f64>,
    /// Scratch state of one data block for evaluation under `rotation`, which visits the block once per row
    /// block of the tables. It carries partial results between visits, is empty at the first visit, and is
    /// never summed.
    #[serde(skip)]
    pub carried: Vec<f32>,
}

impl Sums {
    /// Adds `value` to the sum called `name`.
    pub fn add(&mut self, name: &'static str, value: f64) {
        *self.by_name.entry(Cow::Borrowed(name)).or_default() += value;
    }

    /// Returns the sum called `name`, or 0 if nothing was added.
    pub fn get(&self, name: &str) -> f64 {
        self.by_name.get(name).copied().unwrap_or(0.0)
    }

    /// Adds `value` to element `index` of the sums called `name`, for example one per class.
    pub fn add_at(&mut self, name: &str, index: usize, value: f64) {
        *self.by_name.entry(Cow::Owned(format!("{name} {index}"))).or_default() += value;
    }

    /// Returns element `index` of the sums called `name`, or 0 if nothing was added.
    pub fn get_at(&self, name: &str, index: usize) -> f64 {
        self.get(&format!("{name} {index}"))
    }

    /// Returns all sums, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, f64)> {
        self.by_name.iter().map(|(name, value)| (&**name, *value))
    }

    /// Adds all sums of `other`.
    pub fn merge(&mut self, other: &Sums) {
        for (name, value) in &other.by_name {
            *self.by_name.entry(name.clone()).or_default() += value;
        }
    }

    /// Returns whether nothing was added.
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }
}
