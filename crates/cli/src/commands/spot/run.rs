//! `dunlin spot run`: supervises the processes of a run on a spot instance.

mod chaos;
mod election;
mod orders;
mod relay;
mod supervisor;

use super::spot_error;
use crate::cluster::DEFAULT_PORT;
use crate::commands::run::find_port;
use crate::console::{log_line, plural};
use crate::coordinator::Coordinator;
use crate::notice::{Listener, NoticeSource, PreemptionEvent};
use chaos::Chaos;
use dunlin::comm::Hosts;
use dunlin::comm::time::{Clock, sleep};
use dunlin::{Error, Result};
use election::Election;
use relay::EventRelay;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use supervisor::{RunStatus, Supervisor};

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin spot run -- python train.py                                    (train.py calls dunlin.spot.train)
  dunlin spot run --listen 10.0.0.1:7000 --token-file secret -- python train.py
  dunlin spot run --join 10.0.0.1:7000 --token-file secret --notice aws -- python train.py      (on every other machine)
  dunlin spot run --coordinator etcd://db:2379/gpt --token-file secret -- python train.py       (on all machines; any can become the leader)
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
    /// Elect the leader, and fail over, through etcd://HOST:PORT/NAME; use the same value on all machines
    #[arg(long, value_name = "URL", conflicts_with = "join")]
    coordinator: Option<String>,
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
    #[arg(long, visible_alias = "non-preemptible")]
    stays: bool,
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

/// Validates a name, which must fit in a handshake and on one line.
fn parse_name(text: &str) -> std::result::Result<String, &'static str> {
    let fits = (1..=255).contains(&text.len()) && !text.contains(char::is_control);
    fits.then(|| text.into()).ok_or("expected 1 to 255 bytes on one line")
}

