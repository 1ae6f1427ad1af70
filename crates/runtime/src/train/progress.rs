//! Progress output. A terminal gets a progress bar that updates in place, and anything else one line per evaluation.

use crate::console::{clear_status, is_interactive, log_line, set_status};
use dunlin::data::progress;
use dunlin::run::Run;
use dunlin::run::event::Event;
use dunlin::strategy::{Report, mean_and_variance};
use dunlin::train::INTERRUPTED;
use dunlin_os::time::Clock;
use dunlin_report::dashboard::{completed_fraction, main_metric};
use dunlin_report::format::{duration, epoch_structure, lane_migration, metric_value, plural, short_number};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// The shortest time between two updates of the status line.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);
/// The width of the progress bar, in characters.
const BAR_WIDTH: usize = 20;

/// An estimate of the remaining time, from the pace since the first update.
#[derive(Default)]
struct Estimate {
    /// The time and the completed fraction at the first update, which excludes initialization and earlier attempts.
    origin: Option<(f64, f64)>,
}

impl Estimate {
    /// Formats a bar for the `fraction` that is complete at the time `now`, with the `position` and the remaining time.
    fn bar(&mut self, now: f64, fraction: f64, position: &str) -> String {
        let (start, start_fraction) = *self.origin.get_or_insert((now, fraction));
        let left = duration((1.0 - fraction) * (now - start) / (fraction - start_fraction));
        let filled = "#".repeat((fraction * BAR_WIDTH as f64) as usize);
        format!("[{filled:-<BAR_WIDTH$}] {position}  ETA {left}")
    }
}

/// The progress of loading or saving, which consists of passes of known length and of other work.
#[derive(Default)]
struct Passes {
    /// The number of passes that have been shown, and the ID of the last.
    shown: (usize, Option<u64>),
    estimate: Estimate,
}

impl Passes {
    /// Formats the bar of the pass `id`, or returns `None` if its remaining amount is unknown.
    fn bar(&mut self, now: f64, id: u64, (done, total): (u64, u64)) -> Option<String> {
        let fraction = (done < total).then(|| done as f64 / total as f64)?;
        if self.shown.1 != Some(id) {
            *self = Passes { shown: (self.shown.0 + 1, Some(id)), estimate: Estimate::default() };
        }
        let pass = if self.shown.0 > 1 { format!(" of pass {}", self.shown.0) } else { String::new() };
        Some(self.estimate.bar(now, fraction, &format!("{}%{pass}", (100.0 * fraction).floor())))
    }
}

/// A status line for loading or saving, until it is dropped. It shows a progress bar during each pass over files of
/// known size or over the model's rows, and the elapsed time otherwise.
pub(crate) struct Spinner(Option<(mpsc::Sender<()>, JoinHandle<()>)>);

impl Spinner {
    /// Shows `activity`, if standard error is a terminal.
    pub(crate) fn start(activity: String) -> Spinner {
        Spinner(is_interactive(&std::io::stderr()).then(|| {
            progress::enable();
            let ((stop, stopped), clock, mut passes) = (mpsc::channel(), Clock::start(), Passes::default());
            let spin = move || {
                for frame in ['|', '/', '-', '\\'].into_iter().cycle() {
                    let now = clock.now().seconds();
                    let bar = progress::current()
                        .and_then(|pass| passes.bar(now, pass.pass, (pass.done, pass.total)));
                    let state = bar.unwrap_or_else(|| format!("{frame} {}", duration(now)));
                    set_status(&format!("{state}  {activity}"));
                    if stopped.recv_timeout(REDRAW_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                        return clear_status();
                    }
                }
            };
            (stop, thread::spawn(spin))
        }))
    }
}

impl Drop for Spinner {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            let _ = thread.join(); // a panic has already been printed
        }
    }
}

/// The progress bar of one attempt. Its estimate uses real time, so it includes evaluation and checkpoints.
struct Bar {
    run: Run,
    clock: Clock,
    drawn_at: f64,
    estimate: Estimate,
    /// The name and value of the main metric.
    metric: String,
}

impl Bar {
    fn new(run: &Run) -> Bar {
        set_status("initializing the model");
        Bar {
            run: run.clone(),
            clock: Clock::start(),
            drawn_at: f64::NEG_INFINITY,
            estimate: Estimate::default(),
            metric: String::new(),
        }
    }

    fn update(&mut self, seconds: f64, epochs: f64, metrics: Option<&BTreeMap<String, f64>>) {
        if let Some(metrics) = metrics
            && let Some((name, value)) =
                main_metric(&self.run, metrics).and_then(|name| metrics.get_key_value(&name))
        {
            self.metric = format!("{name} {}", short_number(*value));
        }
        let (now, stop) = (self.clock.now().seconds(), &self.run.stop);
        if now - self.drawn_at < REDRAW_INTERVAL.as_secs_f64() {
            return;
        }
        self.drawn_at = now;
        let position = format!("epoch {}/{}", epochs.floor(), stop.epochs);
        let bar = self.estimate.bar(now, completed_fraction(stop, epochs, seconds), &position);
        set_status(&format!("{bar}  {}", self.metric));
    }
}

/// A printer for training events on standard error.
pub(crate) struct ProgressPrinter {
    /// The progress bar, once training has started on a terminal.
    bar: Option<Bar>,
    /// Whether to log checkpoints, which is the case if the user requested them.
    logs_checkpoints: bool,
    /// The lowest test RMSE so far. Under ALS, the RMSE can fall in every other epoch while it rises overall.
    min_test_rmse: f64,
    /// Whether the last evaluation improved the test RMSE by more than 0.02%.
    is_rmse_falling: bool,
}

