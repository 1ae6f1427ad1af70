//! Tests of message validation and token routing. Any message must be either valid or rejected with an error
//! that names its sender, and memory must stay bounded.

use super::*;
use crate::Error;
use crate::codec::Part;
use crate::rng::{Stream, stream};
use crate::strategy::rotation::tests::{ROWS, params, random_counts};
use crate::strategy::sparse_transfer::tests::random_usage;
use dunlin_comm::Message;

/// Returns the state of worker `rank` of `workers`, with three tokens per lane, after `lap` laps.
fn tokens(workers: usize, lanes: usize, rank: usize, lap: u64) -> (AsyncRotation, Params) {
    let params = params(lanes);
    let count = 3 * lanes;
    let row_blocks = (0..count).map(|block| ROWS * block / count..ROWS * (block + 1) / count).collect();
    let clock = lap * count as u64;
    let lanes = Lanes::new(Placement::even(lanes, workers), rank, clock);
    let run =
        Run { workers, lanes: lanes.total, strategy: "rotation:async".parse().unwrap(), ..Run::default() };
    let tokens = AsyncRotation::new(&params, &run, &lanes, row_blocks, true, None, None);
    (tokens.expect("held"), params)
}

/// Marks all laps before `lap` as complete on the hosted lanes.
fn advance(tokens: &mut AsyncRotation, lap: u64) {
    for history in &mut tokens.histories {
        *history = VisitHistory::new(lap, tokens.row_blocks.len());
    }
}

fn body_bytes(tokens: &AsyncRotation, slot: usize, row_block: usize) -> usize {
    let table = &tokens.geometry[tokens.rotating[slot]];
    tokens.row_blocks[row_block].len() * table.stride * table.element.bytes()
}

fn set(bound: usize, lanes: &[usize]) -> IndexSet {
    let mut set = IndexSet::new(bound);
    lanes.iter().for_each(|lane| set.insert(*lane));
    set
}

fn rejection(
    tokens: &mut AsyncRotation,
    params: &mut Params,
    from: usize,
    head: &Packet,
    bytes: usize,
) -> String {
    let mut message = Message::new(head, Buffer::zeroed(bytes));
    message.from = from;
    match tokens.handle_message(message, params) {
        Ok(()) => String::new(),
        Err(error) => error.to_string(),
    }
}

fn visit(slot: u16, heads: &[(u32, u32, u64, &[usize])], queue_lengths: usize) -> Packet {
    let head = |(token, lane, lap, lanes): &(u32, u32, u64, &[usize])| TokenHeader {
        token: *token,
        lane: *lane,
        lap: *lap,
        visited: set(4, lanes),
    };
    let tokens = heads.iter().map(head).collect();
    Packet::Visit { slot, tokens, queue_lengths: vec![0; queue_lengths], entries: Vec::new() }
}

