//! Assigns data blocks to lanes (logical workers) and lanes to workers, and balances the load by measured
//! speed.
//!
//! The placement of a lane does not affect what is learned, so lanes can migrate at any synchronization
//! point. Every worker hosts a nonempty range of consecutive lanes. Sums over lanes are computed along a
//! fixed binary tree, and a range of consecutive lanes covers only a few of its subtrees, so a worker sends
//! only a few partial sums.

use std::ops::Range;

/// Returns part `index` of `0..total` split into `parts` contiguous ranges of nearly equal length.
pub fn share(total: usize, parts: usize, index: usize) -> std::ops::Range<usize> {
    total * index / parts..total * (index + 1) / parts
}

/// The data that a lane must process in one clock (training step).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClockWork {
    /// The blocks, as positions in the epoch's block order.
    pub blocks: Range<usize>,
    /// For a block that is split over several clocks, the index of this part and the number of parts.
    /// Otherwise `[0, 1]`.
    pub visits: [usize; 2],
}

/// Returns the work in clock `part` of an epoch with `clocks` clocks and `blocks` blocks. With fewer blocks
/// than clocks, each block is split over several clocks if `in_parts` is true; otherwise some clocks have no
/// work.
///
/// # Examples
/// ```
/// use dunlin_params::placement::clock_work;
/// let parts = |clocks| (0..clocks).map(move |part| clock_work(2, clocks, part, true));
/// assert_eq!(parts(5).map(|work| (work.blocks.start, work.visits)).collect::<Vec<_>>(),
///     [(0, [0, 3]), (0, [1, 3]), (0, [2, 3]), (1, [0, 2]), (1, [1, 2])]);
/// assert_eq!(clock_work(7, 2, 1, true).blocks, 3..7);
/// ```
pub fn clock_work(blocks: usize, clocks: usize, part: usize, in_parts: bool) -> ClockWork {
    if !in_parts || clocks <= blocks {
        return ClockWork { blocks: share(blocks, clocks, part), visits: [0, 1] };
    }
    let block = part * blocks / clocks;
    let first_clock = |block: usize| (block * clocks).div_ceil(blocks);
    ClockWork {
        blocks: block..block + 1,
        visits: [part - first_clock(block), first_clock(block + 1) - first_clock(block)],
    }
}

/// Returns the order in which `lane` visits its `blocks` blocks in `epoch`. It is reshuffled every epoch,
/// because a fixed order of small blocks slows many methods down (coordinate ascent needs three times as many
/// passes).
pub fn block_order(seed: u64, lane: usize, epoch: usize, blocks: usize) -> Vec<usize> {
    let mut order: Vec<usize> = (0..blocks).collect();
    crate::rng::stream(seed, "block-order", &[lane as u64, epoch as u64]).shuffle(&mut order);
    order
}

/// The placement of lanes on workers. Worker w hosts the lanes from boundary w up to boundary w + 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    boundaries: Vec<usize>,
}

impl Placement {
    /// Distributes `lanes` lanes as evenly as possible.
    pub fn even(lanes: usize, workers: usize) -> Placement {
        let starts = (0..workers).map(|worker| share(lanes, workers, worker).start);
        Placement { boundaries: starts.chain([lanes]).collect() }
    }

    /// Creates a placement from `workers + 1` boundaries. Returns `None` unless they run from 0 to `lanes`
    /// and give every worker a lane.
    pub fn from_boundaries(boundaries: Vec<usize>, lanes: usize, workers: usize) -> Option<Placement> {
        let has_valid_ends = (boundaries.first(), boundaries.last()) == (Some(&0), Some(&lanes));
        let is_ascending = boundaries.windows(2).all(|pair| pair[0] < pair[1]);
        (boundaries.len() == workers + 1 && has_valid_ends && is_ascending)
            .then_some(Placement { boundaries })
    }

    /// Returns the `workers + 1` boundaries.
    pub fn boundaries(&self) -> &[usize] {
        &self.boundaries
    }

    /// Returns the number of lanes.
    pub fn lanes(&self) -> usize {
        self.boundaries.last().copied().unwrap_or(0)
    }

    /// Returns the number of workers.
    pub fn workers(&self) -> usize {
        self.boundaries.len().saturating_sub(1)
    }

    /// Returns the lanes of `worker`, or an empty range if it does not exist.
    pub fn lanes_of(&self, worker: usize) -> Range<usize> {
        match self.boundaries.get(worker..=worker.saturating_add(1)) {
            Some([start, end]) => *start..*end,
            _ => 0..0,
        }
    }

