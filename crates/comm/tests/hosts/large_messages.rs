//! Tests of messages that exceed the size limit of a frame's head, of its body or of both.

use super::{addresses, dynamic_member, listed_member};
use dunlin_comm::wire::{MAX_BODY, MAX_HEAD};
use dunlin_comm::{Buffer, Channel, Cluster, Comm, EndpointEvent, Job, Message, Result};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The head size and body size of each message, in bytes. The last message checks that the connection is
/// still usable.
const SIZES: [(usize, usize); 5] =
    [(MAX_HEAD, 0), (MAX_HEAD + 1, 13), (2 * MAX_HEAD, 0), (2 * MAX_HEAD + 5, MAX_BODY + 3), (1, 1)];

/// Returns ASCII bytes with a prime period, so that misplaced chunks are detected.
fn pattern(length: usize) -> Vec<u8> {
    let mut bytes = Vec::from_iter(0..127).repeat(length.div_ceil(127));
    bytes.truncate(length);
    bytes
}

fn message((head, body): (usize, usize)) -> Message {
    Message { from: 0, head: pattern(head), body: Buffer::from(&pattern(body)[..]).into() }
}

fn assert_intact(message: &Message, (head, body): (usize, usize)) {
    assert!(message.head == pattern(head) && message.body.bytes() == pattern(body), "{head} + {body} bytes");
}

/// A job that is itself larger than a frame.
#[derive(Serialize, Deserialize)]
struct ExchangeJob(String);

impl Job for ExchangeJob {
    const NAME: &'static str = "exchange";
    type Out = usize;

    fn body(&self, comm: &mut Comm) -> Result<usize> {
        for sizes in SIZES {
            match comm.rank() {
                0 => assert_intact(&comm.recv(Channel::USER, Some(1), "a large message")?, sizes),
                _ => comm.send(0, Channel::USER, message(sizes))?,
            }
        }
        Ok(self.0.len())
    }
}

#[test]
fn large_jobs_and_messages_reach_other_ranks() {
    let addresses = addresses(2);
    let [leader, worker] = [0, 1].map(|index| Cluster::Hosts(listed_member(index, &addresses)));
    let job = ExchangeJob("x".repeat(MAX_BODY + 1));
    let worker = std::thread::spawn(move || worker.run(&ExchangeJob(String::new())));
    assert_eq!(leader.run(&job).unwrap(), [MAX_BODY + 1; 2]);
    worker.join().unwrap().unwrap();
}

#[test]
fn large_messages_reach_other_endpoints() {
    let address = &addresses(1)[0];
    let [leader, worker] =
        [true, false].map(|is_leader| dynamic_member(address, 2).endpoint(is_leader).unwrap());
    for sizes in SIZES {
        worker.send(address, Channel::USER, &message(sizes));
        match leader.next(Duration::from_secs(120)) {
            Some(EndpointEvent::Message { message, .. }) => assert_intact(&message, sizes),
            other => panic!("{sizes:?}: {other:?}"),
        }
    }
}
