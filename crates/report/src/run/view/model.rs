//! The view of a run of a built-in model.

use super::diagnosis::{Diagnosis, Usage, WINDOW_SECONDS};
use super::{
    Cause, Chart, Curve, Failure, MAX_POINTS, Progress, State, Timeline, View, Worker, latest, thinned,
    worker_name,
};
use crate::format::{file_list, plural, short_number};
use crate::html::TIME_CATEGORIES;
use crate::quality::RunQuality;
use crate::run::text::summary_rows;
use crate::run_state::{Evaluation, Restart, RunState, Snapshot, Status};
use dunlin::run::best_model::monitored_metric;
use dunlin::run::event::WorkerTimes;
use dunlin::run::{Run, Stop};
use dunlin::strategy::mean_and_variance;
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub(in crate::run) fn build(state: &RunState) -> View {
    let worker = |(rank, times): (usize, &WorkerTimes)| Worker {
        name: name(state, state.resumes, rank),
        seconds: seconds_since(times, None).into(),
        peak_rss_mb: Some(times.peak_rss_mb).filter(|megabytes| *megabytes > 0.0),
    };
    let timeline = timeline(state);
    let mut view = View {
        state: match &state.status {
            Status::Ended(outcome) if outcome.reason == "interrupted" => State::Stopped,
            Status::Ended(_) => State::Finished,
            Status::Failed(_) => State::Failed,
            Status::Unfinished if state.is_running => State::Running,
            Status::Unfinished => State::Unknown,
        },
        metrics: state.metrics(),
        curves: state.metric_names().into_iter().map(|name| curve(state, name)).collect(),
        activities: TIME_CATEGORIES.into(),
        workers: state.workers().iter().enumerate().map(worker).collect(),
        charts: charts(state, timeline.columns),
        timeline,
        failures: state.restarts.iter().map(failure).collect(),
        bytes_sent: Some(state.bytes_sent()),
        details: summary_rows(state),
        events: latest(&state.log).into(),
        ..View::default()
    };
    if let Some(start) = &state.start {
        let run = &start.run;
        view.summary =
            format!("{}, {}, {}, {}", run.model, plural(run.workers, "worker"), run.cluster, run.strategy);
        view.settings = settings(run);
        add_quality(&mut view, state, run);
        add_progress(&mut view, state, run, start.samples);
        view.diagnosis = diagnose(state, run, &view.progress);
    }
    view.warnings = state.log_warnings().iter().chain(latest(&state.warnings)).cloned().collect();
    view
}

/// Adds the evaluation and the summary of the saved model, and the baseline of the main metric.
pub(in crate::run) fn add_saved_model(view: &mut View, quality: &RunQuality) {
    view.model_tables =
        quality.tables().into_iter().map(|table| (table.title, table.header, table.rows)).collect();
    let (evaluation, name) = match view.main_metric.as_ref().and_then(|name| name.split_once('_')) {
        Some(("test", name)) => (&quality.evaluation.test, name),
        Some(("validation", name)) => (&quality.evaluation.validation, name),
        _ => return,
    };
    if let Some(evaluation) = evaluation
        && let Some(score) = evaluation.metrics.iter().find(|score| score.name == name)
    {
        let baseline = short_number(score.baseline);
        view.quality.detail += &format!("\nBaseline: {baseline} ({}).", evaluation.baseline);
    }
}

/// Returns the host of `rank` in one attempt of a multi-host run. Ranks are renumbered between attempts.
fn host(state: &RunState, attempt: usize, rank: usize) -> Option<&str> {
    Some(state.hosts.get(attempt)?.get(rank)?.as_str())
}

fn name(state: &RunState, attempt: usize, rank: usize) -> String {
    worker_name(rank as u64, host(state, attempt, rank))
}

