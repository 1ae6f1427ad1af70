//! Tests that the replies of a service arrive in the order in which it produced them, regardless of the
//! caller.

#![allow(clippy::unwrap_used, reason = "a test")]

use dunlin_comm::{
    Buffer, Channel, Cluster, Comm, Job, Locality, Message, Outbox, Result, Service, SimConfig,
};
use serde::{Deserialize, Serialize};

const REPLIES: Channel = Channel(Channel::USER.0 + 7);

/// A service that sends its message count to rank 0.
struct Counter(u64);

impl Service for Counter {
    fn handle(&mut self, _: Message, out: &mut Outbox) -> Result<()> {
        self.0 += 1;
        out.push((0, REPLIES, Message::new(&self.0, Buffer::new())));
        Ok(())
    }
}

#[test]
fn replies_stay_ordered_with_concurrent_callers() {
    let calls = 5000;
    let body = |comm: &mut Comm| {
        if comm.rank() == 0 {
            comm.install(|_| Box::new(Counter(0)));
        }
        comm.barrier()?;
        for _ in 0..calls {
            comm.call(0, Message::default())?;
        }
        let mut last = 0u64;
        while comm.rank() == 0 && last < 3 * calls {
            let count: u64 = comm.recv(REPLIES, None, "a count")?.head()?;
            assert_eq!(count, last + 1, "a reply overtook another");
            last = count;
        }
        comm.barrier()
    };
    Cluster::Threads(3).run_closure(body).unwrap();
}

/// A service that sends its message count to both the caller and its own rank.
struct ReplyToBoth(usize, u64);

impl Service for ReplyToBoth {
    fn handle(&mut self, message: Message, out: &mut Outbox) -> Result<()> {
        self.1 += 1;
        let reply = |to| (to, REPLIES, Message::new(&self.1, Buffer::new()));
        out.extend([reply(message.from), reply(self.0)]);
        Ok(())
    }
}

/// A job in which every rank calls every other rank's service, while its own service reports the incoming
/// calls.
#[derive(Serialize, Deserialize)]
pub(crate) struct CallPeers;

impl Job for CallPeers {
    const NAME: &'static str = "call_peers";
    type Out = Vec<u64>;
    fn body(&self, comm: &mut Comm) -> Result<Vec<u64>> {
        let (rank, size, rounds) = (comm.rank(), comm.size(), 300);
        comm.install(|_| Box::new(ReplyToBoth(rank, 0)));
        comm.barrier()?;
        let others: Vec<usize> = (0..size).filter(|other| *other != rank).collect();
        for _ in 0..rounds {
            others.iter().try_for_each(|other| comm.call(*other, Message::default()))?;
        }
        let (mut local_counts, expected) = (Vec::new(), rounds * others.len());
        for _ in 0..2 * expected {
            let message = comm.recv(REPLIES, None, "a count")?;
            // With shared memory, replies of other services also appear to come from this rank.
            if message.from == rank && comm.locality() != Locality::Threads {
                local_counts.push(message.head::<u64>()?);
            }
        }
        comm.barrier()?;
        Ok(local_counts)
    }
}

#[test]
fn service_messages_to_own_rank_stay_ordered() {
    let counts: Vec<u64> = (1..=600).collect();
    assert_eq!(crate::processes::cluster(3).run(&CallPeers).unwrap(), vec![counts.clone(); 3]);
    assert_eq!(Cluster::Sim(SimConfig::new(3, 5)).run(&CallPeers).unwrap(), vec![counts; 3]);
    assert_eq!(Cluster::Threads(3).run(&CallPeers).unwrap(), vec![Vec::<u64>::new(); 3]);
}