impl ProgressPrinter {
    pub(crate) fn new() -> ProgressPrinter {
        ProgressPrinter {
            bar: None,
            logs_checkpoints: false,
            min_test_rmse: f64::INFINITY,
            is_rmse_falling: false,
        }
    }

    pub(crate) fn print_event(&mut self, event: &Event) {
        match event {
            Event::Started { run, isa, clocks_per_epoch, samples, resumed_epochs, .. } => {
                self.print_start(run, isa, *clocks_per_epoch, *samples);
                if *resumed_epochs > 0 {
                    log_line(&format!("resuming after epoch {resumed_epochs}"));
                }
                print_hints(run);
                self.bar = is_interactive(&std::io::stderr()).then(|| Bar::new(run));
            }
            Event::Progress { seconds, epochs, .. } => {
                self.bar.iter_mut().for_each(|bar| bar.update(*seconds, *epochs, None));
            }
            Event::Evaluated { seconds, epochs, metrics, report, .. } => {
                self.print_evaluation(*seconds, *epochs, metrics, report);
            }
            Event::Checkpoint { .. } if !self.logs_checkpoints && !INTERRUPTED.load(Ordering::Relaxed) => {}
            Event::Checkpoint { folder: directory, seconds, .. } => {
                log_line(&format!("checkpoint {directory} in {seconds:.2} s"))
            }
            Event::Rehosted {
                worker,
                slower: slowdown,
                had: previous_lanes,
                lanes,
                cuts: boundaries,
                ..
            } => {
                log_line(&format!(
                    "rebalanced lanes: {}",
                    lane_migration(*worker, *slowdown, *previous_lanes, *lanes, boundaries)
                ));
            }
            Event::Remark { text } => log_line(text),
            Event::Warning { .. } => {} // the job logs warnings, even with --quiet
            Event::Ended { outcome, .. } if outcome.metrics.contains_key("objective_of_zero_weights") => {
                log_line(
                    "the model is worse than all-zero weights: train_objective exceeds \
                 objective_of_zero_weights; lower `rate`, scale the features, or use another solver",
                );
            }
            Event::Ended { outcome, .. } if outcome.reason == "epochs" && self.is_rmse_falling => {
                let epochs = plural(outcome.epochs, "epoch");
                log_line(&format!(
                    "test_rmse was still falling after {epochs}; increasing --epochs may improve it \
                     further"
                ));
            }
            Event::Ended { .. } | Event::Failed { .. } => clear_status(), // the caller prints the error last
        }
    }

    fn print_start(&mut self, run: &Run, isa: &str, clocks_per_epoch: usize, samples: usize) {
        self.logs_checkpoints = run.checkpoint.is_explicit();
        let (workers, lanes) = (run.workers, run.lanes);
        log_line(&format!(
            "training {} on {} {}, {lanes} {}{}, {}, {}, {samples} samples, {isa}",
            run.model,
            run.cluster,
            plural(workers, "worker"),
            if lanes == 1 { "lane" } else { "lanes" },
            if lanes == 1 || run.strategy.is_reproducible() {
                " (reproducible for the same --lanes)"
            } else {
                ""
            },
            run.strategy,
            epoch_structure(run, clocks_per_epoch),
        ));
    }

    fn print_evaluation(
        &mut self,
        seconds: f64,
        epochs: usize,
        metrics: &BTreeMap<String, f64>,
        report: &Report,
    ) {
        if let Some(rmse) = metrics.get("test_rmse") {
            self.is_rmse_falling = *rmse < 0.9998 * self.min_test_rmse;
            self.min_test_rmse = rmse.min(self.min_test_rmse);
        }
        if let Some(bar) = &mut self.bar {
            return bar.update(seconds, epochs as f64, Some(metrics));
        }
        let staleness = report.staleness.values().filter_map(mean_and_variance).map(|(mean, _)| mean);
        let staleness = staleness.fold(0.0f64, |a, b| if b.abs() > a.abs() { b } else { a });
        let mut line = format!("epoch {epochs:>4}  {seconds:>8.3} s  {}", format_metrics(metrics));
        if staleness != 0.0 {
            let _ = write!(line, "  staleness {staleness:.2}"); // writing to a String cannot fail
        }
        log_line(&line);
    }
}

/// Prints hints for settings that still have their default values.
fn print_hints(run: &Run) {
    let Ok(model) = dunlin_models::find(&run.model) else { return };
    let defaults = (model.defaults)();
    for setting in model.details.settings {
        if let Some(hint) = setting.hint
            && run.settings[setting.name] == defaults[setting.name]
        {
            log_line(&format!("{}: {hint}", setting.name));
        }
    }
}

fn format_metrics(metrics: &BTreeMap<String, f64>) -> String {
    metrics
        .iter()
        .map(|(name, value)| format!("{name} {}", metric_value(*value)))
        .collect::<Vec<_>>()
        .join("  ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pass_of_known_length_gets_its_own_estimate() {
        let mut passes = Passes::default();
        assert_eq!(passes.bar(0.0, 6, (10, 0)), None, "a stream has no size");
        assert_eq!(passes.bar(1.0, 7, (10, 100)).unwrap(), "[##------------------] 10%  ETA ?");
        assert_eq!(passes.bar(5.0, 7, (50, 100)).unwrap(), "[##########----------] 50%  ETA 5 s");
        assert_eq!(
            passes.bar(9.0, 7, (101, 100)),
            None,
            "the rows that have been read are still being processed"
        );
        passes.bar(10.0, 8, (0, 100));
        assert_eq!(passes.bar(20.0, 8, (25, 100)).unwrap(), "[#####---------------] 25% of pass 2  ETA 30 s");
    }
}