/// Returns the seconds of each of [`TIME_CATEGORIES`] since `earlier`.
fn seconds_since(times: &WorkerTimes, earlier: Option<&WorkerTimes>) -> [f64; 3] {
    let zero = WorkerTimes::default();
    let earlier = earlier.unwrap_or(&zero);
    [
        times.compute_seconds - earlier.compute_seconds,
        times.blocked_seconds - earlier.blocked_seconds,
        times.exchange_seconds - earlier.exchange_seconds,
    ]
}

fn curve(state: &RunState, name: String) -> Curve {
    let point = |evaluation: &Evaluation| {
        Some((evaluation.seconds as f32, evaluation.epochs as f64, *evaluation.metrics.get(&name)? as f32))
    };
    Curve { points: thinned(&state.evaluations, MAX_POINTS).filter_map(point).collect(), name }
}

fn failure(restart: &Restart) -> Failure {
    Failure {
        seconds: restart.seconds,
        worker: restart.failed.as_ref().map(|(rank, host)| worker_name(*rank as u64, host.as_deref())),
        cause: restart.cause.clone(),
        repeated_seconds: Some(restart.repeated_seconds),
        paused_seconds: restart.paused_seconds,
    }
}

/// Returns up to `limit` periods, each with its start time, the snapshot at its start unless the counters were reset
/// in it, and the snapshot at its end.
fn periods(state: &RunState, limit: usize) -> impl Iterator<Item = (f64, Option<&Snapshot>, &Snapshot)> {
    let valid = thinned(&state.snapshots, limit).filter(|snapshot| snapshot.try_statistics().is_some());
    valid.scan(None, |previous: &mut Option<&Snapshot>, snapshot| {
        let start = previous.replace(snapshot);
        let from = start.map_or(0.0, |start| start.at.seconds);
        Some((from, start.filter(|start| start.attempt == snapshot.attempt), snapshot))
    })
}

/// Returns a key that identifies the worker with `rank` across restarts: its host and process in a multi-host run, and
/// otherwise its rank, which a replacement process keeps.
fn identity<'a>(state: &'a RunState, snapshot: &Snapshot, rank: usize) -> Option<(Option<&'a str>, usize)> {
    let (host, process) =
        (host(state, snapshot.attempt, rank), snapshot.workers().get(rank)?.process as usize);
    Some((host, if host.is_some() { process } else { rank }))
}

fn timeline(state: &RunState) -> Timeline {
    let attempts = state
        .snapshots
        .chunk_by(|a, b| a.attempt == b.attempt)
        .filter_map(|attempt| attempt.iter().find(|snapshot| snapshot.try_statistics().is_some()));
    let (mut rows, mut names) = (BTreeMap::new(), Vec::new());
    for snapshot in attempts.clone().rev() {
        for (rank, key) in (0..).map_while(|rank| Some((rank, identity(state, snapshot, rank)?))) {
            rows.entry(key).or_insert_with(|| {
                let departed = key.0.filter(|_| snapshot.attempt < state.resumes);
                names.push(
                    departed.map_or_else(
                        || name(state, snapshot.attempt, rank),
                        |host| format!("{host} (earlier)"),
                    ),
                );
                names.len() - 1
            });
        }
    }
    // The row of each rank in each attempt.
    let rows_in =
        |snapshot: &Snapshot| (0..).map_while(|rank| Some(rows[&identity(state, snapshot, rank)?])).collect();
    let rows: BTreeMap<usize, Vec<usize>> =
        attempts.map(|snapshot| (snapshot.attempt, rows_in(snapshot))).collect();
    let last = state.snapshots.last().map_or(0.0, |last| last.at.seconds);
    let seconds = state.restarts.iter().map(|restart| restart.seconds).fold(last, f64::max);
    let mut timeline = Timeline::new(names, TIME_CATEGORIES.len(), seconds);
    for (from, start, end) in periods(state, timeline.columns) {
        let earlier = &Snapshot::statistics_of(start).workers;
        for (rank, (times, row)) in end.workers().iter().zip(&rows[&end.attempt]).enumerate() {
            timeline.add(*row, (from, end.at.seconds), &seconds_since(times, earlier.get(rank)));
        }
    }
    for restart in &state.restarts {
        if let Some((rank, _)) = restart.failed
            && let Some(row) = rows.get(&restart.attempt).and_then(|rows| rows.get(rank))
        {
            timeline.rows[*row].failures.push(restart.seconds);
        }
    }
    timeline
}

