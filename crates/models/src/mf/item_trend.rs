//! Detects ratings that depend on the index of their item.
//!
//! Text IDs are numbered as they first appear, so in a file that is sorted by rating, the index of a rare item reveals
//! its ratings. Visiting the items in order then gives each user's ratings in order too, and the last ones dominate the
//! user's bias. The bias of a frequent item absorbs such a trend.

use super::ratings;
use dunlin::Result;
use dunlin::algorithm::Survey;
use dunlin::data::Block;

/// The number of equal ranges of items whose mean ratings are compared.
const RANGES: usize = 16;
/// The mean number of ratings from which items count as frequent.
const MIN_FREQUENT_RATINGS: usize = 20;
/// With fewer ratings, the means of the ranges can differ by chance.
const MIN_RATINGS: usize = 100 * RANGES;
/// The share of the ratings' variance that the ranges may explain. It costs about 0.5% of test RMSE on Epinions.
const MAX_EXPLAINED_VARIANCE: f64 = 0.05;

/// The warning for a run that visits the items in order despite a trend.
pub(super) const WARNING: &str = "the ratings depend on the order of the items, as in a file that is sorted by rating, \
    which biases SGD on several lanes; shuffle the rows, and write numeric item IDs as text";

/// The count, the sum and the sum of squares of some ratings.
type Moments = [f64; 3];

/// Returns whether most items are rare and their indices explain much of the ratings, whose mean is about `mean`.
///
/// # Errors
/// Returns an error if a block cannot be read or a rank fails.
pub(super) fn is_strong(data: &mut Survey, items: usize, rating_count: usize, mean: f32) -> Result<bool> {
    if !(MIN_RATINGS..MIN_FREQUENT_RATINGS * items).contains(&rating_count) {
        return Ok(false);
    }
    let range_len = items.div_ceil(RANGES) as u32;
    let add_block = |ranges: &mut [Moments; RANGES], block: &Block| {
        let Some(ratings) = ratings(block) else { return };
        for (item, rating) in ratings.items.iter().zip(&ratings.ratings) {
            let deviation = f64::from(rating - mean);
            add(
                &mut ranges[((item / range_len) as usize).min(RANGES - 1)],
                [1.0, deviation, deviation * deviation],
            );
        }
    };
    let merge = |ranges: &mut [Moments; RANGES], others: [Moments; RANGES]| {
        ranges.iter_mut().zip(others).for_each(|(range, other)| add(range, other));
    };
    let ranges = data.reduce([Moments::default(); RANGES], add_block, merge)?;
    let mut total = Moments::default();
    ranges.iter().for_each(|range| add(&mut total, *range));
    let squares_of_mean = |[count, sum, _]: &Moments| sum * sum / count.max(1.0);
    let explained = ranges.iter().map(squares_of_mean).sum::<f64>() - squares_of_mean(&total);
    Ok(explained > MAX_EXPLAINED_VARIANCE * (total[2] - squares_of_mean(&total)))
}

fn add(moments: &mut Moments, other: Moments) {
    moments.iter_mut().zip(other).for_each(|(moment, term)| *moment += term);
}
