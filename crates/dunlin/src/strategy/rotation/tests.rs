//! Tests of message validation. Any message must be either valid or rejected with an error that names its
//! sender, and memory must stay bounded.

use super::*;
use crate::Error;
use crate::codec::pack_counts;
use crate::rng::{Stream, stream};
use crate::strategy::sparse_transfer::tests::random_usage;
use crate::table::TableSpec;
use crate::table::{Axis, Replica, Type};

pub(in crate::strategy) const ROWS: usize = 37;

pub(in crate::strategy) fn params(lanes: usize) -> Params {
    let specs = [
        TableSpec::new("users", 20, 3).axis(Axis::Example),
        TableSpec::new("items", ROWS, 5),
        TableSpec::new("counts", ROWS, 1).element(Type::I32),
        TableSpec::new("bias", 3, 2).element(Type::F64).axis(Axis::Whole),
    ];
    let replicas = specs.map(|spec| {
        let tracked = spec.axis == Axis::Whole;
        Replica::new(spec, tracked)
    });
    Params { replicas: replicas.into(), lanes }
}

/// Returns the state of worker `rank` of `workers` with all of its lanes at `clock`.
fn rotation(workers: usize, lanes: usize, rank: usize, clock: u64) -> (Rotation, Params) {
    let params = params(lanes);
    let count = blocks_per_lane(&[], lanes) * lanes;
    let row_blocks = (0..count).map(|block| ROWS * block / count..ROWS * (block + 1) / count).collect();
    let lanes = Lanes::new(Placement::even(lanes, workers), rank, clock);
    let mut rotation = Rotation::new(&params, &lanes, row_blocks, clock, None)
        .expect("a valid rotation")
        .with_backpressure(true);
    rotation.is_synced = false;
    (rotation, params)
}

/// Returns the bytes of all received and held data.
fn resident_bytes(rotation: &Rotation) -> usize {
    let resident = rotation.resident.values().flatten().flatten().map(|values| values.bytes().len());
    let copies = rotation.copies.blocks.values().map(|numbers| numbers.len());
    let arrived = rotation.merged.received_updates.iter().map(|(_, _, part)| part.body.len());
    let pieces = rotation.pieces.values().flatten().map(|piece| piece.body.len());
    resident.chain(copies).chain(arrived).chain(pieces).sum()
}

fn body_bytes(rotation: &Rotation, table: usize, row_block: usize) -> usize {
    let table = &rotation.geometry[table];
    rotation.row_blocks[row_block].len() * table.stride * table.element.bytes()
}

/// Returns the bytes that rank `from` sends under sparse transfer for the last lane's visit at `clock`.
fn piece_bytes(rotation: &Rotation, from: usize, clock: u64, table: u16) -> usize {
    let senders = rotation.senders(clock);
    let set = senders.into_iter().find(|(worker, _)| *worker == from);
    let (Some(usage), Some((_, set)), Some(slot)) = (&rotation.feature_usage, set, rotation.slot_of(table))
    else {
        return 0;
    };
    usage.bytes(slot, &rotation.row_blocks[rotation.row_block(rotation.hosted.end - 1, clock)], &set)
}

/// Returns a random number that is either close to `value` or extreme.
fn near_or_extreme(rng: &mut Stream, value: u64) -> u64 {
    match rng.below(8) {
        0 => u64::MAX - rng.below(3) as u64,
        1 => rng.next(),
        2 => 0,
        _ => (value + rng.below(14) as u64).saturating_sub(4),
    }
}

/// Returns compactly encoded random counts, sometimes corrupted.
pub(in crate::strategy) fn random_counts(rng: &mut Stream, bytes: usize) -> Part {
    let inverse_density = [1, 2, 40][rng.below(3)];
    let random_count =
        |rng: &mut Stream| if rng.below(inverse_density) == 0 { rng.below(300) as i32 - 100 } else { 0 };
    let counts: Vec<i32> = (0..bytes / 4).map(|_| random_count(rng)).collect();
    let mut part = pack_counts(Type::I32, Buffer::from(bytemuck::cast_slice::<i32, u8>(&counts)).into());
    if let Some(entry) = part.entries.first_mut().filter(|_| rng.below(3) == 0) {
        match rng.below(3) {
            0 => entry.chunk = near_or_extreme(rng, 0) as u32,
            1 => entry.offset = near_or_extreme(rng, 0) as u32,
            _ => entry.encoding = crate::codec::Encoding::Pairs8,
        }
        let length = rng.below(part.body.len() + 1);
        part.body = Buffer::from(&part.body.bytes()[..length]).into();
    }
    part
}

