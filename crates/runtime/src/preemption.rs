//! Preemption notices from cloud providers and cluster schedulers.
//!
//! Each provider has a submodule and an entry in `PROVIDERS`. A background thread polls the provider for its
//! current status and reports changes. Polling costs one request every few seconds and makes a lost response
//! harmless.
//!
//! A provider is polled only if the user selects it, because outside that cloud its metadata address may
//! belong to something else.

mod aws;
mod azure;
mod client;
mod date;
mod gcp;
mod mock;
mod signals;
mod simulation;
#[cfg(test)]
mod tests;

pub use simulation::simulate_notice;

use crate::console::log_line;
use client::PollError;
use dunlin::comm::time::{Clock, unix_time};
use dunlin::util::humanize::did_you_mean;
use dunlin::{Error, Result};
use std::fmt::{Display, Formatter};
use std::str::FromStr;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// The supported providers.
static PROVIDERS: [Provider; 5] =
    [aws::PROVIDER, gcp::PROVIDER, azure::PROVIDER, signals::KUBERNETES, signals::SLURM];

/// The number of consecutive failed polls before an outage is logged, for a service that has responded
/// before. Brief outages are normal.
const MAX_FAILED_POLLS: usize = 3;

/// The maximum time before a scheduled termination at which the instance drains, in seconds. Maintenance can
/// be announced weeks in advance.
const MAX_DRAIN_LEAD_SECONDS: f64 = 900.0;

/// A cloud provider or scheduler that sends preemption notices.
#[derive(Debug)]
struct Provider {
    /// The name used in `--notice`.
    name: &'static str,
    /// The documented URL of the metadata service, or `None` if the provider sends signals.
    address: Option<&'static str>,
    /// The documented default time from the notice to termination, in seconds.
    notice_seconds: f64,
    /// The delay between a response and the next poll.
    poll_interval: Duration,
    /// A troubleshooting hint for when the service does not respond.
    hint: &'static str,
    /// Creates a poller for the given address, which signal-based providers ignore.
    new_poller: fn(&str) -> Result<Box<dyn Poller>>,
}

/// A client that queries the preemption status of this instance.
trait Poller: Send {
    /// Returns the current status. Blocks for a few seconds at most, unless the provider documents a slower
    /// first response.
    fn poll(&mut self) -> std::result::Result<Status, PollError>;
}

/// The preemption status of this instance at one point in time.
#[derive(Clone, Debug, Default, PartialEq)]
struct Status {
    preemption: Option<Preemption>,
    /// The reason for an elevated risk of preemption, if there is one.
    risk_reason: Option<String>,
}

impl Status {
    /// Returns the status for the earliest of `preemptions`, which is only a risk while it is far away.
    fn earliest(preemptions: impl IntoIterator<Item = Preemption>) -> Status {
        let time = |preemption: &Preemption| preemption.time.unwrap_or(0.0);
        match preemptions.into_iter().min_by(|a, b| time(a).total_cmp(&time(b))) {
            Some(distant) if time(&distant) > unix_time() + MAX_DRAIN_LEAD_SECONDS => {
                Status { preemption: None, risk_reason: Some(distant.reason) }
            }
            preemption => Status { preemption, risk_reason: None },
        }
    }
}

/// A scheduled preemption of this instance.
#[derive(Clone, Debug, PartialEq)]
struct Preemption {
    /// The termination time as a Unix timestamp, if the provider reports it.
    time: Option<f64>,
    reason: String,
}

/// A source of preemption notices, parsed from a provider name such as `aws`, or from `aws=http://HOST:PORT`
/// to override the address of the metadata service.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NoticeSource {
    provider: &'static Provider,
    /// The URL to poll. Empty for providers that send signals.
    address: String,
}

impl FromStr for NoticeSource {
    type Err = Error;

    fn from_str(text: &str) -> Result<NoticeSource> {
        let (name, address) = text.split_once('=').map_or((text, None), |(name, rest)| (name, Some(rest)));
        let Some(provider) = PROVIDERS.iter().find(|provider| provider.name == name) else {
            let names = PROVIDERS.each_ref().map(|provider| provider.name);
            let suggestion = did_you_mean(name, &names);
            return Err(Error::Usage(format!(
                "unknown provider; expected one of {}{suggestion}",
                names.join(", ")
            )));
        };
        match (provider.address, address) {
            (None, Some(_)) => {
                Err(Error::Usage(format!("{name} sends signals and does not accept an address")))
            }
            (_, Some(address)) => NoticeSource::with_address(provider, address),
            (default, None) => Ok(NoticeSource { provider, address: default.unwrap_or_default().into() }),
        }
    }
}

impl NoticeSource {
    /// Returns a source for `provider` with a custom service address.
    fn with_address(provider: &'static Provider, address: &str) -> Result<NoticeSource> {
        match client::is_address(address) {
            true => Ok(NoticeSource { provider, address: address.trim_end_matches('/').into() }),
            false => Err(Error::Usage(format!(
                "invalid service address '{address}': expected {}=http://HOST:PORT",
                provider.name
            ))),
        }
    }

