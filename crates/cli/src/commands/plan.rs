//! `dunlin plan`: estimates the time and cost of an epoch for different cluster sizes and strategies.
//!
//! One local worker trains for a few seconds to measure the compute time per sample. The simulator then runs
//! the real strategies for a few steps with the given number of ranks and network. Only compute and transfer
//! times are modeled.

use crate::commands::train::ValidatedRun;
use crate::flags::TrainFlags;
use dunlin::model::Model;
use dunlin::run::event::Outcome;
use dunlin::train::Source;
use dunlin::{Error, Result};
use dunlin_runtime::console::{log_line, print_line};
use dunlin_runtime::train::load_source;
use serde::Serialize;

/// The approximate local compute time for each row of the table, in seconds.
const MEASUREMENT_SECONDS: f64 = 3.0;
/// The minimum speedup for which more machines are recommended.
const MIN_SPEEDUP: f64 = 1.1;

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

/// A row of the result table.
#[derive(Clone, Debug, Default, Serialize)]
struct Row {
    ranks: usize,
    strategy: String,
    epoch_seconds: f64,
    /// The speedup over one machine.
    speedup: f64,
    /// The fraction of machine time spent waiting.
    waiting: f64,
    /// The megabytes that each machine sends per epoch.
    sent_mb: f64,
    /// The cost per epoch in dollars.
    #[serde(skip_serializing_if = "Option::is_none")]
    cost: Option<f64>,
    /// The reason why this configuration could not be measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// The measurements from a short run.
#[derive(Clone, Copy, Debug)]
struct Measurement {
    epoch_seconds: f64,
    /// The compute time per sample on one machine, in seconds.
    sample_seconds: f64,
    /// The startup time before the first step, in seconds.
    start_seconds: f64,
    waiting: f64,
    sent_mb: f64,
}

impl Measurement {
    /// Returns `None` if the run completed no step.
    fn from_outcome(outcome: &Outcome, ranks: usize) -> Option<Measurement> {
        let epochs = outcome.epochs as f64 + outcome.clock as f64 / outcome.clocks_per_epoch.max(1) as f64;
        let seconds = outcome.seconds - outcome.start_seconds;
        let samples = outcome.samples_per_second * outcome.seconds;
        (epochs > 0.0 && seconds > 0.0).then(|| Measurement {
            epoch_seconds: seconds / epochs,
            sample_seconds: seconds / samples.max(1.0),
            start_seconds: outcome.start_seconds,
            waiting: (outcome.blocked_seconds / (outcome.seconds * ranks as f64)).min(1.0),
            sent_mb: outcome.bytes_sent as f64 / 1e6 / epochs / ranks as f64,
        })
    }
}

impl Plan {
    pub(crate) fn run(self) -> Result<()> {
        let flags = self.flags.clone().merged()?;
        self.check(&flags)?;
        // Stragglers apply only to the simulated cluster.
        let local = TrainFlags {
            net: None,
            stragglers: None,
            slow: Vec::new(),
            seconds: Some(MEASUREMENT_SECONDS),
            ..flags.clone()
        };
        let local = local.check()?;
        let strategies = self.strategies(dunlin_models::find(&local.run.model)?)?;
        // Reject invalid simulator options before spending time on training.
        let simulation = TrainFlags { cluster: Some("sim:2".into()), ..flags.clone() }.check()?;
        simulation.backend.cluster(2, &simulation.cluster_options)?;
        if !self.json {
            log_line(&format!(
                "dunlin: training locally for {MEASUREMENT_SECONDS} seconds to measure the time per sample"
            ));
        }
        let baseline =
            measure(&local, &load_source(&local.run, true, false)?.reusable(), MEASUREMENT_SECONDS)?;
        let mut rows = vec![self.row(1, "one machine", &baseline, &baseline)];
        self.show(&self.heading())?;
        self.show(&rows[0].line())?;
        for ranks in &self.ranks {
            let mut source: Option<(usize, Source)> = None;
            for strategy in &strategies {
                let measured = simulated(&flags, *ranks, strategy, &baseline).and_then(|validated| {
                    let blocks = validated.run.read.blocks;
                    if source.as_ref().is_none_or(|(loaded_blocks, _)| *loaded_blocks != blocks) {
                        source = Some((blocks, load_source(&validated.run, true, false)?.reusable()));
                    }
                    let Some((_, source)) = &source else { return Err(no_step_error(&validated)) };
                    measure(
                        &validated,
                        source,
                        (MEASUREMENT_SECONDS + baseline.start_seconds) / *ranks as f64,
                    )
                });
                let (ranks, strategy) = (*ranks, strategy.clone());
                let row = match measured {
                    Ok(measured) => self.row(ranks, &strategy, &measured, &baseline),
                    Err(error) => Row { ranks, strategy, error: Some(error.to_string()), ..Row::default() },
                };
                self.show(&row.line())?;
                rows.push(row);
            }
        }
        self.summarize(&rows, &baseline)
    }

