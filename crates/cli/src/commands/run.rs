//! `dunlin run`: trains on other machines, which need ssh and nothing else; or starts any command as several ranks here.
//!
//! 1. The program copies itself to every machine, with the data, to the places that these have here.
//! 2. Every machine starts its ranks, which connect to each other. Rank 0 is on the first: what it says is said here.
//! 3. The run folder comes back, and nothing else stays there but the program, for the next run.

pub(super) mod attend;
mod download;
pub(super) mod host_file;
mod local;
pub(super) mod machine;
pub(super) mod ssh;

use crate::commands::train::Train;
use crate::console::{note, plural};
use crate::flags::TrainFlags;
use crate::in_one_line;
use attend::{End, LOST, Papers};
use clap::Parser;
use dunlin::checkpoint;
use dunlin::data::below;
use dunlin::run::Run;
use dunlin::saved::checksum_of_file;
use dunlin::train::INTERRUPTED;
use dunlin::words::in_words;
use dunlin::{Error, Result};
pub(super) use local::{exit_code, find_port, tell_child};
use machine::{Machine, Member, Package, RemoteOptions};
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Losses of rank 0 in a row without a new checkpoint after which a run ends.
const MOST: usize = 3;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin run --hosts hosts.txt -- train mf --train ratings.csv --out run
  dunlin run -n 4 -- python train.py

hosts.txt has one worker per line: [USER@]HOST[:PORT], where HOST may be an SSH alias and PORT is for training traffic [default: 7000].
If the hosts reach each other at different addresses, write [USER@]HOST ADDRESS[:PORT]. Traffic between hosts is encrypted.")]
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
    #[command(flatten)]
    remote: RemoteOptions,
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
        let mut members = host_file::read(hosts, &self.remote)?;
        add_run_file_output(&mut words)?;
        let flags = flags_of(&words)?;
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
                    answering(&Machine::all(&self.remote, &members))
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
        let run = check_locally(flags)?;
        let data = dunlin::bring::files(&run)?;
        let mut files = data.clone();
        files.extend(words.get(1).filter(|word| word.ends_with(".toml")).map(PathBuf::from));
        files.extend(out.iter().filter(|out| is_resumed && out.exists()).cloned());
        files.sort();
        files.dedup();
        check_remote_paths(&run, &files)?;
        let arguments =
            words.iter().map(|word| ssh::quote(&there(word, &files, out.as_deref()))).collect::<Vec<_>>();
        let program = std::env::current_exe().map_err(Error::io("asking which program this is"))?;
        let papers = Papers::write(members, &self.remote)?;
        let package = Arc::new(Package {
            hash: checksum_of_file(&program)?,
            program,
            files: files.into_iter().filter(|file| !data.contains(file)).collect(),
            data,
            papers: papers.folder.clone(),
            arguments: arguments.join(" "),
            run: papers.run.clone(),
        });
        let machines = Machine::all(&self.remote, members);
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

/// Validates `flags` on the launcher. The options that only apply to a cluster of hosts are validated on the hosts.
fn check_locally(flags: TrainFlags) -> Result<Run> {
    let cluster = Some("threads".into());
    let local =
        TrainFlags { cluster, insecure: false, lost_after: None, elastic: None, min_workers: None, ..flags };
    Ok(local.check()?.run)
}

/// Appends `--out` and `--resume` to `words` if only the run file sets them. The launcher needs both to transfer the run directory.
fn add_run_file_output(words: &mut Vec<String>) -> Result<()> {
    if !words.iter().any(|word| word.ends_with(".toml")) {
        return Ok(());
    }
    let (flags, run) = (flags_of(words)?, check_locally(flags_of(words)?)?);
    if let (None, Some(out)) = (flags.out, run.out) {
        words.push(format!("--out={}", out.display()));
    }
    if run.resume && !flags.resume {
        words.push("--resume".into());
    }
    Ok(())
}

/// Rejects input `files` that would overwrite each other on the hosts, and output that would never be downloaded.
fn check_remote_paths(run: &Run, files: &[PathBuf]) -> Result<()> {
    let mut uploads = BTreeMap::new();
    for file in files {
        let other = uploads.insert(Path::new(".").join(below(file)), file);
        if let Some(other) = other.filter(|other| other.canonicalize().ok() != file.canonicalize().ok()) {
            return Err(Error::Usage(format!(
                "{} and {} would have the same path on the hosts; use absolute paths for both",
                other.display(),
                file.display()
            )));
        }
    }
    let is_downloaded = |path: &Path| run.out.as_ref().is_some_and(|out| path.starts_with(out));
    match &run.log_order {
        Some(log) if log.is_relative() && !is_downloaded(log) => Err(Error::Usage(format!(
            "--log-order {}: only the run directory is downloaded from the hosts; choose a path inside --out",
            log.display()
        ))),
        _ => Ok(()),
    }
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
