//! Tests that the simulator is reproducible, models the network, and reports every failure.

#![allow(clippy::unwrap_used, reason = "a test")]

mod faults;

use dunlin_comm::cluster::run_sim;
use dunlin_comm::collective::Op;
use dunlin_comm::link::sim::Report;
use dunlin_comm::time::Clock;
use dunlin_comm::{
    Buffer, Channel, Cluster, Comm, Error, Fault, Locality, Message, Network, Outbox, RankFailure, Result,
    Service, SimConfig, Stragglers, Time,
};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

const MESSAGES: Channel = Channel::USER;

fn message(values: &[u64]) -> Message {
    Message::new(&(), Buffer::from(values))
}

/// Returns a configuration without network or compute jitter.
fn jitter_free(ranks: usize) -> SimConfig {
    let network = Network { jitter: 0.0, ..Network::default() };
    SimConfig { network, compute_jitter: 0.0, ..SimConfig::new(ranks, 1) }
}

/// A service that replies with the running sum of the values it receives.
#[derive(Default)]
struct Adder(u64);

impl Service for Adder {
    fn handle(&mut self, message: Message, out: &mut Outbox) -> Result<()> {
        self.0 += message.head::<u64>()?;
        out.push((message.from, MESSAGES, Message::new(&self.0, Buffer::new())));
        Ok(())
    }
}

/// Exercises every operation: compute, send, receive from one or any rank, poll, call a service and reduce.
/// The result depends on all of them but not on the order of events.
fn mixed_workload(comm: &mut Comm, rounds: u64) -> Result<u64> {
    let (rank, size) = (comm.rank(), comm.size());
    comm.install(|_| Box::new(Adder::default()));
    comm.barrier()?;
    let (mut total, mut messages) = (0, 0);
    for round in 0..rounds {
        comm.set_status(&format!("round {round}"));
        comm.pause(Duration::from_micros(100 + 137 * ((rank as u64 + round) % 5)));
        let bulk = vec![round + rank as u64; 1 + 100 * ((rank + round as usize) % 7)];
        comm.send((rank + 1) % size, Channel(20), message(&bulk))?;
        comm.call((rank + round as usize) % size, Message::new(&(round + 1), Buffer::new()))?;
        while comm.recv_deadline(Channel(21), None, Time(0))?.is_some() {
            messages += 1; // Only the final count is independent of the order of events.
        }
        let received = comm.recv(Channel(20), Some((rank + size - 1) % size), "the neighbor")?;
        total += received.numbers::<u64>(0, 1)?[0];
        let _: u64 = comm.recv(MESSAGES, None, "the adder")?.head()?;
        comm.send((rank + 2) % size, Channel(21), message(&[1]))?;
        if round % 3 == 0 {
            let mut sum = [total, 1];
            comm.all_reduce(&mut sum, Op::Sum)?;
            assert_eq!(sum[1], size as u64);
            total = total.wrapping_mul(31).wrapping_add(sum[0] % 7);
        }
    }
    comm.barrier()?; // All small messages have been sent, and links preserve order.
    while comm.recv_deadline(Channel(21), None, Time(0))?.is_some() {
        messages += 1;
    }
    Ok(total * 1000 + messages)
}

#[test]
fn one_seed_replays_to_identical_bytes_and_another_does_not() {
    let run = |seed| {
        let mut config = SimConfig::new(5, seed);
        config.record = true;
        config.stragglers = Stragglers::Random { probability: 0.2, factor: 5.0 };
        let (results, report) = run_sim(&config, |comm| mixed_workload(comm, 9).map(|_| comm.now()));
        (results.unwrap(), report)
    };
    let (times, report) = run(7);
    assert!(report.transcript.lines().count() as u64 == report.frames_delivered);
    assert!(report.frames_delivered > 5 * 9 * 3);
    for _ in 0..3 {
        let replayed = run(7);
        assert_eq!(replayed.1.transcript.as_bytes(), report.transcript.as_bytes());
        assert_eq!(replayed, (times.clone(), report.clone()));
    }
    assert_ne!(run(8).1.transcript, report.transcript);
}

#[test]
fn seeds_explore_different_orders() {
    let mut orders = std::collections::BTreeSet::new();
    for seed in 0..50 {
        let (results, _) = run_sim(&SimConfig::new(4, seed), |comm| {
            if comm.rank() > 0 {
                comm.send(0, MESSAGES, message(&[]))?;
                return Ok(Vec::new());
            }
            (0..3).map(|_| comm.recv(MESSAGES, None, "a message").map(|m| m.from)).collect::<Result<Vec<_>>>()
        });
        orders.insert(results.unwrap().swap_remove(0));
    }
    assert_eq!(orders.len(), 6, "three messages can arrive in six orders");
}

