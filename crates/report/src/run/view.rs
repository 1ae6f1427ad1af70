//! What the run page and the Prometheus metrics show, in one form for all kinds of runs.
//!
//! [`model`], [`join`] and [`spot`] build it from their logs. Its size is bounded, however long the run is.

mod diagnosis;
pub(super) mod join;
pub(super) mod model;
pub(super) mod spot;
mod timeline;

pub(super) use diagnosis::Cause;

use crate::format::{duration, precise_duration, short_number};
use crate::run_state::MAX_SILENCE_SECONDS;
use diagnosis::Diagnosis;
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;
use timeline::Timeline;

/// The maximum number of points in a curve.
const MAX_POINTS: usize = 300;
/// The maximum number of entries in the list of events.
const MAX_EVENTS: usize = 200;

/// The state of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Starting,
    Running,
    Finished,
    /// The run was interrupted and can be resumed.
    Stopped,
    Failed,
    /// No end was recorded, and the run shows no activity.
    Unknown,
}

impl State {
    pub(super) const ALL: [State; 6] =
        [State::Starting, State::Running, State::Finished, State::Stopped, State::Failed, State::Unknown];

    pub(super) fn name(self) -> &'static str {
        ["starting", "running", "finished", "stopped", "failed", "unknown"][self as usize]
    }

    /// Returns the state of an unfinished run whose last record has the Unix time `last_seen`.
    fn from_last_record(last_seen: f64) -> State {
        let is_recent = dunlin_os::time::unix_time() - last_seen < MAX_SILENCE_SECONDS;
        if is_recent { State::Running } else { State::Unknown }
    }
}

impl Serialize for State {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// The view of one run.
#[derive(Default, Serialize)]
pub(super) struct View {
    pub(super) name: String,
    /// The model and the cluster, in a few words.
    pub(super) summary: String,
    pub(super) state: State,
    /// The metric that best describes the quality of the model.
    pub(super) main_metric: Option<String>,
    pub(super) quality: Answer,
    pub(super) finish: Answer,
    pub(super) diagnosis: Diagnosis,
    pub(super) progress: Progress,
    /// The latest metrics.
    pub(super) metrics: BTreeMap<String, f64>,
    pub(super) curves: Vec<Curve>,
    /// The evaluation and summary of the saved model, as tables with a title, a header and rows.
    pub(super) model_tables: Vec<(String, Vec<String>, Vec<Vec<String>>)>,
    /// The names of the activities in [`Worker::seconds`] and in the timeline. The first is useful work.
    pub(super) activities: Vec<&'static str>,
    pub(super) workers: Vec<Worker>,
    pub(super) timeline: Timeline,
    /// Charts of resources, such as traffic and memory.
    pub(super) charts: Vec<Chart>,
    pub(super) failures: Vec<Failure>,
    pub(super) bytes_sent: Option<u64>,
    pub(super) dollars: Option<f64>,
    /// The forecast and spend of a spot run.
    pub(super) spot: Vec<(String, String)>,
    /// The settings by which runs are compared.
    pub(super) settings: BTreeMap<String, String>,
    pub(super) details: Vec<(String, String)>,
    pub(super) events: Vec<String>,
    pub(super) warnings: Vec<String>,
}

/// The answer to one of the questions at the top of the page.
#[derive(Default, Serialize)]
pub(super) struct Answer {
    headline: String,
    detail: String,
}

/// The position of a run.
#[derive(Default, Serialize)]
pub(super) struct Progress {
    /// The unit of `done`: "epochs" or "steps".
    pub(super) unit: &'static str,
    pub(super) done: f64,
    pub(super) seconds: f64,
    pub(super) fraction: Option<f64>,
    pub(super) remaining_seconds: Option<f64>,
    pub(super) samples_per_second: Option<f64>,
}

/// The history of a metric.
#[derive(Serialize)]
pub(super) struct Curve {
    name: String,
    /// The points, each holding the seconds, the epochs or steps, and the value.
    points: Vec<(f32, f64, f32)>,
}

/// The totals of one worker.
#[derive(Serialize)]
pub(super) struct Worker {
    pub(super) name: String,
    /// The seconds of each of [`View::activities`].
    pub(super) seconds: Vec<f64>,
    pub(super) peak_rss_mb: Option<f64>,
}

/// A chart with one series.
#[derive(Serialize)]
pub(super) struct Chart {
    title: String,
    x_label: &'static str,
    is_histogram: bool,
    points: Vec<(f32, f32)>,
}

impl Chart {
    fn over_time(title: &str, points: impl Iterator<Item = (f64, f64)>) -> Chart {
        let points = points.map(|(seconds, value)| (seconds as f32, value as f32)).collect();
        Chart { title: title.into(), x_label: "seconds", is_histogram: false, points }
    }
}

/// A failure or restart, and its cost.
#[derive(Serialize)]
pub(super) struct Failure {
    seconds: f64,
    worker: Option<String>,
    pub(super) cause: String,
    repeated_seconds: Option<f64>,
    paused_seconds: Option<f64>,
}

impl View {
    /// Describes the main metric and its trend. `higher_is_better` is `None` if the direction is unknown.
    fn describe_quality(&self, higher_is_better: Option<bool>) -> Answer {
        let Some((name, value)) = self.main_metric.as_ref().and_then(|name| self.metrics.get_key_value(name))
        else {
            return Answer { headline: "No metrics yet".into(), detail: String::new() };
        };
        let curve = self.curves.iter().find(|curve| curve.name == *name);
        let detail = match curve.map_or(&[][..], |curve| &curve.points) {
            _ if !value.is_finite() => "It is not finite, so training may have diverged.".into(),
            [] | [_] => String::new(),
            points => describe_trend(points, higher_is_better),
        };
        Answer { headline: format!("{name} {}", short_number(*value)), detail }
    }

