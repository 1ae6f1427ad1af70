//! The nearest-center search. It minimizes the *score* ½‖c‖² − x·c, which is equivalent to minimizing the
//! distance because ‖x − c‖² = ‖x‖² + 2 score.
//!
//! Centers are stored feature-major, so one SIMD vector holds one feature of sixteen centers. Every x·c is
//! thus one chain of fused multiply-adds over ascending features. Zeros in x do not affect the chain, so
//! dense and sparse rows and all tile shapes give bitwise identical results. Dense rows use a blocked matrix
//! product. It keeps the sums for several rows and up to eight vectors of centers in registers, and runs over
//! a *panel*: a range of features whose center values fit in the L1 cache.
//!
//! The search is in single precision; `exact.rs` resolves ties within its rounding error.

use super::centers::Centers;
use super::exact::{ApproximateNearest, resolve_ties};
use dunlin::TableMut;
use dunlin::data::Rows;
use dunlin::table::prefetch_slice;
use dunlin_math::isa::{self, Isa};
use dunlin_math::simd::{self, Kernel, Simd};

/// Adds every row to the sum and count of its cluster, multiplied by its weight if there are weights.
pub(super) fn accumulate(
    rows: Rows,
    weights: &[f32],
    clusters: &[u32],
    features: usize,
    totals: &mut TableMut<f64>,
) {
    if !weights.is_empty() {
        for (row, (cluster, weight)) in clusters.iter().zip(weights).enumerate() {
            let (totals, count) = totals.row_mut(*cluster as usize).split_at_mut(features);
            let weight = f64::from(*weight);
            rows.for_each_entry(row, |column, value| {
                if let Some(total) = totals.get_mut(column) {
                    *total += weight * f64::from(value);
                }
            });
            count[0] += weight;
        }
        return;
    }
    struct Accumulate<'a, 'b, 'c> {
        rows: Rows<'a>,
        clusters: &'a [u32],
        features: usize,
        totals: &'b mut TableMut<'c, f64>,
    }
    impl isa::Kernel for Accumulate<'_, '_, '_> {
        type Out = ();
        #[inline(always)]
        fn run(self) {
            for (row, cluster) in self.clusters.iter().enumerate() {
                let (totals, count) = self.totals.row_mut(*cluster as usize).split_at_mut(self.features);
                self.rows.add_to(row, totals);
                count[0] += 1.0;
            }
        }
    }
    isa::run(Accumulate { rows, clusters, features, totals });
}

/// Moves unweighted rows between cluster totals. Each entry of `changed` is (row, old cluster, new cluster).
pub(super) fn move_rows(
    rows: Rows,
    changed: &[(usize, u32, u32)],
    features: usize,
    totals: &mut TableMut<f64>,
) {
    for (row, from, to) in changed {
        for (cluster, sign) in [(from, -1.0), (to, 1.0)] {
            let (totals, count) = totals.row_mut(*cluster as usize).split_at_mut(features);
            rows.for_each_entry(*row, |column, value| {
                if let Some(total) = totals.get_mut(column) {
                    *total += sign * f64::from(value);
                }
            });
            count[0] += sign;
        }
    }
}

/// The nearest center of a row.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Nearest {
    /// The index of the center; ties go to the lowest.
    pub(super) cluster: u32,
    /// The score ½‖c‖² − x·c of that center, which is not finite after an overflow.
    pub(super) score: f64,
    /// The minimum single-precision score of the other centers; infinite if there are none.
    pub(super) runner_up_score: f32,
}

/// Returns the nearest center of every row. `squared_norms` holds their ‖x‖².
pub(super) fn nearest(isa: Isa, rows: Rows, squared_norms: &[f64], centers: &Centers) -> Vec<Nearest> {
    let all_rows: Vec<u32> = (0..rows.count() as u32).collect();
    nearest_for_rows(isa, rows, &all_rows, squared_norms, centers)
}

