//! Serializes events for `events.jsonl` and `--events`, with the context that only the runtime knows.

use dunlin::Result;
use dunlin::comm::{Buffer, Comm, Locality, Message};
use dunlin::run::event::Event;
use dunlin_os::time::unix_time;
use serde::Serialize;

/// The keys that are added to the start event.
#[derive(Serialize)]
pub(super) struct EventContext {
    /// The time that loading the data took.
    load_seconds: f64,
    /// The host name of each rank, if they were started separately.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    hosts: Vec<String>,
    /// Whether the run is simulated. Real times are then omitted, because they are not comparable with virtual ones.
    #[serde(skip)]
    is_simulated: bool,
}

#[derive(Serialize)]
struct Line<'a> {
    #[serde(flatten)]
    event: &'a Event,
    unix_time: f64,
    #[serde(flatten)]
    context: Option<&'a EventContext>,
}

impl EventContext {
    /// Collects the context of this attempt. If `is_multi_host` is set, all ranks must call this.
    pub(super) fn gather(comm: &mut Comm, is_multi_host: bool, load_seconds: f64) -> Result<EventContext> {
        let mut hosts = Vec::new();
        if is_multi_host {
            // `dunlin spot run --name` sets the variable.
            let host = std::env::var("DUNLIN_HOST").unwrap_or_else(|_| dunlin_os::process::host_name());
            for message in comm.all_gather(Message::new(&host, Buffer::new()))? {
                hosts.push(message.head()?);
            }
        }
        Ok(EventContext { load_seconds, hosts, is_simulated: comm.locality() == Locality::Simulator })
    }

    /// Returns `event` as one line of JSON.
    pub(super) fn line(&self, event: &Event) -> String {
        let with = |context| serde_json::to_string(&Line { event, unix_time: unix_time(), context });
        match event {
            Event::Started { .. } if !self.is_simulated => with(Some(self)),
            Event::Failed { .. } if !self.is_simulated => with(None),
            _ => serde_json::to_string(event),
        }
        .unwrap_or_default()
    }
}