/// Returns the charts of resources. With as many `points` as the timeline has columns, they use the same snapshots.
fn charts(state: &RunState, points: usize) -> Vec<Chart> {
    let mut charts = Vec::new();
    if state.bytes_sent() > 0 {
        let rate = |(from, start, end): (f64, Option<&Snapshot>, &Snapshot)| {
            let bytes = Snapshot::statistics_of(Some(end)).bytes_sent;
            let bytes = bytes.saturating_sub(Snapshot::statistics_of(start).bytes_sent);
            (end.at.seconds, bytes as f64 / 1e6 / (end.at.seconds - from))
        };
        charts.push(Chart::over_time("Traffic of all workers, MB/s", periods(state, points).map(rate)));
    }
    if state.workers().iter().any(|times| times.peak_rss_mb > 0.0) {
        let peak = |(_, _, end): (f64, Option<&Snapshot>, &Snapshot)| {
            (end.at.seconds, end.workers().iter().map(|times| times.peak_rss_mb).fold(0.0, f64::max))
        };
        charts.push(Chart::over_time(
            "Peak memory of the largest process, MB",
            periods(state, points).map(peak),
        ));
    }
    for (table, histogram) in &state.strategy_stats().staleness {
        let Some((mean, _)) = mean_and_variance(histogram) else { continue };
        charts.push(Chart {
            title: format!("Staleness of {table}: mean {mean:.3} clocks"),
            x_label: "clocks",
            is_histogram: true,
            points: histogram.iter().map(|(clocks, reads)| (*clocks as f32, *reads as f32)).collect(),
        });
    }
    charts
}

/// Returns the options of a run and the settings of its model in one list.
fn settings(run: &Run) -> BTreeMap<String, String> {
    fn flatten(prefix: &str, value: &Value, settings: &mut BTreeMap<String, String>) {
        match value {
            Value::Null => {}
            Value::Object(fields) => {
                fields.iter().for_each(|(name, value)| flatten(&format!("{prefix}.{name}"), value, settings));
            }
            value => {
                let text = value.as_str().map_or_else(|| value.to_string(), file_list);
                settings.insert(prefix.trim_start_matches(".settings.").trim_start_matches('.').into(), text);
            }
        }
    }
    let mut options = json!(Run { out: None, spare: None, resume: false, ..run.clone() });
    options["strategy"] = run.strategy.to_string().into();
    options["transfer"] = run.transfer.to_string().into();
    options["slow"] = run.slow.iter().map(ToString::to_string).reduce(|a, b| format!("{a}, {b}")).into();
    let mut settings = BTreeMap::new();
    flatten("", &options, &mut settings);
    settings
}

/// Returns the one of `metrics` that best describes the quality of the model, preferably on held-out data.
pub fn main_metric(run: &Run, metrics: &BTreeMap<String, f64>) -> Option<String> {
    let model = dunlin_models::find(&run.model).ok();
    let held_out =
        model.and_then(|model| monitored_metric(run, model.details, metrics)).map(|(name, _)| name);
    let mut training =
        ["train_accuracy", "train_rmse", "train_loglik_per_token", "train_objective"].into_iter();
    let training = training.find(|name| metrics.contains_key(*name)).map(String::from);
    held_out.or(training).or_else(|| metrics.keys().next().cloned())
}