/// Sends one megabyte for each (sender, receiver) pair at once, and returns the time of the last arrival.
fn last_arrival(frames: &[(usize, usize)]) -> f64 {
    let (times, _) = run_sim(&jitter_free(3), |comm| {
        let rank = comm.rank();
        for (_, to) in frames.iter().filter(|(from, _)| *from == rank) {
            let body = Buffer::zeroed(1_000_000 - dunlin_comm::wire::HEADER_BYTES);
            comm.send(*to, MESSAGES, Message::new(&(), body))?;
        }
        for _ in frames.iter().filter(|(_, to)| *to == rank) {
            comm.recv(MESSAGES, None, "a megabyte")?;
        }
        Ok(if frames.iter().any(|(_, to)| *to == rank) { comm.now().seconds() } else { 0.0 })
    });
    times.expect("no faults are injected").into_iter().fold(0.0, f64::max)
}

#[test]
fn bandwidth_is_shared_per_nic_and_latency_adds_up() {
    let assert_close = |a: f64, b: f64| assert!((a - b).abs() < 1e-8, "{a} is not {b}");
    assert_close(last_arrival(&[(0, 2)]), 0.0081); // 8 Mbit at 1 Gbit/s and 100 µs
    assert_close(last_arrival(&[(0, 2), (1, 2)]), 0.0161); // limited by the receiver's NIC
    assert_close(last_arrival(&[(0, 1), (0, 2)]), 0.0161); // limited by the sender's NIC
    assert_close(last_arrival(&[(0, 2), (0, 2)]), 0.0161);
    assert_close(last_arrival(&[(0, 1), (1, 0)]), 0.0081); // full duplex
    assert_close(last_arrival(&[(0, 1), (1, 2), (2, 0)]), 0.0081); // the switch does not block

    let mut high_latency = jitter_free(2);
    high_latency.network.latency_seconds = 0.25;
    high_latency.network.bandwidth_bits_per_second = f64::INFINITY;
    let (times, _) = run_sim(&high_latency, |comm| {
        for hop in 0..4 {
            match hop % 2 == comm.rank() {
                true => comm.send(1 - comm.rank(), MESSAGES, message(&[]))?,
                false => drop(comm.recv(MESSAGES, None, "the ping")?),
            }
        }
        Ok(comm.now())
    });
    assert_eq!(times.unwrap(), [Time::from_seconds(1.0), Time::from_seconds(0.75)]);
}

#[test]
fn a_straggler_takes_its_factor_of_virtual_time() {
    let mut config = jitter_free(2);
    config.stragglers = Stragglers::Fixed(vec![(1, 4.0)]);
    let work = |comm: &mut Comm| {
        (0..100).for_each(|_| comm.pause(Duration::from_millis(1)));
        Ok(comm.now().0)
    };
    assert_eq!(run_sim(&config, work).0.unwrap(), [100_000_000, 400_000_000]);

    config.stragglers = Stragglers::Random { probability: 0.1, factor: 5.0 };
    let many_pauses = |comm: &mut Comm| {
        (0..10_000).for_each(|_| comm.pause(Duration::from_millis(1)));
        Ok(comm.now().seconds())
    };
    for seconds in run_sim(&config, many_pauses).0.unwrap() {
        assert!(
            (13.5..14.5).contains(&seconds),
            "expected 14 s, because a tenth of 10 s takes five times as long: {seconds}"
        );
    }

    let (times, _) = run_sim(&SimConfig::new(2, 5), many_pauses);
    for seconds in times.unwrap() {
        assert!((9.99..10.01).contains(&seconds) && seconds != 10.0, "jitter should average out: {seconds}");
    }
}

#[test]
fn endless_polling_fails_but_long_polling_succeeds() {
    let (outcome, _) = run_sim(&SimConfig::new(2, 1), |comm| {
        while comm.recv_deadline(MESSAGES, None, Time(0))?.is_none() {}
        Ok(())
    });
    let text = outcome.unwrap_err().to_string();
    assert!(text.contains("all ranks have only been polling"), "{text}");

    let (times, _) = run_sim(&SimConfig::new(2, 1), |comm| {
        if comm.rank() == 0 {
            comm.pause(Duration::from_secs(500));
            comm.send(1, MESSAGES, message(&[1]))?;
        } else {
            while comm.recv_deadline(MESSAGES, None, Time(0))?.is_none() {}
        }
        Ok(comm.now().seconds())
    });
    let times = times.unwrap();
    assert!(times[1] > times[0] && times[1] < times[0] * 1.001, "{times:?}");
}

