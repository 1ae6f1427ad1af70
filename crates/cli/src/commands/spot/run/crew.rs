//! The processes of a run on this machine.

use super::Run;
use super::chaos::Chaos;
use super::news::News;
use crate::commands::run::{exit_code, tell_child};
use crate::console::note;
use dunlin::comm::time::{Clock, sleep};
use dunlin::{Error, Result};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::net::TcpStream;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

/// How often in a row a process is started again that was killed: what takes one away each time, such as too little memory, does not go by itself.
const MOST: usize = 20;
/// After so many seconds without that, counting begins anew.
const CALM_S: f64 = 600.0;
/// How long workers may take to end once nobody leads any more, seconds.
const LAST_WORDS: f64 = 10.0;
/// The exit code of a run that lost what only one machine had, or rank 0.
const LOST: i32 = 4;

/// Whether the run is over here.
pub(super) enum Ended {
    No,
    Code(i32),
}

struct Worker {
    /// The lowest that was free.
    place: usize,
    child: Child,
    /// When it will be killed.
    doomed: Option<f64>,
}

/// All of them.
pub(super) struct Crew {
    command: Vec<String>,
    variables: Vec<(&'static str, String)>,
    notice: PathBuf,
    /// Trains rows and not a network: a worker leads.
    is_classical: bool,
    /// The process of that worker, once one here has said so.
    rank_0: Option<u32>,
    leads: bool,
    /// Another machine leads when this one goes.
    is_elective: bool,
    /// Whoever leads here is to go once the workers have.
    resigns: bool,
    /// All steps are done, and the program does what comes after them.
    has_trained: bool,
    /// Others may join.
    is_open: bool,
    /// GPUs that a worker each is given.
    gpus: Vec<String>,
    /// Workers that have come to their end.
    over: usize,
    lead: Option<Child>,
    workers: Vec<Worker>,
    restarts: usize,
    /// When the last of them was.
    restarted: f64,
    /// Where all meet.
    place: String,
    /// The code that the run ends with, and since when.
    code: Option<(i32, f64)>,
}

impl Crew {
    /// Of `first` workers at the start and `most` later, which meet at `place`.
    pub(super) fn new(run: &Run, place: String, (first, most): (usize, usize), news: &News) -> Result<Crew> {
        let (is_classical, is_elective) = (run.is_classical(), run.coordinator.is_some());
        let command = if is_classical { run.classical(&place, most)? } else { run.command.clone() };
        let variables = run.variables(&place, first, news)?;
        if let (Some(address), false) = (&run.listen, is_elective) {
            note(&format!("dunlin: others join by `dunlin spot run --join {address}` with the same command"));
        }
        if let Some(address) = &run.join {
            note(&format!("dunlin: joining the run at {address}; its progress is shown there"));
        }
        let mut crew = Crew {
            command,
            variables,
            notice: news.notice(),
            is_classical,
            rank_0: None,
            leads: run.join.is_none() && !is_elective,
            is_elective,
            resigns: false,
            has_trained: false,
            is_open: run.listen.is_some() || is_elective,
            gpus: gpus(),
            over: 0,
            lead: None,
            workers: Vec::new(),
            restarts: 0,
            restarted: 0.0,
            place,
            code: None,
        };
        if crew.leads && !is_classical {
            crew.lead = Some(crew.start("lead", 0)?);
        }
        Ok(crew)
    }

    /// This machine `leads` from now on, or another does.
    pub(super) fn elect(&mut self, leads: bool) -> Result<()> {
        // It was cut off for so long that the others have gone on without it.
        if let Some(mut lead) = self.lead.take() {
            let _ = lead.kill(); // it may have ended
            lead.wait().map_err(Error::io("waiting for whoever has led"))?;
        }
        self.leads = leads && self.code.is_none();
        self.lead = self.leads.then(|| self.start("lead", 0)).transpose()?;
        Ok(())
    }

    /// Starts a process; workers have the GPU that belongs to their `place`.
    fn start(&self, role: &str, place: usize) -> Result<Child> {
        let program = std::env::current_exe().map_err(Error::io("asking which program this is"))?;
        let own = std::process::id().to_string();
        let mut shim = Command::new(program);
        shim.args(["run", "--beneath", &own, "--"]).args(&self.command);
        shim.envs(self.variables.iter().map(|(name, value)| (name, value))).env("DUNLIN_SPOT_ROLE", role);
        if role == "work" && !self.gpus.is_empty() {
            shim.env("CUDA_VISIBLE_DEVICES", &self.gpus[place % self.gpus.len()]);
        }
        shim.spawn().map_err(Error::io("starting a process"))
    }

    /// How many workers there have to be: of `dunlin train` one leads.
    pub(super) fn least(&self) -> usize {
        usize::from(self.is_classical)
    }

    /// Workers that are not about to be killed.
    pub(super) fn len(&self) -> usize {
        self.workers.iter().filter(|worker| worker.doomed.is_none()).count()
    }