fn add_quality(view: &mut View, state: &RunState, run: &Run) {
    let info = dunlin_models::find(&run.model).ok().map(|model| model.details);
    let has_held_out = run.test.is_some() || run.validation.is_some();
    view.main_metric = main_metric(run, &view.metrics);
    let note = info.zip(view.main_metric.as_ref()).and_then(|(info, name)| info.metric(name));
    view.quality = view.describe_quality(note.map(|note| note.higher_is_better()));
    if let Status::Ended(outcome) = &state.status
        && let Some(best) = outcome.kept.as_ref().filter(|best| best.epochs < outcome.epochs)
    {
        // The headline is that of the saved model, so the trend at the last epoch would contradict it.
        view.quality.detail = format!("The saved model is {}.", best.describe());
    }
    let Some(name) = &view.main_metric else { return };
    let counterpart = name.split_once('_').and_then(|(_, base)| view.metrics.get(&format!("train_{base}")));
    if !has_held_out {
        view.quality.detail +=
            " This is the training data; add --validation 0.1 to measure the model on unseen data.";
    } else if let Some(value) = counterpart.filter(|_| !name.starts_with("train_")) {
        view.quality.detail += &format!(" On the training data: {}.", short_number(*value));
    }
}

/// Returns the snapshots at the start and the end of the period by which the run is judged: the current attempt, or
/// the recent part of it while the run is active. The start is `None` if the period starts with the first attempt.
fn window(state: &RunState) -> Option<(Option<&Snapshot>, &Snapshot)> {
    let (last, earlier) = state.snapshots.split_last()?;
    let attempt = &earlier[earlier.partition_point(|snapshot| snapshot.attempt < last.attempt)..];
    let is_old =
        |snapshot: &&Snapshot| state.is_running && snapshot.at.seconds <= last.at.seconds - WINDOW_SECONDS;
    let start = attempt.iter().rfind(is_old);
    Some((if last.attempt == 0 { start } else { Some(start.or(attempt.first()).unwrap_or(last)) }, last))
}

/// Returns the seconds of training, of evaluation and of pauses for checkpoints between two snapshots.
fn phases(state: &RunState, start: Option<&Snapshot>, end: &Snapshot) -> [f64; 3] {
    let zero = Snapshot::default();
    let (attempt, start, end) = (end.attempt, &start.unwrap_or(&zero).at, &end.at);
    // A checkpoint precedes the evaluation at the same position.
    let checkpoints = state.checkpoints.iter().filter(|checkpoint| {
        let position = (checkpoint.epochs, checkpoint.clock);
        checkpoint.attempt == attempt
            && (start.epochs, start.clock) < position
            && position <= (end.epochs, end.clock)
    });
    let paused = checkpoints.map(|checkpoint| checkpoint.paused_seconds).sum();
    [end.seconds - start.seconds, (end.evaluation_seconds - start.evaluation_seconds).max(0.0), paused]
}

/// Returns the completed fraction of a run after `epochs` and `seconds` of training, by the limit that is nearest.
pub fn completed_fraction(stop: &Stop, epochs: f64, seconds: f64) -> f64 {
    (epochs / stop.epochs as f64).max(stop.seconds.map_or(0.0, |limit| seconds / limit)).min(1.0)
}

fn add_progress(view: &mut View, state: &RunState, run: &Run, samples: usize) {
    let ((epochs, seconds), limit) = (state.elapsed(), run.stop.epochs as f64);
    // The recent seconds of training per epoch, and the factor that adds evaluation and checkpoints.
    let recent = window(state).and_then(|(start, end)| {
        let (phases, epochs) = (
            phases(state, start, end),
            end.at.epochs.saturating_sub(start.map_or(0, |start| start.at.epochs)),
        );
        (epochs > 0 && phases[0] > 0.0)
            .then(|| (phases[0] / epochs as f64, phases.iter().sum::<f64>() / phases[0]))
    });
    let (pace, overhead) = recent.unwrap_or((seconds / epochs, 1.0));
    let left = ((limit - epochs) * pace).min(run.stop.seconds.map_or(f64::INFINITY, |limit| limit - seconds));
    let fraction = completed_fraction(&run.stop, epochs, seconds);
    view.progress = Progress {
        unit: "epochs",
        done: epochs,
        seconds,
        fraction: Some(if view.state == State::Finished { 1.0 } else { fraction }),
        remaining_seconds: (state.is_running && left.is_finite()).then(|| left.max(0.0) * overhead),
        samples_per_second: (seconds > 0.0).then(|| epochs * samples as f64 / seconds),
    };
    let may_stop_early =
        run.patience.is_some() || run.stop.until.is_some() || run.settings.get("tolerance").is_some();
    let status = if view.state == State::Running { String::new() } else { state.describe_status() };
    view.finish = view.describe_finish(Some(limit), may_stop_early, &status);
}

