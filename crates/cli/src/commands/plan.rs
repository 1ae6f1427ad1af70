//! `dunlin plan`: estimates the time and cost of an epoch for different cluster sizes and strategies.

use crate::flags::TrainFlags;
use dunlin::model::Model;
use dunlin::{Error, Result};
use dunlin_runtime::console::{log_line, print_line};
use dunlin_runtime::scaling::{self, Estimate, Estimator, MEASUREMENT_SECONDS};

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin plan mlp --train sample:digits --ranks 2,8 --net 1gbit,0.5ms
  dunlin plan mf --train ratings.tsv --ranks 4,16,64 --net 10gbit,0.1ms --price 0.08")]
pub(crate) struct Plan {
    #[command(flatten)]
    flags: TrainFlags,
    /// Comma-separated cluster sizes
    #[arg(long, value_name = "N,M,...", value_delimiter = ',', default_value = "2,8,32")]
    ranks: Vec<usize>,
    /// Comma-separated strategies [default: all that the model supports]
    #[arg(long, value_name = "A,B,...")]
    strategies: Option<String>,
    /// Price per machine-hour
    #[arg(long, value_name = "DOLLARS")]
    price: Option<f64>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

impl Plan {
    pub(crate) fn run(self) -> Result<()> {
        let flags = self.flags.clone().merged()?;
        self.check(&flags)?;
        // The network and straggler options apply only to the simulated cluster, not to the local
        // measurement.
        let local_run = TrainFlags {
            net: None,
            stragglers: None,
            slow: Vec::new(),
            seconds: Some(MEASUREMENT_SECONDS),
            ..flags.clone()
        };
        let local_run = local_run.check()?;
        let strategies = self.strategies(dunlin_models::find(&local_run.run.model)?)?;
        // Reject invalid simulator options before spending time on training.
        let simulation = TrainFlags { cluster: Some("sim:2".into()), ..flags.clone() }.check()?;
        simulation.check_cluster()?;
        if !self.json {
            log_line(&format!(
                "dunlin: training locally for {MEASUREMENT_SECONDS} seconds to measure the time per sample"
            ));
        }
        let estimator = Estimator::calibrate(&local_run, self.price)?;
        let compute_ns = estimator.compute_ns();
        let simulated_run = |ranks: usize, strategy: &str| {
            let (cluster, strategy) = (Some(format!("sim:{ranks}")), Some(strategy.into()));
            TrainFlags { cluster, strategy, compute_ns: Some(compute_ns), ..flags.clone() }.check()
        };
        self.print_table_line(&self.heading())?;
        let rows = estimator.estimate(&self.ranks, &strategies, simulated_run, |row| {
            self.print_table_line(&format_row(row))
        })?;
        self.summarize(&rows, compute_ns)
    }

    /// Rejects options that do not apply to planning, whether they come from flags or a run file.
    fn check(&self, flags: &TrainFlags) -> Result<()> {
        let usage_error = |text: String| Err(Error::Usage(text));
        if let Some(ranks) = self.ranks.iter().find(|ranks| !(2..=1000).contains(*ranks)) {
            return usage_error(format!(
                "invalid value '{ranks}' for --ranks: expected 2 to 1000 (a single machine is always \
                 measured)"
            ));
        }
        if let Some(price) = self.price.filter(|price| !(*price > 0.0 && *price < 1e6)) {
            return usage_error(format!(
                "invalid value '{price}' for --price: expected dollars per hour, above 0"
            ));
        }
        if flags.workers.is_some()
            || flags.cluster.is_some()
            || flags.out.is_some()
            || flags.strategy.is_some()
        {
            return usage_error(
                "plan does not support --workers, --cluster, --strategy or --out; it runs --ranks and \
                 --strategies in the simulator and saves nothing"
                    .into(),
            );
        }
        Ok(())
    }

    fn strategies(&self, model: &Model) -> Result<Vec<String>> {
        let Some(text) = &self.strategies else {
            let names = model.strategies.iter().flat_map(|kind| kind.examples());
            return Ok(names.filter(|name| *name != "auto").map(String::from).collect());
        };
        let strategies = crate::commands::compare::split_strategies(text);
        for strategy in &strategies {
            model.check_strategy(strategy.parse::<dunlin::strategy::StrategySpec>()?.kind())?;
        }
        Ok(strategies)
    }

    fn heading(&self) -> String {
        let price = if self.price.is_some() { "   $ per epoch" } else { "" };
        let [machines, strategy, epoch, speed, waiting, sent] =
            ["machines", "strategy", "s per epoch", "speed", "waiting", "MB sent each"];
        format!("{machines:>8}  {strategy:<24}{epoch:>12}{speed:>10}{waiting:>10}{sent:>14}{price}")
    }

    /// Prints a line of the table unless `--json` is set.
    fn print_table_line(&self, line: &str) -> Result<()> {
        if self.json { Ok(()) } else { print_line(&line) }
    }

    fn summarize(&self, rows: &[Estimate], compute_ns: f64) -> Result<()> {
        let best = scaling::fastest(rows);
        if self.json {
            return print_line(&serde_json::json!({ "rows": rows, "best": best }));
        }
        let Some(Estimate { ranks, strategy, speedup, .. }) = best else {
            return print_line(&"\none machine is enough: larger clusters are not faster on this network");
        };
        print_line(&format!(
            "\nthe fastest configuration is {ranks} machines with {strategy}, {speedup:.1} times as \
             fast as one machine. Strategies that wait less may need more epochs to converge; check \
             with: dunlin compare ... --cluster sim:{ranks} --compute-ns {compute_ns:.0}"
        ))
    }
}

fn format_row(row: &Estimate) -> String {
    let Estimate { ranks, strategy, epoch_seconds, speedup, wait_fraction, sent_mb, cost, error, .. } = row;
    if let Some(error) = error {
        return format!("{ranks:>8}  {strategy:<24}  {error}");
    }
    let (wait_percent, cost) =
        (100.0 * wait_fraction, cost.map_or(String::new(), |cost| format!("{cost:>14.6}")));
    format!(
        "{ranks:>8}  {strategy:<24}{epoch_seconds:>12.3}{speedup:>8.1} x{wait_percent:>8.0} %{sent_mb:>14.1}{cost}"
    )
}
