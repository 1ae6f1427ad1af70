//! `dunlin spot run`: keeps the processes of a run going on a machine that may be taken away, and lets go in time.
//!
//! A Python program that calls `dunlin.spot.train` gets a process that leads and one for each worker; it finds out from its environment which
//! it is. `dunlin train` gets a process for each worker, one of which leads.

mod chaos;
mod crew;
mod election;
mod news;
mod orders;

use super::told;
use crate::cluster::PORT;
use crate::commands::run::find_port;
use crate::console::{note, plural};
use crate::coordinator::Coordinator;
use crate::notice::{Heard, Listener, Source};
use chaos::Chaos;
use crew::{Crew, Ended};
use dunlin::comm::Hosts;
use dunlin::comm::time::{Clock, sleep};
use dunlin::{Error, Result};
use election::Election;
use news::News;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin spot run -- python train.py                                    (train.py calls dunlin.spot.train)
  dunlin spot run --listen 10.0.0.1:7000 --token-file secret -- python train.py
  dunlin spot run --join 10.0.0.1:7000 --token-file secret --notice aws -- python train.py      (on each other machine)
  dunlin spot run --coordinator etcd://db:2379/gpt --token-file secret -- python train.py       (on all machines: any may lead)
  dunlin spot run --deadline 6h --price-file prices.csv --on-demand 8 --on-event ./rent.sh -- python train.py
  dunlin spot run --workers 6 --chaos sample:p3@10 -- python train.py       (rehearse: real processes, killed as in a recorded trace)
  dunlin spot run --workers 4 -- train lda --train docs.txt --out run")]
pub(crate) struct Run {
    /// How many workers on this machine, or auto: one for each GPU or, without any, for each processor. With --listen, 0 to lead only
    #[arg(short = 'n', long, default_value = "auto")]
    workers: String,
    /// Work for the run that is led at this address, HOST:PORT
    #[arg(long, value_name = "ADDRESS", conflicts_with = "listen")]
    join: Option<String>,
    /// Lead at this address, where others can join [default: this machine alone]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,
    /// Let etcd say which machine leads, and which next when that is gone: etcd://HOST:PORT/NAME, the same on all machines
    #[arg(long, value_name = "URL", conflicts_with = "join")]
    coordinator: Option<String>,
    /// A file with a secret that all machines of the run share, of 16 characters or more
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Send everything between machines in the clear
    #[arg(long)]
    insecure: bool,
    /// Who tells that this machine will be taken away: aws, gcp, azure, kubernetes or slurm. Its work is handed over then
    #[arg(long, value_name = "WHO")]
    notice: Option<Source>,
    /// A command that is told what happens to the machines: as JSON on its standard input, and in DUNLIN_EVENT and DUNLIN_TEXT
    #[arg(long, value_name = "COMMAND")]
    on_event: Option<String>,
    /// When the run is to be done, such as 90m, 6h or 2d from now. It says how likely that is, and how many more machines that stay it would take
    #[arg(long, value_name = "TIME", value_parser = seconds_of)]
    deadline: Option<f64>,
    /// Meet the deadline for the least money, and say which machines to switch off and on. CSV with columns seconds (or date), zone,
    /// dollars_per_hour; rows may be added while it runs
    #[arg(long, alias = "prices", value_name = "FILE", requires = "deadline")]
    price_file: Option<String>,
    /// With --price-file: up to how many machines that stay it may ask for
    #[arg(long, value_name = "N", default_value_t = 0, requires = "price_file", value_parser = clap::value_parser!(u32).range(..=512))]
    on_demand: u32,
    /// With --price-file: dollars an hour for a machine that stays [default: three times the dearest price at the start]
    #[arg(long, value_name = "DOLLARS", requires = "price_file")]
    on_demand_price: Option<f64>,
    /// What this machine is called in the ledger and for --on-event, such as its instance ID [default: the name of the host]
    #[arg(long, value_parser = short)]
    name: Option<String>,
    /// Where this machine is rented, for its price
    #[arg(long, value_parser = short)]
    zone: Option<String>,
    /// This machine is not taken away, and has the price of such machines
    #[arg(long)]
    stays: bool,
    /// Rehearse: start and kill workers as machines came and went in a recorded trace, so many times as fast: TRACE@SPEED. Its most machines
    /// are --workers here
    #[arg(long, value_name = "TRACE")]
    chaos: Option<String>,
    /// With --chaos: seconds from a notice to the kill; 0 for none
    #[arg(long, value_name = "SECONDS", default_value_t = 0.0, requires = "chaos")]
    grace: f64,
    /// With --chaos: which workers are killed
    #[arg(long, default_value_t = 0, requires = "chaos")]
    seed: u64,
    /// What to run: a program that calls dunlin.spot.train, or `train` with its flags
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Seconds of a time such as 90m, 6h or 2d.
fn seconds_of(text: &str) -> std::result::Result<f64, String> {
    let units = [("s", 1.0), ("m", 60.0), ("h", 3600.0), ("d", 86_400.0)];
    let time = units
        .iter()
        .find_map(|(unit, seconds)| Some(text.strip_suffix(unit)?.parse::<f64>().ok()? * seconds));
    time.filter(|time| (1.0..=1e9).contains(time)).ok_or("a time such as 90m, 6h or 2d is wanted".into())
}

/// A name that fits into a greeting, and on a line.
fn short(text: &str) -> std::result::Result<String, &'static str> {
    let fits = (1..=255).contains(&text.len()) && !text.contains(char::is_control);
    fits.then(|| text.into()).ok_or("1 to 255 bytes on one line are wanted")
}

