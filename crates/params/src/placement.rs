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
pub struct Due {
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
/// use dunlin_params::placement::due;
/// let parts = |clocks| (0..clocks).map(move |part| due(2, clocks, part, true));
/// assert_eq!(parts(5).map(|due| (due.blocks.start, due.visits)).collect::<Vec<_>>(),
///     [(0, [0, 3]), (0, [1, 3]), (0, [2, 3]), (1, [0, 2]), (1, [1, 2])]);
/// assert_eq!(due(7, 2, 1, true).blocks, 3..7);
/// ```
pub fn due(blocks: usize, clocks: usize, part: usize, in_parts: bool) -> Due {
    if !in_parts || clocks <= blocks {
        return Due { blocks: share(blocks, clocks, part), visits: [0, 1] };
    }
    let block = part * blocks / clocks;
    let first = |block: usize| (block * clocks).div_ceil(blocks);
    Due { blocks: block..block + 1, visits: [part - first(block), first(block + 1) - first(block)] }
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
    cuts: Vec<usize>,
}

impl Placement {
    /// Distributes `lanes` lanes as evenly as possible.
    pub fn even(lanes: usize, workers: usize) -> Placement {
        let starts = (0..workers).map(|worker| share(lanes, workers, worker).start);
        Placement { cuts: starts.chain([lanes]).collect() }
    }

    /// Creates a placement from `workers + 1` boundaries. Returns `None` unless they run from 0 to `lanes`
    /// and give every worker a lane.
    pub fn from_cuts(cuts: Vec<usize>, lanes: usize, workers: usize) -> Option<Placement> {
        let ends = (cuts.first(), cuts.last()) == (Some(&0), Some(&lanes));
        let ascend = cuts.windows(2).all(|pair| pair[0] < pair[1]);
        (cuts.len() == workers + 1 && ends && ascend).then_some(Placement { cuts })
    }

    /// Returns the `workers + 1` boundaries.
    #[doc(alias = "boundaries")]
    pub fn cuts(&self) -> &[usize] {
        &self.cuts
    }

    /// Returns the number of lanes.
    pub fn lanes(&self) -> usize {
        self.cuts.last().copied().unwrap_or(0)
    }

    /// Returns the number of workers.
    pub fn workers(&self) -> usize {
        self.cuts.len().saturating_sub(1)
    }

    /// Returns the lanes of `worker`, or an empty range if it does not exist.
    pub fn lanes_of(&self, worker: usize) -> Range<usize> {
        match self.cuts.get(worker..=worker.saturating_add(1)) {
            Some([start, end]) => *start..*end,
            _ => 0..0,
        }
    }

    /// Returns the worker that hosts `lane`, which must exist.
    pub fn owner(&self, lane: usize) -> usize {
        self.cuts.partition_point(|cut| *cut <= lane).saturating_sub(1)
    }

    /// Returns the time that the slowest worker needs to run each of its lanes once (a *lap*). A worker's
    /// time is the total `work` of its lanes divided by its speed.
    #[doc(alias = "makespan")]
    pub fn lap(&self, work: &[f64], speeds: &[f64]) -> f64 {
        let worker_seconds =
            |(worker, speed): (usize, &f64)| work[self.lanes_of(worker)].iter().sum::<f64>() / speed;
        speeds.iter().enumerate().map(worker_seconds).fold(0.0, f64::max)
    }

    /// Returns the placement with the shortest [`Placement::lap`], given each lane's `work` and each worker's
    /// positive speed in work per second. Ties go to the placement closest to being proportional to speed.
    /// There must be at least as many lanes as workers.
    ///
    /// # Examples
    /// ```
    /// use dunlin_params::placement::Placement;
    /// let balanced = Placement::balanced(&[1.0; 24], &[1.0, 0.5, 1.0, 1.0]);
    /// assert_eq!(balanced.cuts(), [0, 7, 10, 17, 24]);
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
    /// assert_eq!(balanced(12).unwrap().cuts(), [0, 5, 7, 12]);
    /// assert_eq!((balanced(4).unwrap().cuts(), balanced(3)), (&[0, 4, 8, 12][..], None));
    /// ```
    pub fn balanced_within(work: &[f64], speeds: &[f64], max_lanes: usize) -> Option<Placement> {
        let max_lanes = max_lanes.min(work.len());
        (max_lanes * speeds.len() >= work.len()).then(|| Placement::balance(work, speeds, max_lanes))
    }