    /// True if no process is left.
    pub(super) fn is_empty(&self) -> bool {
        self.workers.is_empty() && self.lead.is_none()
    }

    /// Starts workers until there are so many.
    pub(super) fn fill(&mut self, wanted: usize) -> Result<()> {
        while self.len() < wanted && self.code.is_none() {
            let place =
                (0..).find(|place| self.workers.iter().all(|worker| worker.place != *place)).unwrap_or(0);
            let child = self.start("work", place)?;
            self.workers.push(Worker { place, child, doomed: None });
            if self.is_classical && self.leads && place == 0 {
                self.wait_for_lead();
            }
        }
        Ok(())
    }

    /// Until the first worker listens, so that it leads and no other.
    fn wait_for_lead(&self) {
        let clock = Clock::start();
        while clock.now().seconds() < LAST_WORDS && TcpStream::connect(&self.place).is_err() {
            sleep(Duration::from_millis(10));
        }
    }

    /// True if workers have come to the end of the run.
    pub(super) fn is_over(&self) -> bool {
        self.over > 0 || self.code.is_some()
    }

    /// Whoever leads here has said this.
    pub(super) fn hear(&mut self, event: &Value) {
        self.has_trained |= event["reason"] == "steps";
        if let Some(worker) = self.workers.iter().find(|worker| event["process"] == worker.child.id()) {
            self.rank_0 = Some(worker.child.id());
        }
    }

    /// True for the worker of `dunlin train` whose failure is that of all here: the one that leads, or else the first.
    fn speaks_for_all(&self, worker: &Worker) -> bool {
        self.is_classical && self.rank_0.map_or(worker.place == 0, |process| process == worker.child.id())
    }

    /// Has a worker be taken away as a machine is: after `grace` seconds, or at once without a word.
    pub(super) fn take_away(&mut self, chaos: &mut Chaos, grace: f64, now: f64) -> Result<()> {
        let may_go = |worker: &Worker| worker.doomed.is_none() && !self.speaks_for_all(worker);
        let able: Vec<usize> = (0..self.workers.len()).filter(|at| may_go(&self.workers[*at])).collect();
        if able.is_empty() {
            return Ok(());
        }
        let worker = &mut self.workers[able[chaos.victim(able.len())]];
        worker.doomed = Some(now + grace);
        if grace > 0.0 {
            std::fs::write(&self.notice, json!({"within": grace}).to_string())
                .map_err(Error::io("writing a notice"))?;
            tell_child(&worker.child, Signal::TERM);
        }
        Ok(())
    }

    /// Has all hand over and leave.
    pub(super) fn leave(&mut self, within: Option<f64>) -> Result<()> {
        let notice = json!({"within": within}).to_string();
        std::fs::write(&self.notice, notice).map_err(Error::io("writing a notice"))?;
        if self.has_trained {
            return Ok(()); // the time that is left is for writing the result
        }
        self.resigns = self.is_elective;
        match self.resigns {
            true => self.workers.iter().for_each(|worker| tell_child(&worker.child, Signal::TERM)),
            false => self.tell_all(Signal::TERM),
        }
        Ok(())
    }

    /// Has those stay that are still there.
    pub(super) fn stay(&mut self) -> Result<()> {
        std::fs::write(&self.notice, json!({"stays": true}).to_string())
            .map_err(Error::io("writing a notice"))?;
        self.resigns = false;
        if !self.is_classical {
            self.workers.iter().for_each(|worker| tell_child(&worker.child, Signal::TERM));
        }
        Ok(())
    }

    /// Ends the run after the step at hand, or lets go of it if it is led elsewhere.
    pub(super) fn stop(&mut self) {
        note(match self.leads || self.rank_0.is_some() {
            true => "dunlin: stopping after this step; what was learned is saved if there is a run folder",
            false => "dunlin: leaving the run, which goes on",
        });
        let _ = std::fs::remove_file(&self.notice); // an earlier one counts no more
        match &self.lead {
            Some(lead) if self.is_elective => tell_child(lead, Signal::INT),
            Some(lead) => tell_child(lead, Signal::TERM),
            None if self.is_elective && self.is_classical => self.tell_all(Signal::INT),
            None => self.tell_all(Signal::TERM),
        }
    }

    fn tell_all(&self, signal: Signal) {
        self.workers
            .iter()
            .map(|worker| &worker.child)
            .chain(&self.lead)
            .for_each(|child| tell_child(child, signal));
    }

