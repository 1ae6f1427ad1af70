//! Prediction of ratings, and the norms that the penalty needs.
//!
//! Pairs are processed in small batches. A batch's squared factors stay in vector accumulators, so the penalty
//! costs no more memory traffic and no reduction per rating.

#[cfg(target_arch = "x86_64")]
use super::dot::Avx;
use super::dot::{Dot, Portable};
use dunlin::Table;
use dunlin::table::prefetch_slice;
use dunlin_math::isa::Isa;

/// Pairs per batch. This bounds the rounding error of the single-precision sums of squares.
const BATCH: usize = 32;

/// The prefetch distance in pairs: roughly the memory latency divided by the time of one prediction.
const PREFETCH_DISTANCE: usize = 32;

/// A read-only view of a trained model.
#[derive(Clone, Copy)]
pub(super) struct Model<'a> {
    pub(super) users: Rows<'a>,
    pub(super) items: Rows<'a>,
    pub(super) rank: usize,
    /// Whether a bias follows the factors of each row.
    pub(super) has_bias: bool,
    /// Mean of all training ratings.
    pub(super) mean: f32,
}

/// The available rows of the user or item table.
#[derive(Clone, Copy)]
pub(super) struct Rows<'a> {
    values: &'a [f32],
    /// The ID of the first available row.
    first: u32,
    stride: u32,
    /// Number of IDs seen in training. Higher IDs, including `UNKNOWN`, have no row.
    known: usize,
}

impl<'a> Rows<'a> {
    pub(super) fn new(table: Table<'a, f32>, known: usize) -> Rows<'a> {
        let (range, stride) = (table.range(), table.stride());
        let values = &table.flat()[..range.end.min(known).saturating_sub(range.start) * stride];
        Rows { values, first: range.start as u32, stride: stride as u32, known }
    }

    /// Returns the first `width` values of a row, if it is available.
    #[inline(always)]
    fn available(&self, id: u32, width: usize) -> Option<&'a [f32]> {
        // A product of 32-bit numbers cannot overflow, which leaves a single bounds check.
        let start = id.wrapping_sub(self.first) as usize * self.stride as usize;
        self.values.get(start..start + width)
    }

    /// Returns the first `width` values of a row, or `None` for an ID that was not seen in training.
    #[inline(always)]
    fn get(&self, id: u32, width: usize) -> Option<&'a [f32]> {
        let row = self.available(id, width);
        assert!(row.is_some() || id as usize >= self.known, "the row of a known ID is not available");
        row
    }

    /// Prefetches the first `width` values of a row, if it is available.
    #[inline(always)]
    fn prefetch(&self, id: u32, width: usize) {
        if let Some(row) = self.available(id, width) {
            prefetch_slice(row);
        }
    }
}

/// Sums of the squared parameters of the user and the item, over all pairs in which both are known.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SquaredNorms {
    pub(super) factors: f64,
    pub(super) biases: f64,
}

/// A callback that receives the index of a batch's first pair and the batch's predictions.
pub(super) type Predictions<'a> = &'a mut dyn FnMut(usize, &[f32]);

/// Predicts each (user, item) pair in order, without clipping. An unseen user or item has no factors and no bias.
pub(super) fn predict(isa: Isa, model: Model, pairs: [&[u32]; 2], out: Predictions) -> SquaredNorms {
    match isa {
        #[cfg(target_arch = "x86_64")]
        #[allow(unsafe_code)]
        // SAFETY: the guard checks that the CPU supports this instruction set, which includes AVX2 and FMA.
        Isa::Avx2 | Isa::Avx512 if Isa::detected() >= isa => unsafe { predict_avx2(model, pairs, out) },
        // x86-64 CPUs without AVX2 are rare, so one loop serves all their ranks.
        _ if cfg!(target_arch = "x86_64") => predict_batches::<Portable>(model, pairs, out),
        _ => dispatch_rank::<Portable>(model, pairs, out),
    }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma")]
fn predict_avx2(model: Model, pairs: [&[u32]; 2], out: Predictions) -> SquaredNorms {
    dispatch_rank::<Avx>(model, pairs, out)
}

/// Inlines a copy of the loop with a constant row width for the most common ranks.
#[inline(always)]
fn dispatch_rank<D: Dot>(model: Model, pairs: [&[u32]; 2], out: Predictions) -> SquaredNorms {
    match (model.rank, model.has_bias) {
        (16, true) => predict_batches::<D>(Model { rank: 16, has_bias: true, ..model }, pairs, out),
        (32, true) => predict_batches::<D>(Model { rank: 32, has_bias: true, ..model }, pairs, out),
        (64, true) => predict_batches::<D>(Model { rank: 64, has_bias: true, ..model }, pairs, out),
        _ => predict_batches::<D>(model, pairs, out),
    }
}

#[inline(always)]
fn predict_batches<D: Dot>(
    model: Model,
    [user_ids, item_ids]: [&[u32]; 2],
    out: Predictions,
) -> SquaredNorms {
    let Model { users, items, rank, has_bias, mean } = model;
    let (width, count) = (rank + usize::from(has_bias), user_ids.len().min(item_ids.len()));
    let (user_ids, item_ids) = (&user_ids[..count], &item_ids[..count]);
    let bias = |row: &[f32]| if has_bias { row[rank] } else { 0.0 };
    let (mut norms, mut batch) = (SquaredNorms::default(), [0.0; BATCH]);
    for start in (0..count).step_by(BATCH) {
        let batch = &mut batch[..BATCH.min(count - start)];
        let (mut user_squares, mut item_squares, mut bias_squares) = (D::zero(), D::zero(), 0.0f32);
        for (index, predicted) in (start..count).zip(&mut *batch) {
            let ahead = index + PREFETCH_DISTANCE;
            if ahead < count {
                users.prefetch(user_ids[ahead], width);
                items.prefetch(item_ids[ahead], width);
            }
            *predicted = match (users.get(user_ids[index], width), items.get(item_ids[index], width)) {
                (Some(user), Some(item)) => {
                    let (p, q, user_bias, item_bias) = (&user[..rank], &item[..rank], bias(user), bias(item));
                    user_squares = D::accumulate(user_squares, p, p);
                    item_squares = D::accumulate(item_squares, q, q);
                    bias_squares += user_bias * user_bias + item_bias * item_bias;
                    mean + user_bias + item_bias + D::dot(p, q)
                }
                (user, item) => mean + user.or(item).map_or(0.0, bias),
            };
        }
        norms.factors += f64::from(D::total(user_squares)) + f64::from(D::total(item_squares));
        norms.biases += f64::from(bias_squares);
        out(start, batch);
    }
    norms
}
