//! Assigns surviving machines to the stages of a new layout so that the fewest bytes move.
//!
//! The old layout has D pipelines of P stages, and the new one has D' pipelines of P' stages. Each new stage
//! therefore has D' *slots*, each of which needs one machine.
//!
//! This is a transportation problem: assigning a survivor of an old stage to a slot of a new stage saves the
//! bytes that the two stages share. Both layouts partition the same sequence of layers, so the overlapping
//! (old, new) pairs form a *staircase*, a sequence in which consecutive pairs share a stage. Dynamic
//! programming solves this exactly in O((P + P') D D'); its state is the number of machines (or slots) of the
//! shared stage left for later pairs. Unfilled slots go to any machine and save nothing.

pub(in crate::cost) mod mixed;

/// Transfer volumes of a migration, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(in crate::cost) struct TransferBytes {
    /// The total over all machines.
    pub(in crate::cost) total: f64,
    /// The maximum that one machine receives.
    pub(in crate::cost) max_received: f64,
    /// The maximum that one machine sends.
    pub(in crate::cost) max_sent: f64,
    /// The state of which no machine has a surviving copy.
    pub(in crate::cost) orphaned: f64,
}

/// An old and a new stage with bytes in common.
#[derive(Clone, Copy, Debug)]
struct StagePair {
    old: usize,
    new: usize,
    bytes: f64,
}

/// The stage that a pair shares with the next pair.
#[derive(Clone, Copy, Debug, PartialEq)]
enum SharedStage {
    Old,
    New,
    Neither,
}

/// Returns the transfer volumes for filling each new stage with `pipelines` machines.
///
/// `old` and `new` are the stages' end offsets in bytes, and `survivors` holds the number of surviving
/// machines in each old stage. Draining machines can send state although they do not survive, so every old
/// stage is assumed to have at least `min_senders` senders.
pub(in crate::cost) fn transfer_bytes(
    old: &[f64],
    survivors: &[u32],
    min_senders: u32,
    new: &[f64],
    pipelines: u32,
) -> TransferBytes {
    let pairs = staircase(old, new);
    let assigned = assign(&pairs, survivors, pipelines);
    let size = |stage: usize| new[stage] - if stage == 0 { 0.0 } else { new[stage - 1] };
    let mut volumes = TransferBytes {
        total: f64::from(pipelines) * new.last().copied().unwrap_or(0.0),
        ..TransferBytes::default()
    };
    let mut bytes_to_send = vec![0.0; old.len()];
    let mut filled = vec![0; new.len()];
    for (pair, &machines) in pairs.iter().zip(&assigned) {
        volumes.total -= f64::from(machines) * pair.bytes;
        filled[pair.new] += machines;
        if machines > 0 {
            volumes.max_received = volumes.max_received.max(size(pair.new) - pair.bytes);
        }
        if machines < pipelines {
            bytes_to_send[pair.old] += pair.bytes;
        }
    }
    let unfilled = (0..new.len()).filter(|&stage| filled[stage] < pipelines);
    volumes.max_received = unfilled.map(size).fold(volumes.max_received, f64::max);
    for (bytes, &senders) in bytes_to_send.iter().zip(survivors) {
        let senders = senders.max(min_senders);
        if senders == 0 {
            volumes.orphaned += bytes;
        } else {
            volumes.max_sent = volumes.max_sent.max(bytes / f64::from(senders));
        }
    }
    if old.is_empty() {
        volumes.orphaned = new.last().copied().unwrap_or(0.0);
    }
    volumes
}

/// Returns the overlapping pairs in layer order.
fn staircase(old: &[f64], new: &[f64]) -> Vec<StagePair> {
    let mut pairs = Vec::with_capacity(old.len() + new.len());
    let (mut s, mut t, mut start) = (0, 0, 0.0);
    while s < old.len() && t < new.len() {
        let end = old[s].min(new[t]);
        pairs.push(StagePair { old: s, new: t, bytes: end - start });
        start = end;
        let (old_ends, new_ends) = (old[s] <= end, new[t] <= end);
        s += usize::from(old_ends);
        t += usize::from(new_ends);
    }
    pairs
}

/// Returns the number of machines for each pair that maximizes the bytes saved.
fn assign(pairs: &[StagePair], survivors: &[u32], pipelines: u32) -> Vec<u32> {
    let capacity = |pair: &StagePair, shared: SharedStage| match shared {
        SharedStage::Old => survivors[pair.old],
        _ => pipelines,
    };
    // `best[c]` is the most bytes saved so far if the shared stage has at least c machines or slots left.
    let mut best: Vec<f64> = Vec::new();
    // For each pair, the best number of machines to assign to it. There is one entry for each number of
    // machines or slots that must remain in the stage that it shares with the next pair.
    let mut choices: Vec<u32> = Vec::with_capacity(pairs.len() * (pipelines as usize + 1));
    // For each pair, its offset in `choices` and whether it shares the same stage with both neighbors.
    let mut links = Vec::with_capacity(pairs.len());
    let mut next_best = Vec::new();
    let mut previous = SharedStage::Neither;
    for (k, pair) in pairs.iter().enumerate() {
        if previous == SharedStage::Neither {
            let saved = best.first().copied().unwrap_or(0.0);
            best.clear();
            best.resize(survivors[pair.old] as usize + 1, saved);
            previous = SharedStage::Old;
        }
        let other = if previous == SharedStage::Old { SharedStage::New } else { SharedStage::Old };
        let (supply, demand) = (capacity(pair, previous), capacity(pair, other));
        let next = shared_stage(pair, pairs.get(k + 1));
        let same_shared = next == previous;
        let max_spare = if next == SharedStage::Neither {
            0
        } else if same_shared {
            supply
        } else {
            demand
        };
        links.push((choices.len(), same_shared));
        next_best.clear();
        for spare in 0..=max_spare {
            let (limit, offset) = if same_shared {
                (demand.min(supply - spare), spare)
            } else {
                (supply.min(demand - spare), 0)
            };
            let (mut max_saved, mut best_machines) = (f64::NEG_INFINITY, 0);
            for machines in 0..=limit {
                let saved = best[(offset + machines) as usize] + f64::from(machines) * pair.bytes;
                if saved >= max_saved {
                    (max_saved, best_machines) = (saved, machines);
                }
            }
            next_best.push(max_saved);
            choices.push(best_machines);
        }
        std::mem::swap(&mut best, &mut next_best);
        previous = next;
    }
    backtrack(pairs, &choices, &links)
}

