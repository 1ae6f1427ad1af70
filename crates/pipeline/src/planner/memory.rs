//! Chooses the memory for which stages are sized, from what the workers report.
//!
//! All stages are sized for the same memory, and a worker with less gets no role. The choice is the one that allows the
//! fastest layout, so one small machine cannot slow down or stop a run.

use super::Planner;
use crate::stage_memory::{MEMORY_TOLERANCE, StageMemory};
use std::collections::BTreeMap;

fn is_close(mib: u64, other_mib: u64) -> bool {
    mib.abs_diff(other_mib) as f64 <= MEMORY_TOLERANCE * other_mib as f64
}

impl Planner {
    pub(super) fn stage_memory(&self) -> StageMemory {
        StageMemory::new(&self.model_profile).with_borrowed_weights(&self.borrowed_weight_bytes)
    }

    /// Sizes the stages for workers with `mib` MiB, which must also hold the gradients.
    pub(super) fn set_memory(&mut self, mib: u64) {
        self.model_profile.memory_gib = mib.max(1) as f64 / 1024.0;
        self.min_stages = self.stage_memory().min_stages().unwrap_or(u32::MAX);
        self.estimated_for = (None, 0);
    }

    fn memory_mib(&self) -> u64 {
        (1024.0 * self.model_profile.memory_gib) as u64
    }
}

/// The memory of a run's workers.
#[derive(Default)]
pub(super) struct WorkerMemory {
    /// The last reports in MiB, in ascending order.
    reports: Vec<u64>,
    /// The smallest report with which a worker gets a role.
    pub(super) min_mib: u64,
    /// A planner for each size among the reports, because its estimates are slow to compute.
    candidates: BTreeMap<u64, Planner>,
}

impl WorkerMemory {
    /// Records the `reports` of all workers. Returns the size to which `planner` should change, if any.
    pub(super) fn update(&mut self, planner: &Planner, reports: &[u64]) -> Option<u64> {
        let mut reports = reports.to_vec();
        reports.sort_unstable();
        if reports == self.reports {
            return None;
        }
        self.reports.clone_from(&reports);
        reports.dedup_by(|larger, smaller| is_close(*larger, *smaller));
        let current = planner.memory_mib();
        let size = |report: u64| if is_close(report, current) { current } else { report };
        self.candidates.retain(|mib, _| reports.iter().any(|report| size(*report) == *mib));
        let mut best = (*reports.last()?, 0.0);
        // In a tie, the smaller size wins, because more workers can replace a failed one.
        for report in reports.iter().rev().filter(|_| reports.len() > 1) {
            let workers = self.reports.iter().filter(|mib| *mib >= report).count() as u32;
            if let Some(rate) = self.best_rate(planner, size(*report), workers).filter(|rate| *rate >= best.1)
            {
                best = (*report, rate);
            }
        }
        self.min_mib = best.0;
        Some(size(best.0)).filter(|mib| *mib != current)
    }

    /// Returns the number of workers that get no role.
    pub(super) fn excluded_workers(&self) -> usize {
        self.reports.partition_point(|mib| *mib < self.min_mib)
    }

    /// Returns the estimated throughput on `workers` workers with `mib` MiB, or `None` if no number of them would do.
    fn best_rate(&mut self, planner: &Planner, mib: u64, workers: u32) -> Option<f64> {
        let candidate = self.candidates.entry(mib).or_insert_with(|| {
            let mut candidate = planner.clone();
            candidate.set_memory(mib);
            candidate
        });
        candidate.link = planner.link;
        candidate.extend_to(workers);
        candidate.estimate().ok()?;
        let rates = candidate.estimated.iter();
        rates.map(|(layout, rate)| if layout.machines() <= workers { *rate } else { 0.0 }).reduce(f64::max)
    }
}
