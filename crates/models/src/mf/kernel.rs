//! The inner loop of matrix factorization, specialized by row width and instruction set.
//!
//! Results are bitwise identical on all instruction sets, because every multiply-add is fused and dot products
//! have a fixed order (`dot.rs`).

use super::damping::EpochMultipliers;
#[cfg(target_arch = "x86_64")]
use super::dot::{Avx, Avx512};
use super::dot::{Dot, Portable};
use dunlin::TableMut;
use dunlin::table::{StridedRows, prefetch_slice};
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
    /// The undamped step for an error of 1.
    pub(super) unit_step: Step,
    /// Whether to prefetch rows, which helps when the tables exceed the cache.
    pub(super) prefetches: bool,
    pub(super) damping: Option<EpochMultipliers<'a>>,
    /// The first user of the block and the `unit_step` of each, if some are damped.
    pub(super) user_steps: Option<(u32, &'a [Step])>,
}

impl Pass<'_> {
    /// Returns the steps of the `user` and of the `item` for a rating with this `error`.
    #[inline(always)]
    fn steps(&self, user: u32, item: u32, error: f32) -> [Step; 2] {
        let user_step = match self.user_steps {
            Some((first_user, steps)) => steps[user.wrapping_sub(first_user) as usize],
            None => self.unit_step,
        };
        let item_step = match self.damping {
            Some(damping) => self.unit_step.damped(damping.of(item)),
            None => self.unit_step,
        };
        [user_step.for_error(error), item_step.for_error(error)]
    }
}

/// The update of a row with the factors p and the bias b, given the old factors q of the other row:
///
/// ```text
/// p ← shrinkage · p + factor · q        b ← shrinkage · b + bias
/// ```
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    factor: f32,
    bias: f32,
    shrinkage: f32,
}

impl Step {
    /// Returns the step for an error of 1, given the learning rate, the penalty λ and the rating scale.
    pub(super) fn new(rate: f64, penalty: f64, unit: f32) -> Step {
        Step { factor: rate as f32 / unit, bias: rate as f32, shrinkage: (1.0 - rate * penalty) as f32 }
    }

    /// Returns this step with its learning rate scaled by `multiplier`.
    #[inline(always)]
    pub(super) fn damped(self, multiplier: f32) -> Step {
        let shrinkage = multiplier.mul_add(self.shrinkage - 1.0, 1.0);
        Step { factor: multiplier * self.factor, bias: multiplier * self.bias, shrinkage }
    }

    #[inline(always)]
    fn for_error(self, error: f32) -> Step {
        Step { factor: self.factor * error, bias: self.bias * error, ..self }
    }

    #[inline(always)]
    fn apply_to_factor(self, p: f32, q: f32) -> f32 {
        self.factor.mul_add(q, self.shrinkage * p)
    }

    #[inline(always)]
    fn apply_to_bias(self, b: f32) -> f32 {
        self.shrinkage.mul_add(b, self.bias)
    }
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
        (8, true) => fixed_rank::<D, 8, 9, 16>(pass, tables),
        (16, true) => fixed_rank::<D, 16, 17, 24>(pass, tables),
        (32, true) => fixed_rank::<D, 32, 33, 40>(pass, tables),
        (64, true) => fixed_rank::<D, 64, 65, 80>(pass, tables),
        (128, true) => fixed_rank::<D, 128, 129, 144>(pass, tables),
        (8, false) => fixed_rank::<D, 8, 8, 8>(pass, tables),
        (16, false) => fixed_rank::<D, 16, 16, 16>(pass, tables),
        (32, false) => fixed_rank::<D, 32, 32, 32>(pass, tables),
        (64, false) => fixed_rank::<D, 64, 64, 64>(pass, tables),
        (128, false) => fixed_rank::<D, 128, 128, 128>(pass, tables),
        _ => any_rank::<D>(pass, tables),
    }
}

/// Runs the loop for `F` factors in rows of `W` columns with the stride `S`.
#[inline(always)]
fn fixed_rank<D: Dot, const F: usize, const W: usize, const S: usize>(pass: &Pass, tables: Tables) -> f64 {
    match pass.prefetches {
        true => dispatch_damping::<D, F, W, S, true>(*pass, tables),
        false => dispatch_damping::<D, F, W, S, false>(*pass, tables),
    }
}

