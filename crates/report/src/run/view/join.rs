//! The view of a `dunlin.join` job.

use super::diagnosis::{Diagnosis, Usage, WINDOW_SECONDS};
use super::{
    Cause, Chart, Curve, Failure, MAX_POINTS, Progress, State, Timeline, View, Worker, thinned, worker_name,
};
use crate::format::plural;
use crate::join_log::{self, JoinLog, Process};
use std::collections::BTreeMap;

const ACTIVITIES: [&str; 3] = ["compute", "wait", "load data"];

/// The processes of a job, of which there is at least one.
struct Job<'a> {
    processes: Vec<&'a Process>,
    /// The process whose metrics are shown: the lowest rank that has not failed.
    leader: &'a Process,
    /// The Unix times of the first and the last record.
    start: f64,
    end: f64,
    has_several_hosts: bool,
}

pub(in crate::run) fn build(log: &JoinLog) -> View {
    let mut view = View { warnings: log.warnings(), ..View::default() };
    let Some(job) = Job::new(log.processes()) else {
        view.progress.unit = "steps";
        view.quality = view.describe_quality(None);
        view.finish.headline = "Waiting for the run to start".into();
        view.finish.detail = "The directory has no events.jsonl, ledger.jsonl or worker logs yet.".into();
        return view;
    };
    let leader = job.leader;
    view.state = if leader.has_left { State::Finished } else { State::from_last_record(job.end) };
    let size = if leader.members.is_empty() { job.processes.len() } else { leader.members.len() };
    view.summary = format!("dunlin.join, {}", plural(size, "worker"));
    view.settings = leader.joined.settings.clone();
    view.activities = ACTIVITIES.into();
    view.workers = job.processes.iter().map(|process| job.worker(process)).collect();
    view.timeline = job.timeline();
    view.failures = job.processes.iter().filter_map(|process| job.failure(process)).collect();
    let memory =
        thinned(&leader.progress, MAX_POINTS).map(|record| (record.at - job.start, record.peak_rss_mb));
    view.charts.push(Chart::over_time(&format!("Peak memory of {}, MB", job.name(leader)), memory));
    job.add_metrics(&mut view);
    job.add_progress(&mut view);
    view.diagnosis = job.diagnose(view.state);
    view.details =
        vec![("state".into(), view.state.name().into()), ("steps".into(), view.progress.done.to_string())];
    view.details.extend(view.settings.clone());
    view
}

/// Returns the seconds of each of [`ACTIVITIES`] between two records, or since the process joined.
fn seconds(process: &Process, start: Option<&join_log::Progress>, end: &join_log::Progress) -> [f64; 3] {
    let (at, wait, load) = start
        .map_or((process.joined.at, 0.0, 0.0), |start| (start.at, start.wait_seconds, start.load_seconds));
    let (wait, load) = (end.wait_seconds - wait, end.load_seconds - load);
    [(end.at - at - wait - load).max(0.0), wait, load]
}

/// Returns the metric that best describes the quality of the model: preferably one on held-out data, and a loss.
fn main_metric<'a>(names: impl Iterator<Item = &'a String>) -> Option<String> {
    let rank = |name: &&String| {
        let name = name.to_lowercase();
        let is_held_out = |word| ["val", "valid", "validation", "eval", "test"].contains(&word);
        (!name.split(|c: char| !c.is_alphanumeric()).any(is_held_out), name != "loss", !name.contains("loss"))
    };
    names.min_by_key(rank).cloned()
}

