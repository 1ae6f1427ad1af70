//! `dunlin run`: trains on other machines, which need ssh and nothing else; or starts any command as several ranks here.
//!
//! 1. The program copies itself to every machine, with the data, to the places that these have here.
//! 2. Every machine starts its ranks, which connect to each other. Rank 0 is on the first: what it says is said here.
//! 3. The run folder comes back, and nothing else stays there but the program, for the next run.

pub(super) mod attend;
mod local;
pub(super) mod machine;

use crate::commands::train::Train;
use crate::console::{note, plural};
use crate::flags::TrainFlags;
use crate::{cluster, in_one_line};
use attend::{End, LOST, Papers};
use clap::Parser;
use dunlin::checkpoint;
use dunlin::data::below;
use dunlin::saved::checksum_of_file;
use dunlin::train::INTERRUPTED;
use dunlin::words::in_words;
use dunlin::{Error, Result};
pub(super) use local::{exit_code, find_port, tell_child};
use machine::{Machine, Member, Package, quoted};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Logs in without questions, and notices within 15 seconds that a machine is gone.
pub(super) const SSH: &str =
    "ssh -o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=5 -o ServerAliveCountMax=3";
/// Losses of rank 0 in a row without a new checkpoint after which a run ends.
const MOST: usize = 3;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin run --hosts hosts.txt -- train mf --train ratings.csv --out run
  dunlin run -n 4 -- python train.py

hosts.txt has a machine a line, as ssh knows it: NAME, USER@NAME or either with :PORT, the port for the training [default: 7000].
The machines must reach each other at these names and ports. What travels between them is encrypted.
A machine that stands there several times gets as many workers.")]
pub(crate) struct RunOn {
    /// The machines to train on, one a line; the first prints the progress and writes the run folder
    #[arg(long, value_name = "FILE")]
    hosts: Option<String>,
    /// Start so many ranks on this machine instead. They find RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT set; the first that
    /// fails ends the others
    #[arg(short = 'n', long, value_name = "RANKS", conflicts_with = "hosts")]
    ranks: Option<usize>,
    /// With `-n`: as long as so many ranks are left, the others go on after one has failed [default: all]
    #[arg(long, value_name = "RANKS", requires = "ranks")]
    least: Option<usize>,
    /// With `--least`: start another process in the place of one that was killed. `dunlin.join` has it take part from the next step on
    #[arg(long, requires = "least")]
    replace: bool,
    /// What `-n` starts: the process that started it
    #[arg(long, hide = true)]
    beneath: Option<i32>,
    /// The command that logs in to a machine
    #[arg(long, value_name = "COMMAND", default_value = SSH)]
    ssh: String,
    /// What to run: on hosts train and its flags, with -n any command
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// The words behind `train`.
#[derive(Debug, Parser)]
struct Words {
    #[command(flatten)]
    train: Train,
}

impl RunOn {
    pub(crate) fn run(self) -> Result<()> {
        if let Some(launcher) = self.beneath {
            return local::become_rank(launcher, &self.command);
        }
        let code = match (&self.hosts, self.ranks) {
            (Some(hosts), _) => self.on_hosts(hosts)?,
            (None, Some(ranks)) => {
                local::run(ranks, self.least.unwrap_or(ranks), self.replace, &self.command)?
            }
            (None, None) => {
                let text = "where? --hosts FILE names other machines, -n RANKS starts so many here";
                return Err(Error::Usage(text.into()));
            }
        };
        match code {
            0 => Ok(()),
            code => std::process::exit(code), // it has been said why
        }
    }