/// Two workers with two lanes each. Rank 0 hosts lanes 0 and 1 and starts with tokens 0 to 5 of 12.
#[test]
fn only_expected_tokens_are_accepted() {
    let (mut tokens, mut params) = tokens(2, 4, 0, 5);
    let bytes = [0, 1].map(|slot| (0..12).map(|block| body_bytes(&tokens, slot, block)).collect::<Vec<_>>());
    let mut deliver = |head: &Packet, bytes: usize| rejection(&mut tokens, &mut params, 1, head, bytes);
    let rejected = [
        (visit(0, &[(12, 0, 5, &[2])], 2), 0, "row block 12 for lane 0 in lap 5; there are only 12"),
        (visit(0, &[(7, 2, 5, &[3])], 2), bytes[0][7], "which cannot visit that lane here"),
        (visit(0, &[(7, 4, 5, &[3])], 2), bytes[0][7], "which cannot visit that lane here"),
        (visit(0, &[(7, 1, 5, &[1, 2])], 2), bytes[0][7], "which cannot visit that lane here"),
        (
            visit(0, &[(3, 1, 5, &[2])], 2),
            bytes[0][3],
            "row block 3 for lane 1 in lap 5, which is already here",
        ),
        (visit(0, &[(7, 1, 5, &[2]), (7, 1, 5, &[2])], 2), 2 * bytes[0][7], "which is already here"),
        (visit(0, &[(7, 1, 5, &[])], 2), bytes[0][7], "which is not expected from that rank now"),
        (visit(0, &[(7, 1, 4, &[2])], 2), bytes[0][7], "which is not expected from that rank now"),
        (visit(0, &[(7, 1, 8, &[2])], 2), bytes[0][7], "which is not expected from that rank now"),
        (visit(0, &[(7, 1, 5, &[0, 2])], 2), bytes[0][7], "which is not expected from that rank now"),
        (visit(0, &[(7, 1, 5, &[2])], 3), bytes[0][7], "3 queue lengths, from a rank with 2 other lanes"),
        (visit(0, &[], 2), 0, "0 tokens"),
        (visit(1, &[(7, 1, 5, &[2])], 2), bytes[1][7], "rows of rotating table 1 instead of table 0"),
        (visit(0, &[(7, 1, 5, &[2])], 2), bytes[0][7] - 1, "row block 7, the first of 1 tokens, in"),
    ];
    for (head, bytes, expected) in rejected {
        let text = deliver(&head, bytes);
        assert!(
            text.contains("rank 1 sent a bad message") && text.contains(expected),
            "{text}\nlacks: {expected}"
        );
    }
    let head = |slot| visit(slot, &[(7, 1, 5, &[2])], 2);
    assert_eq!(deliver(&head(0), bytes[0][7]), "");
    assert!(deliver(&head(0), bytes[0][7]).contains("instead of table 1"));
    assert!(deliver(&visit(1, &[(8, 1, 5, &[2])], 2), bytes[1][8]).contains("instead of table 1"));
    assert_eq!(deliver(&head(1), bytes[1][7]), "");
    assert!(deliver(&head(0), bytes[0][7]).contains("which is already here"));
    // Several tokens in one message, one of them a lap ahead. A token two laps ahead is accepted but must
    // wait.
    let two = |slot| visit(slot, &[(8, 0, 5, &[2, 3]), (9, 1, 6, &[])], 2);
    assert_eq!(deliver(&two(0), (bytes[0][8]).next_multiple_of(8) + bytes[0][9]), "");
    assert_eq!(deliver(&two(1), (bytes[1][8]).next_multiple_of(8) + bytes[1][9]), "");
    assert_eq!(deliver(&visit(0, &[(10, 1, 7, &[])], 2), bytes[0][10]), "");
    assert_eq!(tokens.held.len(), 9);
}

#[test]
fn only_copies_and_merges_of_the_current_lap_are_accepted() {
    let (mut tokens, mut params) = tokens(2, 4, 0, 5);
    tokens.is_synced = false;
    let bytes = body_bytes(&tokens, 0, 9);
    let mut deliver = |head: &Packet, bytes: usize| rejection(&mut tokens, &mut params, 1, head, bytes);
    let copy = |lap, token| Packet::Copy { lap, token, slot: 0, entries: Vec::new() };
    for (lap, token) in [(5, 9), (7, 9), (6, 12)] {
        let text = deliver(&copy(lap, token), bytes);
        assert!(
            text.contains(&format!("an unexpected copy of row block {token} before lap {lap}")),
            "{text}"
        );
    }
    assert!(deliver(&copy(6, 9), bytes + 4).contains("a copy of row block 9 in "));
    assert_eq!(deliver(&copy(6, 9), bytes), "");
    assert!(deliver(&copy(6, 9), bytes).contains("an unexpected copy"));
    let merge = |lap, start, end| Packet::Merge { lap, lanes: Node { start, end }, entries: Vec::new() };
    for (lap, start, end) in [(4, 2, 4), (8, 2, 4), (5, 0, 2), (5, 2, 3), (5, 4, 6)] {
        assert!(deliver(&merge(lap, start, end), 0).contains("unexpected updates"), "{lap} {start}..{end}");
    }
    assert_eq!(deliver(&merge(5, 2, 4), 0), "");
    assert!(deliver(&merge(5, 2, 4), 0).contains("unexpected updates"));
}