fn diagnose(state: &RunState, run: &Run, progress: &Progress) -> Diagnosis {
    let Some((start, end)) = window(state) else { return Diagnosis::default() };
    let [training, evaluation, paused] = phases(state, start, end);
    let total = training + evaluation + paused;
    let usage = |(rank, times): (usize, &WorkerTimes)| {
        let [compute, wait, exchange] =
            seconds_since(times, Snapshot::statistics_of(start).workers.get(rank));
        let lanes = state.lane_boundaries.get(rank..rank + 2).filter(|_| end.attempt == state.resumes);
        let lanes = lanes.map_or(1, |pair| pair[1].saturating_sub(pair[0]));
        Usage {
            name: name(state, end.attempt, rank),
            lanes,
            work_seconds: compute,
            wait_seconds: wait + exchange,
        }
    };
    let workers: Vec<Usage> = end.workers().iter().enumerate().map(usage).collect();
    if workers.is_empty() {
        return Diagnosis::default();
    }
    let compute = workers.iter().map(|worker| worker.work_seconds).sum::<f64>() / workers.len() as f64;
    let mut diagnosis = Diagnosis::new(total, compute / total);
    let advice = match run.cluster.as_str() {
        "threads" | "processes" => [
            "Free a core for it, or use more --lanes than workers so that work can move away from it.",
            "Use fewer workers, and at most one per core, or lower --clocks-per-epoch.",
        ],
        _ => [
            "Replace that machine, or use more --lanes than workers so that work can move away from it.",
            "Check the network with `dunlin doctor`, or try --compression f16 or fewer workers.",
        ],
    };
    // Under rotation, an evaluation passes the tables around, and the workers' times include the waiting for them.
    let wait = workers.iter().map(|worker| worker.wait_seconds).sum::<f64>() / workers.len() as f64;
    let waiting_in_evaluation = (compute + wait - training).max(0.0).min(evaluation);
    let (training, evaluation) = (training + waiting_in_evaluation, evaluation - waiting_in_evaluation);
    diagnosis.check_workers(&workers, training / total, advice);
    let advice = "Raise --checkpoint-epochs or --checkpoint-seconds.";
    diagnosis.check(Cause::Checkpoints, paused / total, "Checkpoints pause training for", advice);
    diagnosis.check(Cause::Evaluation, evaluation / total, "Evaluation takes", "Raise --eval-every.");
    // Loading and failures are single events, so they are compared with the whole run.
    let cost = |restart: &Restart| restart.repeated_seconds + restart.paused_seconds.unwrap_or(0.0);
    let lost: f64 = state.restarts.iter().map(cost).sum();
    let elapsed = progress.seconds + phases(state, None, end)[1..].iter().sum::<f64>() + lost;
    let subject = format!("{} cost", plural(state.restarts.len(), "restart"));
    diagnosis.check(
        Cause::Failures,
        lost / elapsed,
        &subject,
        "Write checkpoints more often, or replace the machines that fail.",
    );
    let loading = state.context.load_seconds;
    let whole_run = loading + elapsed + progress.remaining_seconds.unwrap_or(0.0);
    diagnosis.check_initial_loading(
        loading,
        whole_run,
        "Use Parquet or uncompressed files on a local disk, or more workers.",
    );
    diagnosis
}
