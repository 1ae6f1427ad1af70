//! One pass over a block's rows in double precision: loss, gradient and, if asked for, one curvature for all columns of
//! weights.
//!
//! ```text
//! loss Σ_i l_i(x_i·W)    gradient Σ_i x_i l_i'ᵀ    curvature Σ_i r_i x_i x_iᵀ
//! ```
//!
//! All of a row is multiplied by C and the weight of the row.
//!
//! Rows that are well filled are spread out and worked four at a time, so that weights are read once for four; others go
//! entry by entry. Every sum runs over rows and columns in their order, so both ways give the same bits.

use super::factor::start;
use crate::kernel::Rows;
use dunlin_math::isa::Kernel;

/// What a row costs.
pub(crate) trait Loss: Copy {
    /// Where the columns' losses do not depend on each other: the second derivative of one with a slope other than 0.
    const BEND: Option<f64> = None;
    /// There is never more than one column: nothing is compiled for others.
    const IS_LONE: bool = false;

    /// Turns the `columns` scores of a row of class `class` (the rest is padding) into slopes; gives the loss and a
    /// second derivative that does for all columns. Must be `#[inline(always)]`.
    fn judge<const W: usize>(self, scores: &mut [[f64; W]], columns: usize, class: usize) -> (f64, f64);
}

/// Rows that are worked together.
pub(super) const TOGETHER: usize = 4;

/// A pass; see the module. Weights and gradient are (groups, rows of weights, [`group`]), a group being some columns.
pub(crate) struct Pass<'a, L> {
    /// The rows.
    pub(super) rows: Rows<'a>,
    /// Their classes, all known.
    pub(super) classes: &'a [u32],
    /// Rows of weights: features, and one more if there is a bias.
    pub(super) size: usize,
    /// Adds a column of ones, the last.
    pub(super) bias: bool,
    /// Columns of weights.
    pub(super) columns: usize,
    /// What a row costs.
    pub(super) loss: L,
    /// The triangle is taken of every so many fours of rows.
    pub(super) every: usize,
    /// What all losses are multiplied by.
    pub(super) c: f64,
    /// W.
    pub(super) weights: &'a [f64],
    /// Is added to.
    pub(super) gradient: &'a mut [f64],
    /// Is added to: a lower triangle of some rows' curvature, then the diagonal of all rows'; one such for all columns, or
    /// one a column.
    pub(super) curvature: Option<&'a mut [f64]>,
}

/// Numbers of a curvature for `size` rows of weights.
pub(super) fn curvature_size(size: usize) -> usize {
    start(size) + size
}

/// Columns of a group: as many as fit the processor's registers for four rows.
pub(super) fn group(columns: usize) -> usize {
    match columns {
        1 | 2 => columns,
        3 | 4 => 4,
        _ if columns.next_multiple_of(12) < columns.next_multiple_of(8) => 12,
        _ => 8,
    }
}

impl<L: Loss> Kernel for Pass<'_, L> {
    /// The loss.
    type Out = f64;

    #[inline(always)]
    fn run(self) -> f64 {
        match group(self.columns) {
            _ if L::IS_LONE => self.all::<1>(),
            1 => self.all::<1>(),
            2 => self.all::<2>(),
            4 => self.all::<4>(),
            12 => self.all::<12>(),
            _ => self.all::<8>(),
        }
    }
}