    /// Returns the worker that hosts `lane`, which must exist.
    pub fn owner(&self, lane: usize) -> usize {
        self.boundaries.partition_point(|boundary| *boundary <= lane).saturating_sub(1)
    }

    /// Returns the time that the slowest worker needs to run each of its lanes once (the *makespan*). A
    /// worker's time is the total `work` of its lanes divided by its speed.
    pub fn makespan(&self, work: &[f64], speeds: &[f64]) -> f64 {
        let worker_seconds =
            |(worker, speed): (usize, &f64)| work[self.lanes_of(worker)].iter().sum::<f64>() / speed;
        speeds.iter().enumerate().map(worker_seconds).fold(0.0, f64::max)
    }

    /// Returns the placement with the shortest [`Placement::makespan`], given each lane's `work` and each
    /// worker's positive speed in work per second. Ties go to the placement closest to being proportional to
    /// speed. There must be at least as many lanes as workers.
    ///
    /// # Examples
    /// ```
    /// use dunlin_params::placement::Placement;
    /// let balanced = Placement::balanced(&[1.0; 24], &[1.0, 0.5, 1.0, 1.0]);
    /// assert_eq!(balanced.boundaries(), [0, 7, 10, 17, 24]);
    /// ```
    pub fn balanced(work: &[f64], speeds: &[f64]) -> Placement {
        Placement::balance(work, speeds, work.len())
    }

    /// Returns the best placement like [`Placement::balanced`], with at most `max_lanes` lanes per worker, or
    /// `None` if the lanes do not fit.
    ///
    /// # Examples
    /// ```
    /// use dunlin_params::placement::Placement;
    /// let balanced = |limit| Placement::balanced_within(&[1.0; 12], &[1.0, 0.5, 1.0], limit);
    /// assert_eq!(balanced(12).unwrap().boundaries(), [0, 5, 7, 12]);
    /// assert_eq!((balanced(4).unwrap().boundaries(), balanced(3)), (&[0, 4, 8, 12][..], None));
    /// ```
    pub fn balanced_within(work: &[f64], speeds: &[f64], max_lanes: usize) -> Option<Placement> {
        let max_lanes = max_lanes.min(work.len());
        (max_lanes * speeds.len() >= work.len()).then(|| Placement::balance(work, speeds, max_lanes))
    }

    fn balance(work: &[f64], speeds: &[f64], max_lanes: usize) -> Placement {
        let mut cumulative = vec![0.0];
        work.iter().for_each(|work| cumulative.push(cumulative[cumulative.len() - 1] + work));
        let initial_boundaries = proportional_boundaries(
            &cumulative,
            &capped_fractions(speeds, max_lanes as f64 / work.len() as f64),
            max_lanes,
        );
        let seconds = |worker: usize, start: usize, end: usize| match end - start <= max_lanes {
            true => (cumulative[end] - cumulative[start]) / speeds[worker],
            false => f64::INFINITY,
        };
        let (makespan, _) = min_cost_boundaries(&initial_boundaries, |cost, worker, start, end| {
            cost.max(seconds(worker, start, end))
        });
        let max_seconds = makespan * (1.0 + 1e-9);
        let (_, boundaries) = min_cost_boundaries(&initial_boundaries, |cost, worker, start, end| {
            match seconds(worker, start, end) <= max_seconds {
                true => cost + (cumulative[end] - cumulative[initial_boundaries[worker + 1]]).abs(),
                false => f64::INFINITY,
            }
        });
        Placement { boundaries }
    }
}

/// Returns each worker's fraction of the work: proportional to `speeds` but capped at `max_fraction`, with
/// the excess shared by the others. The caps must sum to at least 1.
fn capped_fractions(speeds: &[f64], max_fraction: f64) -> Vec<f64> {
    let mut is_full = vec![false; speeds.len()];
    loop {
        let full = is_full.iter().filter(|full| **full).count();
        let (remaining, others) = (1.0 - max_fraction * full as f64, speeds.iter().zip(&is_full));
        let total_speed: f64 = others.clone().filter(|(_, full)| !**full).map(|(speed, _)| speed).sum();
        let fractions: Vec<f64> = others
            .map(|(speed, full)| if *full { max_fraction } else { remaining * speed / total_speed })
            .collect();
        let Some(exceeding) = fractions.iter().position(|fraction| *fraction > max_fraction * (1.0 + 1e-9))
        else {
            return fractions;
        };
        is_full[exceeding] = true;
    }
}

