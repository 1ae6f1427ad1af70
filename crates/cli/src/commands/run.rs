//! `dunlin run`: trains on remote hosts over SSH, or launches any command as several local ranks.

pub(super) mod attend;
mod download;
pub(super) mod host_file;
mod local;
pub(super) mod machine;
pub(super) mod ssh;

use crate::commands::train::Train;
use crate::console::{log_line, plural};
use crate::flags::TrainFlags;
use crate::in_one_line;
use attend::{AttemptResult, EXIT_RANK_FAILED, RendezvousFiles};
use clap::Parser;
use dunlin::checkpoint;
use dunlin::data::below;
use dunlin::run::Run;
use dunlin::saved::checksum_of_file;
use dunlin::train::INTERRUPTED;
use dunlin::words::in_words;
use dunlin::{Error, Result};
pub(super) use local::{exit_code, find_port, signal_child};
use machine::{Deployment, Member, RemoteHost, RemoteOptions};
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The maximum number of consecutive failures of rank 0 without a new checkpoint.
const MAX_LEADER_RESTARTS: usize = 3;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin run --hosts hosts.txt -- train mf --train ratings.csv --out run
  dunlin run -n 4 -- python train.py

hosts.txt has one worker per line: [USER@]HOST[:PORT], where HOST may be an SSH alias and PORT is for training traffic [default: 7000].
If the hosts reach each other at different addresses, write [USER@]HOST ADDRESS[:PORT]. Traffic between hosts is encrypted.")]
pub(crate) struct RunCommand {
    /// Host file with one worker per line; the first prints progress and writes the run directory
    #[arg(long, value_name = "FILE")]
    hosts: Option<String>,
    /// Launch this many local ranks instead, with RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT set. By
    /// default, the first failure stops all ranks
    #[arg(short = 'n', long, value_name = "RANKS", conflicts_with = "hosts")]
    ranks: Option<usize>,
    /// With `-n`: continue after a failure as long as this many ranks remain [default: all]
    #[arg(long, visible_alias = "min-workers", value_name = "RANKS", requires = "ranks")]
    least: Option<usize>,
    /// With `--least`: replace killed processes. With `dunlin.join`, the replacement joins at the next step
    #[arg(long, requires = "least")]
    replace: bool,
    /// Internal: run COMMAND as a child of the launcher with this process ID
    #[arg(long, hide = true)]
    beneath: Option<i32>,
    #[command(flatten)]
    remote: RemoteOptions,
    /// Command to run: `train` and its flags with --hosts, or any command with -n
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// The arguments of a `train` command.
#[derive(Debug, Parser)]
struct TrainArguments {
    #[command(flatten)]
    train: Train,
}

impl RunCommand {
    pub(crate) fn run(self) -> Result<()> {
        if let Some(launcher) = self.beneath {
            return local::exec_child(launcher, &self.command);
        }
        let code = match (&self.hosts, self.ranks) {
            (Some(hosts), _) => self.on_hosts(hosts)?,
            (None, Some(ranks)) => {
                local::run(ranks, self.least.unwrap_or(ranks), self.replace, &self.command)?
            }
            (None, None) => {
                let text = "specify --hosts FILE to run on remote hosts, or -n RANKS to run locally";
                return Err(Error::Usage(text.into()));
            }
        };
        match code {
            0 => Ok(()),
            code => std::process::exit(code), // the child has already printed its error
        }
    }

    /// Trains on the hosts in the file `hosts` and returns the exit code of rank 0.
    fn on_hosts(&self, hosts: &str) -> Result<i32> {
        let words = self.command.iter().skip(usize::from(self.command[0] == "dunlin"));
        let mut words: Vec<String> = words.cloned().collect();
        let mut members = host_file::read(hosts, &self.remote)?;
        add_run_file_output(&mut words)?;
        let flags = parse_train_flags(&words)?;
        let out = flags.out.as_deref();
        if let Some(out) = out.filter(|out| !flags.resume && contains_run(out)) {
            let text = "this directory already contains a run; continue it with --resume, or choose another \
             directory with --out";
            return Err(Error::Usage(format!("{}: {text}", out.display())));
        }
        let (mut last, mut failures) = (out.and_then(checkpoint::last), 0);
        loop {
            let (place, advice) = match self.train(&words, &members)? {
                AttemptResult::Exited(code) => return Ok(code),
                AttemptResult::LeaderFailed { place, advice } => (place, advice),
            };
            let saved = out.and_then(checkpoint::last);
            failures = if saved == last { failures + 1 } else { 1 };
            last = saved;
            let survivors = match (&last, flags.elastic.as_deref()) {
                (Some(_), None | Some("auto"))
                    if failures <= MAX_LEADER_RESTARTS && !INTERRUPTED.load(Ordering::Relaxed) =>
                {
                    reachable(&RemoteHost::all(&self.remote, &members))
                }
                _ => Vec::new(),
            };
            members.retain(|member| survivors.contains(&member.login));
            if members.is_empty() {
                log_line(&format!("dunlin: {place} failed; {advice}"));
                return Ok(EXIT_RANK_FAILED);
            }
            let from = last.as_deref().unwrap_or_default();
            let with = plural(members.len(), "worker");
            log_line(&format!("dunlin: {place} failed; resuming from checkpoint {from} with {with}"));
            if !parse_train_flags(&words)?.resume {
                words.push("--resume".into());
            }
        }
    }

