//! The signature of the active run in etcd.
//!
//! Any worker can be elected leader, including a standby that has never joined, and it then trains with its own flags and files.
//! A process must therefore match the stored signature before it takes part in elections. All processes renew the same lease, so
//! the signature survives any leader and expires shortly after the last process exits.

use super::{Coordinator, Entry, EtcdKey, LEASE_SECONDS};
use crate::signals;
use dunlin::comm::time::{Clock, sleep};
use dunlin::{Error, Result, comm};
use serde_json::json;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// Seconds to wait for a different signature to expire, since it may belong to a run that has just ended.
const EXPIRY_TIMEOUT: f64 = LEASE_SECONDS as f64 + 2.0;

/// A guard that keeps the signature alive.
pub(crate) struct Registration {
    _stop: Sender<()>,
}

impl Coordinator {
    /// Stores `signature` if no run is active, and otherwise validates the active run's signature with `check`.
    ///
    /// # Errors
    /// The error of `check`; an interrupt; a launch error if etcd is unavailable for `timeout`.
    pub(crate) fn register(
        &self,
        signature: &str,
        timeout: Duration,
        check: impl Fn(&str) -> Result<()>,
    ) -> Result<Registration> {
        let key = self.key("dunlin-signature");
        let (clock, mut first_mismatch) = (Clock::start(), None);
        let accepted = loop {
            let now = clock.now().seconds();
            match get_or_insert(&key, signature) {
                Ok(entry) => match check(&entry.value) {
                    Ok(()) => break entry.value,
                    Err(error) if now - *first_mismatch.get_or_insert(now) > EXPIRY_TIMEOUT => {
                        return Err(error);
                    }
                    Err(_) => {}
                },
                Err(error) if now > timeout.as_secs_f64() => {
                    return Err(
                        comm::Error::Launch(format!("etcd was unavailable for {now:.0} s: {error}")).into()
                    );
                }
                Err(error) => key.log_outage(&error, "retrying"),
            }
            if signals::stop_requested() {
                return Err(Error::Interrupted("interrupted while waiting for etcd".into()));
            }
            sleep(Duration::from_millis(200));
        };
        let (_stop, stopped) = channel();
        std::thread::spawn(move || {
            loop {
                // Failures are retried in the next round; the leader reports outages.
                if let Some(entry) =
                    get_or_insert(&key, &accepted).ok().filter(|entry| entry.value == accepted)
                {
                    let _ = key.request("lease/keepalive", &json!({"ID": entry.lease}));
                }
                if stopped.recv_timeout(Duration::from_secs(LEASE_SECONDS) / 3)
                    != Err(RecvTimeoutError::Timeout)
                {
                    return;
                }
            }
        });
        Ok(Registration { _stop })
    }
}

fn get_or_insert(key: &EtcdKey, value: &str) -> std::result::Result<Entry, String> {
    key.get()?.map_or_else(|| key.compare_and_swap(None, value), Ok)
}
