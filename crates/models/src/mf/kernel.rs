//! The inner loop of matrix factorization, specialized by row width and instruction set.
//!
//! Results are bitwise identical on all instruction sets. Products are summed in 16 accumulators (column c
//! goes to accumulator c mod 16) that are reduced pairwise, and every multiply-add is fused. Only the
//! number of accumulators per register differs.

use super::Model;
use dunlin::TableMut;
use dunlin::table::prefetch;
use dunlin_math::isa::Isa;

/// The prefetch distance in ratings: roughly the memory latency divided by the time of one update.
const PREFETCH_DISTANCE: usize = 24;

/// The ratings and hyperparameters of one pass.
#[derive(Clone, Copy)]
pub(super) struct Pass<'a> {
    pub(super) users: &'a [u32],
    pub(super) items: &'a [u32],
    pub(super) ratings: &'a [f32],
    /// The number of factors. Rows have one more column if biases are enabled.
    pub(super) rank: usize,
    /// Mean of all training ratings.
    pub(super) mean: f32,
    /// The learning rate for biases.
    pub(super) rate: f32,
    /// The learning rate for factors.
    pub(super) factor_rate: f32,
    /// The weight-decay multiplier, 1 − rate · λ.
    pub(super) keep: f32,
    /// Whether to prefetch rows, which helps when the tables exceed the cache.
    pub(super) prefetches: bool,
}

/// The tables of users and of items.
pub(super) type Tables<'a> = [TableMut<'a, f32>; 2];