/// How often the processes are looked at.
const ROUND: Duration = Duration::from_millis(10);

impl Run {
    pub(crate) fn run(self) -> Result<()> {
        match self.attend()? {
            0 => Ok(()),
            code => std::process::exit(code), // it has been said why
        }
    }

    /// Looks after the processes to their end; gives the exit code.
    fn attend(&self) -> Result<i32> {
        let workers = self.count()?;
        if !(0.0..=3600.0).contains(&self.grace) {
            return Err(Error::Usage(format!("--grace {}: from 0 to 3600 seconds", self.grace)));
        }
        let mut chaos =
            self.chaos.as_deref().map(|trace| Chaos::read(trace, workers, self.seed)).transpose()?;
        let (asked, told) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        for (signal, heard) in [(SIGTERM, &asked), (SIGHUP, &asked), (SIGINT, &told)] {
            flag::register(signal, heard.clone()).map_err(Error::io("listening for signals"))?;
        }
        let listener = self.notice.as_ref().map(Listener::start).transpose()?;
        let mut news = News::new(self.on_event.clone())?;
        let wanted = chaos.as_ref().map_or(workers, |chaos| chaos.wanted(0.0));
        let place = self.place()?;
        let mut crew = Crew::new(self, place.clone(), (wanted, workers), &news)?;
        // Workers of `train` ask the coordinator themselves.
        let mut election = self
            .coordinator()?
            .filter(|_| !self.is_classical())
            .map(|coordinator| Election::start(&coordinator, &place, news.chair()));
        let clock = Clock::start();
        let now = || clock.now().seconds();
        crew.fill(wanted)?;
        // When the processes were asked to hand over, and whether to end.
        let (mut noticed, mut is_asked) = (None::<f64>, false);
        loop {
            if self.coordinator.is_some() && asked.swap(false, Ordering::Relaxed) && noticed.is_none() {
                note("dunlin: leaving the run, which goes on");
                noticed = Some(now());
                crew.leave(None)?;
            }
            if let Some(election) = &mut election {
                // What has changed after a notice counts only if that is withdrawn.
                if noticed.is_none()
                    && !is_asked
                    && let Some((address, is_here)) = election.change()?
                {
                    let who = if is_here { "this" } else { "another" };
                    news.tell("elected", &format!("{who} machine leads, at {address}"));
                    crew.elect(is_here)?;
                }
            }
            if ((self.coordinator.is_none() && asked.swap(false, Ordering::Relaxed))
                || told.swap(false, Ordering::Relaxed))
                && !is_asked
            {
                is_asked = true;
                crew.stop();
            }
            while let Some(heard) = listener.as_ref().and_then(Listener::next) {
                match heard {
                    Heard::Taken { within, why } => {
                        let when = within.map_or(String::new(), |within| format!(" within {within:.0} s"));
                        news.tell("taken", &format!("this machine will be taken away{when}: {why}"));
                        noticed = Some(now());
                        crew.leave(within)?;
                    }
                    Heard::AtRisk { why } => {
                        news.tell("at_risk", &format!("this machine may be taken away soon: {why}"))
                    }
                    Heard::Withdrawn => {
                        news.tell("withdrawn", "this machine stays after all");
                        noticed = None;
                        crew.stay()?;
                        crew.fill(workers)?;
                    }
                }
            }
            let ended = crew.look(now(), noticed.is_some() || is_asked)?;
            for event in news.fresh() {
                crew.hear(&event);
                news.pass(&event);
            }
            if let Ended::Code(code) = ended {
                return Ok(code);
            }
            if is_asked && crew.is_empty() {
                return Ok(0); // it is led elsewhere, and goes on there
            }
            if let Some(since) = noticed.filter(|_| crew.is_empty()) {
                let seconds = now() - since;
                news.tell("left", &format!("all was handed over {seconds:.1} s after the notice"));
                return Ok(0);
            }
            if let (Some(chaos), false) = (&mut chaos, is_asked || crew.is_over()) {
                let wanted = chaos.wanted(now()).max(crew.least());
                while crew.len() > wanted {
                    crew.take_away(chaos, self.grace, now())?;
                }
                crew.fill(wanted)?;
            }
            sleep(ROUND);
        }
    }

