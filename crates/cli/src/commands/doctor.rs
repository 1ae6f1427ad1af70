//! `dunlin doctor`: looks at machines before a run does, and says in words what is wrong.

mod notice;
mod probe;

use crate::commands::run::attend::Papers;
use crate::commands::run::host_file;
use crate::commands::run::machine::{Machine, Member, Package, RemoteOptions};
use crate::commands::run::ssh::script_output;
use crate::console::{note, out, plural};
use crate::notice::Source;
use dunlin::comm::time::{Clock, sleep, unix_seconds};
use dunlin::saved::checksum_of_file;
use dunlin::words::in_words;
use dunlin::{Error, Result};
use probe::{Found, Way};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::{BufRead, Write as _};
use std::process::{Child, ChildStdout};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// How long a machine may take to say what it is, in seconds.
const PATIENCE: f64 = 30.0;
/// The same for one way to another machine: when one of them does not answer, the longest.
const WAY: f64 = 4.0;
/// Clocks that are further apart, in seconds, are told.
const APART: i64 = 5;
/// Less free disk than this, in bytes, is told.
const TIGHT: f64 = 1e9;
/// A machine that others reach so many times more slowly than each other is told.
const SLOW: f64 = 2.5;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  dunlin doctor --hosts hosts.txt
  dunlin doctor --notice aws

The file is that of `dunlin run`. Every machine gets the program, which stays there for the next run, and calls on all others at the ports
of the list.")]
pub(crate) struct Doctor {
    /// The machines to look at, one a line
    #[arg(long, value_name = "FILE", required_unless_present_any = ["probe", "notice"])]
    hosts: Option<String>,
    /// Look instead whether a notice that this machine will be taken away is heard in time: aws, gcp, azure, kubernetes or slurm.
    /// It is played on this machine; nobody is asked
    #[arg(long, value_name = "WHO", conflicts_with = "hosts")]
    notice: Option<Source>,
    #[command(flatten)]
    remote: RemoteOptions,
    /// What looks around there: as this rank
    #[arg(long, hide = true)]
    probe: Option<usize>,
}

impl Doctor {
    pub(crate) fn run(self) -> Result<()> {
        if let Some(source) = &self.notice {
            return notice::rehearse(source);
        }
        let hosts = match (self.probe, &self.hosts) {
            (Some(rank), _) => return probe::look_around(rank),
            (None, hosts) => hosts.as_deref().unwrap_or_default(),
        };
        let members = host_file::read(hosts, &self.remote)?;
        let machines = Machine::all(&self.remote, &members);
        note(&format!("dunlin: looking at {}", plural(machines.len(), "machine")));
        let sight = visit(&members, &machines, &self.remote)?;
        let (text, problems) = sight.report(&members);
        out(&text.trim_end())?;
        match problems {
            0 => Ok(()),
            count => {
                Err(Error::Usage(format!("{} with these machines; see above", plural(count, "problem"))))
            }
        }
    }
}

/// What was seen, by rank.
#[derive(Default)]
struct Sight {
    /// What is wrong with a machine as a whole.
    closed: BTreeMap<String, String>,
    found: BTreeMap<usize, Found>,
    /// By how many seconds clocks are ahead of the one here.
    ahead: BTreeMap<usize, i64>,
    ways: BTreeMap<usize, Vec<Way>>,
}

/// A program that looks around on another machine.
struct Probe {
    rank: usize,
    login: String,
    child: Child,
    lines: Receiver<String>,
}

impl Probe {
    fn new(rank: usize, login: &str, mut child: Child) -> Probe {
        let (sender, lines) = channel();
        let read = move |stdout: ChildStdout| {
            script_output(stdout)
                .ok()?
                .lines()
                .map_while(std::result::Result::ok)
                .try_for_each(|line| sender.send(line).ok())
        };
        if let Some(stdout) = child.stdout.take() {
            std::thread::spawn(move || read(stdout));
        }
        Probe { rank, login: login.into(), child, lines }
    }

    /// The next thing that it says, for which it has `patience` seconds.
    fn hear<T: DeserializeOwned>(&self, patience: f64) -> Option<T> {
        let line = self.lines.recv_timeout(Duration::from_secs_f64(patience.max(0.0))).ok()?;
        serde_json::from_str(&line).ok()
    }
}

/// Has all machines look at themselves, and then at each other.
fn visit(members: &[Member], machines: &[Machine], options: &RemoteOptions) -> Result<Sight> {
    let program = std::env::current_exe().map_err(Error::io("asking which program this is"))?;
    let papers = Papers::write(members, options)?;
    let package = Package {
        hash: checksum_of_file(&program)?,
        program,
        files: Vec::new(),
        data: Vec::new(),
        papers: papers.folder.clone(),
        arguments: String::new(),
        run: papers.run.clone(),
    };
    let mut sight = Sight::default();
    let equipped = Machine::on_all(machines, |machine| machine.equip(&package));
    let mut probes = Vec::new();
    for (machine, equipped) in machines.iter().zip(&equipped) {
        if let Err(error) = equipped {
            sight.closed.insert(machine.login.clone(), error.to_string());
            continue;
        }
        for rank in &machine.ranks {
            probes.push(Probe::new(
                *rank,
                &machine.login,
                machine.ask(&package, &format!("doctor --probe {rank}"))?,
            ));
        }
    }
    sight.ask(&mut probes);
    for Probe { mut child, .. } in probes {
        drop(child.stdin.take());
        let clock = Clock::start();
        while matches!(child.try_wait(), Ok(None)) && clock.now().seconds() < 1.0 {
            sleep(Duration::from_millis(5));
        }
        let _ = child.kill(); // it has ended if this fails
        let _ = child.wait();
    }
    let equipped = machines.iter().zip(&equipped).filter(|(_, equipped)| equipped.is_ok());
    equipped.for_each(|(machine, _)| machine.clean(&package.run));
    Ok(sight)
}