/// Maximum distance of a boundary from its proportional position. Rounding and unequal lanes move it only
/// slightly.
const SEARCH_WINDOW: usize = 8;

/// Returns the boundaries closest to being proportional to `speeds`. `cumulative` holds the total work before
/// each lane. Every worker gets between 1 and `max_lanes` lanes, which must be feasible.
fn proportional_boundaries(cumulative: &[f64], speeds: &[f64], max_lanes: usize) -> Vec<usize> {
    let (lanes, workers) = (cumulative.len() - 1, speeds.len());
    let (work, total_speed) = (cumulative[lanes], speeds.iter().sum::<f64>());
    let (mut boundaries, mut cumulative_speed) = (vec![0], 0.0);
    for (worker, speed) in speeds.iter().enumerate() {
        cumulative_speed += speed;
        let target = work * cumulative_speed / total_speed;
        let upper_index = cumulative.partition_point(|cumulative| *cumulative < target).clamp(1, lanes);
        let nearest = if target - cumulative[upper_index - 1] < cumulative[upper_index] - target {
            upper_index - 1
        } else {
            upper_index
        };
        let (previous_boundary, remaining_workers) = (boundaries[worker], workers - 1 - worker);
        let min_boundary =
            (previous_boundary + 1).max(lanes.saturating_sub(max_lanes.saturating_mul(remaining_workers)));
        boundaries.push(
            nearest.max(min_boundary).min((previous_boundary + max_lanes).min(lanes - remaining_workers)),
        );
    }
    boundaries[workers] = lanes;
    boundaries
}