/// Returns a random packet that is often almost valid.
fn packet(rng: &mut Stream, rotation: &Rotation, from: usize) -> Message {
    let clock = near_or_extreme(rng, rotation.clocks[0]);
    let table = rng.below(5) as u16;
    let last = rotation.hosted.end as u64 - 1;
    let lane = if rng.below(2) == 0 { last } else { near_or_extreme(rng, 2) } as u32;
    let row_block = near_or_extreme(rng, 3) as u32;
    let mut packet = match rng.below(4) {
        0 => Packet::Visit { lane, clock, table, entries: Vec::new() },
        3 => {
            Packet::ClockCompleted { lane: near_or_extreme(rng, rotation.hosted.start as u64) as u32, clock }
        }
        1 => Packet::Copy { clock, table, row_block, entries: Vec::new() },
        _ => {
            let start = rng.below(6) as u32;
            let lanes = Node { start, end: near_or_extreme(rng, u64::from(start)) as u32 };
            let entry = |rng: &mut Stream| Entry {
                table: rng.below(5) as u16,
                chunk: (near_or_extreme(rng, 0) % 7) as u32,
                offset: near_or_extreme(rng, 0) as u32,
                encoding: crate::codec::Encoding::Dense,
            };
            let entries = (0..rng.below(3)).map(|_| entry(rng)).collect();
            Packet::Merge { pass: near_or_extreme(rng, rotation.merged.passes), lanes, entries }
        }
    };
    let intended = match packet {
        Packet::Visit { lane, clock, .. } => rotation.row_block(lane as usize % rotation.lanes, clock),
        _ => row_block as usize % rotation.row_blocks.len(),
    };
    let length = match (rng.below(4), &packet) {
        (0, _) => rng.below(4000),
        (_, Packet::Visit { .. }) if rotation.feature_usage.is_some() => {
            piece_bytes(rotation, from, clock, table)
        }
        _ => body_bytes(rotation, usize::from(table.min(3)), intended),
    };
    let part = match table == 2 || rng.below(20) == 0 {
        true => random_counts(rng, length),
        false => Part { entries: Vec::new(), body: Buffer::zeroed(length).into() },
    };
    if let Packet::Visit { entries, .. } | Packet::Copy { entries, .. } = &mut packet {
        *entries = part.entries;
    }
    let mut message = Message::shared(&packet, part.body);
    if rng.below(10) == 0 {
        message.head = (0..rng.below(20)).map(|_| rng.next() as u8).collect();
    }
    message
}

