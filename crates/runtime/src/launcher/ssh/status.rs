//! The report of `dunlin job status`.

use super::agent::{AgentState, AgentStatus};
use super::host::RemoteHost;
use dunlin::Result;
use dunlin::comm::RankFailure;
use serde::Serialize;
use std::fmt;

/// The state of a job and its hosts.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct JobStatus {
    id: String,
    /// The state of the first host.
    state: &'static str,
    exit_code: Option<i32>,
    /// The latest checkpoint in the local run directory.
    fetched_checkpoint: Option<String>,
    hosts: Vec<HostStatus>,
}

#[derive(Debug, Serialize)]
struct HostStatus {
    host: String,
    ranks: Vec<usize>,
    state: &'static str,
    exit_code: Option<i32>,
    /// The host's last message, or the reason why it is unreachable.
    message: Option<String>,
}

impl AgentState {
    fn name(self) -> &'static str {
        match self {
            AgentState::Missing => "missing",
            AgentState::Running => "running",
            AgentState::Exited(Some(0)) => "finished",
            AgentState::Exited(Some(code)) if code == i32::from(RankFailure::INTERRUPTED) => "stopped",
            AgentState::Exited(_) | AgentState::Killed => "failed",
        }
    }

    /// Returns the exit code of the host's ranks, if its agent has seen them end.
    pub(super) fn exit_code(self) -> Option<i32> {
        match self {
            AgentState::Exited(code) => code.or(Some(RankFailure::GONE.into())),
            AgentState::Missing | AgentState::Running | AgentState::Killed => None,
        }
    }

    /// Returns the predicate of a sentence about the job.
    pub(super) fn describe(self) -> String {
        match self {
            AgentState::Missing | AgentState::Running => format!("is {}", self.name()),
            AgentState::Exited(_) | AgentState::Killed => format!("has {}", self.name()),
        }
    }
}

impl JobStatus {
    pub(super) fn new(
        id: &str,
        hosts: &[RemoteHost],
        statuses: Vec<Result<AgentStatus>>,
        fetched_checkpoint: Option<String>,
    ) -> JobStatus {
        let describe = |(host, status): (&RemoteHost, Result<AgentStatus>)| {
            let (state, exit_code, message) = match status {
                Ok(status) => (status.state.name(), status.state.exit_code(), status.last_message),
                Err(error) => ("unreachable", None, Some(error.to_string())),
            };
            HostStatus { host: host.login.clone(), ranks: host.ranks.clone(), state, exit_code, message }
        };
        let hosts: Vec<HostStatus> = hosts.iter().zip(statuses).map(describe).collect();
        JobStatus {
            id: id.into(),
            state: hosts[0].state,
            exit_code: hosts[0].exit_code,
            fetched_checkpoint,
            hosts,
        }
    }
}

impl fmt::Display for JobStatus {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let code = self.exit_code.map(|code| format!(" (exit code {code})")).unwrap_or_default();
        let checkpoint = self.fetched_checkpoint.as_deref().unwrap_or("none");
        write!(out, "job {}: {}{code}; fetched checkpoint: {checkpoint}", self.id, self.state)?;
        let width = self.hosts.iter().map(|host| host.host.len()).max().unwrap_or(0);
        self.hosts.iter().try_for_each(|HostStatus { host, state, message, .. }| {
            let line = format!("{host:width$}  {state:11}  {}", message.as_deref().unwrap_or_default());
            write!(out, "\n{}", line.trim_end())
        })
    }
}