/// Recovers the assignment by backtracking from the last pair.
fn backtrack(pairs: &[StagePair], choices: &[u32], links: &[(usize, bool)]) -> Vec<u32> {
    let mut spare = 0;
    let mut assigned = vec![0; pairs.len()];
    for k in (0..pairs.len()).rev() {
        let (begin, same_shared) = links[k];
        assigned[k] = choices[begin + spare];
        spare = assigned[k] as usize + if same_shared { spare } else { 0 };
        if k > 0 && shared_stage(&pairs[k - 1], pairs.get(k)) == SharedStage::Neither {
            spare = 0;
        }
    }
    assigned
}

/// Returns the stage that `pair` shares with `next`.
fn shared_stage(pair: &StagePair, next: Option<&StagePair>) -> SharedStage {
    match next {
        Some(next) if next.old == pair.old => SharedStage::Old,
        Some(next) if next.new == pair.new => SharedStage::New,
        _ => SharedStage::Neither,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn random_partition(stream: &mut dunlin_rng::Stream, layers: &[f64], stages: usize) -> Vec<f64> {
        let mut ends: Vec<usize> = (1..layers.len()).collect();
        stream.shuffle(&mut ends);
        let mut ends: Vec<usize> = ends[..stages - 1].to_vec();
        ends.push(layers.len());
        ends.sort_unstable();
        ends.iter().map(|&end| layers[..end].iter().sum()).collect()
    }

    /// Returns the maximum bytes saved, by exhaustive search.
    fn brute_force(overlap: &dyn Fn(usize, usize) -> f64, survivors: &mut [u32], slots: &[usize]) -> f64 {
        let Some((&slot, rest)) = slots.split_first() else { return 0.0 };
        let mut best = brute_force(overlap, survivors, rest);
        for stage in 0..survivors.len() {
            if survivors[stage] > 0 {
                survivors[stage] -= 1;
                best = best.max(overlap(stage, slot) + brute_force(overlap, survivors, rest));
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
            let (old_depth, new_depth) = (1 + stream.below(5), 1 + stream.below(4));
            let (old, new) = (
                random_partition(&mut stream, &layers, old_depth),
                random_partition(&mut stream, &layers, new_depth),
            );
            let pipelines = 1 + stream.below(if new_depth > 2 { 1 } else { 3 });
            let mut survivors: Vec<u32> = (0..old_depth).map(|_| stream.below(3) as u32).collect();
            let start = |ends: &[f64], stage: usize| if stage == 0 { 0.0 } else { ends[stage - 1] };
            let overlap =
                |s: usize, t: usize| (old[s].min(new[t]) - start(&old, s).max(start(&new, t))).max(0.0);
            let slots: Vec<usize> = (0..new_depth).flat_map(|t| std::iter::repeat_n(t, pipelines)).collect();
            let total_bytes = pipelines as f64 * new[new_depth - 1];
            let minimum = total_bytes - brute_force(&overlap, &mut survivors, &slots);
            let actual = transfer_bytes(&old, &survivors, 0, &new, pipelines as u32);
            let assigned = assign(&staircase(&old, &new), &survivors, pipelines as u32);
            assert!(
                (actual.total - minimum).abs() < 1e-9,
                "seed {seed}: {actual:?}, minimum {minimum}, {assigned:?}"
            );
            for stage in 0..old_depth {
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
        let volumes = transfer_bytes(&[10.0, 20.0], &[2, 0], 0, &[10.0, 20.0], 2);
        assert_eq!(volumes, TransferBytes { total: 20.0, max_received: 10.0, max_sent: 0.0, orphaned: 10.0 });
        // Draining machines send the lost stage.
        let volumes = super::transfer_bytes(&[10.0, 20.0], &[2, 0], 2, &[10.0, 20.0], 2);
        assert_eq!((volumes.max_sent, volumes.orphaned), (5.0, 0.0));
        // One machine is left of the first stage and one of the second: both stages copy once.
        let volumes = super::transfer_bytes(&[10.0, 20.0], &[1, 1], 0, &[10.0, 20.0], 2);
        assert_eq!(volumes, TransferBytes { total: 20.0, max_received: 10.0, max_sent: 10.0, orphaned: 0.0 });
        // No machine holds any state.
        let volumes = super::transfer_bytes(&[], &[], 0, &[10.0, 20.0], 2);
        assert_eq!((volumes.total, volumes.max_received, volumes.orphaned), (40.0, 10.0, 20.0));
    }
}