/// Applies one update per rating and returns the sum of squared errors, each measured before its update.
pub(super) fn run(level: Isa, pass: &Pass, tables: Tables) -> f64 {
    match level {
        #[cfg(target_arch = "x86_64")]
        #[allow(unsafe_code)]
        // SAFETY: the guard checks that the CPU supports this instruction set.
        Isa::Avx512 if Isa::detected() >= level => unsafe { run_avx512(pass, tables) },
        #[cfg(target_arch = "x86_64")]
        #[allow(unsafe_code)]
        // SAFETY: as above.
        Isa::Avx2 if Isa::detected() >= level => unsafe { run_avx2(pass, tables) },
        // x86-64 CPUs without AVX2 are rare, so one loop serves all their ranks.
        _ if cfg!(target_arch = "x86_64") => any_rank::<Portable>(pass, tables),
        _ => dispatch_rank::<Portable>(pass, tables),
    }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512vl,avx512dq,avx512bw,avx2,fma")]
fn run_avx512(pass: &Pass, tables: Tables) -> f64 {
    dispatch_rank::<Avx512>(pass, tables)
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma")]
fn run_avx2(pass: &Pass, tables: Tables) -> f64 {
    dispatch_rank::<Avx>(pass, tables)
}

/// Predicts each (user, item) pair. `out` receives the index, the prediction and the penalty term, which is
/// unit · (|p|² + |q|²) plus the squared biases if `WITH_PENALTY`, and 0 otherwise.
pub(super) fn predict<const WITH_PENALTY: bool>(
    level: Isa,
    model: &Model,
    users: &[u32],
    items: &[u32],
    out: impl FnMut(usize, f32, f32),
) {
    match level {
        #[cfg(target_arch = "x86_64")]
        #[allow(unsafe_code)]
        // SAFETY: as in `run`; the wider level includes these features.
        Isa::Avx2 | Isa::Avx512 if Isa::detected() >= level => unsafe {
            predict_avx2::<WITH_PENALTY>(model, users, items, out);
        },
        _ => predict_with::<Portable, WITH_PENALTY>(model, users, items, out),
    }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma")]
fn predict_avx2<const WITH_PENALTY: bool>(
    model: &Model,
    users: &[u32],
    items: &[u32],
    out: impl FnMut(usize, f32, f32),
) {
    predict_with::<Avx, WITH_PENALTY>(model, users, items, out);
}

#[inline(always)]
fn predict_with<D: Dot, const WITH_PENALTY: bool>(
    model: &Model,
    users: &[u32],
    items: &[u32],
    mut out: impl FnMut(usize, f32, f32),
) {
    for (at, (user, item)) in users.iter().zip(items).enumerate() {
        if let (Some(user), Some(item)) =
            (users.get(at + PREFETCH_DISTANCE), items.get(at + PREFETCH_DISTANCE))
        {
            for (factors, _) in [model.row(0, *user), model.row(1, *item)] {
                (0..factors.len()).step_by(16).for_each(|at| prefetch(&factors[at..]));
            }
        }
        let ((p, user_bias), (q, item_bias)) = (model.row(0, *user), model.row(1, *item));
        let product = if p.len() == q.len() { D::dot(p, q) } else { 0.0 };
        let penalty = if WITH_PENALTY {
            model.unit * (D::dot(p, p) + D::dot(q, q)) + user_bias * user_bias + item_bias * item_bias
        } else {
            0.0
        };
        out(at, model.mean + user_bias + item_bias + product, penalty);
    }
}

/// Returns Σ count · (unit · |factors|² + bias²) over rows of the user or item table. `counts` holds the
/// count of each row, starting at row `first`.
pub(super) fn weighted_squared_norms(
    level: Isa,
    model: &Model,
    table_index: usize,
    first: usize,
    counts: &[u32],
) -> f64 {
    match level {
        #[cfg(target_arch = "x86_64")]
        #[allow(unsafe_code)]
        // SAFETY: as in `run`; the wider level includes these features.
        Isa::Avx2 | Isa::Avx512 if Isa::detected() >= level => unsafe {
            squared_norms_avx2(model, table_index, first, counts)
        },
        _ => squared_norms_with::<Portable>(model, table_index, first, counts),
    }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma")]
fn squared_norms_avx2(model: &Model, table_index: usize, first: usize, counts: &[u32]) -> f64 {
    squared_norms_with::<Avx>(model, table_index, first, counts)
}

#[inline(always)]
fn squared_norms_with<D: Dot>(model: &Model, table_index: usize, first: usize, counts: &[u32]) -> f64 {
    let mut sum = 0.0;
    for (at, count) in counts.iter().enumerate() {
        if *count > 0 {
            let (factors, bias) = model.row(table_index, (first + at) as u32);
            sum += f64::from(*count) * f64::from(model.unit * D::dot(factors, factors) + bias * bias);
        }
    }
    sum
}

/// Dispatches to the loop specialized for this rank.
#[inline(always)]
fn dispatch_rank<D: Dot>(pass: &Pass, tables: Tables) -> f64 {
    let bias = tables[0].row(0).len() > pass.rank;
    match (pass.rank, bias) {
        (8, true) => fixed_rank::<D, 8, 9>(pass, tables),
        (16, true) => fixed_rank::<D, 16, 17>(pass, tables),
        (32, true) => fixed_rank::<D, 32, 33>(pass, tables),
        (64, true) => fixed_rank::<D, 64, 65>(pass, tables),
        (128, true) => fixed_rank::<D, 128, 129>(pass, tables),
        (8, false) => fixed_rank::<D, 8, 8>(pass, tables),
        (16, false) => fixed_rank::<D, 16, 16>(pass, tables),
        (32, false) => fixed_rank::<D, 32, 32>(pass, tables),
        (64, false) => fixed_rank::<D, 64, 64>(pass, tables),
        (128, false) => fixed_rank::<D, 128, 128>(pass, tables),
        _ => any_rank::<D>(pass, tables),
    }
}

/// Runs the loop for `F` factors in rows of `W` columns.
#[inline(always)]
fn fixed_rank<D: Dot, const F: usize, const W: usize>(pass: &Pass, tables: Tables) -> f64 {
    match pass.prefetches {
        true => fixed_rank_loop::<D, F, W, true>(pass, tables),
        false => fixed_rank_loop::<D, F, W, false>(pass, tables),
    }
}

#[inline(always)]
fn fixed_rank_loop<D: Dot, const F: usize, const W: usize, const PREFETCH: bool>(
    pass: &Pass,
    [mut users, mut items]: Tables,
) -> f64 {
    let Pass { mean, rate, factor_rate, keep, .. } = *pass;
    let count = pass.ratings.len();
    let (user_ids, item_ids) = (&pass.users[..count], &pass.items[..count]);
    let mut loss = 0.0;
    for at in 0..count {
        if PREFETCH && at + PREFETCH_DISTANCE < count {
            prefetch_row::<W>(&users, user_ids[at + PREFETCH_DISTANCE]);
            prefetch_row::<W>(&items, item_ids[at + PREFETCH_DISTANCE]);
        }
        let p = users.array_mut::<W>(user_ids[at] as usize);
        let q = items.array_mut::<W>(item_ids[at] as usize);
        // Subtract the terms that do not depend on the dot product first, to hide its latency.
        let bias = if W > F { mean + p[F] + q[F] } else { mean };
        let error = (pass.ratings[at] - bias) - D::dot(&p[..F], &q[..F]);
        update::<F, W>(p, q, [factor_rate * error, rate * error], keep);
        loss += f64::from(error) * f64::from(error);
    }
    loss
}

/// Runs the loop for any number of factors.
#[inline(always)]
fn any_rank<D: Dot>(pass: &Pass, [mut users, mut items]: Tables) -> f64 {
    let mut loss = 0.0;
    for ((user, item), rating) in pass.users.iter().zip(pass.items).zip(pass.ratings) {
        let (p, p_bias) = users.row_mut(*user as usize).split_at_mut(pass.rank);
        let (q, q_bias) = items.row_mut(*item as usize).split_at_mut(pass.rank);
        let bias = match (p_bias.first(), q_bias.first()) {
            (Some(user_bias), Some(item_bias)) => pass.mean + user_bias + item_bias,
            _ => pass.mean,
        };
        let error = (rating - bias) - D::dot(p, q);
        let (step, bias_step) = (pass.factor_rate * error, pass.rate * error);
        for (p, q) in p.iter_mut().zip(q) {
            (*p, *q) = (step.mul_add(*q, pass.keep * *p), step.mul_add(*p, pass.keep * *q));
        }
        for bias in p_bias.iter_mut().chain(q_bias) {
            *bias = pass.keep.mul_add(*bias, bias_step);
        }
        loss += f64::from(error) * f64::from(error);
    }
    loss
}

/// Prefetches all cache lines of a row.
#[inline(always)]
fn prefetch_row<const W: usize>(table: &TableMut<f32>, row: u32) {
    let row = table.row(row as usize);
    for at in (0..W).step_by(16) {
        if let Some(line) = row.get(at..) {
            prefetch(line);
        }
    }
}

/// Updates the factors p and q from their old values, and both biases b:
///
/// ```text
/// p ← keep · p + step · q        q ← keep · q + step · p        b ← keep · b + bias_step
/// ```
#[inline(always)]
fn update<const F: usize, const W: usize>(p: &mut [f32; W], q: &mut [f32; W], steps: [f32; 2], keep: f32) {
    let [step, bias_step] = steps;
    for c in 0..F {
        let (old_p, old_q) = (p[c], q[c]);
        p[c] = step.mul_add(old_q, keep * old_p);
        q[c] = step.mul_add(old_p, keep * old_q);
    }
    if W > F {
        p[F] = keep.mul_add(p[F], bias_step);
        q[F] = keep.mul_add(q[F], bias_step);
    }
}

/// A dot product for one instruction set.
trait Dot {
    /// Returns p · q over the shorter length, using 16 accumulators.
    fn dot(p: &[f32], q: &[f32]) -> f32;
}

struct Portable;

impl Dot for Portable {
    #[inline(always)]
    fn dot(p: &[f32], q: &[f32]) -> f32 {
        let mut sums = [0.0f32; 16];
        for (p, q) in p.chunks(16).zip(q.chunks(16)) {
            for (sum, (p, q)) in sums.iter_mut().zip(p.iter().zip(q)) {
                *sum = p.mul_add(*q, *sum);
            }
        }
        let eight: [f32; 8] = std::array::from_fn(|c| sums[c] + sums[c + 8]);
        let four: [f32; 4] = std::array::from_fn(|c| eight[c] + eight[c + 4]);
        (four[0] + four[2]) + (four[1] + four[3])
    }
}

/// A dot product with the 16 accumulators in two registers.
#[cfg(target_arch = "x86_64")]
struct Avx;

/// A dot product with the 16 accumulators in one register. Rows are loaded at the width of the update, so
/// they are read only once.
#[cfg(target_arch = "x86_64")]
struct Avx512;

/// A mask table: the 8 elements starting at 8 − n select the first n floats.
#[cfg(target_arch = "x86_64")]
const TAIL_MASKS: [i32; 16] = [-1, -1, -1, -1, -1, -1, -1, -1, 0, 0, 0, 0, 0, 0, 0, 0];

#[cfg(target_arch = "x86_64")]
impl Dot for Avx {
    #[inline(always)]
    #[allow(unsafe_code)]
    fn dot(p: &[f32], q: &[f32]) -> f32 {
        use std::arch::x86_64::*;
        let count = p.len().min(q.len());
        let (full_len, rest) = (count / 8 * 8, count % 8);
        // SAFETY: loads start at most 8 before `count`, or are masked to the elements before it; the mask's
        // window lies in its 16 elements. This type is used only inside functions with AVX2 and FMA.
        unsafe {
            let mut sums = [_mm256_setzero_ps(); 2];
            for c in (0..full_len).step_by(8) {
                let (p, q) = (_mm256_loadu_ps(p.as_ptr().add(c)), _mm256_loadu_ps(q.as_ptr().add(c)));
                sums[c / 8 % 2] = _mm256_fmadd_ps(p, q, sums[c / 8 % 2]);
            }
            if rest > 0 {
                let mask = _mm256_loadu_si256(TAIL_MASKS.as_ptr().add(8 - rest).cast());
                let p = _mm256_maskload_ps(p.as_ptr().add(full_len), mask);
                let q = _mm256_maskload_ps(q.as_ptr().add(full_len), mask);
                sums[full_len / 8 % 2] = _mm256_fmadd_ps(p, q, sums[full_len / 8 % 2]);
            }
            horizontal_sum(_mm256_add_ps(sums[0], sums[1]))
        }
    }
}

#[cfg(target_arch = "x86_64")]
impl Dot for Avx512 {
    #[inline(always)]
    #[allow(unsafe_code)]
    fn dot(p: &[f32], q: &[f32]) -> f32 {
        use std::arch::x86_64::*;
        let count = p.len().min(q.len());
        let (full_len, rest) = (count / 16 * 16, count % 16);
        // SAFETY: loads start at most 16 before `count`, or are masked to the elements before it. This type is used
        // only inside functions with AVX-512 F and DQ, and AVX2.
        unsafe {
            let mut sums = _mm512_setzero_ps();
            for c in (0..full_len).step_by(16) {
                let (p, q) = (_mm512_loadu_ps(p.as_ptr().add(c)), _mm512_loadu_ps(q.as_ptr().add(c)));
                sums = _mm512_fmadd_ps(p, q, sums);
            }
            if rest > 0 {
                let mask = (1u16 << rest) - 1;
                let p = _mm512_maskz_loadu_ps(mask, p.as_ptr().add(full_len));
                let q = _mm512_maskz_loadu_ps(mask, q.as_ptr().add(full_len));
                sums = _mm512_fmadd_ps(p, q, sums);
            }
            horizontal_sum(_mm256_add_ps(_mm512_castps512_ps256(sums), _mm512_extractf32x8_ps::<1>(sums)))
        }
    }
}

/// Sums 8 floats with three pairwise reductions.
#[cfg(target_arch = "x86_64")]
#[inline]
#[target_feature(enable = "avx2")]
fn horizontal_sum(eight: std::arch::x86_64::__m256) -> f32 {
    use std::arch::x86_64::*;
    let four = _mm_add_ps(_mm256_castps256_ps128(eight), _mm256_extractf128_ps::<1>(eight));
    let two = _mm_add_ps(four, _mm_movehl_ps(four, four));
    _mm_cvtss_f32(_mm_add_ss(two, _mm_movehdup_ps(two)))
}
