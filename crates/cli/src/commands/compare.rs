//! `dunlin compare`: trains the same run with several strategies and compares the results.

use crate::commands::show::save_html;
use crate::flags::{FORMER_FLAG_NAMES, TrainFlags};
use dunlin::algorithm::StrategyKind;
use dunlin::run::Until;
use dunlin::{Error, Result};
use dunlin_report::comparison::{Comparison, Row};
use dunlin_runtime::console::print_line;
use dunlin_runtime::train::ValidatedRun;
use dunlin_runtime::{compare, output_paths};
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
#[command(after_help = format!("Examples:
  dunlin compare softmax --train sample:digits --workers 2 --strategies bsp,allreduce
  dunlin compare mf --train ratings.tsv --test test.tsv --cluster sim:4 --slow rotating:4 \\
      --strategies bsp,ssp:1,ssp:4,asp --until 'test_rmse<=0.95' --html compare.html

{FORMER_FLAG_NAMES}"))]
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
        let runs = self.validated_runs()?;
        if let Some(metric) = &self.metric {
            compare::check_metric(&TrainFlags { strategy: None, ..self.flags.clone() }.check()?.run, metric)?;
        }
        let inputs = || runs.iter().flat_map(|validated| output_paths::run_inputs(&validated.run)).collect();
        self.html.iter().try_for_each(|file| output_paths::check_file("--html", file, inputs))?;
        self.report(compare::train_all(runs, self.flags.out.as_deref(), self.quiet || self.json)?)
    }

    /// Validates the run for every strategy before any of them starts.
    fn validated_runs(&self) -> Result<Vec<ValidatedRun>> {
        let usage_error = |text: String| Err(Error::Usage(text));
        if let Some(strategy) = &self.flags.strategy {
            return usage_error(format!(
                "--strategy {strategy} is not supported by compare; use --strategies A,B,..."
            ));
        }
        if self.flags.resume {
            return usage_error(
                "--resume is not supported by compare, which trains every strategy from scratch".into(),
            );
        }
        if self.flags.log_order.is_some() || self.flags.replay.is_some() {
            return usage_error("--log-order and --replay apply to a single run; use `dunlin train`".into());
        }
        let mut runs = Vec::new();
        let strategies = self.strategies()?;
        let sets_clock_count = |strategy: &String| {
            let name = strategy.split(':').next().unwrap_or_default();
            name == StrategyKind::Rotation.name() || name == StrategyKind::Scheduled.name()
        };
        // The rotation and scheduled strategies determine their own number of clocks (synchronization steps)
        // per epoch. If the list also has other strategies, `--clocks-per-epoch` applies only to those.
        let all_set_clock_count = strategies.iter().all(sets_clock_count);
        let allows_staleness =
            |strategy: &String| ["ssp", "essp", "asp"].iter().any(|name| strategy.starts_with(name));
        let any_allows_staleness = strategies.iter().any(allows_staleness);
        for strategy in strategies {
            let clocks_per_epoch =
                self.flags.clocks_per_epoch.filter(|_| all_set_clock_count || !sets_clock_count(&strategy));
            let bandwidth =
                self.flags.bandwidth.clone().filter(|_| !any_allows_staleness || allows_staleness(&strategy));
            let flags =
                TrainFlags { strategy: Some(strategy), clocks_per_epoch, bandwidth, ..self.flags.clone() };
            let validated = flags.check()?;
            if validated.is_multi_host() {
                return usage_error(
                    "compare does not support multi-host clusters; use --cluster threads, processes or \
                     sim:N"
                        .into(),
                );
            }
            if validated.run.train == "-" || validated.run.test.as_deref() == Some("-") {
                return usage_error(
                    "compare reads the data once per strategy, so it cannot use standard input; pass a \
                     file"
                        .into(),
                );
            }
            runs.push(validated);
        }
        Ok(runs)
    }

    fn strategies(&self) -> Result<Vec<String>> {
        let strategies = match &self.strategies {
            Some(text) => split_strategies(text),
            None => {
                let flags = TrainFlags { strategy: None, ..self.flags.clone() };
                let model = dunlin_models::find(&flags.check()?.run.model)?;
                let names = model.strategies.iter().flat_map(|kind| kind.examples());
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
        let was_interrupted =
            rows.iter().any(|row| matches!(&row.outcome, Ok(outcome) if outcome.reason == "interrupted"));
        if rows.iter().all(|row| row.outcome.is_err()) {
            let first = rows.swap_remove(0);
            return first.outcome.map(drop); // every strategy failed, so report the first error
        }
        let until = self.flags.until.as_deref().map(str::parse::<Until>).transpose()?;
        let target = compare::target(&rows, self.metric.as_deref(), until)?;
        let comparison = Comparison::new(rows, target);
        if self.json {
            print_line(&comparison.to_json())?;
        } else {
            print_line(&comparison.to_text().trim_end())?;
        }
        if let Some(file) = &self.html {
            save_html(file, &comparison.to_html(), self.json)?;
        }
        match was_interrupted {
            true => {
                Err(Error::Interrupted("interrupted; the table shows only the strategies that ran".into()))
            }
            false => Ok(()),
        }
    }
}

/// Splits a list of strategies at commas, keeping options with their strategy: `bsp,ssp:4,totals=0` has two
/// entries.
pub(crate) fn split_strategies(text: &str) -> Vec<String> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_keeps_options_with_their_strategy() {
        assert_eq!(split_strategies("bsp,ssp:4,totals=0,x=1,asp"), ["bsp", "ssp:4,totals=0,x=1", "asp"]);
        assert_eq!(split_strategies("bsp,,asp"), ["bsp", "", "asp"]);
        let local = "allreduce:every=8,momentum=0.9";
        assert_eq!(
            split_strategies(&format!("allreduce,{local},gossip:every=2")),
            ["allreduce", local, "gossip:every=2"]
        );
    }
}