#[test]
fn random_messages_are_rejected_or_use_bounded_memory() {
    let (mut rejected, mut accepted) = (0, [0; 4]);
    for seed in 0..8000 {
        let mut rng = stream(seed, "hostile", &[]);
        let (workers, clock) = (2 + rng.below(2), rng.below(20) as u64);
        let lanes = workers + rng.below(4);
        let rank = rng.below(workers);
        let (mut rotation, mut params) = rotation(workers, lanes, rank, clock);
        if rng.below(2) == 0 {
            let specs: Vec<&TableSpec> = params.replicas[1..3].iter().map(|replica| &replica.spec).collect();
            rotation = rotation.with_sparse_transfer(Some(random_usage(&mut rng, workers, ROWS, &specs)));
        }
        let table_bytes: usize = (1..3).map(|table| ROWS * body_bytes(&rotation, table, 0).max(64)).sum();
        for _ in 0..60 {
            let from = (rank + 1 + rng.below(workers - 1)) % workers;
            let mut message = packet(&mut rng, &rotation, from);
            message.from = from;
            let before = (
                rotation.resident.len(),
                rotation.copies.blocks.len(),
                rotation.merged.received_updates.len(),
                rotation.merged.passes,
            );
            let pieces = rotation.pieces.len();
            match rotation.handle_message(message, &mut params) {
                Ok(()) => {
                    rotation.assemble_pieces(rotation.per_lane);
                    accepted[0] += usize::from(rotation.resident.len() > before.0);
                    accepted[3] += usize::from(rotation.pieces.len() > pieces);
                    accepted[1] += usize::from(rotation.copies.blocks.len() > before.1);
                    accepted[2] += usize::from(
                        rotation.merged.received_updates.len() > before.2
                            || rotation.merged.passes > before.3,
                    );
                }
                Err(Error::Comm(dunlin_comm::Error::BadMessage { from: sender, .. })) => {
                    rejected += 1;
                    assert_eq!(sender, from, "seed {seed}");
                }
                Err(other) => panic!("seed {seed}: {other}"),
            }
        }
        let bytes = resident_bytes(&rotation);
        assert!(bytes <= 2 * table_bytes + lanes * 4000, "seed {seed}: {bytes} bytes of {table_bytes}");
        let blocks: Vec<usize> =
            rotation.resident.keys().map(|(lane, clock)| rotation.row_block(*lane, *clock)).collect();
        assert!(blocks.len() <= rotation.row_blocks.len(), "seed {seed}: {blocks:?}");
        assert!(
            (0..rotation.row_blocks.len()).all(|b| blocks.iter().filter(|c| **c == b).count() <= 1),
            "seed {seed}"
        );
    }
    assert!(
        rejected > 100_000 && accepted.iter().all(|accepted| *accepted > 30),
        "{rejected} rejected, {accepted:?} accepted"
    );
}

fn rejection(
    rotation: &mut Rotation,
    params: &mut Params,
    from: usize,
    header: &Packet,
    bytes: usize,
) -> String {
    let mut message = Message::new(header, Buffer::zeroed(bytes));
    message.from = from;
    match rotation.handle_message(message, params) {
        Ok(()) => String::new(),
        Err(error) => error.to_string(),
    }
}

/// Two workers with two lanes each. Rank 0 hosts lanes 0 and 1, and lane 1 receives its row blocks from lane
/// 2.
#[test]
fn only_the_expected_row_block_is_accepted() {
    let (mut rotation, mut params) = rotation(2, 4, 0, 8);
    let visit = |lane, clock, table| Packet::Visit { lane, clock, table, entries: Vec::new() };
    let row_block = rotation.row_block(1, 10);
    let bytes = body_bytes(&rotation, 1, row_block);
    let mut deliver =
        |from, header: &Packet, bytes| rejection(&mut rotation, &mut params, from, header, bytes);
    for (header, description) in [
        (visit(0, 10, 1), "lane 0 gets its rows from a lane of the same rank"),
        (visit(2, 10, 1), "a lane that is hosted elsewhere"),
        (visit(9, 10, 1), "no such lane"),
        (visit(1, 7, 1), "a completed clock"),
        (visit(1, 9, 1), "rows that are already here"),
        (visit(1, 12, 1), "a clock beyond the backpressure window"),
        (visit(1, 16, 1), "a pass ahead"),
        (visit(1, u64::MAX, 1), "a distant clock"),
        (visit(1, 10, 0), "an example-axis table"),
        (visit(1, 10, 3), "a table that is merged"),
        (visit(1, 10, 9), "no such table"),
    ] {
        let text = deliver(1, &header, bytes);
        assert!(
            text.starts_with("rank 1 sent a bad message: unexpected rows of table"),
            "{description}: {text}"
        );
    }
    for wrong_size in [0, bytes - 1, bytes + 64] {
        let text = deliver(1, &visit(1, 10, 1), wrong_size);
        assert!(text.contains("rank 1") && text.contains(&format!("expected {bytes}")), "{text}");
    }
    assert_eq!(deliver(1, &visit(1, 10, 1), bytes), "", "the expected row block");
    assert!(deliver(1, &visit(1, 10, 1), bytes).contains("unexpected rows"), "duplicate");
}