/// The interval at which child processes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Run {
    pub(crate) fn run(self) -> Result<()> {
        match self.supervise()? {
            0 => Ok(()),
            code => std::process::exit(code), // the child has already printed its error
        }
    }

    /// Supervises the processes until they exit, and returns the exit code.
    fn supervise(&self) -> Result<i32> {
        let workers = self.worker_count()?;
        if !(0.0..=3600.0).contains(&self.grace) {
            return Err(Error::Usage(format!(
                "invalid value '{}' for --grace: expected 0 to 3600 seconds",
                self.grace
            )));
        }
        let mut chaos =
            self.chaos.as_deref().map(|trace| Chaos::read(trace, workers, self.seed)).transpose()?;
        let (terminated, interrupted) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        for (signal, received) in [(SIGTERM, &terminated), (SIGHUP, &terminated), (SIGINT, &interrupted)] {
            flag::register(signal, received.clone()).map_err(Error::io("cannot install signal handlers"))?;
        }
        let listener = self.notice.as_ref().map(Listener::start).transpose()?;
        let mut relay = EventRelay::new(self.on_event.clone())?;
        let wanted = chaos.as_ref().map_or(workers, |chaos| chaos.wanted(0.0));
        let rendezvous = self.rendezvous_address()?;
        let mut supervisor = Supervisor::new(self, rendezvous.clone(), (wanted, workers), &relay)?;
        // The workers of `dunlin train` query the coordinator themselves.
        let mut election = self
            .coordinator()?
            .filter(|_| !self.is_built_in_model())
            .map(|coordinator| Election::start(&coordinator, &rendezvous, relay.chair()));
        let clock = Clock::start();
        let now = || clock.now().seconds();
        supervisor.scale_up_to(wanted)?;
        // The time at which draining began, and whether a stop was requested.
        let (mut draining_since, mut is_stopping) = (None::<f64>, false);
        loop {
            if self.coordinator.is_some()
                && terminated.swap(false, Ordering::Relaxed)
                && draining_since.is_none()
            {
                log_line("dunlin: leaving the run, which will continue");
                draining_since = Some(now());
                supervisor.drain(None)?;
            }
            if let Some(election) = &mut election {
                // A leader change after a preemption notice matters only if the notice is withdrawn.
                if draining_since.is_none()
                    && !is_stopping
                    && let Some((address, is_local)) = election.change()?
                {
                    let who = if is_local { "this" } else { "another" };
                    relay.emit("elected", &format!("{who} machine leads, at {address}"));
                    supervisor.elect(is_local)?;
                }
            }
            if ((self.coordinator.is_none() && terminated.swap(false, Ordering::Relaxed))
                || interrupted.swap(false, Ordering::Relaxed))
                && !is_stopping
            {
                is_stopping = true;
                supervisor.stop();
            }
            while let Some(received) = listener.as_ref().and_then(Listener::next) {
                match received {
                    PreemptionEvent::Preemption { within, reason } => {
                        let when = within.map_or(String::new(), |within| format!(" within {within:.0} s"));
                        relay.emit("taken", &format!("this machine will be preempted{when}: {reason}"));
                        draining_since = Some(now());
                        supervisor.drain(within)?;
                    }
                    PreemptionEvent::AtRisk { reason } => relay.emit(
                        "at_risk",
                        &format!("this machine is at elevated risk of preemption: {reason}"),
                    ),
                    PreemptionEvent::Withdrawn => {
                        relay.emit("withdrawn", "the preemption notice was withdrawn");
                        draining_since = None;
                        supervisor.cancel_drain()?;
                        supervisor.scale_up_to(workers)?;
                    }
                }
            }
            let ended = supervisor.poll(now(), draining_since.is_some() || is_stopping)?;
            for event in relay.read_new() {
                supervisor.handle_event(&event);
                relay.forward(&event);
            }
            if let RunStatus::Exited(code) = ended {
                return Ok(code);
            }
            if is_stopping && supervisor.is_empty() {
                return Ok(0); // the leader is on another machine, and the run continues
            }
            if let Some(since) = draining_since.filter(|_| supervisor.is_empty()) {
                let seconds = now() - since;
                relay.emit("left", &format!("all work was handed over {seconds:.1} s after the notice"));
                return Ok(0);
            }
            if let (Some(chaos), false) = (&mut chaos, is_stopping || supervisor.has_ended()) {
                let wanted = chaos.wanted(now()).max(supervisor.min_workers());
                while supervisor.len() > wanted {
                    supervisor.preempt_worker(chaos, self.grace, now())?;
                }
                supervisor.scale_up_to(wanted)?;
            }
            sleep(POLL_INTERVAL);
        }
    }

    /// Returns the number of workers to run on this machine.
    fn worker_count(&self) -> Result<usize> {
        if self.workers == "auto" {
            let gpus = supervisor::gpus().len();
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            let workers = if gpus > 0 { gpus } else { cores };
            let device = if gpus > 0 { "GPU" } else { "CPU core" };
            log_line(&format!("dunlin: {}, one per {device}", plural(workers, "worker")));
            return Ok(workers);
        }
        let may_only_lead = self.listen.is_some() && self.coordinator.is_none() && !self.is_built_in_model();
        let minimum = usize::from(!may_only_lead);
        let parsed = self.workers.parse().ok().filter(|parsed| (minimum..=1000).contains(parsed));
        parsed.ok_or_else(|| {
            Error::Usage(format!(
                "invalid value '{}' for --workers: expected auto or {minimum} to 1000",
                self.workers
            ))
        })
    }

    /// Returns the rendezvous address. With a coordinator, it is the address to use if this machine becomes
    /// the leader.
    fn rendezvous_address(&self) -> Result<String> {
        match self.join.as_ref().or(self.listen.as_ref()) {
            Some(address) => {
                let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
                if port.is_none_or(|port| port == 0) {
                    return Err(Error::Usage(format!(
                        "invalid address '{address}': expected HOST:PORT with a port from 1 to 65535"
                    )));
                }
                Ok(address.clone())
            }
            None => match self.coordinator()? {
                Some(coordinator) => {
                    Ok(Hosts::facing(&format!("{}:{DEFAULT_PORT}", coordinator.host()))?.to_string())
                }
                None => Ok(format!("127.0.0.1:{}", find_port()?)),
            },
        }
    }

    /// Returns the coordinator. A run without an explicit name is identified by its command.
    fn coordinator(&self) -> Result<Option<Coordinator>> {
        self.coordinator.as_deref().map(|text| Coordinator::parse(text, &self.command.join(" "))).transpose()
    }
}
