//! Centres as the search for the nearest of them wants them, and how far its single precision can be trusted.

use dunlin::Table;
use dunlin_math::isa;
use std::borrow::Cow;
use std::cell::OnceCell;
use std::ops::Range;

/// Rounding of a sum of `terms` numbers in single precision, as a share of the sum of their sizes. Roundings differ in
/// sign, so that they grow as the root of the number; four times that is as good as never passed.
pub(super) fn rounding(terms: usize) -> f32 {
    (4.0 * (terms as f32).sqrt() + 4.0) * (f32::EPSILON / 2.0)
}

/// Centres made ready: (features, stride), stride a multiple of 16, and half their squared norms.
#[derive(Debug)]
pub(super) struct Centres<'a> {
    flat: Cow<'a, [f32]>,
    stride: usize,
    /// ½‖c‖²; infinite for those that take no rows, and behind the last.
    pub(super) halves: Vec<[f32; 16]>,
    /// The same in double precision, once it is needed.
    exact_halves: OnceCell<Vec<f64>>,
    /// Twice the largest rounding of `halves`, and that as a share of ½‖c‖².
    halves_rounding: [f32; 2],
}

impl<'a> Centres<'a> {
    /// From the table (features, clusters); centre k takes rows if `sizes[k]` is above 0.
    pub(super) fn new(table: Table<'a, f32>, sizes: &[f64]) -> Centres<'a> {
        let stride = table.stride().next_multiple_of(16);
        let flat = if stride == table.stride() {
            Cow::Borrowed(table.flat())
        } else {
            let mut flat = vec![0.0; table.rows() * stride];
            for (row, to) in flat.chunks_exact_mut(stride).enumerate() {
                to[..table.stride()].copy_from_slice(table.padded(row));
            }
            Cow::Owned(flat)
        };
        let mut halves = vec![[f32::INFINITY; 16]; stride / 16];
        isa::run(Halves { flat: &flat, stride, halves: &mut halves });
        for (at, half) in halves.as_flattened_mut().iter_mut().enumerate() {
            if sizes.get(at).is_none_or(|size| *size <= 0.0) {
                *half = f32::INFINITY;
            }
        }
        let share = 2.0 * rounding(table.rows() / 4);
        let largest = halves.iter().flatten().filter(|half| half.is_finite()).fold(0.0f32, |a, b| a.max(*b));
        let halves_rounding = [share * largest, share];
        Centres { flat, stride, halves, exact_halves: OnceCell::new(), halves_rounding }
    }

    /// The values of some features of every centre, a line each, and the length of a line.
    #[inline(always)]
    pub(super) fn lines(&self, features: Range<usize>) -> (&[f32], usize) {
        (&self.flat[features.start * self.stride..features.end * self.stride], self.stride)
    }

    /// Value `feature` of every centre, then zeros.
    #[inline(always)]
    pub(super) fn line(&self, feature: usize) -> &[f32] {
        self.flat.get(feature * self.stride..(feature + 1) * self.stride).unwrap_or(&[])
    }

    /// ½‖c‖² in double precision; infinite where `halves` is.
    pub(super) fn exact_halves(&self) -> &[f64] {
        self.exact_halves.get_or_init(|| {
            let open = |half: &f32| if half.is_finite() { 0.0 } else { f64::INFINITY };
            let mut halves: Vec<f64> = self.halves.as_flattened().iter().map(open).collect();
            for line in self.flat.chunks_exact(self.stride) {
                for (half, centre) in halves.iter_mut().zip(line) {
                    *half += 0.5 * f64::from(*centre) * f64::from(*centre);
                }
            }
            halves
        })
    }

    /// `V` vectors from vector `first` on of row `feature`; `None` beyond the last row.
    #[inline(always)]
    pub(super) fn vectors<const V: usize>(&self, feature: usize, first: usize) -> Option<&[[f32; 16]; V]> {
        let start = feature * self.stride + first * 16;
        let (vectors, _) = self.flat.get(start..start + 16 * V)?.as_chunks::<16>();
        vectors.first_chunk()
    }

    /// How far the scores of two centres may be apart by rounding alone, for a row of this ‖x‖² with `entries`, of which
    /// one scores `score`. The other is of interest if it is nearer to x than that one: then ‖c‖ is at most ‖x‖ + d with
    /// d² = ‖x‖² + 2 `score`, so that ‖c‖² ≤ 4 (‖x‖² + `score`) and ‖x‖ ‖c‖ ≤ 5/2 ‖x‖² + 2 `score`.
    #[inline(always)]
    pub(super) fn margin(&self, square: f32, score: f32, entries: usize) -> f32 {
        let score = if score > 0.0 { score } else { 0.0 };
        let [largest, share] = self.halves_rounding;
        let halves = share * 2.0 * (square + score);
        rounding(entries) * (5.0 * square + 4.0 * score) + if halves < largest { halves } else { largest }
    }
}

struct Halves<'a> {
    flat: &'a [f32],
    stride: usize,
    halves: &'a mut [[f32; 16]],
}

impl isa::Kernel for Halves<'_> {
    type Out = ();

    /// Four sums a centre, by feature modulo four.
    #[inline(always)]
    fn run(self) {
        for (vector, half) in self.halves.iter_mut().enumerate() {
            let mut sums = [[0.0f32; 16]; 4];
            for rows in self.flat.chunks(4 * self.stride) {
                for (row, sums) in rows.chunks_exact(self.stride).zip(&mut sums) {
                    let Some(row) = row[vector * 16..].first_chunk::<16>() else { continue };
                    (0..16).for_each(|lane| sums[lane] += row[lane] * row[lane]);
                }
            }
            *half = std::array::from_fn(|i| 0.5 * ((sums[0][i] + sums[1][i]) + (sums[2][i] + sums[3][i])));
        }
    }
}
