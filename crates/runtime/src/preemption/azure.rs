//! Azure: the metadata service lists scheduled events for this VM and the other VMs in its group.
//!
//! `Preempt` evicts a spot VM, `Terminate` deletes a VM of a scale set, and `Reboot` and `Redeploy` restart
//! it. `Freeze` only pauses the VM for a few seconds, which a run survives. `NotBefore` is at least 30 seconds
//! in the future and is empty once the event has started. Canceled events disappear from the list.
//! Microsoft recommends polling every second. The first request enables the service and may take two minutes.
//!
//! Acknowledging an event (`StartRequests`) starts it early for all affected VMs. That would only shorten
//! their notice, so this module never acknowledges events.
//!
//! - <https://learn.microsoft.com/azure/virtual-machines/linux/scheduled-events>
//! - <https://learn.microsoft.com/azure/virtual-machines/instance-metadata-service>

use super::client::{Client, PollError, REQUEST_TIMEOUT};
use super::{Poller, Preemption, Provider, Status, date};
use dunlin::comm::time::unix_time;
use serde::Deserialize;
use std::time::Duration;

pub(super) const PROVIDER: Provider = Provider {
    name: "azure",
    address: Some("http://169.254.169.254"),
    notice_seconds: 30.0,
    poll_interval: Duration::from_secs(1),
    hint: "check that this is an Azure VM in a virtual network",
    new_poller: |address| Ok(Box::new(Azure { client: Client::new(address), name: None, is_enabled: false })),
};

/// The header that the service requires on every request.
const HEADERS: [(&str, &str); 1] = [("Metadata", "true")];
/// The timeout for the first request for scheduled events.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(130);

struct Azure {
    client: Client,
    /// The name of this VM in scheduled events.
    name: Option<String>,
    /// Whether the service has returned an event list before.
    is_enabled: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EventList {
    events: Vec<Event>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Event {
    event_type: String,
    #[serde(default)]
    resources: Vec<String>,
    #[serde(default)]
    not_before: String,
}

impl Poller for Azure {
    fn poll(&mut self) -> Result<Status, PollError> {
        let name = self.name()?;
        let timeout = if self.is_enabled { REQUEST_TIMEOUT } else { FIRST_REQUEST_TIMEOUT };
        let path = "/metadata/scheduledevents?api-version=2020-07-01";
        let response = self.client.get(path, &HEADERS, timeout)?;
        let (200, Ok(EventList { events })) = (response.status, serde_json::from_str(&response.text)) else {
            return Err(response.unexpected());
        };
        self.is_enabled = true;
        let terminates_this_vm = |event: &&Event| {
            let is_termination = ["Preempt", "Terminate", "Reboot", "Redeploy"].contains(&&*event.event_type);
            is_termination && event.resources.iter().any(|resource| resource.eq_ignore_ascii_case(&name))
        };
        let preemptions = events.iter().filter(terminates_this_vm).map(|event| Preemption {
            time: if event.not_before.is_empty() {
                Some(unix_time())
            } else {
                date::parse(&event.not_before)
            },
            reason: format!("Azure has scheduled the event {} for this VM", event.event_type),
        });
        Ok(Status::earliest(preemptions))
    }
}

impl Azure {
    fn name(&mut self) -> Result<String, PollError> {
        if let Some(name) = &self.name {
            return Ok(name.clone());
        }
        let path = "/metadata/instance/compute/name?api-version=2021-02-01&format=text";
        let response = self.client.get(path, &HEADERS, REQUEST_TIMEOUT)?;
        let name = response.text.trim();
        if response.status != 200 || name.is_empty() {
            return Err(response.unexpected());
        }
        Ok(self.name.insert(name.into()).clone())
    }
}