    /// How many workers are wanted here.
    fn count(&self) -> Result<usize> {
        if self.workers == "auto" {
            let gpus = crew::gpus().len();
            let processors = std::thread::available_parallelism().map_or(1, usize::from);
            let workers = if gpus > 0 { gpus } else { processors };
            let of = if gpus > 0 { "GPU" } else { "processor" };
            note(&format!("dunlin: {}, one for each {of}", plural(workers, "worker")));
            return Ok(workers);
        }
        let may_only_lead = self.listen.is_some() && self.coordinator.is_none() && !self.is_classical();
        let least = usize::from(!may_only_lead);
        let count = self.workers.parse().ok().filter(|count| (least..=1000).contains(count));
        count
            .ok_or_else(|| Error::Usage(format!("--workers {}: auto, or from {least} to 1000", self.workers)))
    }

    /// Where all meet; with a coordinator, where they do if this machine leads.
    fn place(&self) -> Result<String> {
        match self.join.as_ref().or(self.listen.as_ref()) {
            Some(address) => {
                let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
                if port.is_none_or(|port| port == 0) {
                    return Err(Error::Usage(format!(
                        "{address}: HOST:PORT is wanted, with a port of 1 to 65535"
                    )));
                }
                Ok(address.clone())
            }
            None => match self.coordinator()? {
                Some(coordinator) => {
                    Ok(Hosts::facing(&format!("{}:{PORT}", coordinator.host()))?.to_string())
                }
                None => Ok(format!("127.0.0.1:{}", find_port()?)),
            },
        }
    }

    /// A run that is given no name there is known by its command.
    fn coordinator(&self) -> Result<Option<Coordinator>> {
        self.coordinator.as_deref().map(|text| Coordinator::parse(text, &self.command.join(" "))).transpose()
    }
}