impl<L: Loss> Pass<'_, L> {
    #[inline(always)]
    fn all<const W: usize>(mut self) -> f64 {
        let groups = self.columns.div_ceil(W);
        match self.rows.is_filled(self.size) {
            true => self.spread::<W>(groups),
            false => self.entries::<W>(groups),
        }
    }

    /// Four rows at a time.
    #[inline(always)]
    fn spread<const W: usize>(&mut self, groups: usize) -> f64 {
        let (size, count) = (self.size, self.classes.len());
        let mut values = vec![0.0f64; TOGETHER * size];
        let mut slopes = vec![[0.0f64; W]; TOGETHER * groups];
        let own_bend = self.own_bend();
        let mut total = 0.0;
        for first in (0..count).step_by(TOGETHER) {
            let present = TOGETHER.min(count - first);
            let mut rows = values.chunks_exact_mut(size);
            let rows: [&mut [f64]; TOGETHER] = std::array::from_fn(|_| rows.next().unwrap_or_default());
            for (row, values) in rows.into_iter().enumerate() {
                values.fill(0.0);
                if row < present {
                    self.rows.spread(first + row, values);
                    values[size - 1] = if self.bias { 1.0 } else { values[size - 1] };
                }
            }
            let mut rows = values.chunks_exact(size);
            let rows: [&[f64]; TOGETHER] = std::array::from_fn(|_| rows.next().unwrap_or_default());
            for group in 0..groups {
                let weights = &self.weights[group * size * W..][..size * W];
                for (row, sums) in scores::<W>(rows, weights).into_iter().enumerate() {
                    slopes[row * groups + group] = sums;
                }
            }
            let mut rates = [0.0; TOGETHER];
            let c: [f64; TOGETHER] = std::array::from_fn(|row| self.c_of(first + row));
            for (row, slopes) in slopes.chunks_exact_mut(groups).enumerate() {
                match self.classes.get(first + row) {
                    None => slopes.fill([0.0; W]),
                    Some(class) => {
                        let (loss, rate) = self.judge(slopes, *class, c[row]);
                        (total, rates[row]) = (total + loss, rate);
                    }
                }
            }
            for group in 0..groups {
                let slopes: [[f64; W]; TOGETHER] = std::array::from_fn(|row| slopes[row * groups + group]);
                add_slopes(rows, &slopes, &mut self.gradient[group * size * W..][..size * W]);
            }
            let Some(curvature) = self.curvature.as_deref_mut() else { continue };
            for (column, curvature) in curvature.chunks_exact_mut(curvature_size(size)).enumerate() {
                if let Some(bend) = own_bend {
                    for row in 0..TOGETHER {
                        let is_bent = slopes[row * groups + column / W][column % W] != 0.0;
                        rates[row] = if is_bent { c[row] * bend } else { 0.0 };
                    }
                }
                if rates == [0.0; TOGETHER] {
                    continue;
                }
                let (triangle, diagonal) = curvature.split_at_mut(start(size));
                add_diagonal(rows, rates, diagonal);
                if is_taken(first, self.every) {
                    add_squares(rows, rates, triangle);
                }
            }
        }
        total
    }

    /// One row at a time.
    #[inline(always)]
    fn entries<const W: usize>(&mut self, groups: usize) -> f64 {
        let size = self.size;
        let mut slopes = vec![[0.0f64; W]; groups];
        let own_bend = self.own_bend();
        let mut entries: Vec<(usize, f64)> = Vec::new();
        let mut total = 0.0;
        for (row, class) in self.classes.iter().enumerate() {
            let c = self.c_of(row);
            let (columns, values) = self.rows.row(row);
            entries.clear();
            entries.extend(
                columns.iter().zip(values).map(|(column, value)| (*column as usize, f64::from(*value))),
            );
            entries.extend(self.bias.then_some((size - 1, 1.0)));
            for (group, sums) in slopes.iter_mut().enumerate() {
                let weights = &self.weights[group * size * W..][..size * W];
                *sums = [0.0; W];
                for (column, value) in &entries {
                    fused(sums, *value, &weights[column * W..]);
                }
            }
            let (loss, rate) = self.judge(&mut slopes, *class, c);
            total += loss;
            for (group, slopes) in slopes.iter().enumerate() {
                let gradient = &mut self.gradient[group * size * W..][..size * W];
                for (column, value) in &entries {
                    let Some(sums) = gradient[column * W..].first_chunk_mut::<W>() else { continue };
                    fused(sums, *value, slopes);
                }
            }
            let Some(curvature) = self.curvature.as_deref_mut() else { continue };
            for (column, curvature) in curvature.chunks_exact_mut(curvature_size(size)).enumerate() {
                let rate = match own_bend {
                    Some(_) if slopes[column / W][column % W] == 0.0 => continue,
                    Some(bend) => c * bend,
                    None => rate,
                };
                let (triangle, diagonal) = curvature.split_at_mut(start(size));
                for (column, value) in &entries {
                    diagonal[*column] = (rate * value).mul_add(*value, diagonal[*column]);
                }
                if is_taken(row, self.every) {
                    add_square(&entries, rate, triangle);
                }
            }
        }
        total
    }

    /// [`Loss::BEND`], if every column has its own curvature.
    #[inline(always)]
    fn own_bend(&self) -> Option<f64> {
        let has_own = self.curvature.as_ref().is_some_and(|all| all.len() > curvature_size(self.size));
        L::BEND.filter(|_| has_own)
    }

    /// What the loss of row `row` is multiplied by.
    #[inline(always)]
    fn c_of(&self, row: usize) -> f64 {
        self.c * f64::from(self.rows.weight(row))
    }

    /// Slopes of `c` times the loss in place of the scores of a row.
    #[inline(always)]
    fn judge<const W: usize>(&self, scores: &mut [[f64; W]], class: u32, c: f64) -> (f64, f64) {
        let (loss, rate) = self.loss.judge(scores, self.columns, class as usize);
        for slope in scores.as_flattened_mut() {
            *slope *= c;
        }
        scores.as_flattened_mut()[self.columns..].fill(0.0);
        (c * loss, c * rate)
    }
}

#[inline(always)]
fn is_taken(row: usize, every: usize) -> bool {
    (row / TOGETHER).is_multiple_of(every)
}

/// triangle += rate x xᵀ of one row; its columns ascend.
#[inline(always)]
pub(super) fn add_square(entries: &[(usize, f64)], rate: f64, triangle: &mut [f64]) {
    for (at, (column, value)) in entries.iter().enumerate() {
        let (scaled, sums) = (rate * value, &mut triangle[start(*column)..][..=*column]);
        for (other, value) in &entries[..=at] {
            sums[*other] = scaled.mul_add(*value, sums[*other]);
        }
    }
}