/// Returns the nearest center of each row in `selected`. `squared_norms` holds ‖x‖² for all rows.
pub(super) fn nearest_for_rows(
    isa: Isa,
    rows: Rows,
    selected: &[u32],
    squared_norms: &[f64],
    centers: &Centers,
) -> Vec<Nearest> {
    let no_result = ApproximateNearest { cluster: 0, score: f32::INFINITY, runner_up_score: f32::INFINITY };
    let mut best_so_far = vec![no_result; selected.len()];
    simd::run(isa, Search { rows, selected, centers, best_so_far: &mut best_so_far });
    resolve_ties(rows, selected, squared_norms, centers, &best_so_far)
}

struct Search<'a> {
    rows: Rows<'a>,
    selected: &'a [u32],
    centers: &'a Centers<'a>,
    best_so_far: &'a mut [ApproximateNearest],
}

impl Kernel for Search<'_> {
    type Out = ();

    #[inline(always)]
    fn run<S: Simd>(self, simd: S) {
        let max_vectors = match (S::WIDE, self.rows) {
            (true, _) => 8,
            (false, Rows::Sparse { .. }) if !S::IS_RARE => 4,
            (false, _) => 1,
        };
        let vectors = self.centers.half_norms.len();
        let tiles = vectors.div_ceil(max_vectors);
        for tile in 0..tiles {
            let (first, end) = (vectors * tile / tiles, vectors * (tile + 1) / tiles);
            let Search { rows, selected, centers, .. } = self;
            let search_tile = Tile { rows, selected, centers, first, best_so_far: self.best_so_far };
            // The guards are constants, so unreachable tile sizes are not compiled.
            match end - first {
                8 if S::WIDE => simd.run_outlined(FixedTile::<8>(search_tile)),
                7 if S::WIDE => simd.run_outlined(FixedTile::<7>(search_tile)),
                6 if S::WIDE => simd.run_outlined(FixedTile::<6>(search_tile)),
                5 if S::WIDE => simd.run_outlined(FixedTile::<5>(search_tile)),
                4 if !S::IS_RARE => simd.run_outlined(FixedTile::<4>(search_tile)),
                3 if !S::IS_RARE => simd.run_outlined(FixedTile::<3>(search_tile)),
                2 if !S::IS_RARE => simd.run_outlined(FixedTile::<2>(search_tile)),
                _ => simd.run_outlined(FixedTile::<1>(search_tile)),
            }
        }
    }
}

/// A tile of the search: the rows `selected` against the center vectors that start at `first`.
struct Tile<'a, 'b> {
    rows: Rows<'a>,
    selected: &'a [u32],
    centers: &'a Centers<'a>,
    first: usize,
    best_so_far: &'b mut [ApproximateNearest],
}

/// A [`Tile`] of `V` center vectors.
struct FixedTile<'a, 'b, const V: usize>(Tile<'a, 'b>);

impl<const V: usize> Kernel for FixedTile<'_, '_, V> {
    type Out = ();

    #[inline(always)]
    fn run<S: Simd>(self, simd: S) {
        self.0.run::<S, V>(simd);
    }
}

/// The number of rows whose partial products are buffered between panels.
const BUFFERED_ROWS: usize = 96;
/// The size of a panel of centers, in bytes.
const PANEL_BYTES: usize = 20 << 10;

impl Tile<'_, '_> {
    #[inline(always)]
    fn run<S: Simd, const V: usize>(self, simd: S) {
        match self.rows {
            // With few accumulators per row, interleave several rows to keep the multipliers busy.
            Rows::Sparse { offsets, columns, values } => match V {
                1 => self.search_sparse::<S, V, 4>(simd, offsets, columns, values),
                2 => self.search_sparse::<S, V, 2>(simd, offsets, columns, values),
                _ => self.search_sparse::<S, V, 1>(simd, offsets, columns, values),
            },
            // Process as many rows at once as possible while leaving registers for a center vector and the
            // row values.
            Rows::Dense { width, values, .. } if const { S::WIDE && V > 4 } => {
                self.search_dense::<S, V, 3>(simd, width, values)
            }
            Rows::Dense { width, values, .. } if const { S::WIDE || V == 1 } => {
                self.search_dense::<S, V, 6>(simd, width, values)
            }
            // This is unreachable: without wide registers, dense tiles have one vector.
            Rows::Dense { .. } => {}
        }
    }

