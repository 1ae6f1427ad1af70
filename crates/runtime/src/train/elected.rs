//! Trains a built-in model on a cluster whose leader is elected.

use super::Completion;
use super::finished::has_result;
use crate::cluster::ClusterOptions;
use crate::console::log_line;
use crate::control::RunControl;
use crate::election::lease::Release;
use crate::election::{Coordinator, Signature, Verdict};
use dunlin::Result;
use dunlin::comm::Cluster;
use dunlin::comm::rendezvous::hosts::DEFAULT_HEARTBEAT_TIMEOUT;
use dunlin::run::Run;
use dunlin::run::event::Outcome;
use std::sync::Arc;
use std::time::Duration;

/// Calls `train` with the cluster that `coordinator` forms for `run`, and then records how the run ended.
///
/// # Errors
/// Returns the error of `train`, or the reason for which the coordinator rejects this process.
pub(super) fn run(
    run: &Run,
    coordinator: &Coordinator,
    options: &ClusterOptions,
    control: &Arc<RunControl>,
    train: impl FnOnce(&Run, Cluster) -> Result<Option<Outcome>>,
) -> Result<Completion> {
    let heartbeat_timeout =
        options.heartbeat_timeout.map_or(DEFAULT_HEARTBEAT_TIMEOUT, Duration::from_secs_f64);
    let runs_once = run.resume && coordinator.store().is_some() && has_result(run)?;
    let elector = coordinator.enter(Signature::with_data(run), heartbeat_timeout, runs_once, control)?;
    let hosts = coordinator.hosts_with(run.workers + run.servers, elector.clone())?;
    // This copy keeps the leader's port open until the release. A worker that finds it closed would take over.
    let cluster = options.configure_dynamic_hosts(hosts, control);
    let mut verdict = elector.take_verdict();
    // This process may be elected before it has trained, and must then continue the run instead of starting it.
    let run =
        Run { resume: run.resume || (run.out.is_some() && elector.has_seen_unfinished_job()), ..run.clone() };
    let result = if verdict.is_none() { train(&run, cluster.clone()) } else { Ok(None) };
    elector.release(match &result {
        Ok(Some(outcome)) if !matches!(&*outcome.reason, "" | "interrupted") => Release::Finished,
        Ok(None) => Release::Resigned,
        _ => Release::Stopped,
    });
    verdict = verdict.or_else(|| elector.take_verdict());
    match verdict {
        None => result.map(Completion::of),
        Some(Verdict::Rejected(error)) => Err(error),
        Some(Verdict::Finished) => {
            log_line(&coordinator.finished_message());
            Ok(Completion::AlreadyFinished)
        }
    }
}
