//! Waits time out with the name of the awaited rank, and long waits trigger a warning first.

#![allow(clippy::unwrap_used, reason = "a test")]

use dunlin_comm::{Channel, Cluster, Error};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[test]
fn timeout_names_the_awaited_rank() {
    let error = Cluster::Threads(2)
        .run_closure(|comm| {
            comm.waits.stall_timeout = Duration::from_millis(50);
            if comm.rank() == 0 {
                comm.recv(Channel::USER, Some(1), "an answer that never comes")?;
            } else {
                let end = comm.now() + Duration::from_secs(20);
                comm.recv_deadline(Channel::USER, None, end)?;
            }
            Ok(())
        })
        .unwrap_err();
    assert!(matches!(error, Error::Timeout { .. }), "{error:?}");
    let text = error.to_string();
    assert!(text.contains("rank 1") && text.contains("an answer that never comes"), "{text}");
}

#[test]
fn long_wait_warns_once() {
    let (warning, count) = (Arc::new(Mutex::new(String::new())), Arc::new(AtomicUsize::new(0)));
    Cluster::Threads(2)
        .run_closure(|comm| {
            let (warning, count) = (warning.clone(), count.clone());
            comm.waits.warn = Some(Box::new(move |text: &str| {
                *warning.lock().unwrap() = text.to_string();
                count.fetch_add(1, Ordering::Relaxed);
            }));
            if comm.rank() == 1 {
                comm.pause(Duration::from_millis(5500));
            }
            comm.barrier()
        })
        .unwrap();
    let text = warning.lock().unwrap().clone();
    assert_eq!(count.load(Ordering::Relaxed), 1);
    assert!(text.contains("rank 0 has waited 5 s for rank 1 (all_reduce)"), "{text}");
}