impl<'a> Job<'a> {
    fn new(processes: Vec<&'a Process>) -> Option<Job<'a>> {
        let last = *processes.iter().max_by(|a, b| a.last_seen().total_cmp(&b.last_seen()))?;
        let leader =
            processes.iter().find(|process| process.has_left || last.members.contains(&process.joined.rank));
        Some(Job {
            leader: leader.copied().unwrap_or(last),
            start: processes.iter().map(|process| process.joined.at).fold(f64::INFINITY, f64::min),
            end: last.last_seen(),
            has_several_hosts: processes.iter().any(|process| process.joined.host != last.joined.host),
            processes,
        })
    }

    fn name(&self, process: &Process) -> String {
        worker_name(process.joined.rank, self.has_several_hosts.then_some(&process.joined.host))
    }

    fn worker(&self, process: &Process) -> Worker {
        let last = process.progress.last();
        Worker {
            name: self.name(process),
            seconds: last.map_or([0.0; 3], |last| seconds(process, None, last)).into(),
            peak_rss_mb: last.map(|last| last.peak_rss_mb),
        }
    }

    /// Returns the failure of `process`, if the others have continued without it.
    fn failure(&self, process: &Process) -> Option<Failure> {
        let is_member = self.leader.members.contains(&process.joined.rank);
        let last = self.leader.progress.last().filter(|_| !process.has_left && !is_member)?;
        // A late joiner is not yet in the leader's last record.
        (last.at > process.last_seen()).then(|| Failure {
            seconds: process.last_seen() - self.start,
            worker: Some(self.name(process)),
            cause: format!("{} failed or was evicted; the others continued without it", self.name(process)),
            repeated_seconds: None,
            paused_seconds: None,
        })
    }

    fn timeline(&self) -> Timeline {
        let names = self.processes.iter().map(|process| self.name(process)).collect();
        let mut timeline = Timeline::new(names, ACTIVITIES.len(), self.end - self.start);
        for (row, process) in self.processes.iter().enumerate() {
            let mut start: Option<&join_log::Progress> = None;
            for end in thinned(&process.progress, timeline.columns) {
                let from = start.map_or(process.joined.at, |start| start.at);
                timeline.add(row, (from - self.start, end.at - self.start), &seconds(process, start, end));
                start = Some(end);
            }
            timeline.rows[row].failures.extend(self.failure(process).map(|failure| failure.seconds));
        }
        timeline
    }

    fn add_metrics(&self, view: &mut View) {
        // The lowest rank logged the metrics until it failed, and then its successors.
        let mut points: BTreeMap<&String, Vec<(f64, u64, f64)>> = BTreeMap::new();
        let mut covered_until = f64::NEG_INFINITY;
        for process in self.processes.iter().filter(|process| process.joined.rank <= self.leader.joined.rank)
        {
            for record in process.progress.iter().filter(|record| record.at > covered_until) {
                for (name, value) in &record.metrics {
                    let point = (record.at - self.start, record.steps, value.unwrap_or(f64::NAN));
                    points.entry(name).or_default().push(point);
                }
            }
            covered_until = covered_until.max(process.last_seen());
        }
        for (name, points) in points {
            view.metrics.extend(points.last().map(|last| (name.clone(), last.2)));
            let points =
                thinned(&points, MAX_POINTS).map(|point| (point.0 as f32, point.1 as f64, point.2 as f32));
            view.curves.push(Curve { name: name.clone(), points: points.collect() });
        }
        view.main_metric = main_metric(view.metrics.keys());
        view.quality = view
            .describe_quality(view.main_metric.as_ref().filter(|name| name.contains("loss")).map(|_| false));
        if view.metrics.is_empty() {
            view.quality.detail = "Record them with flock.log(loss=loss).".into();
        }
    }

    /// Returns the records at the start and the end of the period by which `process` is judged. It starts at the Unix
    /// time `from`, but excludes the first record, which includes the warm-up of PyTorch.
    fn window(process: &Process, from: f64) -> Option<(&join_log::Progress, &join_log::Progress)> {
        let start = process.progress.partition_point(|record| record.at <= from).saturating_sub(1);
        Some((process.progress.get(start)?, process.progress.last()?))
    }

    fn add_progress(&self, view: &mut View) {
        let done = self.leader.progress.last().map_or(0.0, |last| last.steps as f64);
        let total = self.leader.joined.total_steps.map(|steps| steps as f64);
        let recent = Job::window(self.leader, self.end - WINDOW_SECONDS)
            .filter(|(start, end)| end.steps > start.steps);
        let pace = recent.map(|(start, end)| (end.at - start.at) / (end.steps - start.steps) as f64);
        let left = total.zip(pace).map(|(total, pace)| (total - done).max(0.0) * pace);
        view.progress = Progress {
            unit: "steps",
            done,
            seconds: self.end - self.start,
            fraction: if view.state == State::Finished {
                Some(1.0)
            } else {
                total.map(|total| (done / total).min(1.0))
            },
            remaining_seconds: left.filter(|_| view.state == State::Running),
            samples_per_second: None,
        };
        let status = match view.state {
            State::Running if total.is_none() => "pass total_steps= to dunlin.join for an estimate",
            State::Unknown => "the job was killed, is paused, or ended without flock.leave()",
            _ => "",
        };
        view.finish = view.describe_finish(total, false, status);
    }

    fn diagnose(&self, state: State) -> Diagnosis {
        let survivors: Vec<&Process> =
            self.processes.iter().copied().filter(|process| self.failure(process).is_none()).collect();
        // The times are comparable only since the last worker joined.
        let recent = if state == State::Running { self.end - WINDOW_SECONDS } else { self.start };
        let from = survivors.iter().map(|process| process.joined.at).fold(recent, f64::max);
        let (mut workers, mut compute, mut loading, mut period) = (Vec::new(), 0.0, 0.0, f64::INFINITY);
        for process in survivors {
            let Some((start, end)) = Job::window(process, from).filter(|(start, end)| end.at > start.at)
            else {
                continue;
            };
            let [computing, wait, load] =
                seconds(process, Some(start), end).map(|seconds| seconds / (end.at - start.at));
            (compute, loading, period) = (compute + computing, loading + load, period.min(end.at - start.at));
            workers.push(Usage {
                name: self.name(process),
                lanes: 1,
                work_seconds: computing + load,
                wait_seconds: wait,
            });
        }
        if workers.is_empty() {
            return Diagnosis::default();
        }
        let count = workers.len() as f64;
        let mut diagnosis = Diagnosis::new(period, compute / count);
        let advice = [
            "Replace that machine, or use a strategy that does not wait for it, such as gossip.",
            "Use larger batches, transfer=\"bf16\", or a strategy that communicates less, such as local:8.",
        ];
        diagnosis.check_workers(&workers, 1.0, advice);
        diagnosis.check(
            Cause::Loading,
            loading / count,
            "Loading batches takes",
            "Pass num_workers= to flock.loader.",
        );
        diagnosis
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn main_metric_is_held_out_or_a_loss() {
        let main =
            |names: &str| main_metric(names.split(' ').map(String::from).collect::<Vec<_>>().iter()).unwrap();
        assert_eq!(main("loss val/accuracy"), "val/accuracy");
        assert_eq!(main("aux_loss loss value_estimate"), "loss");
        assert_eq!(main("grad_norm lr train_loss"), "train_loss");
    }
}
