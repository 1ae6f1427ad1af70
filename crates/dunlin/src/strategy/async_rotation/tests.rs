//! Tests of message validation and token routing. Any message must be either valid or rejected with an error
//! that names its sender, and memory must stay bounded.

use super::*;
use crate::Error;
use crate::codec::Part;
use crate::rng::{Stream, stream};
use crate::strategy::rotation::tests::{ROWS, params, random_counts};
use crate::strategy::sparse_transfer::tests::random_usage;
use dunlin_comm::Message;

/// Returns the state of worker `rank` of `workers`, with three tokens per lane, after `pass` passes.
fn new_strategy(workers: usize, lanes: usize, rank: usize, pass: u64) -> (AsyncRotation, Params) {
    let params = params(lanes);
    let count = 3 * lanes;
    let row_blocks = (0..count).map(|block| ROWS * block / count..ROWS * (block + 1) / count).collect();
    let clock = pass * count as u64;
    let lanes = Lanes::new(Placement::even(lanes, workers), rank, clock);
    let run =
        Run { workers, lanes: lanes.total, strategy: "rotation:async".parse().unwrap(), ..Run::default() };
    let strategy = AsyncRotation::new(&params, &run, &lanes, row_blocks, true, None, None);
    (strategy.expect("a valid strategy"), params)
}

/// Marks all passes before `pass` as complete on the hosted lanes.
fn advance(strategy: &mut AsyncRotation, pass: u64) {
    for history in &mut strategy.histories {
        *history = VisitHistory::new(pass, strategy.row_blocks.len());
    }
}

fn body_bytes(strategy: &AsyncRotation, slot: usize, row_block: usize) -> usize {
    let table = &strategy.geometry[strategy.rotating[slot]];
    strategy.row_blocks[row_block].len() * table.stride * table.element.bytes()
}

fn set(bound: usize, lanes: &[usize]) -> IndexSet {
    let mut set = IndexSet::new(bound);
    lanes.iter().for_each(|lane| set.insert(*lane));
    set
}

fn rejection(
    strategy: &mut AsyncRotation,
    params: &mut Params,
    from: usize,
    header: &Packet,
    bytes: usize,
) -> String {
    let mut message = Message::new(header, Buffer::zeroed(bytes));
    message.from = from;
    match strategy.handle_message(message, params) {
        Ok(()) => String::new(),
        Err(error) => error.to_string(),
    }
}

fn visit(slot: u16, headers: &[(u32, u32, u64, &[usize])], queue_lengths: usize) -> Packet {
    let header = |(token, lane, pass, lanes): &(u32, u32, u64, &[usize])| TokenHeader {
        token: *token,
        lane: *lane,
        pass: *pass,
        visited: set(4, lanes),
    };
    let tokens = headers.iter().map(header).collect();
    Packet::Visit { slot, tokens, queue_lengths: vec![0; queue_lengths], entries: Vec::new() }
}

