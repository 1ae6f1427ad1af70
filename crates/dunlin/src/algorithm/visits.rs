//! The blocks that a lane processes in a clock without rotation.

use crate::placement::{ClockWork, clock_work};

/// The index of a block in its lane, with [`Unit::visit`](super::Unit::visit) and [`Unit::visits`](super::Unit::visits).
pub(crate) type Visit = (usize, [usize; 2]);

/// Returns the work in clock `part` of an epoch of `parts` clocks, given the epoch's `order` of the blocks,
/// [`Plan::in_parts`](super::Plan::in_parts) and [`Algorithm::needs_full_pass`](super::Algorithm::needs_full_pass).
pub(crate) fn visits_in_clock(
    order: &[usize],
    [part, parts]: [usize; 2],
    in_parts: bool,
    is_full_pass: bool,
) -> Vec<Visit> {
    let blocks = order.len();
    if is_full_pass {
        return (0..blocks)
            .map(|index| (index, if in_parts { [part, parts] } else { [index, blocks] }))
            .collect();
    }
    let ClockWork { blocks: due, visits } = clock_work(blocks, parts, part, in_parts);
    order[due].iter().map(|index| (*index, visits)).collect()
}
