//! Tests that the simulator injects faults and reports the resulting failures.

use super::*;

/// Returns the time by which all ranks have detected the fault.
fn detection_time(fault: &Fault, config: &SimConfig) -> Option<f64> {
    match fault {
        Fault::Crash { at, .. } => Some(at.seconds() + config.network.latency_seconds),
        Fault::Silence { at, .. } | Fault::Cut { at, .. } => Some(at.seconds() + 1.5),
        _ => None,
    }
}

/// Checks that a run with faults either returns the correct result or reports the first detected failure.
fn check_outcome(seed: u64, config: &SimConfig, outcome: &Result<Vec<(u64, u64)>>, report: &Report) {
    let first = (report.fired.iter())
        .filter_map(|fault| Some((detection_time(fault, config)?, fault)))
        .min_by(|a, b| a.0.total_cmp(&b.0));
    match (outcome, first) {
        (Ok(results), None | Some((_, Fault::Cut { .. }))) => {
            let expected = Cluster::Threads(config.ranks).run_closure(|comm| mixed_workload(comm, 6));
            let expected = expected.expect("threads have no faults");
            let values: Vec<u64> = results.iter().map(|(value, _)| *value).collect();
            assert_eq!(values, expected, "seed {seed}");
            let duplicates: u64 = results.iter().map(|(_, duplicates)| duplicates).sum();
            assert!(duplicates <= report.frames_doubled as u64, "seed {seed}");
        }
        (Err(Error::Lost(failure)), Some((_, fault))) => {
            assert_eq!(
                Some(failure.rank),
                fault.failed_rank(),
                "seed {seed}: {failure} after {:?}",
                report.fired
            );
            let cause = match fault {
                Fault::Crash { .. } => "it crashed".to_string(),
                Fault::Silence { .. } => "no heartbeat for 1.5 s".to_string(),
                Fault::Cut { a, b, .. } => format!("cut off from rank {}", a.min(b)),
                _ => unreachable!("this fault is not fatal"),
            };
            assert_eq!(failure.cause, cause, "seed {seed}");
        }
        (outcome, first) => panic!("seed {seed}: {outcome:?} after {first:?} of {:?}", report.fired),
    }
}

#[test]
fn random_faults_reproducibly_succeed_or_report_the_first_failure() {
    let mut fired = BTreeMap::new();
    let (mut resent, mut duplicated, mut duplicates, mut successes, mut with_status) = (0, 0, 0, 0, 0);
    for seed in 0..1000 {
        let ranks = 3 + seed as usize % 3;
        let mut config = SimConfig::new(ranks, seed);
        config.record = true;
        config.faults = Fault::random(seed, ranks, Time::from_seconds(0.007));
        let run = || run_sim(&config, |comm| Ok((mixed_workload(comm, 6)?, comm.counters().duplicates)));
        let (outcome, report) = run();
        check_outcome(seed, &config, &outcome, &report);
        let (replayed_outcome, replayed) = run();
        assert_eq!(replayed, report, "seed {seed}");
        assert_eq!(format!("{replayed_outcome:?}"), format!("{outcome:?}"), "seed {seed}");

        report.fired.iter().for_each(|fault| *fired.entry(fault.kind()).or_insert(0) += 1);
        (resent, duplicated) = (resent + report.frames_resent, duplicated + report.frames_doubled);
        match outcome {
            Ok(results) => {
                successes += 1;
                duplicates += results.iter().map(|(_, duplicates)| duplicates).sum::<u64>();
            }
            Err(Error::Lost(RankFailure { held: status, .. })) => {
                with_status += usize::from(status.starts_with("round"))
            }
            Err(_) => {}
        }
    }
    println!(
        "{successes} succeeded; fired {fired:?}; {resent} resent, {duplicated} duplicated, {duplicates} dropped"
    );
    for kind in Fault::KINDS {
        assert!(fired.get(kind).is_some_and(|count| *count >= 100), "{kind} fired too rarely: {fired:?}");
    }
    assert!(resent > 100 && duplicated > 100 && duplicates > 100, "{resent}, {duplicated}, {duplicates}");
    assert!((300..700).contains(&successes), "{successes} runs succeeded");
    assert!(with_status > 200, "{with_status} failures include a status");
}

#[test]
fn panic_or_error_releases_the_run_permit_and_is_reported() {
    let errors = Mutex::new(Vec::new());
    let fail = |trigger: fn() -> Result<()>| {
        let (outcome, _) = run_sim(&SimConfig::new(3, 1), |comm| {
            if comm.rank() == 1 {
                comm.set_status("lane 7");
                comm.pause(Duration::from_millis(3));
                trigger()?;
            }
            let received = comm.recv(MESSAGES, Some(1), "a message");
            errors.lock().unwrap().push((comm.now(), received.as_ref().unwrap_err().to_string()));
            received
        });
        outcome.unwrap_err().to_string()
    };
    assert!(fail(|| panic!("on purpose")).contains("panicked: on purpose"));
    assert_eq!(fail(|| Err(Error::Body("no more data".into()))), "no more data");
    let errors = errors.into_inner().unwrap();
    assert_eq!(errors.len(), 4);
    for (time, text) in &errors {
        assert!(text.starts_with("rank 1 failed: "), "{text}");
        assert!(text.ends_with("last status: lane 7"), "{text}");
        assert!((0.0030..0.0033).contains(&time.seconds()), "one latency after it happened: {time:?}");
    }
}

