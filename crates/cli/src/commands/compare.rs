//! `dunlin compare`: trains the same run with several strategies and compares the results.

use crate::commands::show::save;
use crate::commands::train::ValidatedRun;
use crate::flags::TrainFlags;
use dunlin::algorithm::StrategyKind;
use dunlin::algorithm::metadata::{MetricNote, validation_name};
use dunlin::run::event::Outcome;
use dunlin::util::humanize::did_you_mean;
use dunlin::{Error, Result};
use dunlin_report::RunState;
use dunlin_report::comparison::{Comparison, Row, Target};
use dunlin_runtime::console::{log_line, print_line};
use dunlin_runtime::output_paths;
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin compare softmax --train sample:digits --workers 2 --strategies bsp,allreduce
  dunlin compare mf --train ratings.tsv --test test.tsv --cluster sim:4 --slow rotating:4 \\
      --strategies bsp,ssp:1,ssp:4,asp --until 'test_rmse<=0.95' --html compare.html")]
pub(crate) struct Compare {
    #[command(flatten)]
    flags: TrainFlags,
    /// Comma-separated strategies to compare [default: all that the model supports]
    #[arg(long, value_name = "A,B,...")]
    strategies: Option<String>,
    /// Metric to compare [default: the metric of --until, or the training objective]
    #[arg(long)]
    metric: Option<String>,
    /// Write an HTML report that plots all strategies together
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Suppress progress output
    #[arg(long)]
    quiet: bool,
}

impl Compare {
    pub(crate) fn run(self) -> Result<()> {
        let runs = self.check()?;
        self.check_metric()?;
        self.html.iter().try_for_each(|file| output_paths::check_file("--html", file))?;
        let output = OutputDir::new(self.flags.out.as_deref())?;
        let mut rows = Vec::new();
        for (number, (strategy, mut validated)) in runs.into_iter().enumerate() {
            let directory = output.path.join(format!("{}-{}", number + 1, file_name(&strategy)));
            validated.run.out = Some(directory.clone());
            if !self.quiet && !self.json {
                log_line(&format!("--- {strategy}"));
            }
            let outcome = validated.train(self.quiet || self.json);
            let stopped = matches!(&outcome, Ok(outcome) if outcome.reason == "interrupted");
            rows.push(Row::new(strategy, outcome, RunState::read(&directory).unwrap_or_default()));
            if stopped {
                break;
            }
        }
        self.report(rows)
    }

    /// Validates the run for every strategy before any of them starts.
    fn check(&self) -> Result<Vec<(String, ValidatedRun)>> {
        let usage = |text: String| Err(Error::Usage(text));
        if let Some(strategy) = &self.flags.strategy {
            return usage(format!(
                "--strategy {strategy} is not supported by compare; use --strategies A,B,..."
            ));
        }
        if self.flags.resume {
            return usage(
                "--resume is not supported by compare, which trains every strategy from scratch".into(),
            );
        }
        if self.flags.log_order.is_some() || self.flags.replay.is_some() {
            return usage("--log-order and --replay apply to a single run; use `dunlin train`".into());
        }
        let mut runs = Vec::new();
        let strategies = self.strategies()?;
        let fixes_clocks = |strategy: &String| {
            let name = strategy.split(':').next().unwrap_or_default();
            name == StrategyKind::Rotation.word() || name == StrategyKind::Scheduled.word()
        };
        // Rotation and scheduling fix the clocks per epoch, so in a mixed list the flag applies only to the
        // other strategies.
        let all_fix_clocks = strategies.iter().all(fixes_clocks);
        let is_stale =
            |strategy: &String| ["ssp", "essp", "asp"].iter().any(|name| strategy.starts_with(name));
        let some_stale = strategies.iter().any(is_stale);
        for strategy in strategies {
            let clocks_per_epoch =
                self.flags.clocks_per_epoch.filter(|_| all_fix_clocks || !fixes_clocks(&strategy));
            let bandwidth = self.flags.bandwidth.clone().filter(|_| !some_stale || is_stale(&strategy));
            let flags =
                TrainFlags { strategy: Some(strategy), clocks_per_epoch, bandwidth, ..self.flags.clone() };
            let validated = flags.check()?;
            if validated.backend.is_multi_host() {
                return usage(
                    "compare does not support multi-host clusters; use --cluster threads, processes or \
                     sim:N"
                        .into(),
                );
            }
            if validated.run.train == "-" || validated.run.test.as_deref() == Some("-") {
                return usage(
                    "compare reads the data once per strategy, so it cannot use standard input; pass a \
                     file"
                        .into(),
                );
            }
            runs.push((validated.run.strategy.to_string(), validated));
        }
        Ok(runs)
    }