impl Sight {
    /// Has all `probes` tell what their machines are, and then how they reach each other.
    fn ask(&mut self, probes: &mut [Probe]) {
        let clock = Clock::start();
        for probe in &*probes {
            match probe.hear::<Found>(PATIENCE - clock.now().seconds()) {
                Some(found) => {
                    self.ahead.insert(probe.rank, found.clock as i64 - unix_seconds() as i64);
                    self.found.insert(probe.rank, found);
                }
                None => {
                    let text = format!("{}: the program does not answer there", probe.login);
                    self.closed.insert(probe.login.clone(), text);
                }
            }
        }
        let names: Vec<String> = self.found.keys().map(ToString::to_string).collect();
        for probe in &mut *probes {
            if let Some(stdin) = &mut probe.child.stdin {
                let _ = writeln!(stdin, "{}", names.join(" ")); // who is gone has told nothing
            }
        }
        let clock = Clock::start();
        for probe in probes.iter().filter(|probe| self.found.contains_key(&probe.rank)) {
            let patience = WAY * names.len() as f64 + PATIENCE - clock.now().seconds();
            self.ways.insert(probe.rank, probe.hear(patience).unwrap_or_default());
        }
    }

    /// For a person, with the number of problems.
    fn report(&self, members: &[Member]) -> (String, usize) {
        let name = |rank: usize| &*members[rank].address;
        let width = members.iter().map(|member| member.address.len()).max().unwrap_or(0).max(7);
        let mut text = format!("{:width$}  processors     memory  free disk  instructions\n", "machine");
        for (rank, found) in &self.found {
            let memory = found.memory.map_or("?".into(), in_words);
            let (processors, disk, isa) = (found.processors, in_words(found.disk), &found.isa);
            let _ = writeln!(text, "{:width$}  {processors:>10}  {memory:>9}  {disk:>9}  {isa}", name(*rank));
        }
        let open: Vec<(usize, &Way)> =
            self.ways.iter().flat_map(|(from, ways)| ways.iter().map(|way| (*from, way))).collect();
        let closed: Vec<(usize, &Way)> =
            open.iter().copied().filter(|(_, way)| way.closed.is_some()).collect();
        let open: Vec<(usize, &Way)> = open.into_iter().filter(|(_, way)| way.closed.is_none()).collect();
        let mut problems: Vec<String> = self.closed.values().cloned().collect();
        problems.extend(self.troubles(members));
        for to in closed.iter().map(|(_, way)| way.to).collect::<BTreeSet<usize>>() {
            let those: Vec<&(usize, &Way)> = closed.iter().filter(|(_, way)| way.to == to).collect();
            let (first, way) = those[0];
            let who = match those.len() {
                1 => format!("{} does not reach", name(*first)),
                count if count + 1 >= self.found.len() => "nobody reaches".into(),
                count => format!("{} and {} more do not reach", name(*first), count - 1),
            };
            if self.found.get(&to).is_some_and(|found| found.deaf.is_none()) {
                problems.push(format!("{who} {}: {}", name(to), way.closed.as_deref().unwrap_or_default()));
            }
        }
        let (speeds, delays) = (open.iter().map(|(_, way)| way.speed), open.iter().map(|(_, way)| way.delay));
        if let (Some(speed), Some(delay)) = (middle(speeds), middle(delays)) {
            let told = format!("{}, {:.2} ms there and back", mbits(speed), delay * 1e3);
            let _ = writeln!(text, "\nfrom one to another: {told}");
            for rank in self.found.keys() {
                let own = open.iter().filter(|(from, way)| from == rank || way.to == *rank);
                if let Some(own) = middle(own.map(|(_, way)| way.speed)).filter(|own| own * SLOW < speed) {
                    problems.push(format!(
                        "{}: {} to and from others; a run waits for it",
                        name(*rank),
                        mbits(own)
                    ));
                }
            }
        }
        text.push('\n');
        match problems.len() {
            0 => text.push_str("nothing is wrong"),
            _ => text += &problems.iter().map(|problem| format!("- {problem}\n")).collect::<String>(),
        }
        (text, problems.len())
    }

    /// What single machines lack.
    fn troubles(&self, members: &[Member]) -> Vec<String> {
        let mut told = Vec::new();
        for (rank, found) in &self.found {
            let name = &members[*rank].address;
            told.extend(found.deaf.as_ref().map(|why| format!("{name}: {why}")));
            let ahead = self.ahead.get(rank).copied().unwrap_or(0);
            if ahead.abs() > APART {
                let word = if ahead > 0 { "ahead" } else { "behind" };
                told.push(format!(
                    "{name}: its clock is {} s {word}; times in reports will not fit",
                    ahead.abs()
                ));
            }
            if found.disk < TIGHT {
                told.push(format!(
                    "{name}: only {} of disk are free for program and data",
                    in_words(found.disk)
                ));
            }
        }
        told
    }
}

/// The median.
fn middle(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

fn mbits(speed: f64) -> String {
    format!("{:.0} Mbit/s", speed * 8.0 / 1e6)
}
