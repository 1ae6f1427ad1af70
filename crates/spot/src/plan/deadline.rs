//! The probability of meeting a deadline, tabulated by machine count, remaining samples and remaining time.
//!
//! The machine count m follows a bounded first-order autoregression ([`AvailabilityModel`]) whose transition
//! kernel for one time step is K. Using n machines for half a step trains r(n) samples and has the cost c(n),
//! which is scaled so that it can be subtracted from a probability (see [`crate::objective`]). With s samples
//! and h time steps remaining, V_h is the value at the start of a step and Z_h the value in its middle:
//!
//! ```text
//! Z_h(m, s) = E_{m' ~ K(m)} [ max_{n fits m'} V_{h-1}(m', s − r(n)) − c(n) ]
//! V_h(m, s) = max_{n fits m} Z_h(m, s − r(n)) − c(n),      V(m, s <= 0) = 1,   V_0(m, s > 0) = 0
//! ```
//!
//! The second half of each step thus trains on the new machine count. The table has one *row* per machine
//! count, and one *point* per number of remaining samples, with linear interpolation between points. The
//! probability of finishing is tracked alongside the value, under the same decisions.

/// Maximum number of time steps.
const MAX_STEPS: usize = 32;
/// The number of grid points within the samples that half a step trains.
const POINTS_PER_HALF_STEP: f64 = 5.0;
/// Maximum number of grid points.
const MAX_POINTS: usize = 1024;
/// Maximum number of distinct machine counts. Larger ranges are bucketed.
const MAX_ROWS: u32 = 48;

/// An AR(1) model of the machine count per interval: m' − mean = φ (m − mean) + noise.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct AvailabilityModel {
    /// The long-run mean count.
    pub mean: f64,
    /// The autoregressive coefficient φ, from 0 to 1.
    #[doc(alias = "ar_coefficient")]
    pub keeps: f64,
    /// Variance of the noise, machines squared.
    pub variance: f64,
    /// The minimum count.
    pub lowest: u32,
    /// The maximum count.
    pub highest: u32,
}

impl AvailabilityModel {
    /// Returns the distribution over the counts in `rows`, `intervals` after the count was `machines`. The
    /// end rows absorb the tails.
    fn transition_probabilities(&self, rows: &[u32], machines: u32, intervals: f64) -> Vec<f64> {
        let decay = self.keeps.powf(intervals);
        let mean = self.mean + (f64::from(machines) - self.mean) * decay;
        let steps = if self.keeps < 1.0 {
            (1.0 - decay * decay) / (1.0 - self.keeps * self.keeps)
        } else {
            intervals
        };
        let deviation = (self.variance * steps).sqrt();
        let mut previous_cdf = 0.0;
        let probabilities = rows.iter().enumerate().map(|(row, &count)| {
            let cdf = match rows.get(row + 1) {
                None => 1.0,
                Some(&next) if deviation < 1e-3 => {
                    // Without noise, split the mass between the two adjacent counts.
                    ((f64::from(next) - mean) / f64::from(next - count)).clamp(0.0, 1.0)
                }
                Some(&next) => normal_cdf((f64::from(count + next) / 2.0 - mean) / deviation),
            };
            let probability = (cdf - previous_cdf).max(0.0);
            previous_cdf = cdf.max(previous_cdf);
            probability
        });
        probabilities.collect()
    }
}

/// Returns the standard normal CDF at `z`, to within 1.5e-7 (Abramowitz and Stegun 7.1.26).
fn normal_cdf(z: f64) -> f64 {
    let x = z.abs() / std::f64::consts::SQRT_2;
    let t = 1.0 / (1.0 + 0.327_591_1 * x);
    let series = t
        * (0.254_829_592
            + t * (-0.284_496_736 + t * (1.421_413_741 + t * (-1.453_152_027 + t * 1.061_405_429))));
    let tail = 0.5 * series * (-x * x).exp();
    if z > 0.0 { 1.0 - tail } else { tail }
}

/// A number of machines to rent, with their output and cost per interval.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Allocation {
    /// Number of machines used.
    pub machines: u32,
    /// Samples trained per interval.
    pub samples: f64,
    /// Cost per interval, scaled so that it can be subtracted from a probability.
    #[doc(alias = "cost")]
    pub money: f64,
}

/// The value of a state and its probability of meeting the deadline.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct DeadlineValue {
    /// The probability minus the cost term.
    pub value: f64,
    /// The probability of meeting the deadline.
    #[doc(alias = "probability")]
    pub chance: f64,
}

/// A table of values and probabilities of meeting a deadline.
#[derive(Clone, Debug)]
pub struct DeadlineTable {
    rows: Vec<u32>,
    points: usize,
    /// Samples between adjacent grid points.
    grid: f64,
    /// Intervals per time step.
    step: f64,
    /// `levels[h][row * points + j]` is the entry with h time steps and j grid steps of samples remaining.
    levels: Vec<Vec<DeadlineValue>>,
}