/// Returns the minimum cost and the increasing boundaries that achieve it, each within [`SEARCH_WINDOW`] of
/// `initial_boundaries`. Given the `cost` of the lanes before `start`, `step(cost, worker, start, end)`
/// returns the cost after assigning the lanes `start..end` to `worker`.
fn min_cost_boundaries(
    initial_boundaries: &[usize],
    step: impl Fn(f64, usize, usize, usize) -> f64,
) -> (f64, Vec<usize>) {
    let (workers, lanes) = (initial_boundaries.len() - 1, initial_boundaries[initial_boundaries.len() - 1]);
    let candidates = |boundary: usize| match boundary {
        0 => 0..=0,
        boundary if boundary == workers => lanes..=lanes,
        boundary => {
            initial_boundaries[boundary].saturating_sub(SEARCH_WINDOW).max(boundary)
                ..=(initial_boundaries[boundary] + SEARCH_WINDOW).min(lanes - (workers - boundary))
        }
    };
    // For each boundary, its candidate positions as (position, minimum cost, position of the previous
    // boundary).
    let mut paths: Vec<Vec<(usize, f64, usize)>> = vec![vec![(0, 0.0, 0)]];
    for worker in 0..workers {
        let best = |end: usize| {
            let starts = paths[worker].iter().filter(|path| path.0 < end);
            let costs = starts.map(|(start, cost, _)| (step(*cost, worker, *start, end), *start));
            let (cost, start) = costs.min_by(|a, b| a.0.total_cmp(&b.0)).unwrap_or((f64::INFINITY, 0));
            (end, cost, start)
        };
        let next_paths = candidates(worker + 1).map(best).collect();
        paths.push(next_paths);
    }
    let (mut boundaries, mut position) = (vec![lanes], lanes);
    for paths in paths[1..].iter().rev() {
        position = paths.iter().find(|path| path.0 == position).map_or(0, |path| path.2);
        boundaries.push(position);
    }
    boundaries.reverse();
    (paths[workers].first().map_or(f64::INFINITY, |path| path.1), boundaries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::stream;

    /// Returns the shortest makespan by exhaustive search.
    fn min_makespan(work: &[f64], speeds: &[f64]) -> f64 {
        min_makespan_within(work, speeds, work.len())
    }

    #[test]
    fn no_other_boundaries_give_a_shorter_makespan() {
        for seed in 0..2000 {
            let mut rng = stream(seed, "deal", &[]);
            let workers = 1 + rng.below(4);
            let lanes = workers + rng.below(8);
            let is_even = rng.below(2) == 0;
            let draw = |rng: &mut crate::rng::Stream| if is_even { 1.0 } else { 0.2 + rng.unit() };
            let work: Vec<f64> = (0..lanes).map(|_| draw(&mut rng)).collect();
            let speeds: Vec<f64> = (0..workers).map(|_| [1.0, 0.5, 0.25, 0.9][rng.below(4)]).collect();
            let balanced = Placement::balanced(&work, &speeds);
            let context = format!("seed {seed}: {balanced:?} of {work:?} at {speeds:?}");
            let checked = Placement::from_boundaries(balanced.boundaries().to_vec(), lanes, workers);
            assert_eq!(checked.as_ref(), Some(&balanced), "{context}");
            let (makespan, best) = (balanced.makespan(&work, &speeds), min_makespan(&work, &speeds));
            assert!(makespan <= best * (1.0 + 1e-9), "{context}: {makespan}, but {best} is possible");
        }
    }

    /// Returns the shortest makespan by exhaustive search, with at most `max_lanes` lanes per worker.
    fn min_makespan_within(work: &[f64], speeds: &[f64], max_lanes: usize) -> f64 {
        let Some((speed, rest)) = speeds.split_first() else {
            return if work.is_empty() { 0.0 } else { f64::INFINITY };
        };
        let ends = 1..=work.len().min(max_lanes);
        let makespan_with_split = |end: usize| {
            (work[..end].iter().sum::<f64>() / speed).max(min_makespan_within(&work[end..], rest, max_lanes))
        };
        ends.map(makespan_with_split).fold(f64::INFINITY, f64::min)
    }

    #[test]
    fn lane_limit_is_respected() {
        for seed in 0..2000 {
            let mut rng = stream(seed, "deal-within", &[]);
            let workers = 1 + rng.below(4);
            let lanes = workers + rng.below(8);
            let max_lanes = 1 + rng.below(lanes);
            let work: Vec<f64> = (0..lanes).map(|_| 0.2 + rng.unit()).collect();
            let speeds: Vec<f64> = (0..workers).map(|_| [1.0, 0.5, 0.1, 4.0][rng.below(4)]).collect();
            let context = format!("seed {seed}: {max_lanes} of {work:?} at {speeds:?}");
            let Some(balanced) = Placement::balanced_within(&work, &speeds, max_lanes) else {
                assert!(max_lanes * workers < lanes, "{context}");
                continue;
            };
            let checked = Placement::from_boundaries(balanced.boundaries().to_vec(), lanes, workers);
            assert_eq!(checked.as_ref(), Some(&balanced), "{context}");
            assert!(
                (0..workers).all(|worker| balanced.lanes_of(worker).len() <= max_lanes),
                "{context}: {balanced:?}"
            );
            let (makespan, best) =
                (balanced.makespan(&work, &speeds), min_makespan_within(&work, &speeds, max_lanes));
            assert!(makespan <= best * (1.0 + 1e-9), "{context}: {makespan}, but {best} is possible");
        }
        // With many lanes, the excess of a full worker is shared by all others.
        let many = Placement::balanced_within(&[1.0; 1000], &[4.0, 1.0, 1.0, 1.0], 310).unwrap();
        assert_eq!(many.boundaries(), [0, 310, 540, 770, 1000]);
    }

    #[test]
    fn lanes_are_assigned_in_proportion_to_speed() {
        let balanced = |lanes: usize, speeds: &[f64]| {
            Placement::balanced(&vec![3.0; lanes], speeds).boundaries().to_vec()
        };
        assert_eq!(balanced(16, &[7.0; 4]), Placement::even(16, 4).boundaries());
        assert_eq!(balanced(16, &[2.0, 2.0, 2.0, 1.0]), [0, 5, 9, 14, 16]);
        assert_eq!(balanced(24, &[2.0, 2.0, 2.0, 1.0]), [0, 7, 14, 21, 24]);
        assert_eq!(balanced(3, &[1.0, 100.0, 100.0]), [0, 1, 2, 3]);
    }

    #[test]
    fn owners_match_ranges_and_invalid_boundaries_are_rejected() {
        let placement = Placement::even(7, 3);
        assert!(
            (0..7).all(|lane| placement.lanes_of(placement.owner(lane)).contains(&lane)),
            "{placement:?}"
        );
        assert_eq!((placement.lanes(), placement.workers(), placement.lanes_of(2)), (7, 3, 4..7));
        assert_eq!((placement.lanes_of(3), placement.lanes_of(usize::MAX)), (0..0, 0..0));
        for boundaries in [vec![], vec![0, 2, 2, 7], vec![0, 3, 7], vec![1, 2, 3, 7], vec![0, 2, 4, 8]] {
            assert_eq!(Placement::from_boundaries(boundaries.clone(), 7, 3), None, "{boundaries:?}");
        }
    }
}
