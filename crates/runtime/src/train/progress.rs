//! Progress output: a status line that updates in place on a terminal, and one line per evaluation.

use crate::console::log_line;
use dunlin::run::Run;
use dunlin::run::event::Event;
use dunlin::strategy::{Report, mean_and_variance};
use dunlin::train::INTERRUPTED;
use dunlin_report::format::{
    duration, epoch_structure, lane_migration, metric_value, plural, with_si_prefix,
};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{IsTerminal, Write as _};
use std::sync::atomic::Ordering;

/// A printer for training events on standard error.
pub(crate) struct ProgressPrinter {
    is_terminal: bool,
    epochs: usize,
    /// Whether to log checkpoints, which is the case if the user requested them.
    logs_checkpoints: bool,
    last_metrics: String,
    /// The test RMSE of the last evaluation, or infinity before the first.
    test_rmse: f64,
    /// Whether the last evaluation improved the test RMSE by more than 0.02%.
    is_rmse_falling: bool,
}

impl ProgressPrinter {
    pub(crate) fn new() -> ProgressPrinter {
        ProgressPrinter {
            is_terminal: std::io::stderr().is_terminal(),
            epochs: 0,
            logs_checkpoints: false,
            last_metrics: String::new(),
            test_rmse: f64::INFINITY,
            is_rmse_falling: false,
        }
    }

    pub(crate) fn print_event(&mut self, event: &Event) {
        match event {
            Event::Started { run, isa, clocks_per_epoch, samples, resumed_epochs, .. } => {
                self.print_start(run, isa, *clocks_per_epoch, *samples);
                if *resumed_epochs > 0 {
                    self.print_line(&format!("resuming after epoch {resumed_epochs}"));
                }
                self.print_hints(run);
            }
            Event::Progress { seconds, epochs, samples_per_second } => {
                let remaining = (self.epochs as f64 - epochs) * seconds / epochs.max(1e-9);
                let rate = with_si_prefix(*samples_per_second);
                self.print_status(&format!(
                    "{} epoch {epochs:.1}/{}  {rate} samples/s  {} left",
                    self.last_metrics,
                    self.epochs,
                    duration(remaining)
                ));
            }
            Event::Evaluated { seconds, epochs, metrics, report, .. } => {
                self.print_evaluation(*seconds, *epochs, metrics, report);
            }
            Event::Checkpoint { .. } if !self.logs_checkpoints && !INTERRUPTED.load(Ordering::Relaxed) => {}
            Event::Checkpoint { folder: directory, seconds, .. } => {
                self.print_line(&format!("checkpoint {directory} in {seconds:.2} s"))
            }
            Event::Rehosted {
                worker,
                slower: slowdown,
                had: previous_lanes,
                lanes,
                cuts: boundaries,
                ..
            } => {
                self.print_line(&format!(
                    "rebalanced lanes: {}",
                    lane_migration(*worker, *slowdown, *previous_lanes, *lanes, boundaries)
                ));
            }
            Event::Remark { text } => self.print_line(text),
            Event::Warning { .. } => {} // the job logs warnings, even with --quiet
            Event::Ended { outcome, .. } if outcome.metrics.contains_key("objective_of_zero_weights") => {
                self.print_line(
                    "the model is worse than all-zero weights: train_objective exceeds \
                 objective_of_zero_weights; lower `rate`, scale the features, or use another solver",
                );
            }
            Event::Ended { outcome, .. } if outcome.reason == "epochs" && self.is_rmse_falling => {
                let epochs = plural(outcome.epochs, "epoch");
                self.print_line(&format!(
                    "test_rmse was still falling after {epochs}; increasing --epochs may improve it \
                     further"
                ));
            }
            Event::Ended { .. } | Event::Failed { .. } => self.print_status(""), // the caller prints the error last
        }
    }

    fn print_start(&mut self, run: &Run, isa: &str, clocks_per_epoch: usize, samples: usize) {
        self.epochs = run.stop.epochs;
        self.logs_checkpoints = run.checkpoint.is_explicit();
        let (workers, lanes) = (run.workers, run.lanes);
        self.print_line(&format!(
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
        let staleness = report.staleness.values().filter_map(mean_and_variance).map(|(mean, _)| mean);
        let staleness = staleness.fold(0.0f64, |a, b| if b.abs() > a.abs() { b } else { a });
        let mut line = format!("epoch {epochs:>4}  {seconds:>8.3} s  {}", format_metrics(metrics));
        if staleness != 0.0 {
            let _ = write!(line, "  staleness {staleness:.2}"); // writing to a String cannot fail
        }
        self.last_metrics = format_metrics(metrics);
        if let Some(rmse) = metrics.get("test_rmse") {
            self.is_rmse_falling = *rmse < 0.9998 * self.test_rmse;
            self.test_rmse = *rmse;
        }
        self.print_line(&line);
    }

    /// Prints hints for settings that still have their default values.
    fn print_hints(&self, run: &Run) {
        let Ok(model) = dunlin_models::find(&run.model) else { return };
        let defaults = (model.defaults)();
        for setting in model.details.settings {
            if let Some(hint) = setting.hint
                && run.settings[setting.name] == defaults[setting.name]
            {
                self.print_line(&format!("{}: {hint}", setting.name));
            }
        }
    }

    fn print_line(&self, text: &str) {
        let clear = if self.is_terminal { "\r\x1b[K" } else { "" };
        log_line(&format!("{clear}{text}"));
    }

    fn print_status(&self, text: &str) {
        if self.is_terminal {
            let _ = write!(std::io::stderr(), "\r\x1b[K{text}"); // the status line is optional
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
