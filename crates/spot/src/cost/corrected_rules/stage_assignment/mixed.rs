//! Assigns surviving machines to new stages when the old or new layout has pipelines of two depths. The
//! dynamic program of the parent module handles only a single depth.
//!
//! A machine that already holds exactly a required stage keeps it. The Hungarian method assigns the remaining
//! machines in O(slots^2 machines).
//!
//! Keeping a stage is optimal. Let w(i, c) be the bytes that machine i already holds of stage c, and |c| the
//! size of that stage. Suppose that machine i holds exactly stage c but is assigned stage r, while machine j
//! is assigned c. Swapping the two assignments loses nothing, because
//!
//! ```text
//! w(j, r) >= bytes common to c, r and machine j >= w(i, r) + w(j, c) - |c|
//! ```

use super::TransferBytes;
use crate::assignment::{TieBreak, hungarian};

/// A stage as the byte range `start..end` of the model, with its number of machines.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::cost) struct Span {
    pub(in crate::cost) start: f64,
    pub(in crate::cost) end: f64,
    pub(in crate::cost) machines: u32,
}

impl Span {
    fn bytes(&self) -> f64 {
        self.end - self.start
    }

    fn same_range(&self, other: &Span) -> bool {
        self.start == other.start && self.end == other.end
    }

    fn overlap(&self, other: &Span) -> f64 {
        (self.end.min(other.end) - self.start.max(other.start)).max(0.0)
    }
}

/// Returns the transfer volumes for changing from `old` to `new`. Stage `old[i]` has `senders[i]` senders.
pub(in crate::cost) fn transfer_bytes(old: &[Span], senders: &[u32], new: &[Span]) -> TransferBytes {
    let assigned = assign(old, new);
    let mut volumes = TransferBytes {
        total: new.iter().map(|stage| f64::from(stage.machines) * stage.bytes()).sum(),
        ..TransferBytes::default()
    };
    let mut unfilled: Vec<u32> = new.iter().map(|stage| stage.machines).collect();
    for &(from, to, machines) in &assigned {
        let common = old[from].overlap(&new[to]);
        volumes.total -= f64::from(machines) * common;
        volumes.max_received = volumes.max_received.max(new[to].bytes() - common);
        unfilled[to] -= machines;
    }
    let unfilled_stages = new.iter().zip(&unfilled).filter(|(_, unfilled)| **unfilled > 0);
    volumes.max_received =
        unfilled_stages.map(|(stage, _)| stage.bytes()).fold(volumes.max_received, f64::max);
    let segments = Segments::new(old, new);
    let mut needed = vec![false; segments.ends.len()];
    let mut mark_needed =
        |from: usize, to: usize| needed[from..to].iter_mut().for_each(|needed| *needed = true);
    for &(from, to, _) in assigned.iter().filter(|(from, to, _)| !old[*from].same_range(&new[*to])) {
        let ((held_start, held_end), (first, end)) = (segments.range(&old[from]), segments.range(&new[to]));
        mark_needed(first, held_start.clamp(first, end));
        mark_needed(held_end.clamp(first, end), end);
    }
    for (stage, _) in new.iter().zip(&unfilled).filter(|(_, unfilled)| **unfilled > 0) {
        let (first, end) = segments.range(stage);
        mark_needed(first, end);
    }
    let mut sender_count = vec![0; segments.ends.len()];
    for (holder, senders) in old.iter().zip(senders) {
        let (first, end) = segments.range(holder);
        sender_count[first..end].iter_mut().for_each(|sender_count| *sender_count += senders);
    }
    // For each segment, the bytes that each machine that holds it must send.
    let bytes_per_sender: Vec<f64> = (0..segments.ends.len())
        .map(|segment| match (needed[segment], sender_count[segment]) {
            (true, 1..) => segments.bytes(segment) / f64::from(sender_count[segment]),
            _ => 0.0,
        })
        .collect();
    let orphans = (0..segments.ends.len()).filter(|&segment| needed[segment] && sender_count[segment] == 0);
    volumes.orphaned = orphans.map(|segment| segments.bytes(segment)).sum();
    for (holder, _) in old.iter().zip(senders).filter(|(_, senders)| **senders > 0) {
        let (first, end) = segments.range(holder);
        volumes.max_sent = volumes.max_sent.max(bytes_per_sender[first..end].iter().sum());
    }
    volumes
}