    /// Processes sparse rows, `R` at a time.
    #[inline(always)]
    fn search_sparse<S: Simd, const V: usize, const R: usize>(
        mut self,
        simd: S,
        offsets: &[u32],
        columns: &[u32],
        values: &[f32],
    ) {
        let grouped_rows = self.selected.len() / R * R;
        for position in (0..grouped_rows).step_by(R) {
            self.search_sparse_group::<S, V, R>(simd, position, offsets, columns, values);
        }
        for position in grouped_rows..self.selected.len() {
            self.search_sparse_group::<S, V, 1>(simd, position, offsets, columns, values);
        }
    }

    /// Processes the `R` sparse rows at position `first` of `selected`: interleaved up to the length of the
    /// shortest, and then one by one.
    #[inline(always)]
    fn search_sparse_group<S: Simd, const V: usize, const R: usize>(
        &mut self,
        simd: S,
        first: usize,
        offsets: &[u32],
        columns: &[u32],
        values: &[f32],
    ) {
        let (mut entries, mut shortest) = ([(&columns[..0], &values[..0]); R], usize::MAX);
        for (r, entries) in entries.iter_mut().enumerate() {
            let row = self.selected[first + r] as usize;
            let range = offsets[row] as usize..offsets[row + 1] as usize;
            shortest = shortest.min(range.len());
            *entries = (&columns[range.clone()], &values[range]);
        }
        let mut sums = [[simd.splat(0.0); V]; R];
        for position in 0..shortest {
            for r in 0..R {
                self.add_entry(simd, entries[r].0[position], entries[r].1[position], &mut sums[r]);
            }
        }
        for r in 0..R {
            let (columns, values) = entries[r];
            for (column, value) in columns[shortest..].iter().zip(&values[shortest..]) {
                self.add_entry(simd, *column, *value, &mut sums[r]);
            }
            self.merge_scores(simd, &sums[r], first + r);
        }
    }

    /// Adds `value` times the centers' values for `column` to `sums`.
    #[inline(always)]
    fn add_entry<S: Simd, const V: usize>(
        &self,
        simd: S,
        column: u32,
        value: f32,
        sums: &mut [S::Floats; V],
    ) {
        let Some(centers) = self.centers.vectors::<V>(column as usize, self.first) else { return };
        let value = simd.splat(value);
        for v in 0..V {
            sums[v] = simd.fma(value, simd.floats(&centers[v]), sums[v]);
        }
    }

    /// Processes dense rows, `R` at a time.
    #[inline(always)]
    fn search_dense<S: Simd, const V: usize, const R: usize>(
        mut self,
        simd: S,
        width: usize,
        values: &[f32],
    ) {
        let panel_features = PANEL_BYTES / (64 * V);
        let mut partial_sums = [[[0.0f32; 16]; V]; BUFFERED_ROWS];
        for start in (0..self.selected.len()).step_by(BUFFERED_ROWS) {
            let selected = &self.selected[start..self.selected.len().min(start + BUFFERED_ROWS)];
            partial_sums.as_flattened_mut().fill([0.0; 16]);
            for feature in (0..width).step_by(panel_features) {
                let features = feature..(feature + panel_features).min(width);
                let row_panel = |row: u32| &values[row as usize * width..][features.clone()];
                let (groups, last_sums) = partial_sums[..selected.len()].as_chunks_mut::<R>();
                let (row_groups, last_rows) = selected.as_chunks::<R>();
                for (group, (sums, rows)) in groups.iter_mut().zip(row_groups).enumerate() {
                    // Prefetch the next rows, which are too far apart for the hardware prefetcher.
                    for next_row in selected[(group + 1) * R..].iter().take(R) {
                        prefetch_slice(row_panel(*next_row));
                    }
                    self.multiply(simd, values, width, rows, features.clone(), sums);
                }
                for (sums, row) in last_sums.iter_mut().zip(last_rows) {
                    self.multiply(simd, values, width, &[*row], features.clone(), std::array::from_mut(sums));
                }
            }
            for (position, sums) in (start..start + selected.len()).zip(&partial_sums) {
                let mut products = [simd.splat(0.0); V];
                for (product, sum) in products.iter_mut().zip(sums) {
                    *product = simd.floats(sum);
                }
                self.merge_scores(simd, &products, position);
            }
        }
    }