/// Two workers with two lanes each. Rank 0 hosts lanes 0 and 1 and starts with tokens 0 to 5 of 12.
#[test]
fn only_expected_tokens_are_accepted() {
    let (mut strategy, mut params) = new_strategy(2, 4, 0, 5);
    let bytes =
        [0, 1].map(|slot| (0..12).map(|block| body_bytes(&strategy, slot, block)).collect::<Vec<_>>());
    let mut deliver = |header: &Packet, bytes: usize| rejection(&mut strategy, &mut params, 1, header, bytes);
    let rejected = [
        (visit(0, &[(12, 0, 5, &[2])], 2), 0, "row block 12 for lane 0 in pass 5; there are only 12"),
        (visit(0, &[(7, 2, 5, &[3])], 2), bytes[0][7], "which cannot visit that lane here"),
        (visit(0, &[(7, 4, 5, &[3])], 2), bytes[0][7], "which cannot visit that lane here"),
        (visit(0, &[(7, 1, 5, &[1, 2])], 2), bytes[0][7], "which cannot visit that lane here"),
        (
            visit(0, &[(3, 1, 5, &[2])], 2),
            bytes[0][3],
            "row block 3 for lane 1 in pass 5, which is already here",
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
    for (header, bytes, expected) in rejected {
        let text = deliver(&header, bytes);
        assert!(
            text.contains("rank 1 sent a bad message") && text.contains(expected),
            "{text}\nlacks: {expected}"
        );
    }
    let header = |slot| visit(slot, &[(7, 1, 5, &[2])], 2);
    assert_eq!(deliver(&header(0), bytes[0][7]), "");
    assert!(deliver(&header(0), bytes[0][7]).contains("instead of table 1"));
    assert!(deliver(&visit(1, &[(8, 1, 5, &[2])], 2), bytes[1][8]).contains("instead of table 1"));
    assert_eq!(deliver(&header(1), bytes[1][7]), "");
    assert!(deliver(&header(0), bytes[0][7]).contains("which is already here"));
    // Several tokens in one message, one of them a pass ahead. A token two passes ahead is accepted but must
    // wait.
    let two_tokens = |slot| visit(slot, &[(8, 0, 5, &[2, 3]), (9, 1, 6, &[])], 2);
    assert_eq!(deliver(&two_tokens(0), (bytes[0][8]).next_multiple_of(8) + bytes[0][9]), "");
    assert_eq!(deliver(&two_tokens(1), (bytes[1][8]).next_multiple_of(8) + bytes[1][9]), "");
    assert_eq!(deliver(&visit(0, &[(10, 1, 7, &[])], 2), bytes[0][10]), "");
    assert_eq!(strategy.resident.len(), 9);
}

#[test]
fn only_copies_and_merges_of_the_current_pass_are_accepted() {
    let (mut strategy, mut params) = new_strategy(2, 4, 0, 5);
    strategy.is_synced = false;
    let bytes = body_bytes(&strategy, 0, 9);
    let mut deliver = |header: &Packet, bytes: usize| rejection(&mut strategy, &mut params, 1, header, bytes);
    let copy = |pass, token| Packet::Copy { pass, token, slot: 0, entries: Vec::new() };
    for (pass, token) in [(5, 9), (7, 9), (6, 12)] {
        let text = deliver(&copy(pass, token), bytes);
        assert!(
            text.contains(&format!("an unexpected copy of row block {token} before pass {pass}")),
            "{text}"
        );
    }
    assert!(deliver(&copy(6, 9), bytes + 4).contains("a copy of row block 9 in "));
    assert_eq!(deliver(&copy(6, 9), bytes), "");
    assert!(deliver(&copy(6, 9), bytes).contains("an unexpected copy"));
    let merge = |pass, start, end| Packet::Merge { pass, lanes: Node { start, end }, entries: Vec::new() };
    for (pass, start, end) in [(4, 2, 4), (8, 2, 4), (5, 0, 2), (5, 2, 3), (5, 4, 6)] {
        assert!(deliver(&merge(pass, start, end), 0).contains("unexpected updates"), "{pass} {start}..{end}");
    }
    assert_eq!(deliver(&merge(5, 2, 4), 0), "");
    assert!(deliver(&merge(5, 2, 4), 0).contains("unexpected updates"));
}

/// Marks a random subset of tokens as being on other workers, as under sparse transfer.
fn move_tokens_to_other_workers(strategy: &mut AsyncRotation, rng: &mut Stream, rank: usize) {
    let workers = strategy.placement.workers();
    for token_id in strategy.resident.keys().copied().collect::<Vec<_>>() {
        if rng.below(2) == 0 {
            continue;
        }
        let Some(token) = strategy.resident.remove(&token_id) else { continue };
        strategy.queue.retain(|entry| entry.3 != token_id);
        strategy
            .rows_left_at_home
            .insert(token_id, ((rank + 1 + rng.below(workers - 1)) % workers, token.values));
    }
}

/// Returns a body length for `packet` that is usually correct.
fn length_of(
    rng: &mut Stream,
    strategy: &AsyncRotation,
    packet: &Packet,
    (from, slot): (usize, u16),
) -> usize {
    let count = strategy.row_blocks.len();
    let table = usize::from(slot.min(1));
    let valid_token = |token: u32| token % count as u32;
    let bytes = |token: u32| body_bytes(strategy, table, token as usize % count);
    let incoming_bytes = |token: u32| strategy.visit_bytes(from, valid_token(token), table);
    match packet {
        _ if rng.below(6) == 0 => rng.below(4000),
        Packet::Visit { tokens, .. } => tokens
            .iter()
            .fold(0, |offset: usize, header| offset.next_multiple_of(8) + incoming_bytes(header.token)),
        Packet::Remainder { token, lane, .. } => {
            strategy.remainder_bytes(from, valid_token(*token), *lane as usize, table)
        }
        Packet::Fill { token, previous_worker, .. } => {
            strategy.fill_bytes(*previous_worker as usize, valid_token(*token), table)
        }
        Packet::Copy { token, .. } => bytes(*token),
        Packet::Merge { .. } | Packet::AllTokensHome { .. } => 0,
    }
}

/// Returns a random packet that is often almost valid.
fn packet(rng: &mut Stream, strategy: &AsyncRotation, from: usize) -> Message {
    let pass = (strategy.synced_pass + rng.below(6) as u64).saturating_sub(1);
    let slot = if rng.below(8) == 0 { rng.next() as u16 } else { rng.below(2) as u16 };
    let count = strategy.row_blocks.len();
    let random_token = |rng: &mut Stream| rng.below(count + 1) as u32;
    let mut packet = match rng.below(if strategy.feature_usage.is_some() { 6 } else { 4 }) {
        4 => Packet::Remainder {
            token: random_token(rng),
            lane: rng.below(strategy.lanes + 1) as u32,
            slot,
            entries: Vec::new(),
        },
        5 => Packet::Fill {
            token: random_token(rng),
            previous_worker: rng.below(4) as u32,
            slot,
            entries: Vec::new(),
        },
        0 => {
            let header = |rng: &mut Stream| {
                let visited: Vec<usize> = (0..strategy.lanes).filter(|_| rng.below(3) == 0).collect();
                let lane = rng.below(strategy.lanes + 1) as u32;
                TokenHeader { token: random_token(rng), lane, pass, visited: set(strategy.lanes, &visited) }
            };
            let headers = (0..1 + rng.below(2)).map(|_| header(rng)).collect();
            let queue_lengths = vec![rng.next() as u32; 1 + rng.below(3)];
            Packet::Visit { slot, tokens: headers, queue_lengths, entries: Vec::new() }
        }
        1 => Packet::Copy { pass, token: random_token(rng), slot, entries: Vec::new() },
        2 => Packet::AllTokensHome { pass },
        _ => {
            let start = rng.below(6) as u32;
            Packet::Merge {
                pass,
                lanes: Node { start, end: start + rng.below(4) as u32 },
                entries: Vec::new(),
            }
        }
    };
    let length = length_of(rng, strategy, &packet, (from, slot));
    let part = match slot == 1 || rng.below(20) == 0 {
        true => random_counts(rng, length),
        false => Part { entries: Vec::new(), body: Buffer::zeroed(length).into() },
    };
    if let Packet::Visit { entries, .. }
    | Packet::Copy { entries, .. }
    | Packet::Remainder { entries, .. }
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
        let (mut strategy, mut params) = new_strategy(workers, lanes, rank, rng.below(4) as u64);
        if rng.below(2) == 0 {
            let specs: Vec<&TableSpec> = params.replicas[1..3].iter().map(|replica| &replica.spec).collect();
            strategy = strategy.with_sparse_transfer(Some(random_usage(&mut rng, workers, ROWS, &specs)));
            move_tokens_to_other_workers(&mut strategy, &mut rng, rank);
        }
        if rng.below(2) == 0 {
            let pass = strategy.synced_pass + 1;
            advance(&mut strategy, pass);
        }
        for _ in 0..60 {
            let from = (rank + 1 + rng.below(workers - 1)) % workers;
            let mut message = packet(&mut rng, &strategy, from);
            message.from = from;
            let before = (
                strategy.resident.len(),
                strategy.copies.blocks.len(),
                strategy.merged.received_updates.len(),
            );
            let pieces = (strategy.pending_fills.len(), strategy.fills.len());
            let sent = message.head::<Packet>();
            match strategy.handle_message(message, &mut params) {
                Ok(()) => {
                    if let Ok(Packet::Visit { slot: 0, tokens: headers, queue_lengths, .. }) = sent {
                        let bytes = |header: &TokenHeader| strategy.visit_bytes(from, header.token, 1);
                        let length = headers
                            .iter()
                            .fold(0, |offset: usize, header| offset.next_multiple_of(8) + bytes(header));
                        let second_table =
                            Packet::Visit { slot: 1, tokens: headers, queue_lengths, entries: Vec::new() };
                        assert_eq!(
                            rejection(&mut strategy, &mut params, from, &second_table, length),
                            "",
                            "seed {seed}"
                        );
                    }
                    accepted[0] += usize::from(strategy.resident.len() > before.0);
                    accepted[3] += usize::from(strategy.pending_fills.len() > pieces.0);
                    accepted[4] += usize::from(strategy.fills.len() > pieces.1);
                    accepted[1] += usize::from(strategy.copies.blocks.len() > before.1);
                    accepted[2] += usize::from(strategy.merged.received_updates.len() > before.2);
                }
                Err(Error::Comm(dunlin_comm::Error::BadMessage { from: sender, .. })) => {
                    rejected += 1;
                    assert_eq!(sender, from, "seed {seed}");
                }
                Err(other) => panic!("seed {seed}: {other}"),
            }
        }
        let count = strategy.row_blocks.len();
        let present = strategy.resident.len()
            + strategy.partial_tokens.values().map(|partial| partial.headers.len()).sum::<usize>();
        let fills = strategy.fills.len();
        assert!(
            present + strategy.awaiting_fill.len() <= count && fills <= 2 * count,
            "seed {seed}: {fills} fills"
        );
        assert!(
            present <= count && strategy.copies.blocks.len() <= 2 * count,
            "seed {seed}: {present} of {count} tokens"
        );
        assert!(strategy.merged.received_updates.len() <= 3 * lanes, "seed {seed}");
        assert_eq!(strategy.queue.len(), strategy.resident.len(), "seed {seed}");
    }
    assert!(
        rejected > 50_000 && accepted.iter().all(|accepted| *accepted > 30),
        "{rejected} rejected, {accepted:?} accepted"
    );
}

#[test]
fn tokens_prefer_local_lanes_then_short_queues() {
    let (mut strategy, _) = new_strategy(3, 6, 0, 0);
    let token = |lanes: &[usize]| Token { pass: 0, visited: set(6, lanes), lane: 0, values: Vec::new() };
    strategy.queue_lengths = vec![9, 9, 5, 5, 1, 8];
    assert_eq!(strategy.next_lane(0, &token(&[0])), 1, "lane 1 is local");
    assert_eq!(strategy.next_lane(0, &token(&[0, 1])), 4, "rank 2 has nine, rank 1 ten");
    assert_eq!(strategy.next_lane(0, &token(&[0, 1, 4])), 5, "rank 2 still has less to do");
    strategy.queue_lengths[5] = 80;
    let ties: BTreeSet<usize> =
        (0..40).map(|token_id| strategy.next_lane(token_id, &token(&[0, 1]))).collect();
    assert_eq!(ties, BTreeSet::from([2, 3]), "ties are broken at random");
    assert_eq!(strategy.next_lane(0, &token(&[])), 2 + strategy.next_lane(0, &token(&[])) % 2, "a new pass");
}

#[test]
fn a_lane_ends_passes_in_order() {
    let mut history = VisitHistory::new(3, 70);
    assert!(history.has(2, 69) && !history.has(3, 69) && !history.has(9, 0));
    (0..70).for_each(|token| {
        history.record(3, token);
        if token < 69 {
            history.record(4, token);
            assert_eq!(history.end_pass(70), None);
        }
    });
    assert_eq!((history.end_pass(70), history.pass, history.count(4)), (Some(3), 4, 69));
    assert!(history.has(3, 0) && history.has(4, 68) && !history.has(4, 69) && !history.has(5, 0));
    assert!(
        IndexSet::new(70).is_below(70) && !IndexSet::new(70).is_below(64) && !set(128, &[100]).is_below(70)
    );
}

#[test]
fn all_tokens_home_notice_is_accepted_once_per_worker() {
    let (mut strategy, mut params) = new_strategy(3, 6, 0, 4);
    let mut deliver = |strategy: &mut AsyncRotation, from: usize, pass: u64| {
        rejection(strategy, &mut params, from, &Packet::AllTokensHome { pass }, 0)
    };
    assert!(deliver(&mut strategy, 1, 5).contains("an unexpected notice"), "tables are not partitioned");
    strategy.partitioned = true;
    for pass in [0, 4, 6, u64::MAX] {
        assert!(
            deliver(&mut strategy, 1, pass)
                .contains(&format!("an unexpected notice that its row blocks are home before pass {pass}"))
        );
    }
    assert_eq!([deliver(&mut strategy, 1, 5), deliver(&mut strategy, 2, 5)], ["", ""]);
    assert!(deliver(&mut strategy, 1, 5).contains("an unexpected notice"), "duplicate");
    assert!(deliver(&mut strategy, 9, 5).contains("an unexpected notice"), "unknown worker");
}

/// Rank 1 is still waiting for rank 2's tokens to return home, while rank 0 has already started the next
/// pass.
#[test]
fn a_token_of_the_next_pass_is_not_sent_home() {
    let (mut strategy, mut params) = new_strategy(3, 3, 1, 2);
    let count = strategy.row_blocks.len();
    strategy.partitioned = true;
    for slot in 0..2 {
        let header = visit(slot, &[(0, 1, 2, &[0])], 1);
        let bytes = body_bytes(&strategy, usize::from(slot), 0);
        assert_eq!(rejection(&mut strategy, &mut params, 0, &header, bytes), "");
    }
    assert_eq!(strategy.resident.len(), count / 3 + 1);
    assert!(strategy.tokens_to_send_home().is_empty() && strategy.is_home(2));
    strategy.requeue_at_home();
    let early = &strategy.resident[&0];
    assert_eq!((early.lane, early.visited.count()), (1, 1), "the token waits here for its second visit");
    strategy.resident.values_mut().for_each(|token| token.visited.clear());
    assert_eq!(strategy.tokens_to_send_home(), [0], "a token that has not started its pass goes home");
}