    /// Rejects an unknown metric before training starts.
    fn check_metric(&self) -> Result<()> {
        let Some(metric) = &self.metric else { return Ok(()) };
        let validated = TrainFlags { strategy: None, ..self.flags.clone() }.check()?;
        let notes = dunlin_models::find(&validated.run.model)?.details.metrics;
        let is_available = |note: &&MetricNote| validated.run.test.is_some() || !note.needs_test;
        let held_out = notes.iter().filter(|note| note.needs_test && validated.run.validation.is_some());
        let held_out = held_out.map(|note| validation_name(note.name));
        let names: Vec<String> =
            notes.iter().filter(is_available).map(|note| note.name.to_string()).chain(held_out).collect();
        if notes.is_empty() || names.contains(metric) {
            return Ok(());
        }
        let suggestion = did_you_mean(metric, &names);
        let test = if validated.run.test.is_some() { "" } else { "; test metrics require --test" };
        let names = names.join(", ");
        Err(Error::Usage(format!(
            "unknown metric '{metric}' for --metric{suggestion} (expected one of {names}{test})"
        )))
    }

    fn strategies(&self) -> Result<Vec<String>> {
        let strategies = match &self.strategies {
            Some(text) => split(text),
            None => {
                let flags = TrainFlags { strategy: None, ..self.flags.clone() };
                let model = dunlin_models::find(&flags.check()?.run.model)?;
                let names = model.strategies.iter().flat_map(|kind| kind.words());
                names.map(str::to_string).collect()
            }
        };
        match strategies.iter().any(|strategy| strategy.is_empty()) {
            true => Err(Error::Usage(format!(
                "invalid value '{}' for --strategies: expected a comma-separated list such as \
                 bsp,ssp:4,asp",
                self.strategies.as_deref().unwrap_or_default()
            ))),
            false => Ok(strategies),
        }
    }

    fn report(&self, mut rows: Vec<Row>) -> Result<()> {
        let interrupted = rows.iter().any(|row| matches!(&row.outcome, Ok(o) if o.reason == "interrupted"));
        if rows.iter().all(|row| row.outcome.is_err()) {
            let first = rows.swap_remove(0);
            return first.outcome.map(drop); // every strategy failed, so report the first error
        }
        let target = self.target(&rows)?;
        let comparison = Comparison::new(rows, target);
        if self.json {
            print_line(&comparison.to_json())?;
        } else {
            print_line(&comparison.to_text().trim_end())?;
        }
        if let Some(file) = &self.html {
            save(file, &comparison.to_html(), self.json)?;
        }
        match interrupted {
            true => {
                Err(Error::Interrupted("interrupted; the table shows only the strategies that ran".into()))
            }
            false => Ok(()),
        }
    }