/// Marks a random subset of tokens as being on other workers, as under sparse transfer.
fn send_away(tokens: &mut AsyncRotation, rng: &mut Stream, rank: usize) {
    let workers = tokens.placement.workers();
    for token_id in tokens.held.keys().copied().collect::<Vec<_>>() {
        if rng.below(2) == 0 {
            continue;
        }
        let Some(token) = tokens.held.remove(&token_id) else { continue };
        tokens.queue.retain(|entry| entry.3 != token_id);
        tokens
            .retained_at_home
            .insert(token_id, ((rank + 1 + rng.below(workers - 1)) % workers, token.values));
    }
}

/// Returns a body length for `packet` that is usually correct.
fn length_of(rng: &mut Stream, tokens: &AsyncRotation, packet: &Packet, (from, slot): (usize, u16)) -> usize {
    let count = tokens.row_blocks.len();
    let table = usize::from(slot.min(1));
    let valid_token = |token: u32| token % count as u32;
    let bytes = |token: u32| body_bytes(tokens, table, token as usize % count);
    let incoming_bytes = |token: u32| tokens.visit_bytes(from, valid_token(token), table);
    match packet {
        _ if rng.below(6) == 0 => rng.below(4000),
        Packet::Visit { tokens, .. } => {
            tokens.iter().fold(0, |at: usize, head| at.next_multiple_of(8) + incoming_bytes(head.token))
        }
        Packet::Rest { token, lane, .. } => {
            tokens.rest_bytes(from, valid_token(*token), *lane as usize, table)
        }
        Packet::Fill { token, left, .. } => tokens.fill_bytes(*left as usize, valid_token(*token), table),
        Packet::Copy { token, .. } => bytes(*token),
        Packet::Merge { .. } | Packet::Settled { .. } => 0,
    }
}

