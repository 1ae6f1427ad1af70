//! Stage assignment for mixed layouts, whose overlapping stages do not form a staircase.
//!
//! A machine that already holds exactly a required stage keeps it, which is optimal. Let w be the bytes that
//! a machine and a stage share. If machine i holds exactly stage c but is assigned r while j is assigned c,
//! then w(j, r) >= |intersection of c, r and j| >= w(i, r) + w(j, c) - |c|, so swapping them loses nothing.
//! The Hungarian method assigns the remaining machines in O(slots^2 machines).

use super::Moved;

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

    fn is(&self, other: &Span) -> bool {
        self.start == other.start && self.end == other.end
    }

    fn overlap(&self, other: &Span) -> f64 {
        (self.end.min(other.end) - self.start.max(other.start)).max(0.0)
    }
}

/// Returns the transfer volumes for changing from `old` to `new`. Stage `old[i]` has `senders[i]` senders.
pub(in crate::cost) fn moved(old: &[Span], senders: &[u32], new: &[Span]) -> Moved {
    let assigned = assign(old, new);
    let mut moved = Moved {
        total: new.iter().map(|role| f64::from(role.machines) * role.bytes()).sum(),
        ..Moved::default()
    };
    let mut open: Vec<u32> = new.iter().map(|role| role.machines).collect();
    for &(from, to, machines) in &assigned {
        let common = old[from].overlap(&new[to]);
        moved.total -= f64::from(machines) * common;
        moved.largest = moved.largest.max(new[to].bytes() - common);
        open[to] -= machines;
    }
    let empty = new.iter().zip(&open).filter(|(_, open)| **open > 0);
    moved.largest = empty.map(|(role, _)| role.bytes()).fold(moved.largest, f64::max);
    let segments = Segments::new(old, new);
    let mut wanted = vec![false; segments.ends.len()];
    let mut want = |from: usize, to: usize| wanted[from..to].iter_mut().for_each(|wanted| *wanted = true);
    for &(from, to, _) in assigned.iter().filter(|(from, to, _)| !old[*from].is(&new[*to])) {
        let ((held, until), (first, end)) = (segments.range(&old[from]), segments.range(&new[to]));
        want(first, held.clamp(first, end));
        want(until.clamp(first, end), end);
    }
    for (role, _) in new.iter().zip(&open).filter(|(_, open)| **open > 0) {
        let (first, end) = segments.range(role);
        want(first, end);
    }
    let mut sending = vec![0; segments.ends.len()];
    for (holder, senders) in old.iter().zip(senders) {
        let (first, end) = segments.range(holder);
        sending[first..end].iter_mut().for_each(|sending| *sending += senders);
    }
    // Bytes per sender for each segment.
    let each: Vec<f64> = (0..segments.ends.len())
        .map(|segment| match (wanted[segment], sending[segment]) {
            (true, 1..) => segments.bytes(segment) / f64::from(sending[segment]),
            _ => 0.0,
        })
        .collect();
    let orphans = (0..segments.ends.len()).filter(|&segment| wanted[segment] && sending[segment] == 0);
    moved.orphaned = orphans.map(|segment| segments.bytes(segment)).sum();
    for (holder, _) in old.iter().zip(senders).filter(|(_, senders)| **senders > 0) {
        let (first, end) = segments.range(holder);
        moved.sent = moved.sent.max(each[first..end].iter().sum());
    }
    moved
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
        let before = |at: f64| self.ends.partition_point(|&end| end <= at);
        (before(span.start), before(span.end))
    }

    fn bytes(&self, segment: usize) -> f64 {
        self.ends[segment] - if segment == 0 { 0.0 } else { self.ends[segment - 1] }
    }
}

/// Returns the assignment that maximizes shared bytes, as (index in `old`, index in `new`, machines).
fn assign(old: &[Span], new: &[Span]) -> Vec<(usize, usize, u32)> {
    let (mut free, mut open): (Vec<u32>, Vec<u32>) =
        (old.iter().map(|span| span.machines).collect(), new.iter().map(|span| span.machines).collect());
    let mut assigned = Vec::new();
    for (to, role) in new.iter().enumerate() {
        for (from, holder) in old.iter().enumerate() {
            let machines = free[from].min(open[to]);
            if machines > 0 && holder.is(role) {
                assigned.push((from, to, machines));
                free[from] -= machines;
                open[to] -= machines;
            }
        }
    }
    // Limit machines and slots to the number of overlapping counterparts; the rest save nothing.
    for (free, holder) in free.iter_mut().zip(old).filter(|(free, _)| **free > 0) {
        let near = new.iter().zip(&open).filter(|(role, open)| **open > 0 && role.overlap(holder) > 0.0);
        *free = (*free).min(near.map(|(_, open)| open).sum());
    }
    for (open, role) in open.iter_mut().zip(new).filter(|(open, _)| **open > 0) {
        let near = old.iter().zip(&free).filter(|(holder, free)| **free > 0 && holder.overlap(role) > 0.0);
        *open = (*open).min(near.map(|(_, free)| free).sum());
    }
    let each = |counts: &[u32]| -> Vec<usize> {
        counts.iter().enumerate().flat_map(|(index, &count)| vec![index; count as usize]).collect()
    };
    let (machines, roles) = (each(&free), each(&open));
    let few_roles = roles.len() <= machines.len();
    let (rows, columns) = if few_roles { (&roles, &machines) } else { (&machines, &roles) };
    let pair = |row: usize, column: usize| if few_roles { (column, row) } else { (row, column) };
    let mut costs = Vec::with_capacity(rows.len() * columns.len());
    for &row in rows {
        costs.extend(columns.iter().map(|&column| {
            let (from, to) = pair(row, column);
            -old[from].overlap(&new[to])
        }));
    }
    for (row, column) in hungarian(rows.len(), columns.len(), &costs).into_iter().enumerate() {
        let (from, to) = pair(rows[row], columns[column]);
        assigned.push((from, to, 1));
    }
    assigned
}