#[test]
fn deadlock_is_reported_to_all_ranks_with_their_states() {
    let errors = Mutex::new(Vec::new());
    let (outcome, _) = run_sim(&SimConfig::new(3, 1), |comm| {
        comm.set_status(&format!("lane {}", comm.rank()));
        if comm.rank() == 2 {
            return Ok(());
        }
        let received = comm.recv_deadline(MESSAGES, None, Time::NEVER);
        errors.lock().unwrap().push(received.as_ref().unwrap_err().to_string());
        received.map(drop)
    });
    std::assert_matches!(outcome, Err(Error::Timeout { .. }));
    let errors = errors.into_inner().unwrap();
    assert_eq!(errors.len(), 2);
    for text in errors {
        for part in [
            "deadlock",
            "rank 0 has been waiting",
            "(lane 0)",
            "rank 1 has been waiting",
            "(lane 1)",
            "rank 2 ended",
        ] {
            assert!(text.contains(part), "{part:?} is not in {text}");
        }
    }
}

/// Returns the arrival times at rank 1 of one-megabyte messages that rank 0 sends at the given milliseconds.
fn arrivals(fault: Fault, sent: &[u64]) -> Vec<f64> {
    let config = SimConfig { faults: vec![fault], ..jitter_free(2) };
    let (times, report) = run_sim(&config, |comm| {
        let mut times = Vec::new();
        for at in sent {
            if comm.rank() == 1 {
                comm.recv(MESSAGES, Some(0), "a megabyte")?;
                times.push(comm.now().seconds());
                continue;
            }
            let wait = Time(at * 1_000_000).since(comm.now());
            comm.pause(wait);
            let body = Buffer::zeroed(1_000_000 - dunlin_comm::wire::HEADER_BYTES);
            comm.send(1, MESSAGES, Message::new(&(), body))?;
        }
        match comm.rank() {
            // Keep rank 0 alive until everything arrives, because a finished rank has no connections to
            // break.
            0 => drop(comm.recv(MESSAGES, Some(1), "the acknowledgment")?),
            _ => comm.send(0, MESSAGES, message(&[]))?,
        }
        Ok(times)
    });
    assert_eq!(report.fired, config.faults);
    times.expect("no rank should fail").swap_remove(1)
}

#[test]
fn delay_and_reconnect_shift_arrival_times() {
    let assert_close = |actual: Vec<f64>, expected: &[f64]| {
        let close = actual.iter().zip(expected).all(|(a, b)| (a - b).abs() < 1e-8);
        assert!(close && actual.len() == expected.len(), "{actual:?} is not {expected:?}");
    };
    let (from, until) = (Time(0), Time(1_000_000));
    let delay = Fault::Delay { a: 1, b: 0, from, until, extra_seconds: 1.0 };
    assert_close(arrivals(delay, &[0, 2]), &[1.0081, 1.0161]); // The second frame is not delayed but must not overtake.
    let reconnect = Fault::Reconnect { a: 1, b: 0, at: Time(4_000_000) };
    assert_close(arrivals(reconnect.clone(), &[0]), &[0.0161]); // The first attempt still occupies the NIC in full.
    assert_close(arrivals(reconnect, &[5]), &[0.0131]); // The frame is sent after the reconnect.
    let duplicating = Fault::Reconnect { a: 1, b: 0, at: Time(50_000_000) };
    assert_close(arrivals(duplicating, &[0, 51]), &[0.0081, 0.0662]); // A handshake, then a duplicate of the first frame.
}

#[test]
fn stopped_rank_sends_nothing_and_is_reported_as_failed() {
    for (fault, cause) in [
        (Fault::Crash { rank: 0, at: Time(5_000_000) }, "it crashed"),
        (Fault::Silence { rank: 0, at: Time(5_000_000) }, "no heartbeat"),
    ] {
        let mut config = jitter_free(2);
        config.record = true;
        config.network.latency_seconds = 0.5;
        config.faults = vec![fault];
        let received_count = Mutex::new(0);
        let (outcome, report) = run_sim(&config, |comm| {
            if comm.rank() == 0 {
                comm.send(1, MESSAGES, message(&[1]))?;
                comm.pause(Duration::from_millis(10)); // The fault occurs during this pause.
                comm.send(1, MESSAGES, message(&[2]))?;
                comm.recv(MESSAGES, Some(1), "an answer")?;
                *received_count.lock().unwrap() += 1;
                return Ok(());
            }
            comm.recv(MESSAGES, Some(0), "the message sent before the fault")?;
            comm.send(0, MESSAGES, message(&[3]))?;
            comm.recv(MESSAGES, Some(0), "the message sent after the fault").map(drop)
        });
        assert_eq!(*received_count.lock().unwrap(), 0, "a stopped rank must not receive messages");
        assert_eq!(report.transcript.lines().filter(|line| line.contains(" 0>1 ")).count(), 1);
        let text = outcome.expect_err("rank 0 should fail").to_string();
        assert!(text.starts_with(&format!("rank 0 failed: {cause}")), "{text}");
    }
}

#[test]
fn cut_between_finished_ranks_is_harmless() {
    let cut = |at| {
        let mut config = SimConfig::new(3, 1);
        config.faults = vec![Fault::Cut { a: 1, b: 2, at: Time::from_seconds(at) }];
        run_sim(&config, |comm| {
            comm.pause(Duration::from_secs(if comm.rank() == 0 { 10 } else { 1 }));
            comm.poll()
        })
    };
    for (at, fired) in [(0.5, 1), (5.0, 0)] {
        let (outcome, report) = cut(at);
        assert!(outcome.is_ok(), "{outcome:?}");
        assert_eq!(report.fired.len(), fired);
    }
}
