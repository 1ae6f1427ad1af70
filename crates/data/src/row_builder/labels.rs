//! Class indices and target statistics.

use crate::{Data, Shape, UNKNOWN};
use std::collections::HashMap;

/// The number of distinct labels above which the labels may be regression targets rather than classes.
const MAX_ARBITRARY_CLASSES: usize = 20;

/// A guess at what integer labels represent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LabelKind {
    /// Classes: few labels that repeat, or consecutive numbers.
    Classes,
    /// Either class codes or a quantity such as an age: the labels are not consecutive, and there are many of
    /// them or they rarely repeat.
    Ambiguous,
    /// A quantity or an ID: many labels that rarely repeat.
    Quantity,
}

impl Shape {
    /// Guesses from their values and frequency whether the labels are classes.
    pub fn label_kind(&self) -> LabelKind {
        let &[first, .., last] = self.classes.as_slice() else { return LabelKind::Classes };
        let count = self.classes.len();
        // Class IDs start near 0 and are nearly consecutive: up to a fifth of their range may be absent from
        // a sample. Text labels are indexed from 0, so they always qualify.
        let is_enumeration = (0..=2).contains(&first) && last.abs_diff(first) < (count + count / 4) as u64;
        match (count > MAX_ARBITRARY_CLASSES, count > 2 && 2 * count > self.rows) {
            (true, true) => LabelKind::Quantity,
            (true, _) | (_, true) if !is_enumeration => LabelKind::Ambiguous,
            _ => LabelKind::Classes,
        }
    }
}

/// The distinct labels that the rows of a [`RowBuilder`](super::RowBuilder) refer to by position.
#[derive(Debug, Default)]
pub(crate) struct LabelIndex {
    /// The value of each label, in order of appearance.
    pub(crate) values: Vec<i64>,
    positions: HashMap<i64, u32>,
    last: Option<(i64, u32)>,
}

impl LabelIndex {
    /// Creates the list from labels whose positions the caller has already assigned.
    pub(crate) fn from_values(values: Vec<i64>) -> LabelIndex {
        LabelIndex { values, ..LabelIndex::default() }
    }

    /// Returns the position of a label, adding it if it is new.
    #[inline]
    pub(crate) fn position(&mut self, label: i64) -> u32 {
        if let Some((last, position)) = self.last
            && last == label
        {
            return position;
        }
        let next = self.values.len() as u32;
        let position = *self.positions.entry(label).or_insert(next);
        if position == next {
            self.values.push(label);
        }
        self.last = Some((label, position));
        position
    }
}

/// Returns a warning if targets from `min` to `max` are large and their range spans fewer than a thousand
/// single-precision values.
pub(super) fn target_precision_warning(min: f32, max: f32) -> Option<String> {
    let step = min.abs().next_up() - min.abs();
    (min.abs() >= 1e4 && max - min < 1e3 * step).then(|| {
        format!(
            "targets near {min} are rounded to steps of {step}, which loses most of their variation; \
             subtract {min} from them first"
        )
    })
}

/// Returns the classes in ascending order and the class index of each of `values`. If `training_data` is
/// given, its classes are used.
pub(crate) fn index_classes(values: &[i64], training_data: Option<&Data>) -> (Vec<i64>, Vec<u32>) {
    let classes = training_data.map_or_else(
        || {
            let mut classes = values.to_vec();
            classes.sort_unstable();
            // Different spellings such as "1" and "1.0" denote the same label.
            classes.dedup();
            classes
        },
        |data| data.shape.classes.clone(),
    );
    let class_index = |value: &i64| classes.binary_search(value).map_or(UNKNOWN, |class| class as u32);
    let class_indices = values.iter().map(class_index).collect();
    (classes, class_indices)
}
