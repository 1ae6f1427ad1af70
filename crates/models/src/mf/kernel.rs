//! The inner loop of matrix factorization, specialized by row width and instruction set.
//!
//! Results are bitwise identical on all instruction sets, because every multiply-add is fused and dot products
//! have a fixed order (`dot.rs`).

#[cfg(target_arch = "x86_64")]
use super::dot::{Avx, Avx512};
use super::dot::{Dot, Portable};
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
    pub(super) shrinkage: f32,
    /// Whether to prefetch rows, which helps when the tables exceed the cache.
    pub(super) prefetches: bool,
}

/// The tables of users and of items.
pub(super) type Tables<'a> = [TableMut<'a, f32>; 2];

/// Applies one update per rating and returns the sum of squared errors, each measured before its update.
pub(super) fn run(isa: Isa, pass: &Pass, tables: Tables) -> f64 {
    match isa {
        #[cfg(target_arch = "x86_64")]
        #[allow(unsafe_code)]
        // SAFETY: the guard checks that the CPU supports this instruction set.
        Isa::Avx512 if Isa::detected() >= isa => unsafe { run_avx512(pass, tables) },
        #[cfg(target_arch = "x86_64")]
        #[allow(unsafe_code)]
        // SAFETY: as above.
        Isa::Avx2 if Isa::detected() >= isa => unsafe { run_avx2(pass, tables) },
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
    let Pass { mean, rate, factor_rate, shrinkage, .. } = *pass;
    let count = pass.ratings.len();
    let (user_ids, item_ids) = (&pass.users[..count], &pass.items[..count]);
    let mut loss = 0.0;
    for index in 0..count {
        if PREFETCH && index + PREFETCH_DISTANCE < count {
            prefetch_row::<W>(&users, user_ids[index + PREFETCH_DISTANCE]);
            prefetch_row::<W>(&items, item_ids[index + PREFETCH_DISTANCE]);
        }
        let p = users.array_mut::<W>(user_ids[index] as usize);
        let q = items.array_mut::<W>(item_ids[index] as usize);
        // Subtract the terms that do not depend on the dot product first, to hide its latency.
        let bias = if W > F { mean + p[F] + q[F] } else { mean };
        let error = (pass.ratings[index] - bias) - D::dot(&p[..F], &q[..F]);
        update::<F, W>(p, q, [factor_rate * error, rate * error], shrinkage);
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
            (*p, *q) = (step.mul_add(*q, pass.shrinkage * *p), step.mul_add(*p, pass.shrinkage * *q));
        }
        for bias in p_bias.iter_mut().chain(q_bias) {
            *bias = pass.shrinkage.mul_add(*bias, bias_step);
        }
        loss += f64::from(error) * f64::from(error);
    }
    loss
}

/// Prefetches all cache lines of a row.
#[inline(always)]
fn prefetch_row<const W: usize>(table: &TableMut<f32>, row: u32) {
    let row = table.row(row as usize);
    for index in (0..W).step_by(16) {
        if let Some(line) = row.get(index..) {
            prefetch(line);
        }
    }
}

/// Updates the factors p and q from their old values, and both biases b:
///
/// ```text
/// p ← shrinkage · p + step · q        q ← shrinkage · q + step · p        b ← shrinkage · b + bias_step
/// ```
#[inline(always)]
fn update<const F: usize, const W: usize>(
    p: &mut [f32; W],
    q: &mut [f32; W],
    steps: [f32; 2],
    shrinkage: f32,
) {
    let [step, bias_step] = steps;
    for c in 0..F {
        let (old_p, old_q) = (p[c], q[c]);
        p[c] = step.mul_add(old_q, shrinkage * old_p);
        q[c] = step.mul_add(old_p, shrinkage * old_q);
    }
    if W > F {
        p[F] = shrinkage.mul_add(p[F], bias_step);
        q[F] = shrinkage.mul_add(q[F], bias_step);
    }
}