#[test]
fn only_expected_copies_and_updates_are_accepted() {
    let (mut rotation, mut params) = rotation(2, 4, 0, 8);
    let bytes = body_bytes(&rotation, 1, 4);
    let copy = |clock, table, row_block| Packet::Copy { clock, table, row_block, entries: Vec::new() };
    let merge = |pass, start, end| Packet::Merge { pass, lanes: Node { start, end }, entries: Vec::new() };
    let mut deliver = |header: &Packet| rejection(&mut rotation, &mut params, 1, header, bytes);
    for header in [
        copy(0, 1, 4),
        copy(9, 1, 4),
        copy(16, 1, 4),
        copy(u64::MAX, 1, 4),
        copy(8, 1, 3),
        copy(8, 3, 4),
        copy(8, 1, 8),
    ] {
        assert!(
            deliver(&header).starts_with("rank 1 sent a bad message: an unexpected copy of row block"),
            "{header:?}"
        );
    }
    assert_eq!(deliver(&copy(8, 1, 4)), "");
    assert!(deliver(&copy(8, 1, 4)).contains("an unexpected copy"), "duplicate");
    for header in [
        merge(0, 2, 4),
        merge(2, 2, 4),
        merge(1, 0, 2),
        merge(1, 2, 3),
        merge(1, 3, 2),
        merge(1, 0, 4),
        merge(1, 2, u32::MAX),
    ] {
        assert!(
            deliver(&header).starts_with("rank 1 sent a bad message: unexpected updates of lanes"),
            "{header:?}"
        );
    }
    let entry = Entry { table: 1, chunk: 0, offset: 0, encoding: crate::codec::Encoding::Dense };
    let rotating = Packet::Merge { pass: 1, lanes: Node { start: 2, end: 4 }, entries: vec![entry] };
    assert!(deliver(&rotating).contains("table 1, which is not merged"));
    assert_eq!(deliver(&merge(1, 2, 4)), "");
    assert!(deliver(&merge(1, 2, 4)).contains("unexpected updates"), "duplicate");
}

/// Rank 0 hosts lanes 0 and 1. Lane 0 sends to lane 3 on rank 1, which is at the same clock.
#[test]
fn lane_waits_for_its_receiver() {
    let (mut rotation, mut params) = rotation(2, 4, 0, 8);
    let done = |lane, clock| Packet::ClockCompleted { lane, clock };
    let mut deliver =
        |rotation: &mut Rotation, header: &Packet| rejection(rotation, &mut params, 1, header, 0);
    assert!(
        rotation.has_room(0, 9) && !rotation.has_room(0, 10),
        "a lane may not start two clocks ahead of its receiver"
    );
    assert!(rotation.has_room(1, 9) && !rotation.has_room(1, 10), "also for a local receiver");
    for (header, description) in [
        (done(3, 8), "the current clock"),
        (done(3, 0), "an earlier clock"),
        (done(3, 11), "more clocks than it has received row blocks for"),
        (done(3, u64::MAX), "a distant clock"),
        (done(2, 9), "a lane that is not the receiver"),
        (done(0, 9), "a lane of this rank"),
        (done(9, 9), "no such lane"),
    ] {
        let text = deliver(&mut rotation, &header);
        assert!(text.starts_with("rank 1 sent a bad message: an impossible report"), "{description}: {text}");
    }
    assert_eq!(deliver(&mut rotation, &done(3, 9)), "");
    assert!(deliver(&mut rotation, &done(3, 9)).contains("an impossible report"), "duplicate");
    assert!(rotation.has_room(0, 10) && !rotation.has_room(0, 11));
    rotation.clocks[0] = 9;
    assert!(rotation.has_room(1, 10) && !rotation.has_room(1, 11));
    let rotation = Rotation { per_lane: 5, ..rotation };
    assert!(rotation.has_room(0, 10) && !rotation.has_room(0, 11), "also with more row blocks per lane");
    let unthrottled = Rotation { receiver_clock: None, ..rotation };
    assert!(
        unthrottled.has_room(0, 15) && unthrottled.pending_report(16).is_none(),
        "without backpressure, a lane does not wait for its receiver"
    );
}