/// The model divided into segments at every stage boundary.
struct Segments {
    ends: Vec<f64>,
}

impl Segments {
    fn new(old: &[Span], new: &[Span]) -> Segments {
        let mut ends: Vec<f64> = old.iter().chain(new).map(|span| span.end).collect();
        ends.sort_by(f64::total_cmp);
        ends.dedup();
        Segments { ends }
    }

    /// Returns the half-open range of segments in a stage.
    fn range(&self, span: &Span) -> (usize, usize) {
        let segments_before = |offset: f64| self.ends.partition_point(|&end| end <= offset);
        (segments_before(span.start), segments_before(span.end))
    }

    fn bytes(&self, segment: usize) -> f64 {
        self.ends[segment] - if segment == 0 { 0.0 } else { self.ends[segment - 1] }
    }
}

/// Returns the assignment that maximizes shared bytes, as (index in `old`, index in `new`, machines).
fn assign(old: &[Span], new: &[Span]) -> Vec<(usize, usize, u32)> {
    let (mut free, mut unfilled): (Vec<u32>, Vec<u32>) =
        (old.iter().map(|span| span.machines).collect(), new.iter().map(|span| span.machines).collect());
    let mut assigned = Vec::new();
    for (to, stage) in new.iter().enumerate() {
        for (from, holder) in old.iter().enumerate() {
            let machines = free[from].min(unfilled[to]);
            if machines > 0 && holder.same_range(stage) {
                assigned.push((from, to, machines));
                free[from] -= machines;
                unfilled[to] -= machines;
            }
        }
    }
    // An old stage cannot usefully supply more machines than there are slots that overlap it, and vice versa.
    // Capping both counts shrinks the assignment problem without changing the bytes saved.
    for (free, holder) in free.iter_mut().zip(old).filter(|(free, _)| **free > 0) {
        let overlapping = new
            .iter()
            .zip(&unfilled)
            .filter(|(stage, unfilled)| **unfilled > 0 && stage.overlap(holder) > 0.0);
        *free = (*free).min(overlapping.map(|(_, unfilled)| unfilled).sum());
    }
    for (unfilled, stage) in unfilled.iter_mut().zip(new).filter(|(unfilled, _)| **unfilled > 0) {
        let overlapping =
            old.iter().zip(&free).filter(|(holder, free)| **free > 0 && holder.overlap(stage) > 0.0);
        *unfilled = (*unfilled).min(overlapping.map(|(_, free)| free).sum());
    }
    let expand = |counts: &[u32]| -> Vec<usize> {
        counts.iter().enumerate().flat_map(|(index, &count)| vec![index; count as usize]).collect()
    };
    let (machines, slots) = (expand(&free), expand(&unfilled));
    let slots_are_rows = slots.len() <= machines.len();
    let (rows, columns) = if slots_are_rows { (&slots, &machines) } else { (&machines, &slots) };
    let pair = |row: usize, column: usize| if slots_are_rows { (column, row) } else { (row, column) };
    let mut costs = Vec::with_capacity(rows.len() * columns.len());
    for &row in rows {
        costs.extend(columns.iter().map(|&column| {
            let (from, to) = pair(row, column);
            -old[from].overlap(&new[to])
        }));
    }
    let column_of = hungarian(rows.len(), columns.len(), &costs, TieBreak::LastFreeColumn);
    for (row, column) in column_of.into_iter().enumerate() {
        let (from, to) = pair(rows[row], columns[column]);
        assigned.push((from, to, 1));
    }
    assigned
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_rng::Stream;

    /// Returns a random partition of `layers`, with a random number of machines per stage.
    fn random_partition(stream: &mut Stream, layers: &[f64], max_machines: usize) -> Vec<Span> {
        let stages = 1 + stream.below(3);
        let mut ends: Vec<usize> = (1..layers.len()).collect();
        stream.shuffle(&mut ends);
        let mut ends: Vec<usize> = ends[..stages - 1].to_vec();
        ends.push(layers.len());
        ends.sort_unstable();
        let mut start = 0.0;
        let span = |end: usize| {
            let end: f64 = layers[..end].iter().sum();
            let span = Span { start, end, machines: stream.below(max_machines + 1) as u32 };
            start = end;
            span
        };
        ends.into_iter().map(span).collect()
    }

    fn brute_force(old: &[Span], free: &mut [u32], new: &[Span], slots: &[usize]) -> f64 {
        let Some((&slot, rest)) = slots.split_first() else { return 0.0 };
        let mut best = brute_force(old, free, new, rest);
        for from in 0..old.len() {
            if free[from] > 0 {
                free[from] -= 1;
                best = best.max(old[from].overlap(&new[slot]) + brute_force(old, free, new, rest));
                free[from] += 1;
            }
        }
        best
    }

    #[test]
    fn mixed_assignment_is_optimal() {
        for seed in 0..300 {
            let mut stream = dunlin_rng::stream(seed, "mixed roles", &[]);
            let layers: Vec<f64> = (0..8).map(|_| 1.0 + stream.below(9) as f64).collect();
            let old = [random_partition(&mut stream, &layers, 2), random_partition(&mut stream, &layers, 1)]
                .concat();
            let mut new =
                [random_partition(&mut stream, &layers, 1), random_partition(&mut stream, &layers, 1)]
                    .concat();
            if seed % 3 == 0 {
                new[0] = Span { machines: 1, ..old[0] }; // A stage that a machine already holds exactly.
            }
            let slots_of = |stage: usize| vec![stage; new[stage].machines as usize];
            let slots: Vec<usize> = (0..new.len()).flat_map(slots_of).collect();
            let mut free: Vec<u32> = old.iter().map(|span| span.machines).collect();
            let total_bytes: f64 = slots.iter().map(|&stage| new[stage].bytes()).sum();
            let minimum = total_bytes - brute_force(&old, &mut free, &new, &slots);
            let actual = transfer_bytes(&old, &free, &new);
            assert!((actual.total - minimum).abs() < 1e-9, "seed {seed}: {actual:?}, minimum {minimum}");
            // No machine or slot is assigned twice.
            let assigned = assign(&old, &new);
            for (stages, tuple_field) in [(&old, 0), (&new, 1)] {
                for (index, span) in stages.iter().enumerate() {
                    let uses_stage =
                        |assigned: &&(usize, usize, u32)| [assigned.0, assigned.1][tuple_field] == index;
                    let used: u32 = assigned.iter().filter(uses_stage).map(|assigned| assigned.2).sum();
                    assert!(used <= span.machines, "seed {seed}: {assigned:?} of {stages:?}");
                }
            }
        }
    }

    #[test]
    fn single_depth_matches_staircase_solver() {
        let spans = |ends: &[f64], machines: &[u32]| -> Vec<Span> {
            let start = |stage: usize| if stage == 0 { 0.0 } else { ends[stage - 1] };
            let stages = ends.iter().zip(machines).enumerate();
            stages.map(|(stage, (&end, &machines))| Span { start: start(stage), end, machines }).collect()
        };
        for (old, survivors, new, pipelines) in [
            (vec![10.0, 20.0], [2, 0], vec![10.0, 20.0], 2),
            (vec![10.0, 20.0], [1, 1], vec![10.0, 20.0], 2),
            (vec![8.0, 20.0], [3, 2], vec![5.0, 12.0, 20.0], 1),
        ] {
            let required = vec![pipelines; new.len()];
            let actual = transfer_bytes(&spans(&old, &survivors), &survivors, &spans(&new, &required));
            assert_eq!(actual, super::super::transfer_bytes(&old, &survivors, 0, &new, pipelines));
        }
    }

    #[test]
    fn state_is_sent_across_depths() {
        // One pipeline has two stages and one has three. The machine with the last third must be replaced.
        let thirds = [(0.0, 4.0), (4.0, 8.0), (8.0, 12.0)];
        let span = |(start, end): (f64, f64), machines| Span { start, end, machines };
        let halves = [span((0.0, 6.0), 1), span((6.0, 12.0), 1)];
        let old = [&halves[..], &[span(thirds[0], 1), span(thirds[1], 1), span(thirds[2], 0)]].concat();
        let new = [&halves[..], &thirds.map(|third| span(third, 1))].concat();
        let volumes = transfer_bytes(&old, &[1, 1, 1, 1, 0], &new);
        // Only the machine with the second half can send it.
        assert_eq!(volumes, TransferBytes { total: 4.0, max_received: 4.0, max_sent: 4.0, orphaned: 0.0 });
    }
}