    /// Rejects options that do not apply to planning, whether they come from flags or a run file.
    fn check(&self, flags: &TrainFlags) -> Result<()> {
        let usage = |text: String| Err(Error::Usage(text));
        if let Some(ranks) = self.ranks.iter().find(|ranks| !(2..=1000).contains(*ranks)) {
            return usage(format!(
                "invalid value '{ranks}' for --ranks: expected 2 to 1000 (a single machine is always \
                 measured)"
            ));
        }
        if let Some(price) = self.price.filter(|price| !(*price > 0.0 && *price < 1e6)) {
            return usage(format!("invalid value '{price}' for --price: expected dollars per hour, above 0"));
        }
        if flags.workers.is_some()
            || flags.cluster.is_some()
            || flags.out.is_some()
            || flags.strategy.is_some()
        {
            return usage(
                "plan does not support --workers, --cluster, --strategy or --out; it runs --ranks and \
                 --strategies in the simulator and saves nothing"
                    .into(),
            );
        }
        Ok(())
    }

    fn strategies(&self, model: &Model) -> Result<Vec<String>> {
        let Some(text) = &self.strategies else {
            let names = model.strategies.iter().flat_map(|kind| kind.words());
            return Ok(names.filter(|name| *name != "auto").map(String::from).collect());
        };
        let strategies = crate::commands::compare::split(text);
        for strategy in &strategies {
            model.check_strategy(strategy.parse::<dunlin::strategy::StrategySpec>()?.kind())?;
        }
        Ok(strategies)
    }

    fn row(&self, ranks: usize, strategy: &str, measured: &Measurement, baseline: &Measurement) -> Row {
        let &Measurement { epoch_seconds, waiting, sent_mb, .. } = measured;
        Row {
            ranks,
            strategy: strategy.into(),
            epoch_seconds,
            speedup: baseline.epoch_seconds / epoch_seconds,
            waiting,
            sent_mb,
            cost: self.price.map(|price| price * ranks as f64 * epoch_seconds / 3600.0),
            error: None,
        }
    }

    fn heading(&self) -> String {
        let price = if self.price.is_some() { "   $ per epoch" } else { "" };
        let [machines, strategy, epoch, speed, waiting, sent] =
            ["machines", "strategy", "s per epoch", "speed", "waiting", "MB sent each"];
        format!("{machines:>8}  {strategy:<24}{epoch:>12}{speed:>10}{waiting:>10}{sent:>14}{price}")
    }

    /// Prints a line of the table unless `--json` is set.
    fn show(&self, line: &str) -> Result<()> {
        if self.json { Ok(()) } else { print_line(&line) }
    }

    fn summarize(&self, rows: &[Row], baseline: &Measurement) -> Result<()> {
        let successful = rows.iter().filter(|row| row.error.is_none());
        let best = successful.min_by(|a, b| a.epoch_seconds.total_cmp(&b.epoch_seconds));
        let best = best.filter(|best| best.speedup > MIN_SPEEDUP);
        if self.json {
            return print_line(&serde_json::json!({ "rows": rows, "best": best }));
        }
        let Some(Row { ranks, strategy, speedup, .. }) = best else {
            return print_line(&"\none machine is enough: larger clusters are not faster on this network");
        };
        print_line(&format!(
            "\nthe fastest configuration is {ranks} machines with {strategy}, {speedup:.1} times as \
             fast as one machine. Strategies that wait less may need more epochs to converge; check \
             with: dunlin compare ... --cluster sim:{ranks} --compute-ns {:.0}",
            1e9 * baseline.sample_seconds
        ))
    }
}

impl Row {
    fn line(&self) -> String {
        let Row { ranks, strategy, epoch_seconds, speedup, waiting, sent_mb, cost, error } = self;
        if let Some(error) = error {
            return format!("{ranks:>8}  {strategy:<24}  {error}");
        }
        let (waiting, cost) = (100.0 * waiting, cost.map_or(String::new(), |cost| format!("{cost:>14.6}")));
        format!(
            "{ranks:>8}  {strategy:<24}{epoch_seconds:>12.3}{speedup:>8.1} x{waiting:>8.0} %{sent_mb:>14.1}{cost}"
        )
    }
}

/// Returns a run on `ranks` simulated machines, each as fast as the local one.
fn simulated(
    flags: &TrainFlags,
    ranks: usize,
    strategy: &str,
    baseline: &Measurement,
) -> Result<ValidatedRun> {
    let cluster = Some(format!("sim:{ranks}"));
    let compute_ns = Some(1e9 * baseline.sample_seconds);
    TrainFlags { cluster, strategy: Some(strategy.into()), compute_ns, ..flags.clone() }.check()
}

/// Trains for `seconds` of cluster time, or longer if no step completes in that time.
fn measure(validated: &ValidatedRun, source: &Source, seconds: f64) -> Result<Measurement> {
    let mut run = validated.run.clone();
    run.check(source.blocks())?;
    for factor in [1.0, 4.0, 16.0] {
        run.stop.seconds = Some(factor * seconds);
        let cluster = validated.backend.cluster(run.workers + run.servers, &validated.cluster_options)?;
        let outcome = dunlin_models::train(&cluster, &run, source)?;
        if let Some(measured) = Measurement::from_outcome(&outcome, run.workers) {
            return Ok(measured);
        }
    }
    Err(no_step_error(validated))
}

fn no_step_error(validated: &ValidatedRun) -> Error {
    Error::Usage(format!("{} did not complete a step within about a minute", validated.run.model))
}