    /// Describes when the run ends. `total` is its limit, which it may not reach if `may_stop_early` is set. `status`
    /// explains a state other than running.
    fn describe_finish(&self, total: Option<f64>, may_stop_early: bool, status: &str) -> Answer {
        let Progress { unit, done, seconds, remaining_seconds, .. } = self.progress;
        let total = total.map_or(String::new(), |total| format!(" of {total}"));
        let position = format!("{}{total} {unit} in {}", done.floor(), precise_duration(seconds));
        let headline = match (self.state, remaining_seconds) {
            (State::Running, Some(left)) if may_stop_early => format!("At most {} left", duration(left)),
            (State::Running, Some(left)) => format!("About {} left", duration(left)),
            (State::Running | State::Starting, _) => "No estimate".into(),
            (State::Finished, _) => "Finished".into(),
            (State::Stopped, _) => "Stopped".into(),
            (State::Failed, _) => "Failed".into(),
            (State::Unknown, _) => "No end recorded".into(),
        };
        let status = status.trim_start_matches("no end recorded: ");
        let detail =
            if status.is_empty() { format!("{position}.") } else { format!("{position}; {status}.") };
        Answer { headline, detail }
    }
}

/// Compares the last point of a curve with its first and its best point, and with the point at four fifths.
fn describe_trend(points: &[(f32, f64, f32)], higher_is_better: Option<bool>) -> String {
    let (first, last) = (f64::from(points[0].2), f64::from(points[points.len() - 1].2));
    let start = format!("It started at {}", short_number(first));
    let Some(higher_is_better) = higher_is_better else { return format!("{start}.") };
    let score = |value: f32| f64::from(if higher_is_better { value } else { -value });
    let finite = points.iter().filter(|point| point.2.is_finite());
    let best = finite.max_by(|a, b| score(a.2).total_cmp(&score(b.2))).unwrap_or(&points[0]);
    let (now, earlier) = (score(last as f32), score(points[(points.len() - 1) * 4 / 5].2));
    let noise = noise(points);
    if score(best.2) - now > (0.02 * last.abs().max((first - last).abs())).max(6.0 * noise) {
        format!("{start} and is now worse than its best, {}.", short_number(best.2.into()))
    } else if now - earlier > (0.002 * last.abs()).max(3.0 * noise) {
        format!("{start} and is still improving.")
    } else {
        format!("{start} and has leveled off.")
    }
}

/// Returns the mean distance of the points in the second half of a curve from the midpoint of their neighbors, or 0 if
/// there are too few. It is large for the loss of mini-batches, and near 0 for a smooth curve.
fn noise(points: &[(f32, f64, f32)]) -> f64 {
    let triples = points[points.len() / 2..].windows(3);
    let count = triples.len();
    let sum: f32 = triples.map(|triple| (triple[1].2 - (triple[0].2 + triple[2].2) / 2.0).abs()).sum();
    if count < 5 { 0.0 } else { f64::from(sum) / count as f64 }
}

/// Returns about `limit` evenly spaced items at most, including the first and the last.
fn thinned<T>(items: &[T], limit: usize) -> impl Iterator<Item = &T> {
    let (last, earlier) = items.split_last().unzip();
    earlier.unwrap_or_default().iter().step_by(items.len().div_ceil(limit).max(1)).chain(last)
}

/// Returns the last [`MAX_EVENTS`] events.
fn latest<T>(events: &[T]) -> &[T] {
    &events[events.len().saturating_sub(MAX_EVENTS)..]
}

/// Returns the display name of a worker.
fn worker_name(rank: u64, host: Option<&str>) -> String {
    host.map_or_else(|| format!("worker {rank}"), |host| format!("{host} (worker {rank})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn noise_is_not_mistaken_for_a_trend() {
        let trend = |loss: fn(f32) -> f32| {
            let points: Vec<_> = (0..100u8).map(|step| (0.0, step.into(), loss(step.into()))).collect();
            describe_trend(&points, Some(false))
        };
        assert!(trend(|step| 2.0 - step / 100.0).ends_with("still improving."));
        assert!(trend(|step| 1.0 + (step - 60.0).abs() / 100.0).ends_with("worse than its best, 1."));
        assert!(trend(|step| 1.0 + (-step).exp() + 0.1 * (step * step).sin()).ends_with("leveled off."));
    }
}