    /// Returns true unless the user overrode the service address.
    pub(crate) fn has_default_address(&self) -> bool {
        self.address == self.provider.address.unwrap_or_default()
    }

    /// Returns the provider's documented time from the notice to termination, in seconds.
    pub(crate) fn notice_seconds(&self) -> f64 {
        self.provider.notice_seconds
    }
}

impl Display for NoticeSource {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.provider.name)
    }
}

/// A change in the preemption status.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum PreemptionEvent {
    /// The instance will be preempted.
    Preemption {
        /// The seconds until termination, if known.
        seconds_left: Option<f64>,
        reason: String,
    },
    /// The risk of preemption is elevated. This informs forecasts but is no reason to drain.
    AtRisk { reason: String },
    /// The notice was withdrawn.
    Withdrawn,
}

/// A background thread that polls for preemption notices. After the listener is dropped, the thread finishes
/// its current poll and exits.
///
/// Signals reach this listener and every other handler in the process. Once all handlers are removed, the
/// signal is ignored and no longer terminates the process.
pub(crate) struct NoticeListener {
    events: Receiver<PreemptionEvent>,
    /// Never used for sending. The thread stops when this channel closes.
    _stop: Sender<()>,
}

impl NoticeListener {
    /// Starts polling. An unresponsive service is not an error: the listener logs it and keeps polling.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the signal handlers cannot be installed.
    pub(crate) fn start(source: &NoticeSource) -> Result<NoticeListener> {
        let mut poller = (source.provider.new_poller)(&source.address)?;
        let ((sender, events), (stop, stop_receiver)) = (channel(), channel());
        let source = source.clone();
        std::thread::spawn(move || {
            let (mut previous, mut failures) = (Status::default(), FailureLog::default());
            loop {
                let clock = Clock::start();
                let result = poller.poll();
                if let Some(message) = failures.record(&source, &result, clock.now().seconds()) {
                    log_line(&format!("dunlin: {message}"));
                }
                if let Ok(current) = result {
                    let all_sent = status_events(&previous, &current)
                        .into_iter()
                        .all(|event| sender.send(event).is_ok());
                    if !all_sent {
                        return;
                    }
                    previous = current;
                }
                if stop_receiver.recv_timeout(source.provider.poll_interval) != Err(RecvTimeoutError::Timeout)
                {
                    return;
                }
            }
        });
        Ok(NoticeListener { events, _stop: stop })
    }

    /// Returns the next pending event without blocking.
    pub(crate) fn next(&self) -> Option<PreemptionEvent> {
        self.events.try_recv().ok()
    }
}

/// Returns the events that lead from `previous` to `current`. A notice whose time or reason changes is not a
/// new notice.
fn status_events(previous: &Status, current: &Status) -> Vec<PreemptionEvent> {
    let mut events = Vec::new();
    match (&previous.preemption, &current.preemption) {
        (None, Some(Preemption { time, reason })) => {
            events.push(PreemptionEvent::Preemption {
                seconds_left: time.map(|time| (time - unix_time()).max(0.0)),
                reason: reason.clone(),
            });
        }
        (Some(_), None) => events.push(PreemptionEvent::Withdrawn),
        _ => {}
    }
    if let (None, Some(reason)) = (&previous.risk_reason, &current.risk_reason) {
        events.push(PreemptionEvent::AtRisk { reason: reason.clone() });
    }
    events
}

/// The state needed to log each kind of polling failure only once.
#[derive(Default)]
struct FailureLog {
    has_responded: bool,
    /// The number of consecutive polls without a response.
    failed_polls: usize,
    /// Whether the current outage has been logged.
    outage_logged: bool,
    /// Whether an unexpected response has been logged.
    bad_response_logged: bool,
}

impl FailureLog {
    /// Records the result of a poll that took `seconds`, and returns the message to log, if any.
    fn record(
        &mut self,
        source: &NoticeSource,
        result: &std::result::Result<Status, PollError>,
        seconds: f64,
    ) -> Option<String> {
        let NoticeSource { provider: Provider { name, hint, .. }, address } = source;
        if let Err(PollError::Unavailable(reason)) = result {
            self.failed_polls += 1;
            let should_log =
                !self.outage_logged && (!self.has_responded || self.failed_polls >= MAX_FAILED_POLLS);
            self.outage_logged |= should_log;
            return should_log.then(|| {
                format!(
                    "cannot receive preemption notices: {name} is not responding at {address} ({reason}, \
                     after {seconds:.1} s); {hint}. Training continues and the request will be \
                     retried"
                )
            });
        }
        (self.has_responded, self.failed_polls) = (true, 0);
        if let Err(PollError::UnexpectedResponse(response)) = result {
            let should_log = !std::mem::replace(&mut self.bad_response_logged, true);
            return should_log
                .then(|| format!("unexpected response from {name} at {address}: {response}; retrying"));
        }
        std::mem::take(&mut self.outage_logged).then(|| format!("{name} is responding now"))
    }
}