/// Assigns each row a distinct column, minimizing the sum of `costs[row * columns + column]`. Requires `rows
/// <= columns`. Each row follows a shortest augmenting path; dual prices keep edge lengths nonnegative.
fn hungarian(rows: usize, columns: usize, costs: &[f64]) -> Vec<usize> {
    let (mut row_price, mut column_price) = (vec![0.0; rows], vec![0.0; columns]);
    let mut owner: Vec<Option<usize>> = vec![None; columns];
    let mut taken = vec![0; rows];
    let (mut length, mut from, mut done) =
        (vec![f64::INFINITY; columns], vec![0; columns], vec![false; columns]);
    let mut passed = Vec::with_capacity(columns);
    for row in 0..rows {
        length.fill(f64::INFINITY);
        done.fill(false);
        passed.clear();
        let (mut at, mut so_far) = (row, 0.0);
        let free = loop {
            let (mut next, mut minimum) = (0, f64::INFINITY);
            let prices = column_price.iter().zip(&costs[at * columns..][..columns]).enumerate();
            for (column, (price, cost)) in prices.filter(|(column, _)| !done[*column]) {
                let candidate = so_far + cost - row_price[at] - price;
                if candidate < length[column] {
                    (length[column], from[column]) = (candidate, at);
                }
                // On a tie, prefer a free column, which ends the path.
                if length[column] < minimum || length[column] == minimum && owner[column].is_none() {
                    (minimum, next) = (length[column], column);
                }
            }
            let Some(other) = owner[next] else { break next };
            done[next] = true;
            passed.push(next);
            (at, so_far) = (other, minimum);
        };
        row_price[row] += length[free];
        for &column in &passed {
            let more = length[free] - length[column];
            column_price[column] -= more;
            owner[column].into_iter().for_each(|other| row_price[other] += more);
        }
        let mut column = free;
        loop {
            let other = from[column];
            owner[column] = Some(other);
            if other == row {
                taken[row] = column;
                break;
            }
            column = std::mem::replace(&mut taken[other], column);
        }
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_rng::Stream;

    /// Returns a random partition of `layers`, with a random number of machines per stage.
    fn cut(stream: &mut Stream, layers: &[f64], max_machines: usize) -> Vec<Span> {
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

    fn brute_force(old: &[Span], free: &mut [u32], new: &[Span], roles: &[usize]) -> f64 {
        let Some((&role, rest)) = roles.split_first() else { return 0.0 };
        let mut best = brute_force(old, free, new, rest);
        for from in 0..old.len() {
            if free[from] > 0 {
                free[from] -= 1;
                best = best.max(old[from].overlap(&new[role]) + brute_force(old, free, new, rest));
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
            let old = [cut(&mut stream, &layers, 2), cut(&mut stream, &layers, 1)].concat();
            let mut new = [cut(&mut stream, &layers, 1), cut(&mut stream, &layers, 1)].concat();
            if seed % 3 == 0 {
                new[0] = Span { machines: 1, ..old[0] }; // A stage that a machine already holds exactly.
            }
            let each = |role: usize| vec![role; new[role].machines as usize];
            let roles: Vec<usize> = (0..new.len()).flat_map(each).collect();
            let mut free: Vec<u32> = old.iter().map(|span| span.machines).collect();
            let all: f64 = roles.iter().map(|&role| new[role].bytes()).sum();
            let minimum = all - brute_force(&old, &mut free, &new, &roles);
            let actual = moved(&old, &free, &new);
            assert!((actual.total - minimum).abs() < 1e-9, "seed {seed}: {actual:?}, least {minimum}");
            // No machine or slot is assigned twice.
            let assigned = assign(&old, &new);
            for (stages, count) in [(&old, 0), (&new, 1)] {
                for (index, span) in stages.iter().enumerate() {
                    let at = |assigned: &&(usize, usize, u32)| [assigned.0, assigned.1][count] == index;
                    let used: u32 = assigned.iter().filter(at).map(|assigned| assigned.2).sum();
                    assert!(used <= span.machines, "seed {seed}: {assigned:?} of {stages:?}");
                }
            }
        }
    }

    #[test]
    fn single_depth_matches_staircase_solver() {
        let spans = |ends: &[f64], machines: &[u32]| -> Vec<Span> {
            let start = |stage: usize| if stage == 0 { 0.0 } else { ends[stage - 1] };
            let each = ends.iter().zip(machines).enumerate();
            each.map(|(stage, (&end, &machines))| Span { start: start(stage), end, machines }).collect()
        };
        for (old, survivors, new, pipelines) in [
            (vec![10.0, 20.0], [2, 0], vec![10.0, 20.0], 2),
            (vec![10.0, 20.0], [1, 1], vec![10.0, 20.0], 2),
            (vec![8.0, 20.0], [3, 2], vec![5.0, 12.0, 20.0], 1),
        ] {
            let all = vec![pipelines; new.len()];
            let actual = moved(&spans(&old, &survivors), &survivors, &spans(&new, &all));
            assert_eq!(actual, super::super::moved(&old, &survivors, 0, &new, pipelines));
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
        let moved = moved(&old, &[1, 1, 1, 1, 0], &new);
        // Only the machine with the second half can send it.
        assert_eq!(moved, Moved { total: 4.0, largest: 4.0, sent: 4.0, orphaned: 0.0 });
    }
}
