//! Tests that a wait times out with an error that names the awaited rank.

#![allow(clippy::unwrap_used, reason = "a test")]

use dunlin_comm::{Channel, Cluster, Error};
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
    std::assert_matches!(error, Error::Timeout { .. });
    let text = error.to_string();
    assert!(text.contains("rank 1") && text.contains("an answer that never comes"), "{text}");
}