    /// Trains on the machines of the file `hosts`; gives the exit code of rank 0. If that is lost, the others go on from what it had
    /// saved.
    fn on_hosts(&self, hosts: &str) -> Result<i32> {
        let words = self.command.iter().skip(usize::from(self.command[0] == "dunlin"));
        let mut words: Vec<String> = words.cloned().collect();
        let flags = flags_of(&words)?;
        let mut members = members(hosts)?;
        let out = flags.out.as_deref();
        if let Some(out) = out.filter(|out| !flags.resume && holds_run(out)) {
            let text = "there is a run in this folder; go on with it by --resume, or name another by --out";
            return Err(Error::Usage(format!("{}: {text}", out.display())));
        }
        let (mut last, mut losses) = (out.and_then(checkpoint::last), 0);
        loop {
            let (place, then) = match self.train(&words, &members)? {
                End::Code(code) => return Ok(code),
                End::Lost { place, then } => (place, then),
            };
            let saved = out.and_then(checkpoint::last);
            losses = if saved == last { losses + 1 } else { 1 };
            last = saved;
            let left = match (&last, flags.elastic.as_deref()) {
                (Some(_), None | Some("auto")) if losses <= MOST && !INTERRUPTED.load(Ordering::Relaxed) => {
                    answering(&Machine::all(&self.ssh, &members))
                }
                _ => Vec::new(),
            };
            members.retain(|member| left.contains(&member.login));
            if members.is_empty() {
                note(&format!("dunlin: {place} was lost; {then}"));
                return Ok(LOST);
            }
            let from = last.as_deref().unwrap_or_default();
            let with = plural(members.len(), "worker");
            note(&format!("dunlin: {place} was lost; going on from checkpoint {from} with {with}"));
            if !flags_of(&words)?.resume {
                words.push("--resume".into());
            }
        }
    }