    /// Looks who has ended, and starts those again that were killed, unless all are `leaving`.
    pub(super) fn look(&mut self, now: f64, leaving: bool) -> Result<Ended> {
        if now - self.restarted > CALM_S {
            self.restarts = 0;
        }
        if self.workers.is_empty() && std::mem::take(&mut self.resigns) && !self.has_trained {
            self.tell_all(Signal::TERM);
        }
        self.look_at_lead(now, leaving)?;
        self.look_at_workers(now, leaving)?;
        let Some((code, since)) = self.code else { return Ok(Ended::No) };
        if self.is_empty() {
            if code == 0 && self.leads && !self.is_classical && !self.notice.with_file_name("called").exists()
            {
                note(
                    "dunlin: the program has ended without a call of dunlin.spot.train; each process has run it as if it were alone",
                );
            }
            if code == 0 && !self.leads && self.rank_0.is_none() && !leaving {
                note(
                    "dunlin: nothing more is to be done here; the machine that leads says how the run stands",
                );
            }
            return Ok(Ended::Code(code));
        }
        if now - since > LAST_WORDS {
            self.tell_all(Signal::KILL);
        }
        Ok(Ended::No)
    }

    fn look_at_lead(&mut self, now: f64, leaving: bool) -> Result<()> {
        if let Some(lead) = &mut self.lead
            && let Some(status) = lead.try_wait().map_err(Error::io("waiting for whoever leads"))?
        {
            self.lead = None;
            let code = exit_code(status);
            if (status.signal().is_some() || code == LOST)
                && !leaving
                && self.restarts < MOST
                && self.code.is_none()
            {
                (self.restarts, self.restarted) = (self.restarts + 1, now);
                note(&format!("dunlin: whoever leads has ended with {status}; another goes on"));
                self.lead = Some(self.start("lead", 0)?);
                // Those that had come to the end have to begin again too.
                let there = self.len() + std::mem::take(&mut self.over);
                self.fill(there)?;
            } else {
                self.code.get_or_insert((code, now));
                self.workers.iter().for_each(|worker| tell_child(&worker.child, Signal::TERM));
            }
        }
        Ok(())
    }

    fn look_at_workers(&mut self, now: f64, leaving: bool) -> Result<()> {
        let (mut left, mut killed, mut failed) = (Vec::new(), 0, None);
        for mut worker in std::mem::take(&mut self.workers) {
            if worker.doomed.is_some_and(|end| now >= end) {
                let _ = worker.child.kill(); // it may have left in time
            }
            let Some(status) = worker.child.try_wait().map_err(Error::io("waiting for a worker"))? else {
                left.push(worker);
                continue;
            };
            let is_first = self.speaks_for_all(&worker);
            if worker.doomed.is_some() || (status.success() && !(is_first && self.leads)) {
                self.over += usize::from(worker.doomed.is_none());
                continue; // as it was to be, or the run is over
            }
            let can_resume =
                !self.is_classical || !is_first || self.command.iter().any(|word| word == "--resume");
            let may_go_on = !leaving && self.restarts < MOST && self.code.is_none() && can_resume;
            let is_orphan =
                self.is_classical && exit_code(status) == LOST && self.rank_0 != Some(worker.child.id());
            if (status.signal().is_some() || is_orphan) && may_go_on {
                // All end when rank 0 is lost, which is one loss.
                (self.restarts, self.restarted) = (self.restarts + usize::from(is_first || !is_orphan), now);
                self.rank_0.take_if(|_| is_first);
                killed += 1;
                note(&format!("dunlin: a worker ended with {status}; another takes its place"));
            } else if self.is_classical && !is_first {
                failed = Some(exit_code(status)); // it may only have waited too long for a place
            } else if self.lead.is_none() {
                self.code.get_or_insert((exit_code(status), now));
            } else {
                failed = Some(exit_code(status)); // whoever leads may know why, and ends it
            }
        }
        self.workers = left;
        if let (Some(code), true, false) = (failed, self.workers.is_empty(), self.is_open) {
            self.code.get_or_insert((code, now));
            self.lead.iter().for_each(|lead| tell_child(lead, Signal::TERM));
        }
        let there = self.len();
        if killed > 0 {
            self.fill(there + killed)?;
        }
        if !self.leads && self.workers.is_empty() && !leaving {
            self.code.get_or_insert((failed.unwrap_or(0), now));
        }
        Ok(())
    }
}

/// The GPUs of this machine that may be used, as CUDA names them.
pub(super) fn gpus() -> Vec<String> {
    let there = std::fs::read_dir("/proc/driver/nvidia/gpus").map_or(0, |gpus| gpus.flatten().count());
    match std::env::var("CUDA_VISIBLE_DEVICES") {
        Ok(list) => visible_gpus(&list),
        Err(_) => (0..there).map(|gpu| gpu.to_string()).collect(),
    }
}

/// Parses `CUDA_VISIBLE_DEVICES`. As in CUDA, the list ends at the first invalid entry, such as `-1`.
fn visible_gpus(list: &str) -> Vec<String> {
    let is_valid =
        |gpu: &&str| gpu.parse::<u32>().is_ok() || gpu.starts_with("GPU-") || gpu.starts_with("MIG-");
    list.split(',').map(str::trim).take_while(is_valid).map(String::from).collect()
}
