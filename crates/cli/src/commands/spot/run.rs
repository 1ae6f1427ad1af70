//! `dunlin spot run`: supervises the processes of a run on a spot instance.

use crate::commands::run::{exit_with, inherited_options, resolve_train_arguments};
use crate::commands::ui::DashboardFlag;
use dunlin::{Error, Result};
use dunlin_runtime::console::log_line;
use dunlin_runtime::launcher::spot::SpotLauncher;
use dunlin_runtime::preemption::NoticeSource;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin spot run -- python train.py                                    (train.py calls dunlin.spot.train)
  dunlin spot run --listen 10.0.0.1:7000 --token-file secret -- python train.py
  dunlin spot run --join 10.0.0.1:7000 --token-file secret --notice aws -- python train.py      (on every other machine)
  dunlin spot run --coordinator s3://bucket/gpt --token-file secret -- python train.py          (on all machines; any can become the leader)
  dunlin spot run --deadline 6h --price-file prices.csv --on-demand 8 --on-event ./rent.sh -- python train.py
  dunlin spot run --workers 6 --chaos sample:p3@10 -- python train.py       (kills real workers according to a recorded trace)
  dunlin spot run --workers 4 -- train lda --train docs.txt --out run")]
pub(crate) struct Run {
    /// Number of workers on this machine, or auto for one per GPU (one per CPU core without GPUs). With
    /// --listen, 0 runs only the leader
    #[arg(short = 'n', long, default_value = "auto")]
    workers: String,
    /// Join the run whose leader is at HOST:PORT
    #[arg(long, value_name = "ADDRESS", conflicts_with = "listen")]
    join: Option<String>,
    /// Run the leader at this address, so that other machines can join [default: this machine only]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,
    /// Elect the leader, and fail over, through a bucket (s3://BUCKET/RUN, gs://, az://), a shared directory
    /// (file:///PATH) or etcd (etcd://HOST:PORT/NAME, etcds:// for TLS); use the same value on all machines
    /// [default: the --out of `train` if that is a URL, unless --listen or --join is given]
    #[arg(long, value_name = "URL", conflicts_with = "join")]
    coordinator: Option<String>,
    /// With a coordinator: IP address or host name at which other machines reach this one [default:
    /// DUNLIN_ADVERTISE_ADDRESS, or the local address that routes to the coordinator]
    #[arg(long, value_name = "HOST", conflicts_with_all = ["listen", "join"])]
    advertise_address: Option<String>,
    /// File containing the shared secret of the run, at least 16 characters long
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Disable TLS between machines
    #[arg(long)]
    insecure: bool,
    /// Source of preemption notices: aws, gcp, azure, kubernetes or slurm. On a notice, this machine hands
    /// over its work and exits
    #[arg(long, value_name = "PROVIDER")]
    notice: Option<NoticeSource>,
    /// Command to run for each cluster event. It receives the event as JSON on standard input, and in
    /// DUNLIN_EVENT and DUNLIN_TEXT
    #[arg(long, value_name = "COMMAND")]
    on_event: Option<String>,
    /// Time from now by which the run should finish, such as 90m, 6h or 2d. Reports the probability of
    /// meeting it and the number of additional on-demand machines needed
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    deadline: Option<f64>,
    /// Meet the deadline at the lowest cost, and report which machines to stop and start. CSV with the
    /// columns seconds (or date), zone and dollars_per_hour; rows can be appended during the run
    #[arg(long, alias = "prices", value_name = "FILE", requires = "deadline")]
    price_file: Option<String>,
    /// With --price-file: maximum number of on-demand machines to request
    #[arg(long, value_name = "N", default_value_t = 0, requires = "price_file", value_parser = clap::value_parser!(u32).range(..=512))]
    on_demand: u32,
    /// With --price-file: hourly price of an on-demand machine [default: three times the highest initial spot
    /// price]
    #[arg(long, value_name = "DOLLARS", requires = "price_file")]
    on_demand_price: Option<f64>,
    /// Name of this machine in the ledger and in events, such as its instance ID [default: the host name]
    #[arg(long, value_parser = parse_name)]
    name: Option<String>,
    /// Availability zone of this machine, which determines its price
    #[arg(long, value_parser = parse_name)]
    zone: Option<String>,
    /// Treat this machine as an on-demand instance that is never preempted
    #[arg(long, visible_alias = "stays")]
    non_preemptible: bool,
    #[command(flatten)]
    dashboard: DashboardFlag,
    /// Inject faults: start and kill workers according to an availability trace, given as TRACE@SPEEDUP. The
    /// trace's peak is scaled to --workers
    #[arg(long, value_name = "TRACE")]
    chaos: Option<String>,
    /// With --chaos: seconds between the preemption notice and the kill; 0 sends no notice
    #[arg(long, value_name = "SECONDS", default_value_t = 0.0, requires = "chaos")]
    grace: f64,
    /// With --chaos: random seed for choosing the workers to kill
    #[arg(long, default_value_t = 0, requires = "chaos")]
    seed: u64,
    /// Command to run: a program that calls dunlin.spot.train, or `train` and its flags
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Parses a duration such as 90m, 6h or 2d into seconds.
fn parse_duration(text: &str) -> std::result::Result<f64, String> {
    let units = [("s", 1.0), ("m", 60.0), ("h", 3600.0), ("d", 86_400.0)];
    let time = units
        .iter()
        .find_map(|(unit, seconds)| Some(text.strip_suffix(unit)?.parse::<f64>().ok()? * seconds));
    time.filter(|time| (1.0..=1e9).contains(time)).ok_or("expected a duration such as 90m, 6h or 2d".into())
}

/// Validates the name of a machine or zone. It must be short enough for the handshake message and must not
/// contain line breaks.
fn parse_name(text: &str) -> std::result::Result<String, &'static str> {
    let is_valid = (1..=255).contains(&text.len()) && !text.contains(char::is_control);
    is_valid.then(|| text.into()).ok_or("expected 1 to 255 bytes on one line")
}

impl Run {
    pub(crate) fn run(self) -> Result<()> {
        let mut launcher = SpotLauncher::new(self.command);
        launcher.read_run_file(&resolve_train_arguments)?;
        if let Some(options) = launcher.train_arguments().and_then(inherited_options) {
            log_line(&format!(
                "dunlin: warning: the run in --out keeps its own values of {options}, which this command omits; to use \
                 the defaults, choose another directory"
            ));
        }
        if self.workers != "auto" {
            let invalid = |_| {
                Error::Usage(format!(
                    "invalid value '{}' for --workers: expected auto or an integer up to 1000",
                    self.workers
                ))
            };
            launcher.workers = Some(self.workers.parse().map_err(invalid)?);
        }
        launcher.join = self.join;
        launcher.listen = self.listen;
        launcher.coordinator = self.coordinator;
        launcher.advertise_address = self.advertise_address;
        launcher.token_file = self.token_file;
        launcher.insecure = self.insecure;
        launcher.notice = self.notice;
        launcher.on_event = self.on_event;
        launcher.deadline = self.deadline;
        launcher.price_file = self.price_file;
        launcher.on_demand = self.on_demand;
        launcher.on_demand_price = self.on_demand_price;
        launcher.name = self.name;
        launcher.zone = self.zone;
        launcher.non_preemptible = self.non_preemptible;
        launcher.chaos = self.chaos;
        launcher.grace = self.grace;
        launcher.seed = self.seed;
        exit_with(self.dashboard.serve_during(|| launcher.run())?)
    }
}