    /// Runs `words`, a `train` with its flags, on the machines of `members`.
    fn train(&self, words: &[String], members: &[Member]) -> Result<End> {
        let flags = flags_of(words)?;
        let (out, is_resumed) = (flags.out.clone(), flags.resume);
        // What decides something on hosts alone is checked there. The list of an earlier run is not here.
        let cluster = Some("threads".into());
        let here = TrainFlags {
            cluster,
            insecure: false,
            lost_after: None,
            elastic: None,
            min_workers: None,
            ..flags
        };
        let run = here.check()?.run;
        let data = dunlin::bring::files(&run)?;
        let mut files = data.clone();
        files.extend(words.get(1).filter(|word| word.ends_with(".toml")).map(PathBuf::from));
        files.extend(out.iter().filter(|out| is_resumed && out.exists()).cloned());
        files.sort();
        files.dedup();
        let arguments =
            words.iter().map(|word| quoted(&there(word, &files, out.as_deref()))).collect::<Vec<_>>();
        let program = std::env::current_exe().map_err(Error::io("asking which program this is"))?;
        let papers = Papers::write(members)?;
        let package = Arc::new(Package {
            hash: checksum_of_file(&program)?,
            program,
            files: files.into_iter().filter(|file| !data.contains(file)).collect(),
            data,
            papers: papers.folder.clone(),
            arguments: arguments.join(" "),
            run: papers.run.clone(),
        });
        let machines = Machine::all(&self.ssh, members);
        note(&format!("dunlin: bringing {} to {}", package.words(), plural(machines.len(), "machine")));
        let there = out.as_deref().map(|out| below(out).display().to_string()).unwrap_or_default();
        attend::train(&machines, &package, (out.as_deref(), &there))
    }
}

/// The flags of `words`, if they can be run on hosts.
fn flags_of(words: &[String]) -> Result<TrainFlags> {
    if words.first().is_none_or(|first| first != "train") {
        return Err(Error::Usage(format!("-- {}: there is train to run on hosts", words.join(" "))));
    }
    let flags = Words::try_parse_from(words).map_err(|error| Error::Usage(in_one_line(&error)))?.train.flags;
    let is_given = [&flags.cluster, &flags.token, &flags.coordinator].iter().any(|word| word.is_some());
    if is_given || flags.rank.is_some() || flags.token_file.is_some() {
        let text = "--cluster, --rank and --token are found by `dunlin run`; leave them out";
        return Err(Error::Usage(text.into()));
    }
    Ok(flags)
}

/// The logins of those of `machines` that answer.
fn answering(machines: &[Machine]) -> Vec<String> {
    let answers = Machine::on_all(machines, |machine| Ok(machine.answers()));
    let answering = machines.iter().zip(answers).filter(|(_, answers)| matches!(answers, Ok(true)));
    answering.map(|(machine, _)| machine.login.clone()).collect()
}

/// True if `out` has files of a run.
pub(crate) fn holds_run(out: &Path) -> bool {
    ["events.jsonl", "run.json", "model.json", "checkpoints"].iter().any(|name| out.join(name).exists())
}

/// The machines of the file `name`, one for each rank.
pub(super) fn members(name: &str) -> Result<Vec<Member>> {
    let text = cluster::host_lines(name)?;
    let mut members: Vec<Member> = Vec::new();
    for line in text.lines() {
        let entry = line.split('#').next().unwrap_or_default().trim();
        if entry.is_empty() {
            continue;
        }
        let (login, port) = match entry.rsplit_once(':').map(|(login, port)| (login, port.parse::<u16>())) {
            Some((login, Ok(port))) => (login, port),
            _ => (entry, 7000 + members.iter().filter(|other| other.login == entry).count() as u16),
        };
        let host = login.rsplit_once('@').map_or(login, |(_, host)| host);
        members.push(Member { login: login.into(), address: format!("{host}:{port}") });
    }
    // What is wrong with the addresses is said as for --cluster hosts:FILE.
    let addresses: Vec<&str> = members.iter().map(|member| &*member.address).collect();
    dunlin::comm::Hosts::parse(name, &addresses.join("\n"))
        .map_err(|error| Error::Usage(error.to_string()))?;
    Ok(members)
}

/// An argument as it is there: with other places for files from outside this folder, patterns of such and the run folder.
fn there(word: &str, files: &[PathBuf], out: Option<&Path>) -> String {
    let (flag, value) = match word.split_once('=').filter(|_| word.starts_with("--")) {
        Some((flag, value)) => (format!("{flag}="), value),
        None => (String::new(), word),
    };
    let path = Path::new(value);
    let folder = if value.contains(['*', '?', '[']) { path.parent().unwrap_or(path) } else { path };
    let holds_files = || files.iter().any(|file| file.starts_with(folder));
    let is_outside = path.is_absolute() || path.components().any(|part| part == Component::ParentDir);
    match is_outside && (out == Some(path) || holds_files()) {
        true => format!("{flag}{}", below(path).display()),
        false => word.into(),
    }
}

impl Package {
    fn words(&self) -> String {
        let bytes = |path: &PathBuf| std::fs::metadata(path).map_or(0, |file| file.len());
        let size = |files: &[PathBuf]| in_words(files.iter().map(bytes).sum::<u64>() as f64);
        let program = format!("the program ({})", size(std::slice::from_ref(&self.program)));
        match self.data.len() {
            0 => program,
            // From there the ranks hand them on to each other.
            count => format!(
                "{program} and, to the first, {} of data ({})",
                plural(count, "file"),
                size(&self.data)
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_outside_the_folder_move_into_it() {
        let files = [PathBuf::from("/data/a.csv"), PathBuf::from("../b.csv"), PathBuf::from("c/d.csv")];
        let out = Path::new("/runs/x");
        for (here, wanted) in [
            ("/data/a.csv", "data/a.csv"),
            ("--train=/data/*.csv", "--train=data/*.csv"),
            ("../b.csv", "b.csv"),
            ("c/d.csv", "c/d.csv"),
            ("/runs/x", "runs/x"),
            ("/elsewhere", "/elsewhere"),
            ("--set", "--set"),
        ] {
            assert_eq!(there(here, &files, Some(out)), wanted);
        }
    }
}
