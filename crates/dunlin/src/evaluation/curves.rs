//! The exact areas under the ROC and precision-recall curves of each class.

use super::external_sort::ExternalSort;
use crate::Result;

/// The bit that marks a row of the class, in the otherwise unused sign bit of its weight.
const POSITIVE: u32 = 1 << 31;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Areas {
    pub(super) roc: f64,
    /// The average precision, without interpolation.
    pub(super) precision_recall: f64,
}

/// The scores of all rows. The weight is part of the sort key, so the areas do not depend on the order of the rows.
pub(super) struct Curves(ExternalSort);

impl Curves {
    pub(super) fn new(sort_bytes: usize) -> Curves {
        Curves(ExternalSort::new(sort_bytes))
    }

    /// Adds a row's `score` for `class`. The weight must be positive.
    pub(super) fn add(&mut self, class: usize, score: f32, is_positive: bool, weight: f32) -> Result<()> {
        let bits = (score + 0.0).to_bits(); // The addition turns -0 into 0.
        let descending = if bits >> 31 == 0 { bits ^ (u32::MAX >> 1) } else { bits };
        self.0.push([class as u32, descending, weight.to_bits() | if is_positive { POSITIVE } else { 0 }])
    }

    /// Returns the areas of each of `classes` classes, or `None` for a class that has none or all of the rows.
    pub(super) fn finish(self, classes: usize) -> Result<Vec<Option<Areas>>> {
        let mut sweeps = vec![Sweep::default(); classes];
        self.0.for_each(&mut |[class, score, weight]| {
            let sweep = &mut sweeps[class as usize];
            if sweep.score != score {
                sweep.end_tie();
                sweep.score = score;
            }
            sweep.tied[usize::from(weight & POSITIVE > 0)] += f64::from(f32::from_bits(weight & !POSITIVE));
        })?;
        Ok(sweeps.into_iter().map(Sweep::finish).collect())
    }
}

/// A threshold that falls through the scores of one class. Each pair holds the negative and the positive weight.
#[derive(Clone, Default)]
struct Sweep {
    score: u32,
    tied: [f64; 2],
    above: [f64; 2],
    roc: f64,
    precision_recall: f64,
}

impl Sweep {
    fn end_tie(&mut self) {
        let [negative, positive] = std::mem::take(&mut self.tied);
        self.roc += negative * (self.above[1] + positive / 2.0);
        self.above = [self.above[0] + negative, self.above[1] + positive];
        if positive > 0.0 {
            self.precision_recall += positive * self.above[1] / (self.above[0] + self.above[1]);
        }
    }

    fn finish(mut self) -> Option<Areas> {
        self.end_tie();
        let [negative, positive] = self.above;
        (negative > 0.0 && positive > 0.0).then(|| Areas {
            roc: self.roc / (negative * positive),
            precision_recall: self.precision_recall / positive,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn areas_match_their_definitions_in_memory_and_on_disk() {
        let mut rng = crate::rng::stream(1, "test", &[]);
        let mut row = |_| {
            let score = [1.0, -1.0][rng.below(2)] * rng.below(20) as f32;
            (score, rng.unit_f32() * 60.0 < score + 25.0, 0.5 + rng.unit_f32())
        };
        let rows: Vec<(f32, bool, f32)> = (0..300).map(&mut row).collect();
        let weight = |keep: &dyn Fn(f32, bool) -> bool| -> f64 {
            rows.iter().filter(|row| keep(row.0, row.1)).map(|row| f64::from(row.2)).sum()
        };
        let (mut roc, mut precision) = (0.0, 0.0);
        for (at, _, row_weight) in rows.iter().filter(|row| row.1) {
            let share = f64::from(*row_weight) / weight(&|_, positive| positive);
            let lower = weight(&|score, positive| !positive && score < *at);
            let tied = weight(&|score, positive| !positive && score == *at);
            roc += share * (lower + tied / 2.0) / weight(&|_, positive| !positive);
            precision += share * weight(&|score, positive| positive && score >= *at)
                / weight(&|score, _| score >= *at);
        }
        // Repeating the rows does not change the areas, and fills several sorted runs.
        let [in_memory, on_disk] = [1 << 24, 0].map(|bytes| {
            let mut curves = Curves::new(bytes);
            for (score, is_positive, weight) in rows.iter().cycle().take(250 * rows.len()) {
                curves.add(1, *score, *is_positive, *weight).unwrap();
            }
            curves.finish(2).unwrap()
        });
        assert_eq!((in_memory[0], &in_memory), (None, &on_disk));
        let areas = on_disk[1].unwrap();
        assert!((areas.roc - roc).abs() < 1e-9 && (areas.precision_recall - precision).abs() < 1e-9);
    }
}