#[test]
fn waits_end_at_their_virtual_deadline() {
    let (times, _) = run_sim(&SimConfig::new(2, 1), |comm| {
        let deadline = Time::from_seconds(3600.0 * (1 + comm.rank()) as f64);
        assert!(comm.recv_deadline(MESSAGES, None, deadline)?.is_none());
        let now = comm.now();
        comm.waits.stall_timeout = Duration::from_secs(5);
        let stalled = comm.recv(MESSAGES, Some(1 - comm.rank()), "nothing").unwrap_err().to_string();
        assert!(stalled.contains("timed out after 5.0 s waiting for rank"), "{stalled}");
        Ok(now.seconds())
    });
    assert_eq!(times.unwrap(), [3600.0, 7200.0]);
}

#[test]
fn rank_that_finishes_early_delivers_its_frames_and_does_not_fail() {
    let (results, report) = run_sim(&SimConfig::new(2, 3), |comm| {
        assert_eq!(comm.locality(), Locality::Simulator);
        if comm.rank() == 0 {
            (0..50).try_for_each(|i| comm.send(1, MESSAGES, message(&[i])))?;
            return Ok((0, comm.counters().bytes_sent));
        }
        comm.pause(Duration::from_secs(1));
        let mut sum = 0;
        for _ in 0..50 {
            sum += comm.recv(MESSAGES, Some(0), "a number")?.numbers::<u64>(0, 1)?[0];
        }
        Ok((sum, comm.counters().bytes_sent))
    });
    assert_eq!(results.unwrap(), [(0, 50 * 48), (49 * 50 / 2, 0)]);
    assert_eq!(report.frames_delivered, 50);
}

#[test]
fn the_same_code_gives_the_same_results_on_threads() {
    for ranks in [1, 2, 3, 6] {
        let body = |comm: &mut Comm| mixed_workload(comm, 7);
        let threads = Cluster::Threads(ranks).run_closure(body).unwrap();
        let cluster = Cluster::Sim(SimConfig::new(ranks, 11));
        assert_eq!(cluster.ranks(), ranks);
        assert_eq!(cluster.run_closure(body).unwrap(), threads);
    }
}

#[test]
fn invalid_configuration_is_rejected() {
    let outcome = Cluster::Sim(SimConfig::new(0, 1)).run_closure(|_| Ok(()));
    std::assert_matches!(outcome, Err(Error::Launch(_)));
}

#[test]
fn poll_sees_all_frames_delivered_so_far() {
    let mut config = jitter_free(2);
    config.network =
        Network { bandwidth_bits_per_second: f64::INFINITY, latency_seconds: 0.001, jitter: 0.0 };
    let (has_message, _) = run_sim(&config, |comm| {
        if comm.rank() == 0 {
            comm.pause(Duration::from_millis(1));
            comm.send(1, MESSAGES, message(&[]))?;
            return Ok([false; 2]);
        }
        comm.pause(Duration::from_nanos(1_990_000));
        let arrived_early = comm.recv_deadline(MESSAGES, None, Time(0))?.is_some();
        let remaining = Time(2_000_000).since(comm.now());
        comm.pause(remaining);
        Ok([arrived_early, comm.recv_deadline(MESSAGES, None, Time(0))?.is_some()])
    });
    assert_eq!(has_message.unwrap()[1], [false, true]);
}

/// Prints the cost of a context switch:
/// `cargo test -p dunlin-comm --test ranks -- context_switch --ignored --nocapture`.
#[test]
#[ignore = "prints a measurement"]
fn context_switch_cost() {
    for ranks in [2, 8, 64] {
        let rounds = 20_000 / ranks;
        let clock = Clock::start();
        let (outcome, report) = run_sim(&SimConfig::new(ranks, 1), |comm| {
            for round in 0..rounds {
                if comm.rank() > 0 || round > 0 {
                    comm.recv(MESSAGES, None, "the token")?;
                }
                comm.send((comm.rank() + 1) % ranks, MESSAGES, message(&[]))?;
            }
            Ok(())
        });
        outcome.unwrap();
        let micros = clock.now().seconds() * 1e6 / report.hand_overs as f64;
        println!("{ranks} ranks: {micros:.2} µs per context switch, {} switches", report.hand_overs);
    }
}