/// sums += value x row.
#[inline(always)]
fn fused<const W: usize>(sums: &mut [f64; W], value: f64, row: &[f64]) {
    let Some(row) = row.first_chunk::<W>() else { return };
    // Copies tell the compiler that nothing overlaps, which it needs for vector instructions.
    let mut new = *sums;
    for k in 0..W {
        new[k] = value.mul_add(row[k], new[k]);
    }
    *sums = new;
}

/// x·W of four rows.
#[inline(always)]
fn scores<const W: usize>([a, b, c, d]: [&[f64]; TOGETHER], weights: &[f64]) -> [[f64; W]; TOGETHER] {
    let mut sums = [[0.0f64; W]; TOGETHER];
    let rows = a.iter().zip(b).zip(c.iter().zip(d));
    for (((a, b), (c, d)), weights) in rows.zip(weights.chunks_exact(W)) {
        let Some(weights) = weights.first_chunk::<W>() else { continue };
        for (sums, value) in sums.iter_mut().zip([a, b, c, d]) {
            for k in 0..W {
                sums[k] = value.mul_add(weights[k], sums[k]);
            }
        }
    }
    sums
}

/// gradient += Σ x slopes over four rows.
#[inline(always)]
fn add_slopes<const W: usize>(
    [a, b, c, d]: [&[f64]; TOGETHER],
    slopes: &[[f64; W]; TOGETHER],
    gradient: &mut [f64],
) {
    let rows = a.iter().zip(b).zip(c.iter().zip(d));
    for (((a, b), (c, d)), sums) in rows.zip(gradient.chunks_exact_mut(W)) {
        let Some(sums) = sums.first_chunk_mut::<W>() else { continue };
        let mut new = *sums;
        for (slopes, value) in slopes.iter().zip([a, b, c, d]) {
            for k in 0..W {
                new[k] = value.mul_add(slopes[k], new[k]);
            }
        }
        *sums = new;
    }
}

/// diagonal += Σ rate x² over four rows.
#[inline(always)]
fn add_diagonal([a, b, c, d]: [&[f64]; TOGETHER], rates: [f64; TOGETHER], diagonal: &mut [f64]) {
    let others = a.iter().zip(b).zip(c.iter().zip(d));
    for (sum, ((a, b), (c, d))) in diagonal.iter_mut().zip(others) {
        let two = (rates[1] * b).mul_add(*b, (rates[0] * a).mul_add(*a, *sum));
        *sum = (rates[3] * d).mul_add(*d, (rates[2] * c).mul_add(*c, two));
    }
}

/// triangle += Σ rate x xᵀ over four rows.
#[inline(always)]
pub(super) fn add_squares([a, b, c, d]: [&[f64]; TOGETHER], rates: [f64; TOGETHER], triangle: &mut [f64]) {
    let mut rest = triangle;
    for row in 0..a.len() {
        let (sums, after) = rest.split_at_mut(row + 1);
        rest = after;
        let scaled = [rates[0] * a[row], rates[1] * b[row], rates[2] * c[row], rates[3] * d[row]];
        let others = a.iter().zip(b).zip(c.iter().zip(d));
        for (sum, ((a, b), (c, d))) in sums.iter_mut().zip(others) {
            let two = scaled[1].mul_add(*b, scaled[0].mul_add(*a, *sum));
            *sum = scaled[3].mul_add(*d, scaled[2].mul_add(*c, two));
        }
    }
}

/// exp(x) to about 1e-15 of itself, for x from −700 (below it as there) to 700.
#[inline(always)]
pub(crate) fn exp(x: f64) -> f64 {
    const ROUND: f64 = 6_755_399_441_055_744.0; // 1.5 x 2^52: adding it leaves the nearest integer in the low bits
    const LN_2_HIGH: f64 = 0.693_147_180_369_123_8;
    const LN_2_LOW: f64 = 1.908_214_929_270_587_7e-10;
    let clamped = x.clamp(-700.0, 700.0);
    let shifted = clamped.mul_add(std::f64::consts::LOG2_E, ROUND);
    let power = shifted - ROUND;
    let rest = power.mul_add(-LN_2_LOW, power.mul_add(-LN_2_HIGH, clamped));
    let mut series = 1.0 / 479_001_600.0;
    for inverse in [
        1.0 / 39_916_800.0,
        1.0 / 3_628_800.0,
        1.0 / 362_880.0,
        1.0 / 40_320.0,
        1.0 / 5_040.0,
        1.0 / 720.0,
        1.0 / 120.0,
        1.0 / 24.0,
        1.0 / 6.0,
        0.5,
        1.0,
        1.0,
    ] {
        series = rest.mul_add(series, inverse);
    }
    series * f64::from_bits((shifted.to_bits() << 52).wrapping_add(1023 << 52))
}