    fn balance(work: &[f64], speeds: &[f64], max_lanes: usize) -> Placement {
        let mut cumulative = vec![0.0];
        work.iter().for_each(|work| cumulative.push(cumulative[cumulative.len() - 1] + work));
        let initial_cuts = proportional_cuts(
            &cumulative,
            &capped_fractions(speeds, max_lanes as f64 / work.len() as f64),
            max_lanes,
        );
        let seconds = |worker: usize, start: usize, end: usize| match end - start <= max_lanes {
            true => (cumulative[end] - cumulative[start]) / speeds[worker],
            false => f64::INFINITY,
        };
        let (lap, _) =
            cheapest_cuts(&initial_cuts, |cost, worker, start, end| cost.max(seconds(worker, start, end)));
        let longest = lap * (1.0 + 1e-9);
        let (_, cuts) = cheapest_cuts(&initial_cuts, |cost, worker, start, end| {
            match seconds(worker, start, end) <= longest {
                true => cost + (cumulative[end] - cumulative[initial_cuts[worker + 1]]).abs(),
                false => f64::INFINITY,
            }
        });
        Placement { cuts }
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
fn proportional_cuts(cumulative: &[f64], speeds: &[f64], max_lanes: usize) -> Vec<usize> {
    let (lanes, workers) = (cumulative.len() - 1, speeds.len());
    let (work, total_speed) = (cumulative[lanes], speeds.iter().sum::<f64>());
    let (mut cuts, mut cumulative_speed) = (vec![0], 0.0);
    for (worker, speed) in speeds.iter().enumerate() {
        cumulative_speed += speed;
        let target = work * cumulative_speed / total_speed;
        let after = cumulative.partition_point(|cumulative| *cumulative < target).clamp(1, lanes);
        let nearest =
            if target - cumulative[after - 1] < cumulative[after] - target { after - 1 } else { after };
        let (last, others) = (cuts[worker], workers - 1 - worker);
        let min_cut = (last + 1).max(lanes.saturating_sub(max_lanes.saturating_mul(others)));
        cuts.push(nearest.max(min_cut).min((last + max_lanes).min(lanes - others)));
    }
    cuts[workers] = lanes;
    cuts
}

/// Returns the minimum cost and the increasing boundaries that achieve it, each within [`SEARCH_WINDOW`] of
/// `initial_cuts`. Given the `cost` of the lanes before `start`, `step(cost, worker, start, end)` returns the
/// cost after assigning the lanes `start..end` to `worker`.
fn cheapest_cuts(
    initial_cuts: &[usize],
    step: impl Fn(f64, usize, usize, usize) -> f64,
) -> (f64, Vec<usize>) {
    let (workers, lanes) = (initial_cuts.len() - 1, initial_cuts[initial_cuts.len() - 1]);
    let candidates = |cut: usize| match cut {
        0 => 0..=0,
        cut if cut == workers => lanes..=lanes,
        cut => {
            initial_cuts[cut].saturating_sub(SEARCH_WINDOW).max(cut)
                ..=(initial_cuts[cut] + SEARCH_WINDOW).min(lanes - (workers - cut))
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
        let reached = candidates(worker + 1).map(best).collect();
        paths.push(reached);
    }
    let (mut cuts, mut position) = (vec![lanes], lanes);
    for paths in paths[1..].iter().rev() {
        position = paths.iter().find(|path| path.0 == position).map_or(0, |path| path.2);
        cuts.push(position);
    }
    cuts.reverse();
    (paths[workers].first().map_or(f64::INFINITY, |path| path.1), cuts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::stream;

    /// Returns the shortest lap by exhaustive search.
    fn shortest(work: &[f64], speeds: &[f64]) -> f64 {
        shortest_within(work, speeds, work.len())
    }

    #[test]
    fn no_other_cuts_give_a_shorter_lap() {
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
            let checked = Placement::from_cuts(balanced.cuts().to_vec(), lanes, workers);
            assert_eq!(checked.as_ref(), Some(&balanced), "{context}");
            let (lap, best) = (balanced.lap(&work, &speeds), shortest(&work, &speeds));
            assert!(lap <= best * (1.0 + 1e-9), "{context}: {lap}, but {best} is possible");
        }
    }

    /// Returns the shortest lap by exhaustive search, with at most `max_lanes` lanes per worker.
    fn shortest_within(work: &[f64], speeds: &[f64], max_lanes: usize) -> f64 {
        let Some((speed, rest)) = speeds.split_first() else {
            return if work.is_empty() { 0.0 } else { f64::INFINITY };
        };
        let ends = 1..=work.len().min(max_lanes);
        let lap_with_split = |end: usize| {
            (work[..end].iter().sum::<f64>() / speed).max(shortest_within(&work[end..], rest, max_lanes))
        };
        ends.map(lap_with_split).fold(f64::INFINITY, f64::min)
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
            let checked = Placement::from_cuts(balanced.cuts().to_vec(), lanes, workers);
            assert_eq!(checked.as_ref(), Some(&balanced), "{context}");
            assert!(
                (0..workers).all(|worker| balanced.lanes_of(worker).len() <= max_lanes),
                "{context}: {balanced:?}"
            );
            let (lap, best) = (balanced.lap(&work, &speeds), shortest_within(&work, &speeds, max_lanes));
            assert!(lap <= best * (1.0 + 1e-9), "{context}: {lap}, but {best} is possible");
        }
        // With many lanes, the excess of a full worker is shared by all others.
        let many = Placement::balanced_within(&[1.0; 1000], &[4.0, 1.0, 1.0, 1.0], 310).unwrap();
        assert_eq!(many.cuts(), [0, 310, 540, 770, 1000]);
    }

    #[test]
    fn equal_workers_keep_equal_parts_and_a_slow_one_gets_its_proportion() {
        let balanced =
            |lanes: usize, speeds: &[f64]| Placement::balanced(&vec![3.0; lanes], speeds).cuts().to_vec();
        assert_eq!(balanced(16, &[7.0; 4]), Placement::even(16, 4).cuts());
        assert_eq!(balanced(16, &[2.0, 2.0, 2.0, 1.0]), [0, 5, 9, 14, 16]);
        assert_eq!(balanced(24, &[2.0, 2.0, 2.0, 1.0]), [0, 7, 14, 21, 24]);
        assert_eq!(balanced(3, &[1.0, 100.0, 100.0]), [0, 1, 2, 3]);
    }

    #[test]
    fn owners_match_ranges_and_invalid_cuts_are_rejected() {
        let placement = Placement::even(7, 3);
        assert!(
            (0..7).all(|lane| placement.lanes_of(placement.owner(lane)).contains(&lane)),
            "{placement:?}"
        );
        assert_eq!((placement.lanes(), placement.workers(), placement.lanes_of(2)), (7, 3, 4..7));
        assert_eq!((placement.lanes_of(3), placement.lanes_of(usize::MAX)), (0..0, 0..0));
        for cuts in [vec![], vec![0, 2, 2, 7], vec![0, 3, 7], vec![1, 2, 3, 7], vec![0, 2, 4, 8]] {
            assert_eq!(Placement::from_cuts(cuts.clone(), 7, 3), None, "{cuts:?}");
        }
    }
}
