//! The statistics and requests that all workers exchange at a synchronization point.

use super::interrupt::JOINING;
use super::load_balancer::LaneLoad;
use super::state::TrainingState;
use crate::Result;
use crate::run::event::{WorkerTimes, peak_rss_mb};
use crate::strategy::Report;
use dunlin_comm::{Buffer, Comm, Locality, Message};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

/// The status of one worker. See [`ClusterStatus`] for the fields.
#[derive(Serialize, Deserialize)]
struct WorkerStatus {
    times: WorkerTimes,
    report: Report,
    bytes_sent: u64,
    is_interrupted: bool,
    has_pending_join: bool,
    is_checkpoint_due: bool,
    seconds: f64,
    lane_loads: Vec<LaneLoad>,
}

/// The status of all workers at a synchronization point.
#[derive(Default)]
pub(super) struct ClusterStatus {
    pub(super) workers: Vec<WorkerTimes>,
    pub(super) report: Report,
    pub(super) bytes_sent: u64,
    /// Training time in seconds, by rank 0's clock.
    pub(super) seconds: f64,
    /// For each worker, the compute time and samples of each of its lanes. Empty lists mean that lanes cannot
    /// migrate now.
    pub(super) lane_loads: Vec<Vec<LaneLoad>>,
    /// Whether any process was interrupted.
    pub(super) is_interrupted: bool,
    /// Whether workers are waiting to join.
    pub(super) has_pending_join: bool,
    /// Whether a checkpoint is due according to rank 0.
    pub(super) is_checkpoint_due: bool,
}

impl ClusterStatus {
    /// Updates the blocked time and memory use in `times`, and exchanges this worker's status with all
    /// others.
    ///
    /// # Blocking
    /// Waits for all workers.
    pub(super) fn gather(
        state: &mut TrainingState,
        times: &mut WorkerTimes,
        report: Report,
        lane_loads: Vec<LaneLoad>,
        is_checkpoint_due: bool,
    ) -> Result<ClusterStatus> {
        times.blocked_seconds = report.blocked_seconds;
        // Omit process statistics in the simulator, whose output must be reproducible byte for byte.
        (times.process, times.peak_rss_mb) = match state.comm.locality() {
            Locality::Simulator => (0, 0.0),
            _ => (std::process::id(), peak_rss_mb()),
        };
        (times.data_mb, times.model_mb) = state.memory_use_mb();
        let local = WorkerStatus {
            times: times.clone(),
            report,
            bytes_sent: state.comm.counters().bytes_sent,
            is_interrupted: state.source.stop.is_stopped(),
            has_pending_join: JOINING.load(Ordering::Relaxed),
            is_checkpoint_due,
            seconds: state.position.seconds,
            lane_loads,
        };
        let mut cluster = ClusterStatus::default();
        for message in state.comm.all_gather(Message::new(&local, Buffer::new()))? {
            let worker: WorkerStatus = message.head()?;
            if cluster.workers.is_empty() {
                (cluster.seconds, cluster.is_checkpoint_due) = (worker.seconds, worker.is_checkpoint_due);
            }
            cluster.workers.push(worker.times);
            cluster.lane_loads.push(worker.lane_loads);
            cluster.report.merge(&worker.report);
            cluster.bytes_sent += worker.bytes_sent;
            cluster.is_interrupted |= worker.is_interrupted;
            cluster.has_pending_join |= worker.has_pending_join;
        }
        Ok(cluster)
    }
}

/// Returns the peak memory of every process, in MB. `process` identifies this one.
pub(super) fn gather_peak_memory(comm: &mut Comm, process: u32) -> Result<Vec<f64>> {
    let is_simulated = comm.locality() == Locality::Simulator;
    let local = (process, if is_simulated { 0.0 } else { peak_rss_mb() });
    let mut processes = BTreeMap::<u32, f64>::new();
    for message in comm.all_gather(Message::new(&local, Buffer::new()))? {
        processes.extend([message.head::<(u32, f64)>()?]);
    }
    if is_simulated {
        processes.insert(0, peak_rss_mb());
    }
    Ok(processes.into_values().collect())
}