    /// Makes one attempt to run the `train` command `words` on `members`.
    fn train(&self, words: &[String], members: &[Member]) -> Result<AttemptResult> {
        let flags = parse_train_flags(words)?;
        let (out, resume) = (flags.out.clone(), flags.resume);
        let run = check_locally(flags)?;
        let data = dunlin::bring::files(&run)?;
        let mut files = data.clone();
        files.extend(words.get(1).filter(|word| word.ends_with(".toml")).map(PathBuf::from));
        files.extend(out.iter().filter(|out| resume && out.exists()).cloned());
        files.sort();
        files.dedup();
        check_remote_paths(&run, &files)?;
        let arguments = words
            .iter()
            .map(|word| ssh::quote(&remote_argument(word, &files, out.as_deref())))
            .collect::<Vec<_>>();
        let program = std::env::current_exe().map_err(Error::io("cannot locate the dunlin executable"))?;
        let rendezvous_files = RendezvousFiles::write(members, &self.remote)?;
        let deployment = Arc::new(Deployment {
            hash: checksum_of_file(&program)?,
            program,
            files: files.into_iter().filter(|file| !data.contains(file)).collect(),
            data,
            rendezvous_files: rendezvous_files.directory.clone(),
            arguments: arguments.join(" "),
            run: rendezvous_files.run.clone(),
        });
        let machines = RemoteHost::all(&self.remote, members);
        log_line(&format!(
            "dunlin: uploading {} to {}",
            deployment.describe(),
            plural(machines.len(), "machine")
        ));
        let remote_out = out.as_deref().map(|out| below(out).display().to_string()).unwrap_or_default();
        attend::train(&machines, &deployment, (out.as_deref(), &remote_out))
    }
}

/// Parses a `train` command and checks that it can run on remote hosts.
fn parse_train_flags(words: &[String]) -> Result<TrainFlags> {
    if words.first().is_none_or(|first| first != "train") {
        return Err(Error::Usage(format!(
            "cannot run `{}` on remote hosts; --hosts supports only `train`",
            words.join(" ")
        )));
    }
    let flags =
        TrainArguments::try_parse_from(words).map_err(|error| Error::Usage(in_one_line(&error)))?.train.flags;
    let is_given = [&flags.cluster, &flags.token, &flags.coordinator].iter().any(|word| word.is_some());
    if is_given || flags.rank.is_some() || flags.token_file.is_some() {
        let text = "`dunlin run` sets --cluster, --rank and --token itself; remove them";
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
    let (flags, run) = (parse_train_flags(words)?, check_locally(parse_train_flags(words)?)?);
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

/// Returns the logins of the `machines` that are reachable.
fn reachable(machines: &[RemoteHost]) -> Vec<String> {
    let is_reachable = RemoteHost::on_all(machines, |machine| Ok(machine.is_reachable()));
    let reachable =
        machines.iter().zip(is_reachable).filter(|(_, is_reachable)| matches!(is_reachable, Ok(true)));
    reachable.map(|(machine, _)| machine.login.clone()).collect()
}

/// Returns whether the directory `out` contains a run.
pub(crate) fn contains_run(out: &Path) -> bool {
    ["events.jsonl", "run.json", "model.json", "checkpoints"].iter().any(|name| out.join(name).exists())
}

/// Rewrites an argument for the remote hosts. Input files, patterns and the run directory are moved into the
/// working directory if they are outside it.
fn remote_argument(word: &str, files: &[PathBuf], out: Option<&Path>) -> String {
    let (flag, value) = match word.split_once('=').filter(|_| word.starts_with("--")) {
        Some((flag, value)) => (format!("{flag}="), value),
        None => (String::new(), word),
    };
    let path = Path::new(value);
    let directory = if value.contains(['*', '?', '[']) { path.parent().unwrap_or(path) } else { path };
    let holds_files = || files.iter().any(|file| file.starts_with(directory));
    let is_outside = path.is_absolute() || path.components().any(|part| part == Component::ParentDir);
    match is_outside && (out == Some(path) || holds_files()) {
        true => format!("{flag}{}", below(path).display()),
        false => word.into(),
    }
}

impl Deployment {
    fn describe(&self) -> String {
        let bytes = |path: &PathBuf| std::fs::metadata(path).map_or(0, |file| file.len());
        let size = |files: &[PathBuf]| in_words(files.iter().map(bytes).sum::<u64>() as f64);
        let program = format!("the executable ({})", size(std::slice::from_ref(&self.program)));
        match self.data.len() {
            0 => program,
            // The ranks distribute the data among themselves.
            count => format!(
                "{program} and, for rank 0 only, {} of data ({})",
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
    fn paths_outside_the_working_directory_are_made_relative() {
        let files = [PathBuf::from("/data/a.csv"), PathBuf::from("../b.csv"), PathBuf::from("c/d.csv")];
        let out = Path::new("/runs/x");
        for (local, expected) in [
            ("/data/a.csv", "data/a.csv"),
            ("--train=/data/*.csv", "--train=data/*.csv"),
            ("../b.csv", "b.csv"),
            ("c/d.csv", "c/d.csv"),
            ("/runs/x", "runs/x"),
            ("/elsewhere", "/elsewhere"),
            ("--set", "--set"),
        ] {
            assert_eq!(remote_argument(local, &files, Some(out)), expected);
        }
    }
}