    /// Adds the products of the rows `selected` with the tile's centers, over `features`, to `partial_sums`.
    #[inline(always)]
    fn multiply<S: Simd, const V: usize, const R: usize>(
        &self,
        simd: S,
        values: &[f32],
        width: usize,
        selected: &[u32; R],
        features: std::ops::Range<usize>,
        partial_sums: &mut [[[f32; 16]; V]; R],
    ) {
        let mut sums = [[simd.splat(0.0); V]; R];
        for r in 0..R {
            for v in 0..V {
                sums[r][v] = simd.floats(&partial_sums[r][v]);
            }
        }
        let count = features.len();
        let rows: [&[f32]; R] =
            std::array::from_fn(|r| &values[selected[r] as usize * width..][features.clone()][..count]);
        let row_chunks: [&[[f32; 4]]; R] = rows.map(|row| row.as_chunks().0);
        let (feature_rows, stride) = self.centers.feature_rows(features);
        // Unroll the loop over four features, so that a larger share of the instructions are multiplications.
        for (position, feature_rows) in feature_rows.chunks_exact(4 * stride).enumerate() {
            for feature in 0..4 {
                let mut values = [0.0; R];
                for r in 0..R {
                    values[r] = row_chunks[r][position][feature];
                }
                self.add_feature(simd, &feature_rows[feature * stride..][..stride], values, &mut sums);
            }
        }
        for (position, feature_row) in feature_rows.chunks_exact(stride).enumerate().skip(count / 4 * 4) {
            let mut values = [0.0; R];
            for r in 0..R {
                values[r] = rows[r][position];
            }
            self.add_feature(simd, feature_row, values, &mut sums);
        }
        for (sums, partial_sums) in sums.iter().zip(partial_sums) {
            for (sum, out) in sums.iter().zip(partial_sums) {
                simd.store(*sum, out);
            }
        }
    }

    /// Multiplies each row's value for one feature (`values`) by the values of the tile's centers for that
    /// feature (`feature_row`), and adds the products to `sums`.
    #[inline(always)]
    fn add_feature<S: Simd, const V: usize, const R: usize>(
        &self,
        simd: S,
        feature_row: &[f32],
        values: [f32; R],
        sums: &mut [[S::Floats; V]; R],
    ) {
        let Some(centers) = feature_row.as_chunks::<16>().0[self.first..].first_chunk::<V>() else { return };
        for v in 0..V {
            let center = simd.floats(&centers[v]);
            for r in 0..R {
                sums[r][v] = simd.fma(simd.splat(values[r]), center, sums[r][v]);
            }
        }
    }

    /// Merges the tile's scores into the best result for position `position` of `selected`.
    #[inline(always)]
    fn merge_scores<S: Simd, const V: usize>(&mut self, simd: S, products: &[S::Floats; V], position: usize) {
        let half_norms = &self.centers.half_norms[self.first..][..V];
        let mut scores = [simd.splat(0.0); V];
        for (v, score) in scores.iter_mut().enumerate() {
            *score = simd.sub(simd.floats(&half_norms[v]), products[v]);
        }
        let (score, best) = (min_element(simd, &scores), &mut self.best_so_far[position]);
        // On a tie, keep the earlier center, which has the lower index.
        if score >= best.score {
            best.runner_up_score = best.runner_up_score.min(score);
            return;
        }
        let mut index = 0;
        for v in (0..V).rev() {
            let lanes = simd.at_most(scores[v], score);
            if lanes != 0 {
                index = 16 * v + lanes.trailing_zeros() as usize;
            }
        }
        simd.put(&mut scores, index, f32::INFINITY);
        let runner_up_score = min_element(simd, &scores).min(best.score);
        *best = ApproximateNearest { cluster: (self.first * 16 + index) as u32, score, runner_up_score };
    }
}

/// Returns the minimum over all elements of `vectors`.
#[inline(always)]
fn min_element<S: Simd, const V: usize>(simd: S, vectors: &[S::Floats; V]) -> f32 {
    let mut min = simd.splat(f32::INFINITY);
    for vector in vectors {
        min = simd.min(*vector, min);
    }
    simd.least(min)
}