    /// Returns the target of `--until`, or else the worst final value, which every finished strategy has
    /// reached.
    fn target(&self, rows: &[Row]) -> Result<Target> {
        let ended: Vec<&Outcome> = rows.iter().filter_map(|row| row.outcome.as_ref().ok()).collect();
        let names: Vec<&String> = ended.iter().flat_map(|outcome| outcome.metrics.keys()).collect();
        let until = self.flags.until.as_deref().map(str::parse::<dunlin::run::Until>).transpose()?;
        let wanted = |name: &str| names.iter().any(|known| *known == name).then(|| name.to_string());
        let metric = match (&self.metric, &until) {
            (Some(metric), _) => wanted(metric).ok_or_else(|| {
                let known: std::collections::BTreeSet<&String> = names.iter().copied().collect();
                Error::Usage(format!("unknown metric '{metric}' for --metric: expected one of {known:?}"))
            })?,
            (None, Some(until)) => until.metric.clone(),
            (None, None) => wanted("train_objective")
                .or_else(|| wanted("train_loglik"))
                .or_else(|| names.first().map(|name| name.to_string()))
                .unwrap_or_default(),
        };
        if let Some(until) = until.filter(|until| until.metric == metric) {
            return Ok(Target::new(metric, until.at_most, Some(until.value)));
        }
        let run = rows.iter().find_map(|row| row.run_state.run());
        let at_most = !run.is_some_and(|run| rises(&run.model, &metric));
        let finals = ended.iter().filter_map(|outcome| outcome.metrics.get(&metric).copied());
        let worst =
            finals.filter(|value| value.is_finite()).reduce(if at_most { f64::max } else { f64::min });
        Ok(Target::new(metric, at_most, worst))
    }
}

/// Returns whether higher values of `metric` are better for `model`.
fn rises(model: &str, metric: &str) -> bool {
    let info = dunlin_models::find(model).ok().and_then(|model| model.details.metric(metric));
    info.is_some_and(MetricNote::rises)
}

/// Splits a list of strategies at commas, keeping options with their strategy: `bsp,ssp:4,totals=0` has two
/// entries.
pub(crate) fn split(text: &str) -> Vec<String> {
    let mut strategies: Vec<String> = Vec::new();
    for part in text.split(',') {
        match strategies.last_mut() {
            Some(last) if part.split_once('=').is_some_and(|(name, _)| !name.contains(':')) => {
                last.push(',');
                last.push_str(part);
            }
            _ => strategies.push(part.trim().into()),
        }
    }
    strategies
}

fn file_name(strategy: &str) -> String {
    strategy.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect()
}

/// The parent of the run directories. It is deleted on drop unless the user chose it with `--out`.
struct OutputDir {
    path: PathBuf,
    is_persistent: bool,
}

impl OutputDir {
    fn new(out: Option<&Path>) -> Result<OutputDir> {
        let path = match out {
            Some(out) => {
                output_paths::check_directory("--out", out)?;
                out.to_path_buf()
            }
            None => {
                let now = dunlin::comm::time::unix_seconds(); // process IDs are reused
                std::env::temp_dir().join(format!("dunlin-compare-{}-{now}", std::process::id()))
            }
        };
        std::fs::create_dir_all(&path).map_err(Error::io(format!("cannot create {}", path.display())))?;
        Ok(OutputDir { path, is_persistent: out.is_some() })
    }
}

impl Drop for OutputDir {
    fn drop(&mut self) {
        if !self.is_persistent {
            let _ = std::fs::remove_dir_all(&self.path); // best-effort cleanup
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_keeps_options_with_their_strategy() {
        assert_eq!(split("bsp,ssp:4,totals=0,x=1,asp"), ["bsp", "ssp:4,totals=0,x=1", "asp"]);
        assert_eq!(split("bsp,,asp"), ["bsp", "", "asp"]);
        let local = "allreduce:every=8,momentum=0.9";
        assert_eq!(
            split(&format!("allreduce,{local},gossip:every=2")),
            ["allreduce", local, "gossip:every=2"]
        );
    }

    #[test]
    fn metrics_declare_whether_higher_is_better() {
        let up = ["accuracy", "loglik", "bound", "dual", "_f1", "precision", "recall", "ndcg", "map"];
        for model in dunlin_models::MODELS {
            for metric in model.details.metrics.iter().map(|note| note.name) {
                let expected = up.iter().any(|part| metric.contains(part));
                assert_eq!(rises(model.name, metric), expected, "{} {metric}", model.name);
            }
        }
        assert!(rises("softmax", "validation_accuracy") && !rises("mf", "validation_rmse"));
    }
}