/// Inlines a copy of the loop for each kind of damping, so that a pass pays only for those that it uses.
#[inline(always)]
fn dispatch_damping<D: Dot, const F: usize, const W: usize, const S: usize, const PREFETCH: bool>(
    pass: Pass,
    tables: Tables,
) -> f64 {
    match (pass.damping, pass.user_steps) {
        (None, None) => {
            fixed_rank_loop::<D, F, W, S, PREFETCH>(Pass { damping: None, user_steps: None, ..pass }, tables)
        }
        (Some(_), None) => fixed_rank_loop::<D, F, W, S, PREFETCH>(Pass { user_steps: None, ..pass }, tables),
        (None, Some(_)) => fixed_rank_loop::<D, F, W, S, PREFETCH>(Pass { damping: None, ..pass }, tables),
        (Some(_), Some(_)) => fixed_rank_loop::<D, F, W, S, PREFETCH>(pass, tables),
    }
}

#[inline(always)]
fn fixed_rank_loop<D: Dot, const F: usize, const W: usize, const S: usize, const PREFETCH: bool>(
    pass: Pass,
    [users, items]: Tables,
) -> f64 {
    let (mut users, mut items) = (StridedRows::<_, S>::new(users), StridedRows::<_, S>::new(items));
    let count = pass.ratings.len();
    let (user_ids, item_ids) = (&pass.users[..count], &pass.items[..count]);
    let mut loss = 0.0;
    for index in 0..count {
        if PREFETCH && index + PREFETCH_DISTANCE < count {
            prefetch_slice(&users.row(user_ids[index + PREFETCH_DISTANCE] as usize)[..W]);
            prefetch_slice(&items.row(item_ids[index + PREFETCH_DISTANCE] as usize)[..W]);
        }
        let p = users.row_mut(user_ids[index] as usize);
        let q = items.row_mut(item_ids[index] as usize);
        // Subtract the terms that do not depend on the dot product first, to hide its latency.
        let bias = if W > F { pass.mean + p[F] + q[F] } else { pass.mean };
        let error = (pass.ratings[index] - bias) - D::dot(&p[..F], &q[..F]);
        update::<F, W, S>(p, q, pass.steps(user_ids[index], item_ids[index], error));
        loss += f64::from(error) * f64::from(error);
    }
    loss
}

/// Runs the loop for any number of factors.
#[inline(always)]
fn any_rank<D: Dot>(pass: &Pass, [mut users, mut items]: Tables) -> f64 {
    let mut loss = 0.0;
    for ((user, item), rating) in pass.users.iter().zip(pass.items).zip(pass.ratings) {
        let (p, q) = (users.row_mut(*user as usize), items.row_mut(*item as usize));
        let bias = match (p.get(pass.rank), q.get(pass.rank)) {
            (Some(user_bias), Some(item_bias)) => pass.mean + user_bias + item_bias,
            _ => pass.mean,
        };
        let error = (rating - bias) - D::dot(&p[..pass.rank], &q[..pass.rank]);
        let [user_step, item_step] = pass.steps(*user, *item, error);
        for (p, q) in p[..pass.rank].iter_mut().zip(&mut q[..pass.rank]) {
            (*p, *q) = (user_step.apply_to_factor(*p, *q), item_step.apply_to_factor(*q, *p));
        }
        if let (Some(p), Some(q)) = (p.get_mut(pass.rank), q.get_mut(pass.rank)) {
            (*p, *q) = (user_step.apply_to_bias(*p), item_step.apply_to_bias(*q));
        }
        loss += f64::from(error) * f64::from(error);
    }
    loss
}

/// Updates the row `p` of a user and the row `q` of an item.
#[inline(always)]
fn update<const F: usize, const W: usize, const S: usize>(
    p: &mut [f32; S],
    q: &mut [f32; S],
    [user, item]: [Step; 2],
) {
    for c in 0..F {
        (p[c], q[c]) = (user.apply_to_factor(p[c], q[c]), item.apply_to_factor(q[c], p[c]));
    }
    if W > F {
        (p[F], q[F]) = (user.apply_to_bias(p[F]), item.apply_to_bias(q[F]));
    }
}