impl DeadlineTable {
    /// Builds the table for up to `intervals` intervals and `samples` samples. `allocations` must increase in
    /// both machines and samples. Idling is always allowed and free.
    ///
    /// The running time is O(steps x points x (rows² + rows x allocations)).
    pub fn new(
        availability: AvailabilityModel,
        allocations: &[Allocation],
        samples: f64,
        intervals: f64,
    ) -> DeadlineTable {
        let steps = (intervals.ceil() as usize).clamp(1, MAX_STEPS);
        let step = (intervals / steps as f64).max(f64::MIN_POSITIVE);
        let width = ((availability.highest - availability.lowest) / MAX_ROWS + 1) as usize;
        let mut rows: Vec<u32> = (availability.lowest..=availability.highest).step_by(width).collect();
        if rows.last() != Some(&availability.highest) {
            rows.push(availability.highest);
        }
        let max_samples = allocations.last().map_or(0.0, |largest| largest.samples) * step / 2.0;
        // Align the grid with the throughput at the long-run mean count.
        let typical = allocations
            .iter()
            .rev()
            .find(|allocation| f64::from(allocation.machines) <= availability.mean.ceil());
        let typical = typical.map_or(max_samples, |typical| typical.samples * step / 2.0);
        let max_remaining = samples.min(2.0 * steps as f64 * max_samples).max(0.0);
        let grid =
            (typical / POINTS_PER_HALF_STEP).max(max_remaining / MAX_POINTS as f64).max(f64::MIN_POSITIVE);
        let points = (max_remaining / grid).ceil().min(MAX_POINTS as f64) as usize + 2;
        let mut table = DeadlineTable { rows, points, grid, step, levels: Vec::with_capacity(steps + 1) };
        table.levels.push(table.terminal_values());
        let kernel: Vec<Vec<f64>> = table
            .rows
            .iter()
            .map(|&row| availability.transition_probabilities(&table.rows, row, step))
            .collect();
        for h in 0..steps {
            let second_half = table.maximize(&table.levels[h], allocations);
            let first_half = table.maximize(&table.expectation(&kernel, &second_half), allocations);
            table.levels.push(first_half);
        }
        table
    }

    /// Returns the values at the deadline: 1 if no samples remain, otherwise 0.
    fn terminal_values(&self) -> Vec<DeadlineValue> {
        let entry =
            |index: usize| if index.is_multiple_of(self.points) { DONE } else { DeadlineValue::default() };
        (0..self.rows.len() * self.points).map(entry).collect()
    }

    /// Returns the expectation over the next machine count.
    fn expectation(&self, kernel: &[Vec<f64>], values: &[DeadlineValue]) -> Vec<DeadlineValue> {
        let mut means = vec![DeadlineValue::default(); values.len()];
        for (probabilities, mean) in kernel.iter().zip(means.chunks_mut(self.points)) {
            for (&probability, row) in probabilities
                .iter()
                .zip(values.chunks(self.points))
                .filter(|(probability, _)| **probability > 1e-6)
            {
                for (mean, value) in mean.iter_mut().zip(row) {
                    mean.value += probability * value.value;
                    mean.chance += probability * value.chance;
                }
            }
            // Renormalize for the dropped terms so that certain outcomes keep probability 1.
            let total = mean[0].chance;
            if total > 0.0 {
                mean.iter_mut().for_each(|entry| {
                    *entry = DeadlineValue { value: entry.value / total, chance: entry.chance / total }
                });
            }
        }
        means
    }

    /// Maximizes over `allocations` for half a step, for every machine count and grid point.
    fn maximize(&self, values: &[DeadlineValue], allocations: &[Allocation]) -> Vec<DeadlineValue> {
        let mut best = values.to_vec(); // Start from the value of idling.
        let rows = self.rows.iter().zip(values.chunks(self.points)).zip(best.chunks_mut(self.points));
        for ((&machines, row), best) in rows {
            for allocation in allocations.iter().take_while(|allocation| allocation.machines <= machines) {
                let shift = allocation.samples * self.step / 2.0 / self.grid;
                let cost = allocation.money * self.step / 2.0;
                for (remaining, best) in best.iter_mut().enumerate().skip(1) {
                    let next = interpolate(row, remaining as f64 - shift);
                    if next.value - cost > best.value {
                        *best = DeadlineValue { value: next.value - cost, chance: next.chance };
                    }
                }
            }
        }
        best
    }

    /// Returns the interpolated entry for `samples` remaining in `intervals` on `machines`.
    pub fn at(&self, intervals: f64, machines: u32, samples: f64) -> DeadlineValue {
        if samples <= 0.0 {
            return DONE;
        }
        if intervals <= 0.0 {
            return DeadlineValue::default();
        }
        let row = self.rows.partition_point(|&row| row < machines).min(self.rows.len() - 1);
        let remaining = samples / self.grid;
        let at_level =
            |level: usize| interpolate(&self.levels[level][row * self.points..][..self.points], remaining);
        let level = (intervals / self.step).min((self.levels.len() - 1) as f64);
        let (low, fraction) = (level.floor() as usize, level.fract());
        if fraction == 0.0 { at_level(low) } else { lerp(at_level(low), at_level(low + 1), fraction) }
    }
}

