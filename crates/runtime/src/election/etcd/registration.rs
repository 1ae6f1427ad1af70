//! Stores the signature of the active run in etcd: digests of the run's options and input files.
//!
//! Any worker can be elected leader, including a standby that has never joined, and it then trains with its
//! own flags and files. A process must therefore match the stored signature before it takes part in
//! elections. All processes renew the same lease, so the signature outlives the failure of any leader and
//! expires shortly after the last process exits.

use super::{Coordinator, Entry, EtcdKey};
use crate::control::RunControl;
use dunlin::comm::time::{Clock, sleep};
use dunlin::{Error, Result, comm};
use serde_json::json;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// The extra seconds, beyond the lease duration, to wait for a mismatched signature to expire. That signature
/// may belong to a run that has just ended.
const EXPIRY_MARGIN: f64 = 2.0;

/// A guard that renews the signature's lease until it is dropped.
pub(crate) struct Registration {
    _stop: Sender<()>,
}

impl Coordinator {
    /// Stores `signature` if no run is active, and otherwise validates the active run's signature with
    /// `check`.
    ///
    /// # Errors
    /// Returns the error of `check`, [`Error::Interrupted`] after a stop request, or a launch error if etcd
    /// is unavailable for `timeout`.
    pub(crate) fn register(
        &self,
        signature: &str,
        timeout: Duration,
        control: &RunControl,
        check: impl Fn(&str) -> Result<()>,
    ) -> Result<Registration> {
        let timeouts = control.timeouts;
        let key = self.key("dunlin-signature", &timeouts);
        let (clock, mut first_mismatch) = (Clock::start(), None);
        let active_signature = loop {
            let now = clock.now().seconds();
            match get_or_insert(&key, signature) {
                Ok(entry) => match check(&entry.value) {
                    Ok(()) => break entry.value,
                    Err(error)
                        if now - *first_mismatch.get_or_insert(now) > timeouts.lease + EXPIRY_MARGIN =>
                    {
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
            if control.stop_requested() {
                return Err(Error::Interrupted("interrupted while waiting for etcd".into()));
            }
            sleep(Duration::from_millis(200));
        };
        let (_stop, stop_receiver) = channel();
        std::thread::spawn(move || {
            loop {
                // Failures are retried in the next round; the leader reports outages.
                if let Some(entry) = get_or_insert(&key, &active_signature)
                    .ok()
                    .filter(|entry| entry.value == active_signature)
                {
                    let _ = key.request("lease/keepalive", &json!({"ID": entry.lease}));
                }
                if stop_receiver.recv_timeout(Duration::from_secs_f64(timeouts.lease_renewal))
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
