//! What rows are told apart by: labels, which become classes, and targets.

use crate::data::{Data, UNKNOWN};
use std::collections::HashMap;

/// What the labels of [`Rows`] mean.
#[derive(Debug, Default)]
pub(in crate::data) struct Labels {
    /// Value of each label, in order of appearance.
    pub(in crate::data) values: Vec<i64>,
    positions: HashMap<i64, u32>,
    last: Option<(i64, u32)>,
}

impl Labels {
    /// Labels whose positions are given by someone else.
    pub(in crate::data) fn of(values: Vec<i64>) -> Labels {
        Labels { values, ..Labels::default() }
    }

    /// Position of a label, new or known.
    #[inline]
    pub(in crate::data) fn position(&mut self, label: i64) -> u32 {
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

/// Mean, least and greatest of targets; 0 where there are none.
#[derive(Default)]
pub(in crate::data) struct Targets {
    pub(in crate::data) mean: f64,
    pub(in crate::data) min: f32,
    pub(in crate::data) max: f32,
}

impl Targets {
    pub(in crate::data) fn of(targets: &[f32]) -> Targets {
        let Some(first) = targets.first() else { return Targets::default() };
        let sum: f64 = targets.iter().map(|target| f64::from(*target)).sum();
        let fold = |pick: fn(f32, f32) -> f32| targets.iter().copied().fold(*first, pick);
        Targets { mean: sum / targets.len() as f64, min: fold(f32::min), max: fold(f32::max) }
    }

    /// A remark if they are large, and single precision has fewer than a thousand numbers from the least to the greatest.
    pub(super) fn coarse(&self) -> Option<String> {
        let Targets { min, max, .. } = *self;
        let step = min.abs().next_up() - min.abs();
        (min.abs() >= 1e4 && max - min < 1e3 * step).then(|| {
            format!("targets near {min} are rounded to steps of {step}, which hardly tell them apart; subtract {min} from them first")
        })
    }
}

/// The classes in ascending order, and for each label by position its class: the training data's, if given.
pub(in crate::data) fn number_classes(values: &[i64], like: Option<&Data>) -> (Vec<i64>, Vec<u32>) {
    let classes = like.map_or_else(
        || {
            let mut classes = values.to_vec();
            classes.sort_unstable();
            // "1" and "1.0" are two words for one label.
            classes.dedup();
            classes
        },
        |like| like.shape.classes.clone(),
    );
    let number = |value: &i64| classes.binary_search(value).map_or(UNKNOWN, |class| class as u32);
    let numbers = values.iter().map(number).collect();
    (classes, numbers)
}
