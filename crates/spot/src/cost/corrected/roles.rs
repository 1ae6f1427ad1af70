//! Assigns surviving machines to the stages of a new layout so that the fewest bytes move.
//!
//! This is a transportation problem. Old stage s has n_s survivors, each new stage needs D' machines, and
//! assigning stage t to a machine of stage s saves the bytes that the stages share. Both layouts partition
//! the same sequence of layers, so the overlapping pairs form a staircase in which consecutive pairs share a
//! stage. Dynamic programming solves this exactly in O((P + P') D D'); its state is the number of machines
//! (or slots) of the shared stage left for later pairs. Unfilled slots go to any machine and save nothing.

pub(in crate::cost) mod mixed;

/// Transfer volumes of a migration, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(in crate::cost) struct Moved {
    /// The total over all machines.
    pub(in crate::cost) total: f64,
    /// The maximum that one machine receives.
    pub(in crate::cost) largest: f64,
    /// The maximum that one machine sends.
    pub(in crate::cost) sent: f64,
    /// State that has no surviving copy.
    pub(in crate::cost) orphaned: f64,
}

/// An old and a new stage with bytes in common.
#[derive(Clone, Copy, Debug)]
struct Pair {
    old: usize,
    new: usize,
    bytes: f64,
}

/// The stage that a pair shares with the next pair.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Shared {
    Old,
    New,
    Neither,
}

/// Returns the transfer volumes for filling each new stage with `pipelines` machines. `old` and `new` are the
/// stages' end offsets in bytes. Each old stage has at least `min_senders` senders, including draining machines.
pub(in crate::cost) fn moved(
    old: &[f64],
    survivors: &[u32],
    min_senders: u32,
    new: &[f64],
    pipelines: u32,
) -> Moved {
    let pairs = staircase(old, new);
    let assigned = assign(&pairs, survivors, pipelines);
    let size = |stage: usize| new[stage] - if stage == 0 { 0.0 } else { new[stage - 1] };
    let mut moved =
        Moved { total: f64::from(pipelines) * new.last().copied().unwrap_or(0.0), ..Moved::default() };
    let mut wanted = vec![0.0; old.len()];
    let mut filled = vec![0; new.len()];
    for (pair, &machines) in pairs.iter().zip(&assigned) {
        moved.total -= f64::from(machines) * pair.bytes;
        filled[pair.new] += machines;
        if machines > 0 {
            moved.largest = moved.largest.max(size(pair.new) - pair.bytes);
        }
        if machines < pipelines {
            wanted[pair.old] += pair.bytes;
        }
    }
    let lacking = (0..new.len()).filter(|&stage| filled[stage] < pipelines);
    moved.largest = lacking.map(size).fold(moved.largest, f64::max);
    for (bytes, &senders) in wanted.iter().zip(survivors) {
        let senders = senders.max(min_senders);
        if senders == 0 {
            moved.orphaned += bytes;
        } else {
            moved.sent = moved.sent.max(bytes / f64::from(senders));
        }
    }
    if old.is_empty() {
        moved.orphaned = new.last().copied().unwrap_or(0.0);
    }
    moved
}

/// Returns the overlapping pairs in layer order.
fn staircase(old: &[f64], new: &[f64]) -> Vec<Pair> {
    let mut pairs = Vec::with_capacity(old.len() + new.len());
    let (mut s, mut t, mut start) = (0, 0, 0.0);
    while s < old.len() && t < new.len() {
        let end = old[s].min(new[t]);
        pairs.push(Pair { old: s, new: t, bytes: end - start });
        start = end;
        let (of_old, of_new) = (old[s] <= end, new[t] <= end);
        s += usize::from(of_old);
        t += usize::from(of_new);
    }
    pairs
}

/// Returns the number of machines for each pair that maximizes the bytes saved.
fn assign(pairs: &[Pair], survivors: &[u32], pipelines: u32) -> Vec<u32> {
    let capacity = |pair: &Pair, shared: Shared| match shared {
        Shared::Old => survivors[pair.old],
        _ => pipelines,
    };
    // best[c]: bytes saved so far if at least c of the shared stage are left.
    let mut best: Vec<f64> = Vec::new();
    // Machines assigned to each pair, indexed by the capacity left in the stage that it shares with the next
    // pair.
    let mut choices: Vec<u32> = Vec::with_capacity(pairs.len() * (pipelines as usize + 1));
    // For each pair, its offset in `choices` and whether it shares the same stage with both neighbors.
    let mut links = Vec::with_capacity(pairs.len());
    let mut after = Vec::new();
    let mut before = Shared::Neither;
    for (k, pair) in pairs.iter().enumerate() {
        if before == Shared::Neither {
            let saved = best.first().copied().unwrap_or(0.0);
            best.clear();
            best.resize(survivors[pair.old] as usize + 1, saved);
            before = Shared::Old;
        }
        let other = if before == Shared::Old { Shared::New } else { Shared::Old };
        let (have, want) = (capacity(pair, before), capacity(pair, other));
        let next = link(pair, pairs.get(k + 1));
        let keeps = next == before;
        let max_left = if next == Shared::Neither {
            0
        } else if keeps {
            have
        } else {
            want
        };
        links.push((choices.len(), keeps));
        after.clear();
        for left in 0..=max_left {
            let (limit, offset) =
                if keeps { (want.min(have - left), left) } else { (have.min(want - left), 0) };
            let (mut top, mut taken) = (f64::NEG_INFINITY, 0);
            for machines in 0..=limit {
                let saved = best[(offset + machines) as usize] + f64::from(machines) * pair.bytes;
                if saved >= top {
                    (top, taken) = (saved, machines);
                }
            }
            after.push(top);
            choices.push(taken);
        }
        std::mem::swap(&mut best, &mut after);
        before = next;
    }
    backtrack(pairs, &choices, &links)
}

