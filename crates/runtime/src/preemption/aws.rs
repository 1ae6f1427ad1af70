//! Amazon EC2: the instance metadata service announces a spot interruption two minutes in advance.
//!
//! `spot/instance-action` returns 404 until then, and an action and a time afterward. A rebalance
//! recommendation may arrive earlier and indicates an elevated risk of interruption. Amazon recommends
//! polling both every 5 seconds.
//!
//! Two other items announce the end of any instance: the target state in its Auto Scaling group, which
//! changes at scale-in, and the list of scheduled maintenance events.
//!
//! Every request carries a session token (IMDSv2), and the service returns 401 once the token has expired. If
//! no token can be obtained, as in a container beyond the hop limit, requests are sent without one (IMDSv1).
//!
//! - <https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/spot-instance-termination-notices.html>
//! - <https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/rebalance-recommendations.html>
//! - <https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/configuring-instance-metadata-service.html>
//! - <https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/monitoring-instances-status-check_sched.html>

use super::client::{Client, HttpResponse, PollError, REQUEST_TIMEOUT};
use super::{Poller, Preemption, Provider, Status, date};
use dunlin::comm::Time;
use dunlin::comm::time::{Clock, unix_time};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use std::time::Duration;

pub(super) const PROVIDER: Provider = Provider {
    name: "aws",
    address: Some("http://169.254.169.254"),
    notice_seconds: 120.0,
    poll_interval: Duration::from_secs(5),
    hint: "check that this is an EC2 instance with the metadata service enabled; containers need a hop limit \
     of 2",
    new_poller: |address| {
        Ok(Box::new(Aws { client: Client::new(address), clock: Clock::start(), session: None }))
    },
};

/// The requested token lifetime, which is the maximum that EC2 allows.
const TOKEN_SECONDS: u64 = 21_600;
/// The age at which a token is renewed, a few minutes before it expires.
const TOKEN_RENEWAL_AGE: Duration = Duration::from_secs(21_000);
/// The Auto Scaling target states that end the processes of an instance or suspend them indefinitely.
const FINAL_STATES: [&str; 4] = ["Terminated", "Warmed:Terminated", "Warmed:Stopped", "Warmed:Hibernated"];
/// The maintenance events that end the processes of an instance.
const FINAL_EVENTS: [&str; 4] = ["instance-stop", "instance-retirement", "instance-reboot", "system-reboot"];

struct Aws {
    client: Client,
    clock: Clock,
    /// The session token, if the service issued one, and the time to renew it.
    session: Option<(Option<String>, Time)>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct MaintenanceEvent {
    code: String,
    state: String,
    not_before: String,
    not_after: Option<String>,
}

impl MaintenanceEvent {
    /// Returns the termination that this event announces, unless it is harmless, canceled or over.
    fn preemption(&self) -> Option<Preemption> {
        let is_over = self.not_after.as_deref().and_then(date::parse).is_some_and(|end| end < unix_time());
        if self.state != "active" || is_over || !FINAL_EVENTS.contains(&&*self.code) {
            return None;
        }
        let reason = format!("EC2 has scheduled the event {} for {}", self.code, self.not_before);
        Some(Preemption { time: Some(date::parse(&self.not_before)?), reason })
    }
}

impl Poller for Aws {
    fn poll(&mut self) -> Result<Status, PollError> {
        if let Some(action) = self.fetch_json::<Map<String, Value>>("spot/instance-action")? {
            let field = |name: &str| action.get(name).and_then(Value::as_str);
            // The notice is valid even if its timestamp cannot be parsed.
            let time = field("time").and_then(date::parse);
            let reason = format!("EC2 will {} this instance", field("action").unwrap_or("interrupt"));
            return Ok(Status { preemption: Some(Preemption { time, reason }), risk_reason: None });
        }
        if let Some(state) = self.fetch("autoscaling/target-lifecycle-state")?
            && FINAL_STATES.contains(&state.text.trim())
        {
            let reason = format!("Auto Scaling is moving this instance to the state {}", state.text.trim());
            return Ok(Status { preemption: Some(Preemption { time: None, reason }), risk_reason: None });
        }
        let events = self.fetch_json::<Vec<MaintenanceEvent>>("events/maintenance/scheduled")?;
        let mut status = Status::earliest(events.iter().flatten().filter_map(MaintenanceEvent::preemption));
        if status == Status::default()
            && self.fetch_json::<Map<String, Value>>("events/recommendations/rebalance")?.is_some()
        {
            status.risk_reason = Some("EC2 recommends moving to another instance".into());
        }
        Ok(status)
    }
}

impl Aws {
    /// Fetches and parses a metadata item, or returns `None` if it does not exist.
    fn fetch_json<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, PollError> {
        let Some(response) = self.fetch(name)? else { return Ok(None) };
        serde_json::from_str(&response.text).map(Some).map_err(|_| response.unexpected())
    }

    /// Fetches a metadata item, or returns `None` if it does not exist.
    fn fetch(&mut self, name: &str) -> Result<Option<HttpResponse>, PollError> {
        let response = self.get_in_session(name)?;
        match response.status {
            200 => Ok(Some(response)),
            404 => Ok(None),
            _ => Err(response.unexpected()),
        }
    }

    /// Sends a request in the current session, or in a new one if that has expired.
    fn get_in_session(&mut self, name: &str) -> Result<HttpResponse, PollError> {
        let now = self.clock.now();
        if let Some((token, renew_at)) = &self.session
            && now < *renew_at
        {
            let response = self.get(name, token.as_deref())?;
            if response.status != 401 {
                return Ok(response);
            }
        }
        let token = self.request_token();
        let response = self.get(name, token.as_deref().ok())?;
        if response.status == 401 {
            return Err(token.err().unwrap_or_else(|| response.unexpected()));
        }
        self.session = Some((token.ok(), now + TOKEN_RENEWAL_AGE));
        Ok(response)
    }

    fn get(&self, name: &str, token: Option<&str>) -> Result<HttpResponse, PollError> {
        let header = token.map(|token| ("X-aws-ec2-metadata-token", token));
        self.client.get(&format!("/latest/meta-data/{name}"), header.as_slice(), REQUEST_TIMEOUT)
    }

    fn request_token(&self) -> Result<String, PollError> {
        let seconds = TOKEN_SECONDS.to_string();
        let headers = [("X-aws-ec2-metadata-token-ttl-seconds", &*seconds)];
        let response = self.client.put("/latest/api/token", &headers, REQUEST_TIMEOUT)?;
        let is_token = !response.text.is_empty() && response.text.bytes().all(|byte| byte.is_ascii_graphic());
        if response.status == 200 && is_token { Ok(response.text) } else { Err(response.unexpected()) }
    }
}