/// The entry for a finished run.
const DONE: DeadlineValue = DeadlineValue { value: 1.0, chance: 1.0 };

fn lerp(a: DeadlineValue, b: DeadlineValue, fraction: f64) -> DeadlineValue {
    let mix = |a: f64, b: f64| a + fraction * (b - a);
    DeadlineValue { value: mix(a.value, b.value), chance: mix(a.chance, b.chance) }
}

/// Interpolates linearly at `remaining` grid steps. A positive remainder below one step rounds up so that it
/// never counts as finished. Beyond the last point, the probability is 0.
fn interpolate(row: &[DeadlineValue], remaining: f64) -> DeadlineValue {
    if remaining <= 0.0 {
        return DONE;
    }
    let remaining = remaining.max(1.0);
    let low = remaining.floor() as usize;
    match (row.get(low), row.get(low + 1)) {
        (Some(&a), Some(&b)) => lerp(a, b, remaining - low as f64),
        (Some(&last), None) if remaining == low as f64 => last,
        _ => DeadlineValue::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONSTANT: AvailabilityModel =
        AvailabilityModel { mean: 4.0, keeps: 1.0, variance: 0.0, lowest: 0, highest: 8 };

    fn allocations(cost: f64) -> Vec<Allocation> {
        (1..=8)
            .map(|n| Allocation { machines: n, samples: 10.0 * f64::from(n), money: cost * f64::from(n) })
            .collect()
    }

    #[test]
    fn constant_supply_gives_probability_zero_or_one() {
        let table = DeadlineTable::new(CONSTANT, &allocations(0.0), 4000.0, 100.0);
        assert_eq!(table.at(100.0, 4, 4000.0), DONE, "four machines train 40 samples per interval");
        assert_eq!(table.at(100.0, 4, 4100.0).chance, 0.0);
        assert_eq!((table.at(100.0, 3, 4000.0).chance, table.at(100.0, 5, 4000.0).chance), (0.0, 1.0));
        assert_eq!((table.at(0.0, 4, 1.0).chance, table.at(0.0, 4, 0.0).chance), (0.0, 1.0));
        assert_eq!(table.at(100.0, 0, 1.0).chance, 0.0);
    }

    #[test]
    fn probabilities_match_monte_carlo() {
        let availability = AvailabilityModel { mean: 4.0, keeps: 0.95, variance: 0.3, lowest: 0, highest: 8 };
        let table = DeadlineTable::new(availability, &allocations(0.0), 3200.0, 60.0);
        let mut stream = dunlin_rng::stream(5, "odds", &[]);
        let mut normal = || (0..12).map(|_| stream.unit()).sum::<f64>() - 6.0;
        const PATHS: usize = 4000;
        let mut totals = Vec::new();
        for _ in 0..PATHS {
            let (mut count, mut total) = (4.0_f64, 0.0);
            for _ in 0..60 {
                let before = count.round();
                count = (4.0 + 0.95 * (count - 4.0) + 0.3_f64.sqrt() * normal()).clamp(0.0, 8.0);
                total += 5.0 * (before + count.round());
            }
            totals.push(total);
        }
        for target in [1800.0, 2200.0, 2400.0, 2600.0, 3000.0] {
            let simulated = totals.iter().filter(|total| **total >= target).count() as f64 / PATHS as f64;
            let probability = table.at(60.0, 4, target).chance;
            assert!((probability - simulated).abs() < 0.05, "{target}: {probability}, simulated {simulated}");
        }
    }

    #[test]
    fn cost_breaks_probability_ties() {
        // Two machines are enough for 1500 samples in 100 intervals; eight cost four times as much.
        let table = DeadlineTable::new(
            AvailabilityModel { mean: 8.0, ..CONSTANT },
            &allocations(1e-5),
            1500.0,
            100.0,
        );
        let entry = table.at(100.0, 8, 1500.0);
        assert!(entry.chance > 0.999, "{entry:?}");
        assert!(
            (1.0 - entry.value - 150.0 * 1e-5).abs() < 1e-4,
            "the cost is 150 machine-intervals: {entry:?}"
        );
        // Nothing is spent on an unreachable deadline.
        assert_eq!(table.at(10.0, 1, 1500.0), DeadlineValue::default());
    }

    #[test]
    fn large_machine_counts_are_bucketed() {
        let availability =
            AvailabilityModel { mean: 500.0, keeps: 0.99, variance: 9.0, lowest: 0, highest: 1000 };
        let allocations: Vec<Allocation> =
            [100, 500, 900].map(|n| Allocation { machines: n, samples: f64::from(n), money: 0.0 }).to_vec();
        let table = DeadlineTable::new(availability, &allocations, 20_000.0, 60.0);
        assert!(table.rows.len() <= 50);
        assert!(table.at(60.0, 600, 6000.0).chance > 0.99);
    }
}