/// Recovers the assignment by backtracking from the last pair.
fn backtrack(pairs: &[Pair], choices: &[u32], links: &[(usize, bool)]) -> Vec<u32> {
    let mut left = 0;
    let mut assigned = vec![0; pairs.len()];
    for k in (0..pairs.len()).rev() {
        let (begin, keeps) = links[k];
        assigned[k] = choices[begin + left];
        left = assigned[k] as usize + if keeps { left } else { 0 };
        if k > 0 && link(&pairs[k - 1], pairs.get(k)) == Shared::Neither {
            left = 0;
        }
    }
    assigned
}

/// Returns the stage that `pair` shares with `next`.
fn link(pair: &Pair, next: Option<&Pair>) -> Shared {
    match next {
        Some(next) if next.old == pair.old => Shared::Old,
        Some(next) if next.new == pair.new => Shared::New,
        _ => Shared::Neither,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cut(stream: &mut dunlin_rng::Stream, layers: &[f64], stages: usize) -> Vec<f64> {
        let mut ends: Vec<usize> = (1..layers.len()).collect();
        stream.shuffle(&mut ends);
        let mut ends: Vec<usize> = ends[..stages - 1].to_vec();
        ends.push(layers.len());
        ends.sort_unstable();
        ends.iter().map(|&end| layers[..end].iter().sum()).collect()
    }

    /// Returns the maximum bytes saved, by exhaustive search.
    fn brute_force(overlap: &dyn Fn(usize, usize) -> f64, survivors: &mut [u32], roles: &[usize]) -> f64 {
        let Some((&role, rest)) = roles.split_first() else { return 0.0 };
        let mut best = brute_force(overlap, survivors, rest);
        for stage in 0..survivors.len() {
            if survivors[stage] > 0 {
                survivors[stage] -= 1;
                best = best.max(overlap(stage, role) + brute_force(overlap, survivors, rest));
                survivors[stage] += 1;
            }
        }
        best
    }

    #[test]
    fn no_assignment_moves_fewer_bytes() {
        for seed in 0..300 {
            let mut stream = dunlin_rng::stream(seed, "roles", &[]);
            let layers: Vec<f64> = (0..8).map(|_| 1.0 + stream.below(9) as f64).collect();
            let (p, q) = (1 + stream.below(5), 1 + stream.below(4));
            let (old, new) = (cut(&mut stream, &layers, p), cut(&mut stream, &layers, q));
            let pipelines = 1 + stream.below(if q > 2 { 1 } else { 3 });
            let mut survivors: Vec<u32> = (0..p).map(|_| stream.below(3) as u32).collect();
            let start = |ends: &[f64], stage: usize| if stage == 0 { 0.0 } else { ends[stage - 1] };
            let overlap =
                |s: usize, t: usize| (old[s].min(new[t]) - start(&old, s).max(start(&new, t))).max(0.0);
            let roles: Vec<usize> = (0..q).flat_map(|t| std::iter::repeat_n(t, pipelines)).collect();
            let all = pipelines as f64 * new[q - 1];
            let minimum = all - brute_force(&overlap, &mut survivors, &roles);
            let actual = moved(&old, &survivors, 0, &new, pipelines as u32);
            let assigned = assign(&staircase(&old, &new), &survivors, pipelines as u32);
            assert!(
                (actual.total - minimum).abs() < 1e-9,
                "seed {seed}: {actual:?}, least {minimum}, {assigned:?}"
            );
            for stage in 0..p {
                let used: u32 = staircase(&old, &new)
                    .iter()
                    .zip(&assigned)
                    .filter(|(pair, _)| pair.old == stage)
                    .map(|x| x.1)
                    .sum();
                assert!(used <= survivors[stage], "seed {seed}: {assigned:?} of {survivors:?}");
            }
        }
    }

    #[test]
    fn transfers_cover_missing_state() {
        // Two stages of 10 bytes, two machines each; the second stage loses both of its machines.
        let moved = moved(&[10.0, 20.0], &[2, 0], 0, &[10.0, 20.0], 2);
        assert_eq!(moved, Moved { total: 20.0, largest: 10.0, sent: 0.0, orphaned: 10.0 });
        // Draining machines send the lost stage.
        let moved = super::moved(&[10.0, 20.0], &[2, 0], 2, &[10.0, 20.0], 2);
        assert_eq!((moved.sent, moved.orphaned), (5.0, 0.0));
        // One machine is left of the first stage and one of the second: both stages copy once.
        let moved = super::moved(&[10.0, 20.0], &[1, 1], 0, &[10.0, 20.0], 2);
        assert_eq!(moved, Moved { total: 20.0, largest: 10.0, sent: 10.0, orphaned: 0.0 });
        // No machine holds any state.
        let moved = super::moved(&[], &[], 0, &[10.0, 20.0], 2);
        assert_eq!((moved.total, moved.largest, moved.orphaned), (40.0, 10.0, 20.0));
    }
}