/// Returns a random packet that is often almost valid.
fn packet(rng: &mut Stream, tokens: &AsyncRotation, from: usize) -> Message {
    let lap = (tokens.synced_lap + rng.below(6) as u64).saturating_sub(1);
    let slot = if rng.below(8) == 0 { rng.next() as u16 } else { rng.below(2) as u16 };
    let count = tokens.row_blocks.len();
    let random_token = |rng: &mut Stream| rng.below(count + 1) as u32;
    let mut packet = match rng.below(if tokens.usage.is_some() { 6 } else { 4 }) {
        4 => Packet::Rest {
            token: random_token(rng),
            lane: rng.below(tokens.lanes + 1) as u32,
            slot,
            entries: Vec::new(),
        },
        5 => Packet::Fill { token: random_token(rng), left: rng.below(4) as u32, slot, entries: Vec::new() },
        0 => {
            let head = |rng: &mut Stream| {
                let visited: Vec<usize> = (0..tokens.lanes).filter(|_| rng.below(3) == 0).collect();
                let lane = rng.below(tokens.lanes + 1) as u32;
                TokenHeader { token: random_token(rng), lane, lap, visited: set(tokens.lanes, &visited) }
            };
            let heads = (0..1 + rng.below(2)).map(|_| head(rng)).collect();
            let queue_lengths = vec![rng.next() as u32; 1 + rng.below(3)];
            Packet::Visit { slot, tokens: heads, queue_lengths, entries: Vec::new() }
        }
        1 => Packet::Copy { lap, token: random_token(rng), slot, entries: Vec::new() },
        2 => Packet::Settled { lap },
        _ => {
            let start = rng.below(6) as u32;
            Packet::Merge {
                lap,
                lanes: Node { start, end: start + rng.below(4) as u32 },
                entries: Vec::new(),
            }
        }
    };
    let length = length_of(rng, tokens, &packet, (from, slot));
    let part = match slot == 1 || rng.below(20) == 0 {
        true => random_counts(rng, length),
        false => Part { entries: Vec::new(), body: Buffer::zeroed(length).into() },
    };
    if let Packet::Visit { entries, .. }
    | Packet::Copy { entries, .. }
    | Packet::Rest { entries, .. }
    | Packet::Fill { entries, .. } = &mut packet
    {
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
    let (mut rejected, mut accepted) = (0, [0; 5]);
    for seed in 0..4000 {
        let mut rng = stream(seed, "hostile-token", &[]);
        let workers = 2 + rng.below(2);
        let lanes = workers + rng.below(4);
        let rank = rng.below(workers);
        let (mut tokens, mut params) = tokens(workers, lanes, rank, rng.below(4) as u64);
        if rng.below(2) == 0 {
            let specs: Vec<&TableSpec> = params.replicas[1..3].iter().map(|replica| &replica.spec).collect();
            tokens = tokens.with_sparse_transfer(Some(random_usage(&mut rng, workers, ROWS, &specs)));
            send_away(&mut tokens, &mut rng, rank);
        }
        if rng.below(2) == 0 {
            let lap = tokens.synced_lap + 1;
            advance(&mut tokens, lap);
        }
        for _ in 0..60 {
            let from = (rank + 1 + rng.below(workers - 1)) % workers;
            let mut message = packet(&mut rng, &tokens, from);
            message.from = from;
            let before = (tokens.held.len(), tokens.copies.bodies.len(), tokens.merged.arrived.len());
            let pieces = (tokens.pending_fills.len(), tokens.fills.len());
            let sent = message.head::<Packet>();
            match tokens.handle_message(message, &mut params) {
                Ok(()) => {
                    if let Ok(Packet::Visit { slot: 0, tokens: heads, queue_lengths, .. }) = sent {
                        let bytes = |head: &TokenHeader| tokens.visit_bytes(from, head.token, 1);
                        let length =
                            heads.iter().fold(0, |at: usize, head| at.next_multiple_of(8) + bytes(head));
                        let second_table =
                            Packet::Visit { slot: 1, tokens: heads, queue_lengths, entries: Vec::new() };
                        assert_eq!(
                            rejection(&mut tokens, &mut params, from, &second_table, length),
                            "",
                            "seed {seed}"
                        );
                    }
                    accepted[0] += usize::from(tokens.held.len() > before.0);
                    accepted[3] += usize::from(tokens.pending_fills.len() > pieces.0);
                    accepted[4] += usize::from(tokens.fills.len() > pieces.1);
                    accepted[1] += usize::from(tokens.copies.bodies.len() > before.1);
                    accepted[2] += usize::from(tokens.merged.arrived.len() > before.2);
                }
                Err(Error::Comm(dunlin_comm::Error::BadMessage { from: sender, .. })) => {
                    rejected += 1;
                    assert_eq!(sender, from, "seed {seed}");
                }
                Err(other) => panic!("seed {seed}: {other}"),
            }
        }
        let count = tokens.row_blocks.len();
        let present =
            tokens.held.len() + tokens.partial.values().map(|partial| partial.heads.len()).sum::<usize>();
        let fills = tokens.fills.len();
        assert!(present + tokens.unfilled.len() <= count && fills <= 2 * count, "seed {seed}: {fills} fills");
        assert!(
            present <= count && tokens.copies.bodies.len() <= 2 * count,
            "seed {seed}: {present} of {count} tokens"
        );
        assert!(tokens.merged.arrived.len() <= 3 * lanes, "seed {seed}");
        assert_eq!(tokens.queue.len(), tokens.held.len(), "seed {seed}");
    }
    assert!(
        rejected > 50_000 && accepted.iter().all(|accepted| *accepted > 30),
        "{rejected} rejected, {accepted:?} accepted"
    );
}

#[test]
fn tokens_prefer_local_lanes_then_short_queues() {
    let (mut tokens, _) = tokens(3, 6, 0, 0);
    let token = |lanes: &[usize]| Token { lap: 0, visited: set(6, lanes), lane: 0, values: Vec::new() };
    tokens.queue_lengths = vec![9, 9, 5, 5, 1, 8];
    assert_eq!(tokens.next_lane(0, &token(&[0])), 1, "lane 1 is local");
    assert_eq!(tokens.next_lane(0, &token(&[0, 1])), 4, "rank 2 has nine, rank 1 ten");
    assert_eq!(tokens.next_lane(0, &token(&[0, 1, 4])), 5, "rank 2 still has less to do");
    tokens.queue_lengths[5] = 80;
    let ties: BTreeSet<usize> = (0..40).map(|token_id| tokens.next_lane(token_id, &token(&[0, 1]))).collect();
    assert_eq!(ties, BTreeSet::from([2, 3]), "ties are broken at random");
    assert_eq!(tokens.next_lane(0, &token(&[])), 2 + tokens.next_lane(0, &token(&[])) % 2, "a new lap");
}

#[test]
fn a_lane_ends_laps_in_order() {
    let mut history = VisitHistory::new(3, 70);
    assert!(history.has(2, 69) && !history.has(3, 69) && !history.has(9, 0));
    (0..70).for_each(|token| {
        history.record(3, token);
        if token < 69 {
            history.record(4, token);
            assert_eq!(history.end_lap(70), None);
        }
    });
    assert_eq!((history.end_lap(70), history.lap, history.count(4)), (Some(3), 4, 69));
    assert!(history.has(3, 0) && history.has(4, 68) && !history.has(4, 69) && !history.has(5, 0));
    assert!(
        IndexSet::new(70).is_below(70) && !IndexSet::new(70).is_below(64) && !set(128, &[100]).is_below(70)
    );
}

#[test]
fn settled_notice_is_accepted_once_per_worker() {
    let (mut tokens, mut params) = tokens(3, 6, 0, 4);
    let mut deliver = |tokens: &mut AsyncRotation, from: usize, lap: u64| {
        rejection(tokens, &mut params, from, &Packet::Settled { lap }, 0)
    };
    assert!(deliver(&mut tokens, 1, 5).contains("an unexpected notice"), "tables are not partitioned");
    tokens.partitioned = true;
    for lap in [0, 4, 6, u64::MAX] {
        assert!(
            deliver(&mut tokens, 1, lap)
                .contains(&format!("an unexpected notice that its row blocks are home before lap {lap}"))
        );
    }
    assert_eq!([deliver(&mut tokens, 1, 5), deliver(&mut tokens, 2, 5)], ["", ""]);
    assert!(deliver(&mut tokens, 1, 5).contains("an unexpected notice"), "duplicate");
    assert!(deliver(&mut tokens, 9, 5).contains("an unexpected notice"), "unknown worker");
}

/// Rank 1 is still waiting for rank 2's tokens to return home, while rank 0 has already started the next lap.
#[test]
fn a_token_of_the_next_lap_is_not_sent_home() {
    let (mut tokens, mut params) = tokens(3, 3, 1, 2);
    let count = tokens.row_blocks.len();
    tokens.partitioned = true;
    for slot in 0..2 {
        let head = visit(slot, &[(0, 1, 2, &[0])], 1);
        let bytes = body_bytes(&tokens, usize::from(slot), 0);
        assert_eq!(rejection(&mut tokens, &mut params, 0, &head, bytes), "");
    }
    assert_eq!(tokens.held.len(), count / 3 + 1);
    assert!(tokens.tokens_to_send_home().is_empty() && tokens.is_home(2));
    tokens.requeue_at_home();
    let early = &tokens.held[&0];
    assert_eq!((early.lane, early.visited.count()), (1, 1), "the token waits here for its second visit");
    tokens.held.values_mut().for_each(|token| token.visited.clear());
    assert_eq!(tokens.tokens_to_send_home(), [0], "a token that has not started its lap goes home");
}
