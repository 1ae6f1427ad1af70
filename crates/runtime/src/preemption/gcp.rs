//! Google Compute Engine: `instance/preempted` changes from `FALSE` to `TRUE` when a spot VM is preempted.
//!
//! With `wait_for_change`, the service responds when the value changes or after `timeout_sec`. `last_etag`
//! identifies the version that the client has seen (0 for none), so no change between two requests is missed.
//! The service may briefly return 503 during host maintenance.
//!
//! The response has no termination time. Shutdown begins immediately, or after 120 seconds if the VM was
//! created with a `preemptionNoticeDuration`, and the VM stops up to 30 seconds later. The service does not
//! report which case applies, so this module assumes 30 seconds.
//!
//! `instance/maintenance-event` announces host maintenance. A live migration needs no action, but a VM that
//! cannot migrate, such as one with GPUs, is stopped after a delay that depends on its machine type.
//!
//! - <https://cloud.google.com/compute/docs/metadata/getting-live-migration-notice>
//! - <https://cloud.google.com/compute/docs/instances/spot#preemption-process>
//! - <https://cloud.google.com/compute/docs/instances/create-use-spot#handle-preemption>
//! - <https://cloud.google.com/compute/docs/metadata/querying-metadata#waitforchange>

use super::client::{Client, PollError, REQUEST_TIMEOUT};
use super::{Poller, Preemption, Provider, Status};
use dunlin::comm::time::unix_time;
use std::time::Duration;

pub(super) const PROVIDER: Provider = Provider {
    name: "gcp",
    address: Some("http://metadata.google.internal"),
    notice_seconds: 30.0,
    // Requests are long polls. This delay matters only if the service responds immediately.
    poll_interval: Duration::from_secs(1),
    hint: "check that this is a Compute Engine VM",
    new_poller: |address| Ok(Box::new(Gcp { client: Client::new(address), etag: "0".into() })),
};

/// The header that the service requires on every request.
const HEADERS: [(&str, &str); 1] = [("Metadata-Flavor", "Google")];
/// The duration of a long poll, which is also how long a broken connection can go unnoticed.
const LONG_POLL_DURATION: Duration = Duration::from_secs(5);

struct Gcp {
    client: Client,
    /// The ETag of the last response.
    etag: String,
}

impl Poller for Gcp {
    fn poll(&mut self) -> Result<Status, PollError> {
        let (timeout_seconds, etag) = (LONG_POLL_DURATION.as_secs(), &self.etag);
        let path = format!(
            "/computeMetadata/v1/instance/preempted?wait_for_change=true&timeout_sec={timeout_seconds}&last_etag={etag}"
        );
        let response = self.client.get(&path, &HEADERS, LONG_POLL_DURATION + REQUEST_TIMEOUT)?;
        let preemption = match (response.status, response.text.trim()) {
            (200, "FALSE") => self.maintenance_stop()?,
            (200, "TRUE") => {
                let time = Some(unix_time() + PROVIDER.notice_seconds);
                Some(Preemption { time, reason: "Compute Engine is preempting this VM".into() })
            }
            _ => return Err(response.unexpected()),
        };
        // The ETag goes into the next URL, so accept only letters and digits.
        let etag = response.etag.filter(|etag| etag.bytes().all(|byte| byte.is_ascii_alphanumeric()));
        self.etag = etag.unwrap_or_else(|| "0".into());
        Ok(Status { preemption, risk_reason: None })
    }
}

impl Gcp {
    /// Returns the pending stop for host maintenance, if there is one.
    fn maintenance_stop(&self) -> Result<Option<Preemption>, PollError> {
        let path = "/computeMetadata/v1/instance/maintenance-event";
        let response = self.client.get(path, &HEADERS, REQUEST_TIMEOUT)?;
        match (response.status, response.text.trim()) {
            (200, "TERMINATE_ON_HOST_MAINTENANCE") => {
                let reason = "Compute Engine will stop this VM for host maintenance".into();
                Ok(Some(Preemption { time: None, reason }))
            }
            (200 | 404, _) => Ok(None),
            _ => Err(response.unexpected()),
        }
    }
}
