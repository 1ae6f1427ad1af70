//! Amazon EC2: the instance metadata service announces a spot interruption two minutes in advance.
//!
//! `spot/instance-action` returns 404 until then, and an action and a time afterward. A rebalance
//! recommendation may arrive earlier and indicates an elevated risk of interruption. Amazon recommends
//! polling both every 5 seconds.
//!
//! Every request carries a session token. The service returns 401 once the token has expired.
//!
//! - <https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/spot-instance-termination-notices.html>
//! - <https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/rebalance-recommendations.html>
//! - <https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/configuring-instance-metadata-service.html>

use super::client::{Client, HttpResponse, PollError, REQUEST_TIMEOUT};
use super::{Poller, Preemption, Provider, Status, date};
use dunlin::comm::Time;
use dunlin::comm::time::Clock;
use serde_json::Value;
use std::time::Duration;

pub(super) const PROVIDER: Provider = Provider {
    name: "aws",
    address: Some("http://169.254.169.254"),
    notice_seconds: 120.0,
    poll_interval: Duration::from_secs(5),
    hint: "check that this is an EC2 instance with the metadata service enabled; containers need a hop limit \
     of 2",
    new_poller: |address| {
        Ok(Box::new(Aws { client: Client::new(address), clock: Clock::start(), token: None }))
    },
};

/// The requested token lifetime, which is the maximum that EC2 allows.
const TOKEN_SECONDS: u64 = 21_600;
/// The age at which a token is renewed, a few minutes before it expires.
const TOKEN_RENEWAL_AGE: Duration = Duration::from_secs(21_000);

struct Aws {
    client: Client,
    clock: Clock,
    /// The session token and the time to renew it.
    token: Option<(String, Time)>,
}

impl Poller for Aws {
    fn poll(&mut self) -> Result<Status, PollError> {
        if let Some(action) = self.fetch_item("spot/instance-action")? {
            // The notice is valid even if its timestamp cannot be parsed.
            let time = action["time"].as_str().and_then(date::parse);
            let reason =
                format!("EC2 will {} this instance", action["action"].as_str().unwrap_or("interrupt"));
            return Ok(Status { preemption: Some(Preemption { time, reason }), risk_reason: None });
        }
        let recommendation = self.fetch_item("events/recommendations/rebalance")?;
        let risk_reason = recommendation.map(|_| "EC2 recommends moving to another instance".to_string());
        Ok(Status { preemption: None, risk_reason })
    }
}

impl Aws {
    /// Fetches a metadata item, or returns `None` if it does not exist.
    fn fetch_item(&mut self, name: &str) -> Result<Option<Value>, PollError> {
        let mut response = self.get(name)?;
        if response.status == 401 {
            self.token = None;
            response = self.get(name)?;
        }
        match (response.status, serde_json::from_str(&response.text)) {
            (404, _) => Ok(None),
            (200, Ok(Value::Object(item))) => Ok(Some(Value::Object(item))),
            _ => Err(response.unexpected()),
        }
    }

    fn get(&mut self, name: &str) -> Result<HttpResponse, PollError> {
        let token = self.token()?;
        let headers = [("X-aws-ec2-metadata-token", &*token)];
        self.client.get(&format!("/latest/meta-data/{name}"), &headers, REQUEST_TIMEOUT)
    }

    /// Returns the cached token, or requests a new one.
    fn token(&mut self) -> Result<String, PollError> {
        let now = self.clock.now();
        if let Some((token, renew_at)) = &self.token
            && now < *renew_at
        {
            return Ok(token.clone());
        }
        let seconds = TOKEN_SECONDS.to_string();
        let headers = [("X-aws-ec2-metadata-token-ttl-seconds", &*seconds)];
        let response = self.client.put("/latest/api/token", &headers, REQUEST_TIMEOUT)?;
        let is_token = !response.text.is_empty() && response.text.bytes().all(|byte| byte.is_ascii_graphic());
        if response.status != 200 || !is_token {
            return Err(response.unexpected());
        }
        self.token = Some((response.text.clone(), now + TOKEN_RENEWAL_AGE));
        Ok(response.text)
    }
}
